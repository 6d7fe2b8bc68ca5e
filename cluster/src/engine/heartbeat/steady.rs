//! Reduces the read after each heartbeat to a few sectors while the cluster is healthy and unchanged.
//!
//! Such a *steady read* covers the members' heartbeat sectors and sometimes the join request sectors. It only
//! establishes that nothing has happened. Otherwise an ordinary read, with registers, follows in the same heartbeat,
//! before the lease is renewed. No fencing confirmation, bootstrap or vote rests on a steady read.
//!
//! These sectors suffice to notice an epoch that evicts this node:
//! * A member that decided it has first stated in its heartbeat that it misses a peer, or has written several
//!   heartbeats that this node did not see. Its later heartbeats state the new epoch.
//! * Any other node has changed a join request sector. Those are read every `HEARTBEATS_PER_FULL_READ` heartbeats,
//!   which is also how long ordinary reads take to reach that node's slot.

use std::ops::Range;

use super::disk::HEARTBEATS_PER_FULL_READ;
use crate::area::Layout;
use crate::area::heartbeat::{Heartbeat, State};
use crate::area::layout::SECTOR_BYTES;
use crate::engine::io::Token;
use crate::engine::membership::join::may_hold_lease;
use crate::engine::{Engine, Phase};
use crate::id::{NodeId, SlotNo, Tick};

/// The most heartbeats that a punctual peer writes between two of this node's reads.
const PEER_HEARTBEATS_MAX: u64 = 2;
/// Cloud disks count a request of up to this size as one operation.
const READ_BYTES_MAX: u64 = 256 << 10;

/// A request to read from the cluster area, bypassing caches. It completes like
/// [`Output::Read`](crate::engine::io::Output::Read), with one buffer per range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SteadyRead {
    /// The token for the completion.
    pub token: Token,
    /// Whole sectors, in bytes from the start of the area. They should be read concurrently.
    pub ranges: Vec<Range<u64>>,
}

/// A part of a steady read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Sectors {
    /// The heartbeats of members with neighbouring slots, in order, and the sectors between them.
    Members(Vec<NodeId>),
    /// Join request sectors, by index.
    JoinRequests(Range<u16>),
    /// The heartbeat sector of a slot without a member.
    Other(SlotNo),
}

impl Sectors {
    fn range(&self, layout: &Layout) -> Range<u64> {
        let (start, count) = match self {
            Self::Members(nodes) => {
                let [first, last] =
                    [nodes.first(), nodes.last()].map(|node| node.map_or(0, |node| layout.slot(node.slot)));
                return first..last + SECTOR_BYTES;
            }
            Self::Other(slot) => (layout.slot(*slot), 1),
            Self::JoinRequests(requests) => (layout.join_request(requests.start), requests.end - requests.start),
        };
        start..start + SECTOR_BYTES * u64::from(count)
    }
}

/// What a steady read has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SteadyReadOutcome {
    Unchanged,
    /// The members' registers must be read.
    AmongMembers,
    /// A node outside the epoch has written, so everything must be read.
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum ReadMode {
    #[default]
    Ordinary,
    Steady,
    /// Steady reads have ended, and the slots without a member have not been read since. Heartbeats from `full_at` on
    /// read them. The delay keeps the members' full reads from slowing down a join.
    Waking {
        full_at: Tick,
    },
}

/// The steady read state of an engine.
#[derive(Debug, Default)]
pub(crate) struct Steady {
    is_enabled: bool,
    mode: ReadMode,
    /// The time of the last event that calls for ordinary reads.
    interrupted_at: Tick,
    request: Option<SteadyRead>,
}

impl Steady {
    /// Whether slots without a member may have gone unread for longer than between two full reads.
    pub(crate) fn has_old_view(&self) -> bool {
        self.mode != ReadMode::Ordinary
    }

    pub(crate) fn is_full_read_due(&self, now: Tick) -> bool {
        matches!(self.mode, ReadMode::Waking { full_at } if now >= full_at)
    }
}

impl Engine {
    /// Turns steady reads on: while the cluster is unchanged, a heartbeat reads only a few sectors. The driver must
    /// then call [`Engine::poll_steady_read`].
    pub const fn enable_steady_reads(&mut self) {
        self.steady.is_enabled = true;
    }

