//! Dispatches the member's events to the life cycle, the locks and recovery, and carries out the life cycle's actions.

use std::sync::Arc;
use std::time::Duration;

use cluster::engine::io as membership;
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Span, Tick};
use fs_core::fs::Fs;
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::area_version::WeakClusterHandle;
use super::lifecycle::{Action, LifecycleEvent, Obstacle, Signal, StopCause};
use super::locks::writer;
use super::member::{Client, Member};
use super::{Core, Frontend, nodes, recovery};
use crate::engine::io::{Input, Output};
use crate::error::ROLLED_BACK;

/// How long the replacement of a stopped node waits for the invalidation of the frontend's pages.
const INVALIDATION_MAX: Duration = Duration::from_secs(1);

impl Client for Core {
    fn services(&self) -> Option<&service::Interlock> {
        Some(&self.services.interlock)
    }

    fn frontend(&self) -> Option<&dyn Frontend> {
        Some(&*self.frontend)
    }

    fn on_area_failure(&self, member: &Member) {
        if self.gate.note_heartbeat_failure() && self.phase().is_serving() {
            self.handle(member, LifecycleEvent::Failed(StopCause::DeviceFailing));
        }
    }

    fn on_call(&self, member: &Member, own: dlm::NodeId, from: dlm::NodeId, message: &[u8]) {
        self.locks.calls.receive(member, &*self.frontend, (own, from), message);
    }

    fn handle_event(&self, member: &Member, event: Output) {
        if self.services.on_event(&event) {
            return;
        }
        let is_predecessor = |victim| self.lifecycle.borrow().predecessor() == Some(victim);
        let device = || Arc::clone(&self.device);
        match event {
            Output::Membership(event) => self.on_membership(member, event),
            Output::Locks(event)
                if self.frontend.on_lock_event(&event) || self.locks.lvb_watch.on_event(member, &event) => {}
            Output::Locks(event) => self.locks.on_event(event),
            Output::Scan { victim } if is_predecessor(victim) => {
                self.handle(member, LifecycleEvent::RecoversPredecessor)
            }
            Output::Replay { victim } if is_predecessor(victim) => {}
            Output::Scan { victim } if self.skips_replay => member.handle_input(recovery::empty_scan(victim)),
            Output::Replay { victim } if self.skips_replay => member.handle_input(Input::Replayed { victim }),
            Output::Scan { victim } => {
                self.clock.spawn(recovery::run_scan(member.clone(), device(), self.scans.clone(), victim))
            }
            Output::Replay { victim } => {
                self.clock.spawn(recovery::run_replay(member.clone(), device(), self.scans.clone(), victim))
            }
            Output::StreamLost { peer } => {
                let times = member.inspect(|node| node.membership().epoch().lease.times());
                let renewed_until = Tick(self.clock.now().after(times.lease).0.saturating_sub(times.gate_guard().0));
                self.handle(member, LifecycleEvent::StreamLost { peer, renewed_until });
            }
            // The member has handled or logged these.
            Output::ReservationLost | Output::ProtocolViolation { .. } | Output::Send { .. } | Output::Peers(_) => {}
        }
    }
}

