//! Computes the epoch that this node proposes next: evictions, admissions, fencing confirmations, recoverers and its
//! own leave.
//!
//! All members find the same evictions and admissions, so they take turns by rank. A change that only this node knows
//! of is proposed at once.

use crate::area::descriptor::{NodeDescriptor, Protocols};
use crate::area::heartbeat::State;
use crate::engine::{Engine, Phase};
use crate::epoch::{Epoch, FencingConfirmation, MEMBER_COUNT_MAX, Victim};
use crate::id::{NodeId, SlotNo, SlotSet, Span, Tick};
use crate::times::DeadAfter;

/// The changes that the last read calls for, and since when.
#[derive(Debug, Default)]
pub(crate) struct ProposalState {
    /// Since when a change that any member could propose has been pending.
    pending_since: Option<Tick>,
    /// Since when this node has been ready to bootstrap the cluster.
    pub(crate) ready_since: Option<Tick>,
    /// The nodes to evict.
    suspects: Vec<NodeId>,
    /// The joining nodes to admit, with their slots.
    admissions: Vec<NodeId>,
    /// The slots to mark as vacant, because their last owners are known to have stopped writing.
    abandoned: Vec<SlotNo>,
}

impl ProposalState {
    /// Whether the last read called for a new epoch.
    pub(crate) const fn is_pending(&self) -> bool {
        self.pending_since.is_some()
    }

    /// Cancels the admission to a slot that is not free. The next read assigns the joining node another one.
    pub(crate) fn cancel_admission_to(&mut self, slot: SlotNo) {
        self.admissions.retain(|node| node.slot != slot);
    }
}

impl Engine {
    /// The members that are able to propose: this node, and each running peer with a lease and a recent heartbeat.
    pub(crate) fn active_members(&self) -> SlotSet {
        let silent = |node: &NodeId| match self.view.heartbeat_of(*node) {
            _ if self.incarnations.has_exited(*node) => true,
            Some(heartbeat) => {
                heartbeat.state != State::Member
                    || self.view.unchanged_for(node.slot) >= heartbeat.lease.times().disk_silent()
            }
            None => true,
        };
        self.epoch
            .members
            .iter()
            .filter(|node| node.nonce == self.nonce || !silent(node))
            .map(|node| node.slot)
            .collect()
    }

    /// This node's position among the members that are able to propose, in slot order.
    pub(crate) fn rank(&self) -> Option<u64> {
        let Phase::Member { node } = self.phase else { return None };
        u64::try_from(self.active_members().iter().position(|slot| slot == node.slot)?).ok()
    }

    /// How long this node leaves the next proposal to members of lower rank. The exit of a process is known only on its
    /// host, so in that case only the members there take turns. No other member knows the reply of this node's agent.
    fn proposal_delay(&self) -> Span {
        let Phase::Member { node: me } = self.phase else { return Span(u64::MAX) };
        if self.proposal.suspects.iter().any(|node| self.is_reported_off(*node)) {
            return Span(0);
        }
        let host = self.config.descriptor.host;
        let is_same_host = |slot: &SlotNo| {
            let descriptor = self.epoch.member(*slot).and_then(|node| self.view.descriptor_of(node));
            *slot == me.slot || descriptor.is_some_and(|descriptor| descriptor.host.same_boot(&host))
        };
        let has_local_exit = self.proposal.suspects.iter().any(|node| self.incarnations.has_exited(*node));
        let position = if has_local_exit {
            self.active_members()
                .iter()
                .filter(is_same_host)
                .position(|slot| slot == me.slot)
                .and_then(|position| u64::try_from(position).ok())
        } else {
            self.rank()
        };
        self.delay_per_rank().part(position.unwrap_or(u64::MAX), 1)
    }

