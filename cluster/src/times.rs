//! All times of membership, from the two values `lease` and `dead_after`.
//!
//! The formulas are the table of `docs/internals/membership.md`, which a test compares with this file.

use crate::id::Span;

/// How long a node may act on what it last proved to the others.
///
/// At least 1 s: below it a hiccup of the disk freezes nodes. At most 60 s: above it nobody wants to wait for a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lease(u32);

impl Lease {
    /// 2.5 s.
    pub const DEFAULT: Self = Self(2500);
    /// The shortest.
    pub const MIN: Self = Self(1000);
    /// The longest.
    pub const MAX: Self = Self(60_000);

    /// A lease of `ms` milliseconds; `None` where that is too short or too long.
    #[must_use]
    pub fn from_ms(ms: u32) -> Option<Self> {
        let lease = Self(ms);
        (Self::MIN..=Self::MAX).contains(&lease).then_some(lease)
    }

    /// In milliseconds.
    #[must_use]
    pub const fn as_ms(self) -> u32 {
        self.0
    }

    /// What follows from it.
    #[must_use]
    pub const fn times(self) -> Times {
        #[allow(clippy::cast_lossless)] // `from` is not const
        Times { lease: Span::ms(self.0 as u64) }
    }
}

/// How long a reachable node may be without its disk. Longer than the 60 s of an ESXi path failover.
pub const DISK_STALL: Span = Span::ms(75_000);

/// Total silence, on the disk and on the network, after which a node is evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeadAfter(u32);

impl DeadAfter {
    /// 7 s: longer than the pause of a live migration.
    pub const DEFAULT: Self = Self(7000);
    /// The shortest.
    pub const MIN: Self = Self(Lease::MIN.0);
    /// The longest.
    pub const MAX: Self = Self(300_000);

    /// `None` if `ms` is out of range.
    #[must_use]
    pub fn from_ms(ms: u32) -> Option<Self> {
        Some(Self(ms)).filter(|time| (Self::MIN..=Self::MAX).contains(time))
    }

    /// In milliseconds.
    #[must_use]
    pub const fn as_ms(self) -> u32 {
        self.0
    }

    /// As a span.
    #[must_use]
    pub fn span(self) -> Span {
        Span::ms(self.0.into())
    }

    /// How long a reachable node may be without a lease.
    #[must_use]
    pub fn disk_stall(self) -> Span {
        self.span().max(DISK_STALL)
    }

    /// How long a node has to stop its services before a peer may take over.
    #[must_use]
    pub fn stop_time(self) -> Span {
        self.span().part(1, 7).clamp(Span::ms(300), Span::ms(1000))
    }

    /// The part of `span`, which a peer measures, in which services may run.
    pub(crate) fn usable(self, span: Span) -> Span {
        Span(span.part(99, 100).0.saturating_sub(self.stop_time().0))
    }
}

impl From<Lease> for DeadAfter {
    fn from(lease: Lease) -> Self {
        Self(lease.0)
    }
}

/// The times that follow from a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Times {
    /// The lease itself.
    pub lease: Span,
}

impl Times {
    /// Between two beats on the disk: five to a lease, so that four may be missed.
    #[must_use]
    pub const fn beat(&self) -> Span {
        self.lease.part(1, 5)
    }

    /// Between two messages to each peer.
    #[must_use]
    pub const fn keepalive(&self) -> Span {
        self.lease.part(2, 25)
    }

    /// A peer that was not heard for so long is silent: five keepalives.
    #[must_use]
    pub const fn net_silent(&self) -> Span {
        self.lease.part(2, 5)
    }

    /// A beat whose writing and reading took longer does not extend the lease, nor pet the watchdog. Observers count on it.
    #[must_use]
    pub const fn ack_slack(&self) -> Span {
        self.lease.part(2, 5)
    }

    /// The gate closes so long before the lease ends.
    #[must_use]
    pub const fn gate_guard(&self) -> Span {
        self.lease.part(1, 25)
    }