    /// The read to perform, if any. To be called after every input.
    pub const fn poll_steady_read(&mut self) -> Option<SteadyRead> {
        self.steady.request.take()
    }

    /// Notes an event after which reads are ordinary for at least a lease.
    pub(crate) fn interrupt_steady_reads(&mut self, now: Tick) {
        self.steady.interrupted_at = now;
        if self.steady.mode == ReadMode::Steady {
            self.steady.mode = ReadMode::Waking { full_at: now.after(self.times().heartbeat().part(1, 2)) };
        }
    }

    /// Begins steady reads after a full read, if the cluster has been unchanged for a lease and is healthy. They begin
    /// only here, so that they compare with a complete view.
    pub(crate) fn try_begin_steady_reads(&mut self, now: Tick) {
        let last_event = self.steady.interrupted_at.max(self.view.outside_changed_at(self.epoch.slots()));
        let is_quiet = self.view.read_began.since(last_event) >= self.times().lease;
        if self.steady.is_enabled && is_quiet && !self.has_unknown_owner() && self.is_healthy(now) {
            self.steady.mode = ReadMode::Steady;
        }
    }

    /// Returns to ordinary reads, because a full read has arrived.
    pub(crate) const fn end_steady_reads(&mut self) {
        self.steady.mode = ReadMode::Ordinary;
    }

    /// Whether a slot has a running owner that no epoch knows, such as a bootstrapping node.
    fn has_unknown_owner(&self) -> bool {
        let is_unknown = |slot, heartbeat: &Heartbeat| {
            heartbeat.generation > self.epoch.generation(slot) && may_hold_lease(heartbeat.state)
        };
        self.view.slots().any(|(slot, view)| view.heartbeat.as_ref().is_ok_and(|heartbeat| is_unknown(slot, heartbeat)))
    }

    /// Whether all members renew their leases on time and reach each other, and no epoch is pending.
    fn is_healthy(&self, now: Tick) -> bool {
        let Phase::Member { node: me } = self.phase else { return false };
        let times = self.times();
        let slots = self.epoch.slots();
        let is_punctual = !self.is_suspended && now.after(times.lease) < self.lease_until.after(times.gap());
        let is_pending = self.leaving.is_some()
            || !self.epoch.leaving.is_empty()
            || !self.epoch.victims.is_empty()
            || self.proposal.is_pending();
        let is_member_healthy = |node: &NodeId| {
            self.view.heartbeat_of(*node).is_some_and(|heartbeat| {
                let senders = if *node == me { self.recent_senders(now) } else { heartbeat.reachable };
                slots.without(senders).iter().all(|slot| slot == node.slot)
                    && heartbeat.state == State::Member
                    && self.view.unchanged_for(node.slot) < times.gap()
            })
        };
        is_punctual && !is_pending && self.epoch.members.iter().all(is_member_healthy)
    }

    /// Ends steady reads if the cluster is no longer healthy. Returns whether they continue.
    pub(crate) fn stays_steady(&mut self, now: Tick) -> bool {
        if self.steady.mode == ReadMode::Steady && !self.is_healthy(now) {
            self.interrupt_steady_reads(now);
        }
        self.steady.mode == ReadMode::Steady
    }

    /// Requests the steady read that follows the heartbeat with this sequence number.
    pub(crate) fn request_steady_read(&mut self, sequence: u64) -> (Token, Vec<Sectors>) {
        let layout = self.config.layout;
        let is_near =
            |one: &NodeId, other: &NodeId| layout.slot(one.slot).abs_diff(layout.slot(other.slot)) < READ_BYTES_MAX;
        let mut parts = Vec::new();
        for node in &self.epoch.members {
            match parts.last_mut() {
                Some(Sectors::Members(nodes)) if nodes.first().is_some_and(|first| is_near(first, node)) => {
                    nodes.push(*node)
                }
                _ => parts.push(Sectors::Members(vec![*node])),
            }
        }
        parts.extend(sweep(&layout, sequence).filter(|part| match part {
            Sectors::Other(slot) => self.epoch.member(*slot).is_none(),
            Sectors::JoinRequests(_) | Sectors::Members(_) => !mutant!(JoinRequestsNotSwept),
        }));
        let token = self.token();
        let ranges = parts.iter().map(|part| part.range(&layout)).collect();
        self.steady.request = Some(SteadyRead { token, ranges });
        (token, parts)
    }

