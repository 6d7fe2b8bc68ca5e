//! Derives all membership intervals and timeouts from the settings `lease`, `dead_after` and `drain`.
//!
//! `docs/internals/membership.md` has a table of the formulas, which a test compares with this file.

use crate::id::Span;

/// How long a node may access the filesystem after the start of its last successful disk heartbeat.
///
/// It is at least 1 s, or a brief disk delay would suspend nodes, and at most 60 s, or recovery would start too late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lease(u32);

impl Lease {
    /// 2.5 s.
    pub const DEFAULT: Self = Self(2500);
    /// The shortest.
    pub const MIN: Self = Self(1000);
    /// The longest.
    pub const MAX: Self = Self(60_000);

    /// A lease of `ms` milliseconds; `None` if that is out of range.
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

    /// The times that derive from this lease.
    #[must_use]
    pub const fn times(self) -> Times {
        #[allow(clippy::cast_lossless)] // `from` is not const
        Times { lease: Span::ms(self.0 as u64) }
    }
}

/// How long a reachable node may be without its disk. Longer than the 60 s of an ESXi path failover.
pub const DISK_STALL: Span = Span::ms(75_000);

/// How long a node may send neither disk heartbeats nor datagrams before it is evicted.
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

    /// The part of `span` in which services may run, if a peer takes over after `span`. It excludes 1 % of clock skew
    /// and the time to stop them.
    pub(crate) fn usable(self, span: Span) -> Span {
        Span(span.part(99, 100).0.saturating_sub(self.stop_time().0))
    }
}

impl From<Lease> for DeadAfter {
    fn from(lease: Lease) -> Self {
        Self(lease.0)
    }
}

/// How long a write may still reach the disk after it has failed, or after its machine has lost power. It describes the
/// storage, so the operator can set it apart from the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drain(u16);

impl Drain {
    /// `None` unless `ms` is 0.5 to 60 s. A loaded array takes the shortest time for an ordinary write.
    #[must_use]
    pub fn from_ms(ms: u32) -> Option<Self> {
        u16::try_from(ms).ok().filter(|ms| (500..=60_000).contains(ms)).map(Self)
    }

    pub(crate) const fn as_ms(self) -> u16 {
        self.0
    }
}

/// The times that derive from a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Times {
    /// The lease itself.
    pub lease: Span,
}

impl Times {
    /// The interval of disk heartbeats: five per lease, so that four may be missed.
    #[must_use]
    pub const fn heartbeat(&self) -> Span {
        self.lease.part(1, 5)
    }

    /// The interval of datagrams to each peer.
    #[must_use]
    pub const fn keepalive(&self) -> Span {
        self.lease.part(2, 25)
    }

    /// A peer that has sent no datagram for this long is unreachable: five keepalive intervals.
    #[must_use]
    pub const fn net_silent(&self) -> Span {
        self.lease.part(2, 5)
    }

    /// A heartbeat whose write and read together take longer neither renews the lease nor pets the watchdog. Peers rely
    /// on this bound.
    #[must_use]
    pub const fn ack_slack(&self) -> Span {
        self.lease.part(2, 5)
    }

    /// The lease gate closes this long before the lease expires.
    #[must_use]
    pub const fn gate_guard(&self) -> Span {
        self.lease.part(1, 25)
    }

    /// The lease of a node whose heartbeat has not changed for this long has expired, even with clock skew.
    #[must_use]
    pub const fn lease_over(&self) -> Span {
        with_skew(self.lease)
    }

    /// A node whose heartbeat has not changed for this long is late. If it is also unreachable on the network, it is
    /// suspected once its [`DeadAfter`] has passed too.
    #[must_use]
    pub const fn disk_silent(&self) -> Span {
        self.lease
    }

    /// The shortest timeout for a node that has failed on only the disk or only the network, which allows for a path
    /// failover. Stall tolerance extends it; see [`DeadAfter`].
    #[must_use]
    pub const fn single_evidence(&self) -> Span {
        self.lease.part(4, 1)
    }

    /// The drain time of a volume that has no [`Drain`] set.
    #[must_use]
    pub const fn default_drain(&self) -> Span {
        self.lease.part(4, 5)
    }

    /// How long a joining node observes unchanged heartbeats before it bootstraps the cluster.
    #[must_use]
    pub(crate) const fn cold_wait(&self) -> Span {
        with_skew(self.lease).plus(self.heartbeat().part(2, 1))
    }

    /// How long a bootstrapping node waits before it rereads the slot that it has taken, to detect a rival that found
    /// the slot free too. `since` is the time from the read that found it free to the completion of the heartbeat
    /// write.
    ///
    /// A rival that writes within one keepalive interval becomes visible during the short wait. A node that was slower
    /// than that itself waits until the rival has written further heartbeats.
    #[must_use]
    pub(crate) const fn contest(&self, since: Span) -> Span {
        let quick = self.keepalive();
        if since.0 <= quick.0 { with_skew(quick) } else { self.cold_wait() }
    }

    /// How long the heartbeat of a node must be unchanged to confirm that its hardware watchdog has reset it and its
    /// writes have drained. The watchdog fires `watchdog` after it was last petted.
    #[must_use]
    pub(crate) const fn watchdog_dead(&self, watchdog: Span, drain: Span) -> Span {
        let petted = self.ack_slack().plus(watchdog);
        let longest = if petted.0 > self.lease.0 { petted } else { self.lease };
        with_skew(longest.plus(drain))
    }

    /// How long the heartbeat of a node must be unchanged if the operator accepts that alone as fencing
    /// (`fence=lease`).
    #[must_use]
    pub(crate) const fn lease_dead(&self) -> Span {
        let eight = self.lease.part(8, 1);
        if eight.0 > Span::ms(60_000).0 { eight } else { Span::ms(60_000) }
    }

    /// How long a leaving node has to transfer its lock state. That covers the eviction of a peer that fails meanwhile
    /// only if its `dead_after` is close to the lease.
    #[must_use]
    pub(crate) const fn transfer_limit(&self) -> Span {
        self.lease.part(2, 1)
    }

    /// How long a leave may take before the engine stops regardless. An attempt to resume may take twice as long.
    #[must_use]
    pub(crate) const fn answer(&self) -> Span {
        self.lease.part(4, 1)
    }

    /// Two heartbeat intervals. A node whose last heartbeat or lease renewal is older than this has missed one.
    #[must_use]
    pub const fn gap(&self) -> Span {
        self.heartbeat().part(2, 1)
    }
}

/// Adds 1 %, by which the clock rates of two machines may differ.
const fn with_skew(span: Span) -> Span {
    span.plus(span.part(1, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_times_match_the_code() {
        let times = Lease::DEFAULT.times();
        let document = include_str!("../../docs/internals/membership.md");
        for (name, span) in [
            ("heartbeat", times.heartbeat()),
            ("keepalive", times.keepalive()),
            ("net_silent", times.net_silent()),
            ("ack_slack", times.ack_slack()),
            ("gate_guard", times.gate_guard()),
            ("disk_silent", times.disk_silent()),
            ("single_evidence", times.single_evidence()),
            ("drain", times.default_drain()),
            ("cold_wait", times.cold_wait()),
            ("watchdog_dead", times.watchdog_dead(Span::ms(6000), times.default_drain())),
            ("lease_dead", times.lease_dead()),
            ("transfer_limit", times.transfer_limit()),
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
