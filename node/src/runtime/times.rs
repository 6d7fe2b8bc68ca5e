//! Reports and changes the volume's lease, `dead_after` and drain time.

use std::time::Duration;

use cluster::area::release::LunfsVersion;
use cluster::engine::io::Input;
use cluster::id::Span;
use cluster::times::{DeadAfter, Drain, Lease};

use super::ClusterHandle;

const POLL: Duration = Duration::from_millis(20);
/// A change takes an epoch and a heartbeat, unless a member or the disk has stalled.
const STORE_MAX: Duration = Duration::from_secs(30);

/// The times that are in force.
#[derive(Debug, Clone, Copy)]
pub struct VolumeTimes {
    pub lease: Lease,
    pub dead_after: DeadAfter,
    /// The operator has set `dead_after`, so it does not follow a short lease.
    pub is_dead_after_stored: bool,
    pub drain: Span,
}

/// The times to change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimesChange {
    pub lease: Option<Lease>,
    pub dead_after: Option<DeadAfter>,
    /// `Some(None)` restores the default.
    pub drain: Option<Option<Drain>>,
}

impl TimesChange {
    /// Adds the lease that a new `dead_after` needs. A long lease suits a slow disk, so it stays if it fits.
    #[must_use]
    pub fn with_fitting_lease(self, current: Lease) -> Self {
        let misfit = self.dead_after.filter(|it| current < Lease::DEFAULT || DeadAfter::from(current) > *it);
        let fitting = misfit.and_then(|it| Lease::from_ms(it.as_ms().min(Lease::DEFAULT.as_ms())));
        Self { lease: self.lease.or(fitting), ..self }
    }
}

impl ClusterHandle {
    /// The times that this node applies now.
    pub fn times(&self) -> VolumeTimes {
        self.member.inspect(|node| VolumeTimes {
            lease: node.membership().epoch().lease,
            dead_after: node.membership().dead_after(),
            is_dead_after_stored: node.membership().stored_dead_after().is_some(),
            drain: node.membership().drain(),
        })
    }

    /// Begins to change the times of all nodes.
    pub fn request_times(&self, change: TimesChange) {
        let TimesChange { lease, dead_after, drain } = change;
        let inputs = [dead_after.map(Input::SetDeadAfter), drain.map(Input::SetDrain), lease.map(Input::SetLease)];
        inputs.into_iter().flatten().for_each(|input| self.member.input(input));
    }

    /// As [`ClusterHandle::request_times`], and returns whether the change has reached the disk in time. Peers read it
    /// with their next heartbeat.
    pub async fn set_times(&self, change: TimesChange) -> bool {
        self.request_times(change);
        let requested_at = self.member.now();
        let is_stored = || {
            self.member.inspect(|node| {
                node.membership().renewed_at() > requested_at
                    && change.lease.is_none_or(|lease| node.membership().epoch().lease == lease)
            })
        };
        let poll = async {
            while !is_stored() {
                self.core.clock.sleep(POLL).await;
            }
        };
        self.core.clock.timeout(STORE_MAX, poll).await.is_some()
    }

    /// The name of a member that may run the previous release, which knows neither the drain time nor the quota mode of
    /// the volume.
    pub fn member_of_previous_release(&self) -> Option<String> {
        let (epoch, present, _) = self.present();
        let mut members = present.into_iter().filter(|it| epoch.has(it.node));
        members.find(|it| it.version.is_none_or(LunfsVersion::is_previous_release)).map(|it| it.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_after_changes_the_lease_only_if_that_is_short_or_does_not_fit() {
        let lease = |dead_after, current| {
            let change = TimesChange { dead_after: DeadAfter::from_ms(dead_after), ..TimesChange::default() };
            change.with_fitting_lease(Lease::from_ms(current).unwrap()).lease.map(Lease::as_ms)
        };
        assert_eq!([lease(35_000, 4000), lease(35_000, 2500)], [None, None]);
        assert_eq!([lease(1500, 2500), lease(3000, 4000), lease(120_000, 1000)], [1500, 2500, 2500].map(Some));
    }
}
