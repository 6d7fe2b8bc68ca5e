//! Distinguishes this machine's previous boot from a twin: a clone that runs at the same time with the same identity.
//!
//! In the cluster area both look alike: a node with this machine's identity and another boot ID. Only a twin still
//! writes heartbeats. A reboot counts as fencing, so a mount is refused while a twin runs, and its keys are not removed
//! from the disk's persistent reservation.

use std::collections::BTreeSet;
use std::time::Duration;

use block::device::DeviceError;
use cluster::area::Area;
use cluster::area::descriptor::HostProcess;
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::survey::{Slot, Survey};
use cluster::epoch::Epoch;
use cluster::id::Nonce;
use cluster::times::Lease;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Watches the heartbeats of the nodes that have this machine's identity and another boot ID.
pub(super) struct TwinWatch {
    area: Area,
    host: HostProcess,
    /// The last heartbeats of suspects that wrote none for a lease. They need no second watch while these are
    /// unchanged.
    stopped: Mutex<Vec<Option<(Nonce, u64)>>>,
}

impl TwinWatch {
    /// `host` is this process.
    pub(super) fn new(area: Area, host: HostProcess) -> Self {
        Self { area, host, stopped: Mutex::default() }
    }

    /// The names of the nodes that run on twins. Writes nothing. Takes up to one lease if a node of another boot has
    /// neither unmounted nor been fenced.
    pub(super) async fn running(&self) -> Result<Vec<String>, DeviceError> {
        let survey = self.area.survey().await?;
        let began = Instant::now();
        let suspects = survey.slots.iter().filter(|slot| self.is_suspect(slot, survey.epoch()));
        let suspects: Vec<_> = suspects.map(|slot| slot.heartbeat.record.as_ref().ok().map(position)).collect();
        if suspects.is_empty() || suspects == *self.stopped.lock() {
            return Ok(Vec::new());
        }
        let known: BTreeSet<(Nonce, u64)> = heartbeats(&survey).map(position).collect();
        let agreed = survey.epoch().map_or(self.area.header().lease, |epoch| epoch.lease);
        let of_other_boots = heartbeats(&survey).filter(|heartbeat| self.host.rebooted(&heartbeat.descriptor.host));
        let times = of_other_boots.map(|heartbeat| heartbeat.lease).fold(agreed, Lease::max).times();
        loop {
            tokio::time::sleep(Duration::from_micros(times.heartbeat().part(1, 2).0)).await;
            let is_last = began.elapsed() >= Duration::from_micros(times.lease_over().0);
            let mut advanced = self.area.active_heartbeats().await?;
            advanced.retain(|heartbeat| {
                self.host.rebooted(&heartbeat.descriptor.host) && !known.contains(&position(heartbeat))
            });
            if !advanced.is_empty() {
                return Ok(advanced.into_iter().map(|heartbeat| heartbeat.descriptor.name).collect());
            }
            if is_last {
                *self.stopped.lock() = suspects;
                return Ok(Vec::new());
            }
        }
    }

    /// Whether the slot's node belongs to another boot of this identity, and may still write.
    fn is_suspect(&self, slot: &Slot, epoch: Option<&Epoch>) -> bool {
        let may_write = epoch.is_none_or(|epoch| {
            epoch.member(slot.number).is_some() || epoch.victim(slot.number).is_some_and(|it| it.fenced.is_none())
        });
        let Ok(heartbeat) = &slot.heartbeat.record else {
            // The node may be writing its heartbeat just now.
            let mut registers = slot.registers.iter().filter_map(|copy| copy.record.as_ref().ok());
            return may_write && registers.any(|record| self.host.rebooted(&record.descriptor.host));
        };
        let is_bootstrapping = epoch.is_some_and(|epoch| heartbeat.generation > epoch.generation(slot.number));
        matches!(heartbeat.state, State::Bootstrapping | State::Member | State::Suspended)
            && self.host.rebooted(&heartbeat.descriptor.host)
            && (may_write || is_bootstrapping)
    }
}

fn heartbeats(survey: &Survey) -> impl Iterator<Item = &Heartbeat> {
    survey.slots.iter().filter_map(|slot| slot.heartbeat.record.as_ref().ok())
}

/// Identifies a heartbeat.
const fn position(heartbeat: &Heartbeat) -> (Nonce, u64) {
    (heartbeat.nonce, heartbeat.sequence)
}