impl Core {
    fn on_membership(&self, member: &Member, event: membership::Output) {
        let event = match event {
            membership::Output::Joined { node, epoch } => {
                self.handle(member, LifecycleEvent::Joined(node));
                return self.on_epoch(member, &epoch);
            }
            membership::Output::EpochChanged { epoch } => return self.on_epoch(member, &epoch),
            membership::Output::Resumed => return tracing::info!("lease renewed; I/O resumed"),
            membership::Output::LeaseUntil { until } => {
                let stall = member.inspect(|node| {
                    let times = node.membership().epoch().lease.times();
                    node.membership().dead_after().disk_stall().max(times.single_evidence())
                });
                self.gate.set_limits(member.drain_time(), Duration::from_micros(stall.0));
                if let Some(mark) = member.inspect(|node| node.membership().mark()) {
                    self.durable.note_heartbeat(mark);
                }
                self.check_isolation(member);
                if !self.locks.lvb_watch.is_empty() {
                    // A task, because the caller may hold the frontend's mutexes.
                    let locks = Arc::clone(&self.locks);
                    let frontend = Arc::clone(&self.frontend);
                    let member = member.clone();
                    self.clock
                        .spawn(async move { locks.lvb_watch.retain(&member, |inode| frontend.has_file_lock(inode)) });
                }
                LifecycleEvent::LeaseUntil(until)
            }
            membership::Output::Suspended => LifecycleEvent::LeaseExpired,
            membership::Output::Evicted { node, reason } => {
                let may_resume = member.inspect(|node| node.membership().may_resume()) && self.fs().is_some();
                LifecycleEvent::Evicted { node, reason, may_resume }
            }
            membership::Output::Blocked { nodes } => LifecycleEvent::Unfenced(self.confirm_dead(member, nodes)),
            membership::Output::Occupied { by } => LifecycleEvent::Refused(Obstacle::Occupied(by)),
            membership::Output::PrivateLayer { beside } => LifecycleEvent::Refused(Obstacle::PrivateLayer(beside)),
            membership::Output::OtherVersion { of } => LifecycleEvent::Refused(Obstacle::OtherVersion(of)),
            membership::Output::Left { .. } => {
                if member.inspect(|node| node.membership().is_disk_outdated()) {
                    // Records the heartbeat that the disk lacks. The node's last heartbeat may have reached that disk,
                    // so it would not keep a successor from joining there.
                    let missing = member.inspect(|node| node.membership().mark()).filter(|_| !mutant!(KeepOwnMark));
                    if let Some(mark) = missing {
                        self.durable.note_heartbeat(mark);
                    }
                    self.handle(member, LifecycleEvent::Failed(StopCause::RolledBack));
                } else if member.inspect(|node| node.membership().is_reverted()) {
                    // The node's later commits may have overwritten the last one that it knows.
                    self.durable.forget_commit();
                    self.frontend.on_reverted();
                    self.handle(member, LifecycleEvent::Failed(StopCause::Reverted));
                }
                LifecycleEvent::Left
            }
            _ => return,
        };
        self.handle(member, event);
    }

    /// Applies an epoch, and decides whether the mount can begin. A shared mount can begin during a recovery, because
    /// the victims' locks stay held. Without a live peer it reports unfenced victims instead of waiting for their
    /// locks. Single-node mode uses no cluster locks, so it waits until all victims are recovered.
    fn on_epoch(&self, member: &Member, epoch: &Epoch) {
        let Some(node) = self.lifecycle.borrow().node() else { return };
        self.locks.enter_epoch(writer(node), epoch);
        self.scans.retain(epoch);
        let predecessor = self.lifecycle.borrow().predecessor();
        self.frontend.on_epoch(epoch, predecessor);
        let is_ready = if self.is_single_node {
            epoch.victims.is_empty()
        } else {
            epoch.members.len() > 1 || epoch.victims.iter().all(|victim| victim.fenced.is_some())
        };
        if is_ready {
            self.handle(member, LifecycleEvent::Ready);
        }
    }

    /// Passes on the operator's confirmations, and returns the names of the remaining unfenced nodes.
    fn confirm_dead(&self, member: &Member, unfenced: Vec<(NodeId, String)>) -> Vec<String> {
        let mut names = Vec::new();
        for (node, name) in unfenced {
            if self.confirmed_dead.iter().any(|dead| nodes::matches_name(dead, node, &name)) {
                let (slot, generation) = (node.slot, node.generation);
                member.input(membership::Input::ConfirmDead { slot, generation });
            } else {
                names.push(format!("{name} ({node})"));
            }
        }
        if !names.is_empty() && !self.phase().is_joining() {
            tracing::warn!(
                node = names.join(", "),
                "a node failed and cannot be fenced; requests for its locks block. Restart the node, or verify that it is \
                 powered off and run: lunfs evict MOUNTPOINT NODE --confirm-dead"
            );
        }
        names
    }

    pub(super) fn fs(&self) -> Option<Arc<Fs>> {
        self.fs.get()?.upgrade()
    }

    /// Advances the life cycle.
    pub(super) fn handle(&self, member: &Member, event: LifecycleEvent) {
        let mut actions = Vec::new();
        self.lifecycle.send_modify(|lifecycle| actions = lifecycle.handle(event));
        for action in actions {
            self.perform_action(member, action);
        }
    }

