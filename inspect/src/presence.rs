//! Determines from the cluster area alone which nodes have a volume mounted, and which did not unmount it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use cluster::area::Area;
use cluster::area::beat::{Beat, State};
use cluster::area::person::Person;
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
#[non_exhaustive]
pub struct Node {
    pub id: NodeId,
    /// Its node descriptor; empty if no valid record has it.
    pub person: Person,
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
    let sequences: BTreeMap<Nonce, u64> = beats(&first).map(|beat| (beat.nonce, beat.sequence)).collect();
    let times = beats(&first).map(|beat| beat.lease).max().unwrap_or(Lease::MIN).times();
    let deadline = Instant::now() + Duration::from_micros(times.disk_silent().0);
    let mut survey = first;
    loop {
        let nodes = nodes(&survey, &sequences);
        if Instant::now() >= deadline || nodes.iter().all(|node| node.presence != Presence::Unfenced) {
            return Ok((survey, nodes));
        }
        tokio::time::sleep(Duration::from_micros(times.beat().0 / 2)).await;
        survey = cluster_area::survey(area).await?;
    }
}

/// The stored roster, brought up to date with the epoch of `survey`.
pub async fn roster(area: &Area, survey: &Survey) -> anyhow::Result<Roster> {
    let mut roster = area.roster().await?;
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    survey.epoch().into_iter().for_each(|epoch| roster.observe(epoch, &[], now_s));
    Ok(roster)
}

fn beats(survey: &Survey) -> impl Iterator<Item = &Beat> {
    survey.slots.iter().filter_map(|slot| slot.beat.record.as_ref().ok())
}

/// `sequences` holds the heartbeat sequence numbers of the first reading.
fn nodes(survey: &Survey, sequences: &BTreeMap<Nonce, u64>) -> Vec<Node> {
    let none = Epoch::none(Lease::DEFAULT);
    let epoch = survey.epoch().unwrap_or(&none);
    survey.slots.iter().filter_map(|slot| node(slot, epoch, sequences)).collect()
}

fn node(slot: &Slot, epoch: &Epoch, sequences: &BTreeMap<Nonce, u64>) -> Option<Node> {
    let beat = slot.beat.record.as_ref().ok();
    let id_of = |beat: &Beat| NodeId { slot: slot.number, generation: beat.generation, nonce: beat.nonce };
    let running = beat.filter(|beat| matches!(beat.state, State::Founding | State::Member | State::Frozen));
    if let Some(beat) = running.filter(|beat| sequences.get(&beat.nonce) != Some(&beat.sequence)) {
        let presence = if beat.state == State::Frozen { Presence::Suspended } else { Presence::Mounted };
        return Some(Node { id: id_of(beat), person: beat.person.clone(), presence });
    }
    let victim = epoch.victim(slot.number);
    // A node can be newer than the latest readable epoch. The heartbeat of a recovered node stays as it was.
    let unlisted = running.filter(|beat| beat.generation > epoch.generation(slot.number)).map(id_of);
    let id = victim.map(|victim| victim.node).or(epoch.member(slot.number)).or(unlisted)?;
    let beat = beat.filter(|beat| beat.nonce == id.nonce);
    let presence = match beat.map(|beat| beat.state) {
        Some(State::Clean) => return None,
        Some(State::Drained | State::DrainedInDoubt) => Presence::Fenced,
        _ if victim.is_some_and(|victim| victim.fenced.is_some()) => Presence::Fenced,
        _ => Presence::Unfenced,
    };
    let mut registers = slot.registers.iter().filter_map(|copy| copy.record.as_ref().ok());
    let person = beat.map(|beat| &beat.person).or_else(|| Some(&registers.find(|copy| copy.nonce == id.nonce)?.person));
    Some(Node { id, person: person.cloned().unwrap_or_default(), presence })
}