    /// Applies a steady read that began at `began` to the view. Steady reads end if it has found a change.
    pub(crate) fn apply_steady_read(
        &mut self,
        parts: &[Sectors],
        bytes: &[Vec<u8>],
        began: Tick,
        now: Tick,
    ) -> SteadyReadOutcome {
        let mut is_outside = false;
        let mut is_among_members = parts.len() != bytes.len();
        self.view.note_read(self.observation_gap(), began, now);
        for (part, bytes) in parts.iter().zip(bytes) {
            match part {
                Sectors::Members(nodes) => {
                    let layout = self.config.layout;
                    let offset = |byte: u64| usize::try_from(byte - part.range(&layout).start).unwrap_or(usize::MAX);
                    for node in nodes {
                        let before = self.view.sequence(node.slot, node.generation);
                        let at = layout.slot(node.slot);
                        let sector = bytes.get(offset(at)..offset(at + SECTOR_BYTES)).unwrap_or_default();
                        self.view.update_heartbeat(&self.config, node.slot, sector, began, now);
                        is_among_members |= !before.is_some_and(|before| self.is_routine(*node, before));
                    }
                }
                Sectors::JoinRequests(requests) => is_outside |= !self.view.join_requests_equal(requests.start, bytes),
                Sectors::Other(slot) if self.view.has_new_heartbeat(*slot, bytes) => is_outside = true,
                Sectors::Other(slot) => self.view.update_heartbeat(&self.config, *slot, bytes, began, now),
            }
        }
        if is_outside || is_among_members {
            self.interrupt_steady_reads(now);
        }
        match self.stays_steady(now) {
            true => SteadyReadOutcome::Unchanged,
            false if is_outside => SteadyReadOutcome::Outside,
            false => SteadyReadOutcome::AmongMembers,
        }
    }

    /// Whether a member's heartbeat closely follows the one numbered `before`, and states no new epoch. If this
    /// machine was paused with its clock, only the peers' sequence numbers show it.
    fn is_routine(&self, node: NodeId, before: u64) -> bool {
        self.view.heartbeat_of(node).is_some_and(|heartbeat| {
            let is_next = heartbeat.sequence.checked_sub(before).is_some_and(|count| count <= PEER_HEARTBEATS_MAX);
            let has_no_new_epoch = heartbeat.epoch <= self.epoch.number || mutant!(EpochOfPeerIgnored);
            has_no_new_epoch && (is_next || mutant!(MissedHeartbeatsIgnored))
        })
    }
}

/// The step of the sweep that belongs to a heartbeat. Each round covers all join request sectors and one slot, for
/// writes that no join request announced: a late heartbeat, or that of a bootstrapping node that was paused.
fn sweep(layout: &Layout, sequence: u64) -> impl Iterator<Item = Sectors> + use<> {
    let round = sequence / HEARTBEATS_PER_FULL_READ;
    let step = sequence % HEARTBEATS_PER_FULL_READ;
    let requests = (step == 0).then_some(0..layout.claim_count);
    let slot = round.checked_rem(layout.slot_count.into()).and_then(|slot| u8::try_from(slot).ok());
    let slot = slot.filter(|_| step == HEARTBEATS_PER_FULL_READ - 1).map(SlotNo);
    requests.map(Sectors::JoinRequests).into_iter().chain(slot.map(Sectors::Other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_of_the_sweep_covers_each_join_request_sector_once() {
        for layout in [Layout::SMALL, Layout::LARGE] {
            let (mut requests, mut slots) = (Vec::new(), Vec::new());
            for part in (0..HEARTBEATS_PER_FULL_READ * u64::from(layout.slot_count)).flat_map(|at| sweep(&layout, at)) {
                match part {
                    Sectors::JoinRequests(range) => requests.extend(range),
                    Sectors::Other(slot) => slots.push(slot),
                    Sectors::Members(nodes) => slots.extend(nodes.iter().map(|node| node.slot)),
                }
            }
            assert_eq!(requests, (0..layout.claim_count).collect::<Vec<_>>().repeat(layout.slot_count.into()));
            assert_eq!(slots, layout.all_slots().collect::<Vec<_>>());
        }
    }
}