    /// Whose slot did not change for so long has no lease any more, whatever its clock does.
    #[must_use]
    pub const fn lease_over(&self) -> Span {
        with_skew(self.lease)
    }

    /// A slot that did not change for so long is suspect, if its node is silent on the network as well.
    #[must_use]
    pub const fn disk_silent(&self) -> Span {
        self.lease
    }

    /// The same, where only one of disk and network is silent: long enough for a path to fail over.
    #[must_use]
    pub const fn single_evidence(&self) -> Span {
        self.lease.part(4, 1)
    }

    /// How long a write that was submitted by a machine that was reset may still take to land.
    #[must_use]
    pub const fn drain(&self) -> Span {
        self.lease.part(4, 5)
    }

    /// How long one who finds nobody alive watches before it starts the cluster.
    #[must_use]
    pub const fn cold_wait(&self) -> Span {
        with_skew(self.lease).plus(self.beat().part(2, 1))
    }

    /// How long a founder watches the slot that it has taken, where it had found it free `since` before its beat landed. Two that
    /// have found it free at the same time: whoever was quick is seen by the other one within the first of these times. Whoever was not
    /// waits until the other one has written its next beats.
    #[must_use]
    pub const fn contest(&self, since: Span) -> Span {
        let quick = self.keepalive();
        if since.0 <= quick.0 { with_skew(quick) } else { self.cold_wait() }
    }

    /// Since when a slot must not have changed before its node is taken for dead by its hardware watchdog, which fires
    /// `watchdog` after it was petted last.
    #[must_use]
    pub const fn watchdog_dead(&self, watchdog: Span) -> Span {
        let petted = self.ack_slack().plus(watchdog);
        let longest = if petted.0 > self.lease.0 { petted } else { self.lease };
        with_skew(longest.plus(self.drain()))
    }

    /// The same where the user said that a silent lease is enough (`fence=lease`).
    #[must_use]
    pub const fn lease_dead(&self) -> Span {
        let eight = self.lease.part(8, 1);
        if eight.0 > Span::ms(60_000).0 { eight } else { Span::ms(60_000) }
    }

    /// Who is about to leave has so long to hand over what only it knows: time enough to evict somebody who dies meanwhile.
    #[must_use]
    pub const fn hand_over(&self) -> Span {
        self.lease.part(2, 1)
    }

    /// A node that may not join is told so after that long; one that wants to leave is let go.
    #[must_use]
    pub const fn answer(&self) -> Span {
        self.lease.part(4, 1)
    }

    /// A longer silence of one's own means: what one believes about others is out of date.
    #[must_use]
    pub const fn gap(&self) -> Span {
        self.beat().part(2, 1)
    }
}

/// 1 % more: clocks of two machines may differ by so much in their rates.
const fn with_skew(span: Span) -> Span {
    span.plus(span.part(1, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_has_the_times_of_the_code() {
        let times = Lease::DEFAULT.times();
        let document = include_str!("../../docs/internals/membership.md");
        for (name, span) in [
            ("beat", times.beat()),
            ("keepalive", times.keepalive()),
            ("net_silent", times.net_silent()),
            ("ack_slack", times.ack_slack()),
            ("gate_guard", times.gate_guard()),
            ("disk_silent", times.disk_silent()),
            ("single_evidence", times.single_evidence()),
            ("drain", times.drain()),
            ("cold_wait", times.cold_wait()),
            ("watchdog_dead", times.watchdog_dead(Span::ms(6000))),
            ("lease_dead", times.lease_dead()),
            ("hand_over", times.hand_over()),
            ("answer", times.answer()),
        ] {
            let row = document.lines().find(|line| line.starts_with(&format!("| {name} |")));
            let row = row.unwrap_or_else(|| panic!("no {name}"));
            assert!(row.ends_with(&format!("| {} |", span.as_ms())), "{row}: {}", span.as_ms());
        }
        assert_eq!(Lease::from_ms(999), None);
        assert_eq!(Lease::from_ms(60_001), None);
    }
}