    /// Recomputes the evictions, admissions and abandoned slots after a read.
    pub(crate) fn update_proposal(&mut self, now: Tick) {
        let Phase::Member { node } = self.phase else { return };
        if self.is_suspended {
            return;
        }
        let before = std::mem::take(&mut self.proposal.suspects);
        self.proposal.suspects = self.suspects(node, now);
        for suspect in self.proposal.suspects.clone().iter().filter(|suspect| !before.contains(suspect)) {
            self.record_action(
                "node_suspected",
                *suspect,
                &format!("suspects that {} has failed", self.label(*suspect)),
            );
        }
        self.proposal.admissions = self.admissions(now);
        self.proposal.abandoned = self.abandoned(now);
        if self.steady.has_old_view() && !self.proposal.abandoned.is_empty() {
            // An owner may have written since its slot was read. Ending the steady reads causes a full read, which
            // decides.
            self.proposal.abandoned.clear();
            self.interrupt_steady_reads(now);
        }
        let is_pending = !self.proposal.suspects.is_empty()
            || !self.proposal.admissions.is_empty()
            || !self.proposal.abandoned.is_empty()
            || self.needs_new_recoverer();
        if is_pending {
            self.proposal.pending_since.get_or_insert(now);
        } else {
            self.proposal.pending_since = None;
        }
    }

    /// The nodes that the last read found should be evicted.
    pub(crate) fn current_suspects(&self) -> Vec<NodeId> {
        self.proposal.suspects.clone()
    }

    /// The nodes to evict. A peer is suspected if it is known to have stopped, has been without a lease for the disk
    /// stall limit, has been silent on both disk and network for `dead_after`, or has stayed cut off by a partition.
    fn suspects(&mut self, me: NodeId, now: Tick) -> Vec<NodeId> {
        let times = self.times();
        let senders = self.recent_senders(now);
        let members = self.epoch.members.clone();
        let mut suspects = Vec::new();
        let mut alive = SlotSet::default();
        for node in members.iter().copied().filter(|node| *node != me) {
            let stale = self.view.unchanged_for(node.slot).min(now.since(self.epoch_since));
            let dead_after = self.dead_after_of(node);
            let (has_stopped, silent) = match self.view.heartbeat_of(node) {
                Some(heartbeat) => {
                    let stale = self.view.unchanged_for(node.slot);
                    let is_final = matches!(heartbeat.state, State::Clean | State::Drained | State::DrainedInDoubt);
                    let stall = dead_after.filter(|_| !mutant!(DiskStallNotTolerated)).map(DeadAfter::disk_stall);
                    let stall_limit = heartbeat.lease.times().single_evidence().max(stall.unwrap_or_default());
                    let is_overdue = stale >= stall_limit || self.view.suspended_for(node.slot) >= stall_limit;
                    (is_final || is_overdue, stale >= heartbeat.lease.times().disk_silent())
                }
                None => (stale >= times.single_evidence(), false),
            };
            let dead_at = dead_after.filter(|_| !mutant!(EvictedAfterTheLease));
            let dead_at = dead_at.map(|dead_after| self.silence_deadline(node, dead_after.span()));
            let dead_at = dead_at.filter(|at| self.view.read_began < *at);
            // A takeover does not wait for the next regular heartbeat.
            if let Some(at) = dead_at {
                self.heartbeat.schedule_by(at);
            }
            if self.is_unsupported(node.nonce) || self.is_reported_off(node) || self.has_resigned(node) {
                suspects.push(node);
            } else if has_stopped || self.incarnations.has_exited(node) || self.declared_drained(node, now).is_some() {
                if self.view.unchanged_for(node.slot) >= times.single_evidence() {
                    self.note_on_other_disk(&[node], now);
                }
                suspects.push(node);
            } else if silent {
                // A node is not suspected yet while this node or a live peer receives its datagrams.
                let reaches_peer = members.iter().filter(|other| **other != node && **other != me).any(|other| {
                    self.view.unchanged_for(other.slot) < times.disk_silent()
                        && self
                            .view
                            .heartbeat_of(*other)
                            .is_some_and(|heartbeat| heartbeat.reachable.contains(node.slot))
                });
                if dead_at.is_none() && !senders.contains(node.slot) && !reaches_peer {
                    suspects.push(node);
                }
            } else {
                alive.insert(node.slot);
            }
        }
        suspects.extend(self.failed_bootstraps());
        suspects.extend(self.evaluate_partition(me, alive, now));
        suspects
    }