    fn perform_action(&self, member: &Member, action: Action) {
        match action {
            Action::Attach(node) => {
                let members = member.inspect(|node| node.membership().epoch().members.len());
                tracing::info!(%node, members, "joined the cluster");
                self.locks.attach_member(member);
                self.locks
                    .cluster_handle
                    .set(WeakClusterHandle { member: member.downgrade(), core: self.this.clone() })
                    .ok();
                self.frontend.on_joined(member, &self.gate, Arc::downgrade(&self.locks) as _);
            }
            Action::SetWriter(_) if mutant!(ResumeKeepsWriter) => {}
            Action::SetWriter(node) => match self.fs() {
                Some(fs) => fs.set_journal_writer(writer(node)),
                None => self.handle(member, LifecycleEvent::Failed(StopCause::Abandoned)),
            },
            Action::OpenGate(until) if until > Tick(0) && mutant!(GateIgnoresExpiry) => {
                self.gate.open_until(Tick(u64::MAX))
            }
            Action::OpenGate(until) => self.gate.open_until(until),
            Action::Suspend { is_evicted } => self.suspend(member, is_evicted),
            Action::TakeOver(predecessor) => self.take_over(member.clone(), predecessor),
            Action::CloseGate => self.gate.close_for_good(),
            Action::Stop(cause) => {
                // A node that resumes has kept its locks, so its caches were valid.
                if matches!(cause, StopCause::Evicted(_)) && self.gate.has_unconfirmed_pause() {
                    member.fencer().on_evicted_during_pause();
                }
                self.stop(cause);
            }
            Action::EndLocks => self.end_locks(),
            Action::AfterDrain(signal) => self.after_drain(member.clone(), signal),
        }
    }

    fn suspend(&self, member: &Member, is_evicted: bool) {
        if is_evicted {
            self.locks.calls.end_sessions();
            tracing::warn!("this node was evicted but not fenced; I/O is suspended while it rejoins with its locks");
        } else {
            tracing::warn!(
                "the lease has expired; I/O is suspended until it is renewed. Unless this machine was paused, check the \
                 storage path (dmesg)"
            );
        }
        let files = self.invalidate_pages();
        if let Some(core) = self.this.upgrade().filter(|_| !files.is_empty()) {
            let member = member.clone();
            self.clock.spawn(async move {
                tokio::select! {
                    biased;
                    _ = core.gate.wait_for_lease() => {}
                    _ = join_all(files) => {}
                    () = core.until_evictable(&member) => core.handle(&member, LifecycleEvent::Failed(StopCause::PagesBlocked)),
                }
            });
        }
    }

    /// Ready shortly before peers can evict this node, whose lease has just expired. A writeback that needs the disk
    /// blocks the invalidation, and mappings would then show stale data. Only a stop can discard those pages.
    async fn until_evictable(&self, member: &Member) {
        let mut stalled = 0;
        let mut unreachable = 0;
        loop {
            let (times, dead_after, reaches_all) = member.inspect(|node| {
                let membership = node.membership();
                let epoch = membership.epoch();
                let reaches_all = membership
                    .peer_statuses(member.now())
                    .iter()
                    .all(|peer| peer.is_reachable || !epoch.has(peer.node));
                (epoch.lease.times(), membership.dead_after(), reaches_all)
            });
            // The gate closes one step before the lease ends, which is the earliest time of an eviction.
            let step = times.gate_guard().0;
            let allowance = |limit: Span| limit.0.saturating_sub(times.lease.part(3, 2).0).max(step);
            if unreachable >= allowance(dead_after.span()) || stalled >= allowance(dead_after.disk_stall()) {
                return;
            }
            // Time is counted in steps and not read from the clock, so that a pause of the machine does not count.
            self.clock.sleep(Duration::from_micros(step)).await;
            stalled += step;
            unreachable = if reaches_all { 0 } else { unreachable + step };
        }
    }

