//! The volume's `dead_after` and drain time, which the nodes pass on in their heartbeats.
//!
//! Safety needs no agreement on either. Each heartbeat states the `dead_after` by which its node is judged, and the
//! drain time is an assumption about the storage that each node applies to its own waits.

use crate::area::tolerance::{Setting, Settings};
use crate::engine::Engine;
use crate::id::{Span, Tick};
use crate::times::{DeadAfter, Drain, Lease};

impl Engine {
    pub(crate) fn set_dead_after(&mut self, value: DeadAfter, now: Tick) {
        let serial = self.settings.dead_after.map_or(0, |setting| setting.serial).saturating_add(1);
        self.settings.dead_after = Some(Setting { serial, value });
        self.heartbeat.schedule_by(now);
    }

    pub(crate) fn set_drain(&mut self, value: Option<Drain>, now: Tick) {
        let serial = self.settings.drain.map_or(0, |setting| setting.serial).saturating_add(1);
        self.settings.drain = Some(Setting { serial, value });
        self.heartbeat.schedule_by(now);
    }

    /// After a read, adopts the newest settings in any heartbeat.
    pub(crate) fn adopt_settings(&mut self) {
        let read = self.view.slots().filter_map(|(_, view)| Some(view.tolerance?.settings));
        self.settings = read.fold(self.settings, Settings::merged);
    }

    /// The `dead_after` that the operator has set, if any.
    #[must_use]
    pub fn stored_dead_after(&self) -> Option<DeadAfter> {
        self.settings.dead_after.map(|setting| setting.value)
    }

    /// The `dead_after` that this node states: the volume's setting, but at least the lease.
    #[must_use]
    pub fn dead_after(&self) -> DeadAfter {
        let lease = self.epoch.lease;
        // The only reason for a lease below the default is a faster takeover.
        let unset = if lease < Lease::DEFAULT { lease.into() } else { DeadAfter::DEFAULT };
        self.stored_dead_after().unwrap_or(unset).max(lease.into())
    }

    /// How long a write may still reach the disk after it has failed, or after its machine was reset.
    #[must_use]
    pub fn drain(&self) -> Span {
        let stored = self.settings.drain.and_then(|setting| setting.value);
        stored.map_or(self.times().default_drain(), |drain| Span::ms(drain.as_ms().into()))
    }
}