    /// The bootstrapping nodes that never became members and whose heartbeats have stopped.
    fn failed_bootstraps(&self) -> Vec<NodeId> {
        let failed_owner = |(slot, view): (SlotNo, &crate::engine::heartbeat::view::SlotView)| {
            let heartbeat = view.heartbeat.as_ref().ok()?;
            let known = self.epoch.member(slot).is_some() || self.epoch.victim(slot).is_some();
            // A generation that an epoch has recorded is dealt with; its journal must not be recovered a second time.
            let settled = heartbeat.generation <= self.epoch.generation(slot) && !mutant!(RecoveredTwice);
            let open = matches!(heartbeat.state, State::Bootstrapping | State::Member | State::Suspended);
            let is_overdue = self.view.unchanged_for(slot) >= heartbeat.lease.times().single_evidence();
            (!known && !settled && open && is_overdue).then_some(NodeId {
                slot,
                generation: heartbeat.generation,
                nonce: heartbeat.nonce,
            })
        };
        self.view.slots().filter_map(failed_owner).collect()
    }

    /// The slots that are not vacant and lack a final heartbeat that frees them, but whose last owner is by now known
    /// to have stopped writing.
    fn abandoned(&mut self, now: Tick) -> Vec<SlotNo> {
        let owner = |(slot, view): (SlotNo, &crate::engine::heartbeat::view::SlotView)| {
            let heartbeat = view.heartbeat.as_ref().ok()?;
            let is_known = self.epoch.member(slot).is_some() || self.epoch.victim(slot).is_some();
            let is_open =
                !matches!(heartbeat.state, State::Clean | State::Drained) && !self.epoch.vacant.contains(slot);
            let node = NodeId { slot, generation: heartbeat.generation, nonce: heartbeat.nonce };
            (!is_known && is_open && heartbeat.generation == self.epoch.generation(slot)).then_some(node)
        };
        let owners: Vec<NodeId> = self.view.slots().filter_map(owner).collect();
        self.query_same_host_exits(&owners);
        owners.into_iter().filter(|node| self.has_stopped_writing(*node, now)).map(|node| node.slot).collect()
    }

    /// Whether `node` tried to bootstrap the cluster and was never in an epoch. It never had a lease, so it has no
    /// journal to recover: an epoch only has to record its generation.
    fn is_bootstrapping_node(&self, node: NodeId) -> bool {
        !self.epoch.has(node)
            && self.view.heartbeat_of(node).is_some_and(|heartbeat| heartbeat.state == State::Bootstrapping)
    }

    /// The joining nodes that may be admitted, with the slots to assign to them.
    fn admissions(&self, now: Tick) -> Vec<NodeId> {
        let times = self.times();
        // A joining node must reach every member that stays, or its admission would cause a partition at once.
        let staying: SlotSet = self
            .epoch
            .members
            .iter()
            .filter(|node| !self.proposal.suspects.contains(node))
            .map(|node| node.slot)
            .collect();
        let capacity = MEMBER_COUNT_MAX.saturating_sub(self.epoch.members.len());
        let mut free = None;
        let mut admissions: Vec<NodeId> = Vec::new();
        let others = self.epoch.members.iter().filter_map(|node| self.view.descriptor_of(*node));
        let mut members: Vec<&NodeDescriptor> = others.chain([&self.config.descriptor]).collect();
        for (_, view) in self.view.join_requests() {
            let Some(request) = view.live(&self.view, times.disk_silent()) else { continue };
            let known = self.epoch.member_by_nonce(request.nonce).is_some()
                || self.epoch.victims.iter().any(|victim| victim.node.nonce == request.nonce)
                || admissions.iter().any(|node| node.nonce == request.nonce)
                || (self.view.has_signed(request.nonce) && !mutant!(OldJoinRequestAdmitted));
            let fits = staying.without(request.reachable).is_empty() && request.latency <= times.ack_slack();
            let is_single_node = request.descriptor.is_single_node || self.config.descriptor.is_single_node;
            if known || !fits || is_single_node || self.is_unsupported(request.nonce) || admissions.len() >= capacity {
                continue;
            }
            let protocols = members.iter().map(|member| member.protocols).chain([request.descriptor.protocols]);
            if Protocols::in_common(protocols).is_none()
                || members.iter().any(|member| member.cannot_share_with(&request.descriptor))
            {
                continue;
            }
            members.push(&request.descriptor);
            let free = free.get_or_insert_with(|| self.slots_for_joining_nodes(now).into_iter());
            let Some(slot) = free.next() else { break };
            if let Some(generation) = self.next_generation(slot) {
                admissions.push(NodeId { slot, generation, nonce: request.nonce });
            }
        }
        admissions
    }

