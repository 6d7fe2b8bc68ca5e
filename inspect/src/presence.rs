//! Determines from the cluster area alone which nodes have a volume mounted, and which did not unmount it.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use cluster::area::Area;
use cluster::area::descriptor::NodeDescriptor;
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::roster::Roster;
use cluster::area::survey::{Slot, Survey};
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Nonce};
use cluster::times::Lease;
use tokio::time::Instant;

use super::cluster_area;

/// The state of a node according to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Its heartbeat advances.
    Mounted,
    /// Its heartbeat advances, but its lease has expired.
    Suspended,
    /// It has no heartbeat and is not fenced.
    Unfenced,
    /// It cannot write to the disk, and its journal awaits recovery.
    Fenced,
}

/// A node that has not unmounted the volume.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    /// Its node descriptor; empty if no valid record has it.
    pub descriptor: NodeDescriptor,
    pub presence: Presence,
}

impl Node {
    /// Whether its heartbeat advances.
    pub const fn is_live(&self) -> bool {
        matches!(self.presence, Presence::Mounted | Presence::Suspended)
    }
}

/// The IDs of the nodes whose heartbeats advance.
pub fn live_ids(nodes: &[Node]) -> Vec<String> {
    nodes.iter().filter(|node| node.is_live()).map(|node| node.id.to_string()).collect()
}

/// Watches the heartbeats until each has advanced, or for one lease. Returns the last reading and the nodes in it.
pub async fn observe(area: &Area) -> anyhow::Result<(Survey, Vec<Node>)> {
    let first = cluster_area::survey(area).await?;
    let sequences = positions(&first);
    let times = heartbeats(&first).map(|heartbeat| heartbeat.lease).max().unwrap_or(Lease::MIN).times();
    let deadline = Instant::now() + Duration::from_micros(times.disk_silent().0);
    let mut survey = first;
    loop {
        let nodes = nodes(&survey, &sequences);
        if Instant::now() >= deadline || nodes.iter().all(|node| node.presence != Presence::Unfenced) {
            return Ok((survey, nodes));
        }
        tokio::time::sleep(Duration::from_micros(times.heartbeat().0 / 2)).await;
        survey = cluster_area::survey(area).await?;
    }
}

/// The stored roster, brought up to date with the epoch of `survey`.
pub async fn roster(area: &Area, survey: &Survey) -> anyhow::Result<Roster> {
    let mut roster = area.roster().await?;
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if let Some(epoch) = survey.epoch() {
        roster.observe(epoch, &[], now_s);
    }
    Ok(roster)
}

fn heartbeats(survey: &Survey) -> impl Iterator<Item = &Heartbeat> {
    survey.slots.iter().filter_map(|slot| slot.heartbeat.record.as_ref().ok())
}

/// The nonce and the sequence number of each heartbeat. A node that has given up a slot and taken another has two.
fn positions(survey: &Survey) -> BTreeSet<(Nonce, u64)> {
    heartbeats(survey).map(|heartbeat| (heartbeat.nonce, heartbeat.sequence)).collect()
}

/// `sequences` holds the [`positions`] of the first reading.
fn nodes(survey: &Survey, sequences: &BTreeSet<(Nonce, u64)>) -> Vec<Node> {
    let none = Epoch::none(Lease::DEFAULT);
    let epoch = survey.epoch().unwrap_or(&none);
    survey.slots.iter().filter_map(|slot| node(slot, epoch, sequences)).collect()
}

fn node(slot: &Slot, epoch: &Epoch, sequences: &BTreeSet<(Nonce, u64)>) -> Option<Node> {
    let heartbeat = slot.heartbeat.record.as_ref().ok();
    let id_of =
        |heartbeat: &Heartbeat| NodeId { slot: slot.number, generation: heartbeat.generation, nonce: heartbeat.nonce };
    let running = heartbeat
        .filter(|heartbeat| matches!(heartbeat.state, State::Bootstrapping | State::Member | State::Suspended));
    if let Some(heartbeat) = running.filter(|heartbeat| !sequences.contains(&(heartbeat.nonce, heartbeat.sequence))) {
        let presence = if heartbeat.state == State::Suspended { Presence::Suspended } else { Presence::Mounted };
        return Some(Node { id: id_of(heartbeat), descriptor: heartbeat.descriptor.clone(), presence });
    }
    let victim = epoch.victim(slot.number);
    // A node can be newer than the latest readable epoch. The heartbeat of a recovered node stays as it was.
    let unlisted = running.filter(|heartbeat| heartbeat.generation > epoch.generation(slot.number)).map(id_of);
    let id = victim.map(|victim| victim.node).or(epoch.member(slot.number)).or(unlisted)?;
    let heartbeat = heartbeat.filter(|heartbeat| heartbeat.nonce == id.nonce);
    let presence = match heartbeat.map(|heartbeat| heartbeat.state) {
        Some(State::Clean) => return None,
        Some(State::Drained | State::DrainedInDoubt) => Presence::Fenced,
        _ if victim.is_some_and(|victim| victim.fenced.is_some()) => Presence::Fenced,
        _ => Presence::Unfenced,
    };
    let mut registers = slot.registers.iter().filter_map(|copy| copy.record.as_ref().ok());
    let descriptor = heartbeat
        .map(|heartbeat| &heartbeat.descriptor)
        .or_else(|| Some(&registers.find(|copy| copy.nonce == id.nonce)?.descriptor));
    Some(Node { id, descriptor: descriptor.cloned().unwrap_or_default(), presence })
}

#[cfg(test)]
mod tests {
    use cluster::area::Flaw;
    use cluster::area::survey::DecodedRecord;
    use cluster::id::{Generation, SlotNo, SlotSet, Span};

    use super::*;

    fn empty<T>() -> DecodedRecord<T> {
        DecodedRecord { offset_bytes: 0, record: Err(Flaw::Empty) }
    }

    fn survey(heartbeats: [(State, u64); 2]) -> Survey {
        let slot = |(number, (state, sequence))| {
            let heartbeat = Heartbeat {
                nonce: Nonce(7),
                generation: Generation(1),
                sequence,
                state,
                lease: Lease::DEFAULT,
                reachable: SlotSet::default(),
                epoch: 1,
                latency: Span(0),
                descriptor: NodeDescriptor::default(),
            };
            let heartbeat = DecodedRecord { offset_bytes: 0, record: Ok(heartbeat) };
            Slot { number: SlotNo(number), heartbeat, registers: [empty(), empty()] }
        };
        let slots = (0..).zip(heartbeats).map(slot).collect();
        Survey { headers: [empty(), empty()], claims: Vec::new(), slots, entries: Vec::new() }
    }

    #[test]
    fn a_node_that_has_left_another_slot_is_live_only_while_its_heartbeat_advances() {
        let first = survey([(State::Member, 49), (State::Clean, 11)]);
        let live = |later: &Survey| live_ids(&nodes(later, &positions(&first))).len();
        assert_eq!([live(&first), live(&survey([(State::Member, 50), (State::Clean, 11)]))], [0, 1]);
    }
}
