//! Evicts a silent member as soon as its fence agent reports that its machine is off. No timeout can tell a power loss
//! from a pause, so a member whose machine is on, or whose agent does not answer, keeps its `dead_after`.
//!
//! One member, the *watcher*, asks about each peer. Its agent's reply "off" counts only under these conditions:
//! * The agent has reported that machine as on while this incarnation was running. Otherwise it may select another
//!   machine, such as a guest that was replaced.
//! * The node has sent no datagram and written no heartbeat since the question.
//!
//! The reply confirms no fencing. The victim is fenced as any other one, by a reservation if possible, because an agent
//! also reports a saved guest as off. But its services count as stopped, and an agent's drain counts from the reply.

use std::collections::BTreeMap;

use crate::area::descriptor::{Fences, NodeDescriptor};
use crate::engine::Engine;
use crate::engine::heartbeat::view::SlotView;
use crate::engine::io::{FenceMethodKind, Output, PowerState};
use crate::epoch::Epoch;
use crate::id::{NodeId, SlotNo, Span, Tick};

/// The interval of the questions about a running node that the agent has not reported as on yet. A fence device that
/// fails is not to be flooded with logins.
const CHECK_INTERVAL: Span = Span::ms(60_000);

/// A reply that a machine is off. That was true at some moment between the two times.
#[derive(Debug, Clone, Copy)]
struct OffReply {
    asked_at: Tick,
    replied_at: Tick,
}

/// What the agent has said about the machine of one incarnation.
#[derive(Debug, Default)]
struct Machine {
    /// When the question that is in flight was asked.
    asked_at: Option<Tick>,
    not_before: Tick,
    was_on: bool,
    off: Option<OffReply>,
}

#[derive(Debug, Default)]
pub(crate) struct Machines(BTreeMap<NodeId, Machine>);

impl Machines {
    pub(crate) fn prune(&mut self, epoch: &Epoch) {
        self.0.retain(|node, _| epoch.lists_nonce(node.nonce));
    }

    /// Discards the replies, because another agent may select other machines.
    pub(crate) fn forget_replies(&mut self) {
        for machine in self.0.values_mut() {
            *machine = Machine { asked_at: machine.asked_at, ..Machine::default() };
        }
    }
}

impl Engine {
    /// After a read, asks the agent about the peers that this node watches, if they are new or silent.
    pub(crate) fn ask_power_if_due(&mut self, now: Tick) {
        let Some(me) = self.member().filter(|_| self.config.has_agent && !self.is_suspended) else { return };
        let watchers = self.in_machine_order(self.active_members(), me);
        for node in self.epoch.members.clone() {
            let Some(descriptor) = self.view.descriptor_of(node) else { continue };
            let is_watched = self.watcher_of(descriptor, &watchers) == Some(me.slot)
                && self.fence_methods(node, descriptor).contains(&FenceMethodKind::Agent);
            let Some(due) = self.next_question_at(node, now).filter(|_| is_watched) else { continue };
            if self.view.read_began < due {
                self.heartbeat.schedule_by(due);
            } else {
                self.out.push_back(Output::AskPower { node, descriptor: descriptor.clone() });
                self.machines.0.entry(node).or_default().asked_at = Some(now);
            }
        }
    }

    /// The first of `watchers` that has an agent and runs on another machine than `peer`.
    fn watcher_of(&self, peer: &NodeDescriptor, watchers: &[SlotNo]) -> Option<SlotNo> {
        watchers.iter().copied().find(|slot| {
            let watcher = self.epoch.member(*slot).and_then(|node| self.view.descriptor_of(node));
            watcher.is_some_and(|watcher| watcher.fences.has(Fences::AGENT) && !watcher.host.same_boot(&peer.host))
        })
    }

    /// When to ask about `node`, unless it sends something before. `None`: a reply would prove nothing.
    fn next_question_at(&self, node: NodeId, now: Tick) -> Option<Tick> {
        let times = self.times();
        let unknown = Machine::default();
        let machine = self.machines.0.get(&node).unwrap_or(&unknown);
        if machine.asked_at.is_some() || self.off_reply(node).is_some() {
            return None;
        }
        if !machine.was_on && self.is_reachable(node.nonce, now) {
            return Some(machine.not_before);
        }
        let unreachable_at = self.last_received(node)?.after(times.net_silent());
        // The heartbeat was written up to one interval before it was read. The rest allows for a slow write.
        let missed_at = self.view.unchanged_since(node.slot).after(times.heartbeat().part(6, 5));
        (machine.was_on || mutant!(UncheckedAgentEvicts))
            .then_some(unreachable_at.max(missed_at).max(machine.not_before))
    }

    pub(crate) fn handle_power_state(&mut self, node: NodeId, state: PowerState, now: Tick) {
        let lease = self.times().lease;
        let Some(machine) = self.machines.0.get_mut(&node) else { return };
        let asked_at = machine.asked_at.take();
        machine.was_on |= state == PowerState::On;
        let is_trusted = machine.was_on || mutant!(UncheckedAgentEvicts);
        machine.not_before = now.after(if is_trusted { lease } else { CHECK_INTERVAL });
        let is_off = is_trusted && state == PowerState::Off;
        machine.off = asked_at.filter(|_| is_off).map(|asked_at| OffReply { asked_at, replied_at: now });
        if self.off_reply(node).is_some() {
            self.record(&format!("node {} found the machine of {} powered off", self.own_label(), self.label(node)));
            self.heartbeat.schedule_by(now);
        }
    }

    /// The reply that the machine of `node` is off, unless the node has been active since the question.
    fn off_reply(&self, node: NodeId) -> Option<OffReply> {
        let written_at = self.view.slot(node.slot).and_then(SlotView::advanced_at);
        let active_at = written_at.max(self.last_received(node)).filter(|_| !mutant!(ActiveNodeCountsAsOff));
        self.machines.0.get(&node)?.off.filter(|off| active_at.is_none_or(|at| at <= off.asked_at))
    }

    /// Whether the agent has reported the machine of `node` as off, and a later read has found no new heartbeat.
    #[must_use]
    pub fn is_reported_off(&self, node: NodeId) -> bool {
        self.off_reply(node).is_some_and(|off| self.view.read_began >= off.replied_at)
    }

    /// If the machine of `node` is reported as off: when its writes have drained. Its lease must have expired too, so
    /// that a node which was only paused finds its lease gate closed.
    pub(crate) fn drained_after_power_loss(&self, node: NodeId) -> Option<Tick> {
        let off = self.off_reply(node)?;
        let from = if mutant!(DrainCountsFromQuestion) { off.asked_at } else { off.replied_at };
        let lease_over = self.view.unchanged_since(node.slot).after(self.lease_of(node).times().lease_over());
        Some(from.after(self.drain()).max(lease_over))
    }
}