    /// The slots that may be assigned to joining nodes. While a recovery is pending, a quarter of all slots is kept for
    /// bootstrap: if all nodes fail before it completes, each incarnation keeps its slot, and a restart needs a free
    /// one.
    pub(crate) fn slots_for_joining_nodes(&self, now: Tick) -> Vec<SlotNo> {
        let mut free: Vec<SlotNo> =
            self.config.layout.all_slots().filter(|slot| self.is_reusable(*slot, now)).collect();
        // One request reads the heartbeats of neighbouring slots, so those just below the last member come first.
        let last = self.epoch.members.last().map_or(0, |node| node.slot.0);
        free.sort_by_key(|slot| last.checked_sub(slot.0).unwrap_or(slot.0));
        if !self.epoch.victims.is_empty() && !mutant!(NoSlotKept) {
            let kept = usize::from(self.config.layout.slot_count / 4);
            free.truncate(free.len().saturating_sub(kept));
        }
        free
    }

    /// Whether a victim's journal needs a new recoverer, because the previous one has left or is fenced.
    fn needs_new_recoverer(&self) -> bool {
        self.epoch.victims.iter().any(|victim| victim.fenced.is_some_and(|(_, by)| is_recoverer_gone(&self.epoch, by)))
    }

    /// The epoch that this node would propose now; `None` if nothing has to change or it is not this node's turn.
    pub(crate) fn next_proposal(&self, now: Tick) -> Option<Epoch> {
        let Phase::Member { node: me } = self.phase else { return None };
        let mut epoch = self.epoch.clone();
        epoch.number = epoch.number.checked_add(1)?;
        let mut changed = false;
        if let Some(lease) = self.requested_lease.filter(|lease| *lease != epoch.lease) {
            epoch.lease = lease;
            changed = true;
        }
        let mut recovered: Vec<NodeId> = self.recovered.iter().copied().collect();
        if mutant!(ForgottenOnceFenced) {
            recovered.extend(self.recovering.iter());
        }
        for node in recovered {
            changed |= self.remove_recovered(&mut epoch, node);
        }
        let confirmed: Vec<(NodeId, FencingConfirmation)> =
            epoch.unfenced().filter_map(|node| Some((node, self.fencing.confirmation(node)?))).collect();
        for (node, confirmation) in confirmed {
            let by = if self.predecessor() == Some(node) { me.slot } else { self.recoverer(&epoch, me) };
            if let Some(victim) = epoch.victims.iter_mut().find(|victim| victim.node == node) {
                victim.fenced = Some((confirmation, by));
                changed = true;
            }
        }
        let my_turn = self.proposal.pending_since.is_some_and(|since| now.since(since) >= self.proposal_delay());
        if my_turn || changed {
            changed |= self.add_common_changes(&mut epoch, me);
        }
        let recovers = epoch.victims.iter().any(|victim| victim.fenced.is_some_and(|(_, by)| by == me.slot));
        if self.leaving.is_some_and(|(clean, _)| clean) && !recovers {
            let is_listed = self.epoch.leaving.contains(me.slot);
            // The only member has no peer to transfer its lock state to.
            if is_listed && self.has_transferred_locks
                || self.epoch.members.len() == 1
                || mutant!(LockStateNotTransferred)
            {
                epoch.remove_member(me);
                changed = true;
            } else if !is_listed {
                epoch.leaving.insert(me.slot);
                changed = true;
            }
        }
        (changed && epoch.is_consistent()).then_some(epoch)
    }