    /// Invalidates the pages of all open files, because peers may get this node's glocks. The frontend caches no pages
    /// until the gate opens, or closes for good. Each receiver is ready when the pages of one file are gone.
    fn invalidate_pages(&self) -> Vec<oneshot::Receiver<()>> {
        let mut files = Vec::new();
        for mut invalidation in self.frontend.invalidate_open_files() {
            let gate = Arc::clone(&self.gate);
            let (done, file) = oneshot::channel();
            self.clock.spawn(async move {
                invalidation.run().await;
                drop(done);
                gate.wait_for_lease().await.ok();
            });
            files.push(file);
        }
        files
    }

    fn take_over(&self, member: Member, predecessor: NodeId) {
        let Some(fs) = self.fs() else { return };
        self.clock.spawn(async move {
            // On an error the filesystem withdraws, and a peer recovers both incarnations.
            if fs.record_journal_writer().await.is_ok() {
                tracing::info!("rejoined the cluster; I/O resumed");
                member.handle_input(recovery::empty_scan(predecessor));
                member.handle_input(Input::Replayed { victim: predecessor });
            }
        });
    }

    fn stop(&self, cause: StopCause) {
        // One step for observers: a request that is left to the next daemon must not reach the disk afterwards.
        self.lost.send_modify(|lost| {
            *lost = cause.remounts();
            self.gate.close_for_good();
        });
        log_stop(cause);
        if !mutant!(AttributesSurviveStop) {
            self.frontend.invalidate_all_attributes();
        }
        self.end_locks();
        let files = self.invalidate_pages();
        if cause.remounts() {
            let clock = Arc::clone(&self.clock);
            let replaceable = self.replaceable.clone();
            self.clock.spawn(async move {
                clock.timeout(INVALIDATION_MAX, join_all(files)).await;
                replaceable.send_replace(true);
            });
        }
    }

    fn end_locks(&self) {
        self.services.interlock.close();
        self.locks.end();
        self.frontend.end_file_locks();
    }

    fn after_drain(&self, member: Member, signal: Signal) {
        let gate = Arc::clone(&self.gate);
        let locks = Arc::clone(&self.locks);
        let frontend = Arc::clone(&self.frontend);
        let lease_end = gate.lease_end();
        self.clock.spawn(async move {
            gate.drained(member.drain_time()).await;
            match signal {
                Signal::Suspended => member.report_drained(lease_end),
                Signal::Resume => member.input(membership::Input::Resume),
                Signal::Drained => member.input(membership::Input::Drained),
                Signal::Leave { clean } => {
                    if clean {
                        frontend.release_file_locks();
                        locks.unlock_all().await;
                    }
                    member.input(membership::Input::Leave { clean });
                }
            }
        });
    }
}

fn log_stop(cause: StopCause) {
    let why = match cause {
        StopCause::Evicted(reason) => reason.to_string(),
        StopCause::StreamLost(peer) => format!("messages to or from node {peer} were lost"),
        StopCause::PagesBlocked => "it cannot write back its cached pages before peers may evict it".to_owned(),
        StopCause::DeviceRemoved => "the device was removed".to_owned(),
        StopCause::DeviceFailing => "the device has failed for the whole disk stall limit".to_owned(),
        StopCause::Resigned => "it has lost the disk, and has left its services to a peer".to_owned(),
        StopCause::CutOff => {
            return tracing::warn!(
                "this node cannot reach its peers; it has committed its changes and left the cluster. Check the network"
            );
        }
        StopCause::RolledBack => return tracing::error!("this node has stopped, because the device {ROLLED_BACK}"),
        StopCause::Reverted => {
            return tracing::error!(
                "this node has stopped, because its machine has gone back in time: it was reverted to a snapshot, \
                 resumed from an old saved state or cloned with its memory. The volume is mounted again; restart its \
                 programs. Writes that were in flight at the snapshot may have been repeated, so the next mount \
                 starts a scrub"
            );
        }
        StopCause::Withdrawn { remounts: true } => {
            return tracing::info!(
                "node withdrew after a device failure; a new daemon will take over when the device works again"
            );
        }
        StopCause::Withdrawn { remounts: false } | StopCause::Abandoned => return,
    };
    tracing::error!(
        "this node is no longer a cluster member ({why}), and its uncommitted changes and file locks are lost. If no \
         new daemon takes over, unmount the volume and mount it again"
    );
}