    /// Adds the changes that any member may propose: evictions, vacant slots, admissions and new recoverers. Returns
    /// whether there are any.
    fn add_common_changes(&self, epoch: &mut Epoch, me: NodeId) -> bool {
        let mut changed = false;
        for node in &self.proposal.suspects {
            let known =
                epoch.victim(node.slot).is_some() || epoch.member(node.slot).is_some_and(|other| other != *node);
            if !known && self.is_bootstrapping_node(*node) {
                epoch.note_generation(node.slot, node.generation);
                // It may have been signing, and a write of its register may reach the disk long after its failure.
                epoch.vacant.remove(node.slot);
                changed = true;
            } else if !known {
                epoch.evict(*node);
                if mutant!(RecoveredBeforeFenced)
                    && let Some(victim) = epoch.victims.iter_mut().find(|victim| victim.node == *node)
                {
                    victim.fenced = Some((FencingConfirmation::Silence, me.slot));
                }
                changed = true;
            }
        }
        for slot in &self.proposal.abandoned {
            epoch.vacant.insert(*slot);
            changed = true;
        }
        for node in &self.proposal.admissions {
            let taken = epoch.member(node.slot).is_some() || epoch.victim(node.slot).is_some();
            if !taken && epoch.members.len() < MEMBER_COUNT_MAX {
                epoch.admit(*node);
                changed = true;
            }
        }
        let unattended: Vec<NodeId> = epoch
            .victims
            .iter()
            .filter(|victim| victim.fenced.is_some_and(|(_, by)| is_recoverer_gone(epoch, by)))
            .map(|victim| victim.node)
            .collect();
        for node in unattended {
            let by = self.recoverer(epoch, me);
            if let Some(victim) = epoch.victims.iter_mut().find(|victim| victim.node == node)
                && let Some((_, old)) = &mut victim.fenced
            {
                *old = by;
                changed = true;
            }
        }
        changed
    }

    /// Removes a recovered victim. Its slot becomes vacant, unless a write of its register may still reach the disk.
    fn remove_recovered(&self, epoch: &mut Epoch, node: NodeId) -> bool {
        let Some(victim) = epoch.victims.iter().find(|victim| victim.node == node).copied() else { return false };
        let in_doubt = match victim.fenced.map(|(confirmation, _)| confirmation) {
            Some(FencingConfirmation::DrainedInDoubt | FencingConfirmation::Silence) => true,
            // It may have been about to sign.
            Some(FencingConfirmation::NeverStarted) => self.view.heartbeat_of(node).is_some(),
            _ => false,
        };
        epoch.victims.retain(|victim| victim.node != node);
        if !in_doubt || mutant!(SlotReusedInDoubt) {
            epoch.vacant.insert(node.slot);
        }
        true
    }

    /// Chooses the member that recovers a journal. It prefers members that are not leaving, then those with the fewest
    /// journals to recover, then this node.
    fn recoverer(&self, epoch: &Epoch, me: NodeId) -> SlotNo {
        let active_members = self.active_members();
        let load = |slot: SlotNo| {
            epoch.victims.iter().filter(|victim| victim.fenced.is_some_and(|(_, by)| by == slot)).count()
        };
        let candidates =
            epoch.members.iter().filter(|node| active_members.contains(node.slot) && self.epoch.has(**node));
        let order = |slot: &SlotNo| (epoch.leaving.contains(*slot), load(*slot), *slot != me.slot, *slot);
        candidates.map(|node| node.slot).min_by_key(order).unwrap_or(me.slot)
    }
}

/// Whether the member that was to recover a journal has left or is fenced.
fn is_recoverer_gone(epoch: &Epoch, recoverer: SlotNo) -> bool {
    let is_gone = |victim: &Victim| victim.fenced.is_some() || mutant!(RecovererReplacedBeforeFenced);
    epoch.member(recoverer).is_none() && epoch.victim(recoverer).is_none_or(is_gone)
}
