//! A volume that several nodes have mounted: this node's membership, as the filesystem needs it.
//!
//! ```text
//!   fs-core ── blocks ──▶ gate ──▶ disk          the gate is open as long as this node has a lease
//!      │ ▲                 ▲
//!      │ └── demands ── locks ◀── answers ── member ──▶ other nodes
//!      └─── wishes ───────▶│                   │
//!                          └──── wishes ──────▶└── journals of the dead ──▶ recovery
//! ```

mod alone;
mod bystander;
mod clones;
mod gate;
#[cfg(test)]
mod glimpse_test;
mod host;
mod joining;
mod locks;
pub mod member;
mod nodes;
pub(crate) mod place;
mod questions;
mod recovery;
mod resume;
mod services;
pub mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::device::BlockDevice;
use cluster::engine::io as membership;
use cluster::engine::stall::StallInput;
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Tick};
use cluster::times::{DeadAfter, Lease};
use fs_core::glock::service::LockService;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::engine::io::{Input, Output};
use crate::linux::disk_gone::Listed;
use crate::runtime::member::{Client, Member};
pub use alone::Alone;
pub use bystander::{others_come, refuse_if_used};
pub use gate::Gate;
pub use host::Host;
pub use joining::Identity;
use locks::{Locks, writer};
pub use nodes::Neighbourhood;
pub(crate) use place::area_of;
pub use place::find_area;

/// How long a node that leaves waits until the others have heard of it. It ends without them then, and they take it for dead.
const LEAVE_MAX: Duration = Duration::from_secs(30);

/// How long the kernel may take to give back what it has of files, when this node is no member any more.
const TAKE_BACK_MAX: Duration = Duration::from_secs(1);

/// How far the membership is.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Joining,
    /// Nobody can tell whether these nodes are dead.
    Blocked(Vec<String>),
    /// These nodes have the volume, and it is not to be shared.
    Occupied(Vec<String>),
    /// These nodes have the volume, and are of releases that do not understand this one.
    OtherVersion(Vec<String>),
    Member,
    /// Nothing of the volume is used any more.
    Leaving,
    /// It has left, or was made to leave.
    Over,
}

struct Core {
    runtime: Handle,
    device: Arc<dyn BlockDevice>,
    gate: Arc<Gate>,
    locks: Arc<Locks>,
    host: Arc<dyn Host>,
    services: services::Hooks,
    me: Mutex<Option<NodeId>>,
    /// This node has the volume for itself.
    is_sole: bool,
    /// Whether this node replays the journals of failed nodes.
    replays: bool,
    /// Nodes that are dead on somebody's word, by their names or by slot and generation.
    dead: Vec<String>,
    stage: watch::Sender<Stage>,
    /// The others go on without this node, the kernel has nothing of the volume any more, and it can be mounted again.
    expelled: watch::Sender<bool>,
    /// The volume answers with errors for good.
    has_ended: AtomicBool,
}

/// This node's part in a volume that others may have mounted as well.
pub struct Sharing {
    member: Member,
    core: Arc<Core>,
}

impl Sharing {
    /// The volume's device, as far as this node may use it.
    #[must_use]
    pub fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.core.device)
    }

    /// Where the filesystem gets its locks.
    #[must_use]
    pub fn locks(&self) -> Arc<dyn LockService> {
        Arc::<Locks>::clone(&self.core.locks)
    }

    /// The same for a node that has the volume for itself.
    pub fn has_alone(&self) -> Alone {
        Alone(Arc::clone(&self.core.gate))
    }

    /// That this process is well, for its guardian: it looks at the node for that, so who hangs there is not.
    pub fn well<T: 'static>(&self, word: fn(Tick, Lease, DeadAfter) -> T) -> impl Fn() -> T + Send + Sync + 'static {
        let (member, core) = (self.member.clone(), Arc::clone(&self.core));
        move || {
            let (lease, dead_after) =
                member.look(|node| (node.membership().epoch().lease, node.membership().dead_after()));
            word(core.gate.open_until_last(), lease, dead_after)
        }
    }

    /// See [`Engine::is_degraded`](cluster::engine::Engine::is_degraded).
    pub fn is_degraded(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        let member = self.member.clone();
        Box::new(move || member.look(|node| node.membership().is_degraded()))
    }

    /// Changes the volume's lease and `dead_after`.
    pub fn set_times(&self, lease: Lease, dead_after: DeadAfter) {
        self.member.tell_stall(StallInput::SetDeadAfter(dead_after));
        self.member.tell(Input::Membership(membership::Input::SetLease(lease)));
    }

    /// When this node must begin to stop its services; `Tick(0)` once it is not a member. It can also move backwards.
    ///
    /// It lasts only as long as the lease unless the node has given `StallInput::RunsServices(true)` to
    /// [`Member::tell_stall`]. Give that only while the node owns a service, because after a total failure it delays a
    /// takeover by reservation.
    #[must_use]
    pub fn service_deadline(&self) -> watch::Receiver<Tick> {
        self.member.service_deadline()
    }

    /// Becomes true when the others go on without this node.
    pub fn expelled(&self) -> watch::Receiver<bool> {
        self.core.expelled.subscribe()
    }

    /// To be called when the filesystem has withdrawn: the others recover its journal and go on. This mount answers with errors until
    /// somebody unmounts it; if it `comes_back`, until the volume can be mounted again.
    pub fn resign(&self) -> impl FnOnce(bool) + Send + 'static {
        let (member, core) = (self.member.clone(), Arc::clone(&self.core));
        move |comes_back| {
            let Some(mut taken_back) = core.shut() else { return };
            core.leave_to_others(&member);
            if comes_back {
                core.make_way(taken_back);
            } else {
                taken_back.detach_all();
            }
        }
    }

    /// For those who ask about the nodes.
    pub fn neighbourhood(&self) -> Neighbourhood {
        Neighbourhood { member: self.member.clone(), core: Arc::clone(&self.core) }
    }

    /// Whoever mounts the volume is to end: nothing new reaches the disk or the other nodes, so that comes soon.
    pub fn abandon(&self) {
        if let Some(mut taken_back) = self.core.shut() {
            taken_back.detach_all();
        }
    }

    /// Leaves. The filesystem has ended; `clean`: its journal is closed and its locks are given back, else another node recovers it.
    pub async fn leave(self, clean: bool) {
        let lease = self.member.look(|node| node.membership().epoch().lease);
        if !clean {
            // A recovery that the disk has stopped would go on when the others have been told that nothing is on its way.
            self.core.gate.end();
        }
        self.core.gate.drained(Duration::from_millis(lease.times().drain().as_ms())).await;
        if clean {
            self.core.host.release_file_locks();
            self.core.locks.give_all_back();
        }
        let mut stage = self.core.stage.subscribe();
        self.core.stage.send_if_modified(|stage| {
            let is_member = *stage == Stage::Member;
            if is_member {
                *stage = Stage::Leaving;
            }
            is_member
        });
        self.member.tell(Input::Membership(membership::Input::Leave { clean }));
        let left = stage.wait_for(|stage| *stage == Stage::Over);
        if tokio::time::timeout(LEAVE_MAX, left).await.is_err() {
            tracing::warn!("the other nodes did not acknowledge that this node is leaving; they will evict it");
        }
    }
}

impl Core {
    /// What has come of joining, if this is not known yet. Doubts may pass.
    fn has_joined_as(&self, result: Stage) {
        self.stage.send_if_modified(|stage| {
            let is_open = matches!(stage, Stage::Joining | Stage::Blocked(_)) && *stage != result;
            if is_open {
                *stage = result;
            }
            is_open
        });
    }

    /// The device is gone, and with it everything that waits for it.
    async fn end_with_disk(self: Arc<Self>, member: Member, disk: Listed) {
        tokio::select! {
            () = disk.gone() => {}
            () = self.is_over() => return,
        }
        if !self.has_ended.load(Ordering::Relaxed) {
            self.end("the device was removed");
            self.leave_to_others(&member);
        }
    }

    async fn is_over(&self) {
        self.stage.subscribe().wait_for(|stage| *stage == Stage::Over).await.ok();
    }

    /// Nothing proves that these nodes are dead, and they may have locks.
    fn hear_of_doubt(&self, member: &Member, mut nodes: Vec<(NodeId, String)>) {
        nodes.retain(|(node, name)| {
            let is_dead = self.dead.iter().any(|dead| nodes::is_called(dead, *node, name));
            if is_dead {
                let (slot, generation) = (node.slot, node.generation);
                member.tell(Input::Membership(membership::Input::ConfirmDead { slot, generation }));
            }
            !is_dead
        });
        if nodes.is_empty() {
            self.has_joined_as(Stage::Joining);
            return;
        }
        let names: Vec<String> = nodes.into_iter().map(|(node, name)| format!("{name} ({node})")).collect();
        if *self.stage.borrow() == Stage::Member {
            tracing::warn!(
                node = names.join(", "),
                "a node failed and cannot be fenced; requests for its locks block. Restart the node, or verify that it is \
                 powered off and run: lunfs evict MOUNTPOINT NODE --confirm-dead"
            );
        }
        self.has_joined_as(Stage::Blocked(names));
    }

    /// Who shares the volume can begin while others are recovered: their locks guard what is to come. But where nobody else lives, it is
    /// better told that a death is in doubt than left to wait for locks. Who has the volume alone uses no locks.
    fn begin_if_ready(&self, epoch: &Epoch) {
        let is_ready = if self.is_sole {
            epoch.victims.is_empty()
        } else {
            epoch.members.len() > 1 || epoch.victims.iter().all(|victim| victim.fenced.is_some())
        };
        if is_ready && self.me.lock().is_some() {
            self.has_joined_as(Stage::Member);
        }
    }

    /// Another node may get the locks of this one, which has no lease: the kernel keeps no pages until that is over.
    fn take_pages_back(&self) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for mut recall in self.host.invalidate_open_files() {
            let gate = Arc::clone(&self.gate);
            let taken_back = async move {
                recall.taken_back().await;
                gate.in_force().await.ok();
            };
            tasks.spawn_on(taken_back, &self.runtime);
        }
        tasks
    }

    /// This node is no member any more: the volume answers with errors from now on.
    fn end(&self, why: &str) {
        tracing::error!(
            "this node is no longer a cluster member ({why}); open files fail with EIO. If the volume is not remounted \
             automatically, unmount it and mount it again"
        );
        if let Some(taken_back) = self.shut() {
            self.make_way(taken_back);
        }
    }

    /// Lets the next mount take the place of this one, of which the kernel is forgetting everything.
    fn make_way(&self, mut taken_back: JoinSet<()>) {
        let expelled = self.expelled.clone();
        self.runtime.spawn(async move {
            let all = async { while taken_back.join_next().await.is_some() {} };
            tokio::time::timeout(TAKE_BACK_MAX, all).await.ok();
            // None is given up: others may wait for its end.
            taken_back.detach_all();
            expelled.send_replace(true);
        });
    }

    /// Nothing reaches the disk or the other nodes from now on. `None`: it is so already.
    fn shut(&self) -> Option<JoinSet<()>> {
        if self.has_ended.swap(true, Ordering::Relaxed) {
            return None;
        }
        self.gate.end();
        self.host.invalidate_all_attributes();
        self.end_locks();
        Some(self.take_pages_back())
    }

    fn end_locks(&self) {
        self.services.interlock.close();
        self.locks.end();
        self.host.end_file_locks();
    }

    /// What this node has changed is for the others to recover, when nothing of it is on its way to the disk any more.
    fn leave_to_others(&self, member: &Member) {
        let (member, gate) = (member.clone(), Arc::clone(&self.gate));
        let lease = member.look(|node| node.membership().epoch().lease);
        self.runtime.spawn(async move {
            gate.drained(Duration::from_millis(lease.times().drain().as_ms())).await;
            member.tell(Input::Membership(membership::Input::Leave { clean: false }));
        });
    }

    fn hear_of_membership(&self, member: &Member, news: membership::Output) {
        match news {
            membership::Output::Joined { node, epoch } => {
                let is_later = self.me.lock().replace(node).is_some();
                if is_later && self.locks.resume.joined(node) {
                    return self.locks.enter(writer(node), &epoch);
                }
                if is_later {
                    // Another life, of which the mounted volume knows nothing.
                    member.tell(Input::Membership(membership::Input::Leave { clean: true }));
                    return;
                }
                tracing::info!(%node, members = epoch.members.len(), "joined the cluster");
                self.locks.are_of(member);
                self.host.on_joined(member, &self.gate);
                self.locks.enter(writer(node), &epoch);
                self.begin_if_ready(&epoch);
            }
            membership::Output::EpochChanged { epoch } => {
                self.begin_if_ready(&epoch);
                if let Some(me) = *self.me.lock() {
                    self.locks.enter(writer(me), &epoch);
                }
            }
            membership::Output::LeaseUntil { until } if self.intercept_lease(member, until) => {}
            membership::Output::LeaseUntil { until } => self.gate.open_until(until),
            membership::Output::Frozen if *self.stage.borrow() == Stage::Member => {
                if !self.has_ended.load(Ordering::Relaxed) {
                    tracing::warn!(
                        "the lease has expired; I/O is suspended until it is renewed. Unless this machine was paused, check the storage path (dmesg)"
                    );
                }
                self.take_pages_back().detach_all();
                let (member, gate, until) = (member.clone(), Arc::clone(&self.gate), self.gate.open_until_last());
                let lease = member.look(|node| node.membership().epoch().lease);
                self.runtime.spawn(async move {
                    gate.drained(Duration::from_millis(lease.times().drain().as_ms())).await;
                    member.rest(until);
                });
            }
            membership::Output::Thawed => tracing::info!("lease renewed; I/O resumed"),
            membership::Output::Expelled { node, .. } if self.try_resume(member, node) => {}
            membership::Output::Expelled { reason, .. } => {
                self.end(&reason.to_string());
                let (member, gate) = (member.clone(), Arc::clone(&self.gate));
                let lease = member.look(|node| node.membership().epoch().lease);
                self.runtime.spawn(async move {
                    gate.drained(Duration::from_millis(lease.times().drain().as_ms())).await;
                    member.tell(Input::Membership(membership::Input::Drained));
                });
            }
            membership::Output::Blocked { nodes } => self.hear_of_doubt(member, nodes),
            membership::Output::Occupied { by } => self.has_joined_as(Stage::Occupied(by)),
            membership::Output::OtherVersion { of } => self.has_joined_as(Stage::OtherVersion(of)),
            membership::Output::Left { .. } => {
                // Who has asked for a lock since the others were left gets no answer any more.
                self.end_locks();
                self.stage.send_replace(Stage::Over);
            }
            _ => {}
        }
    }
}

impl Client for Core {
    fn services(&self) -> Option<&service::Interlock> {
        Some(&self.services.interlock)
    }

    fn hear(&self, member: &Member, news: Output) {
        if self.services.on_event(&news) {
            return;
        }
        match news {
            Output::Membership(news) => self.hear_of_membership(member, news),
            Output::Locks(news) => {
                if !self.host.on_lock_event(&news) {
                    self.locks.hear(news);
                }
            }
            Output::Scan { victim } if self.locks.resume.is_predecessor(victim) => self.finish_resume(member, victim),
            Output::Replay { victim } if self.locks.resume.is_predecessor(victim) => {}
            Output::Scan { victim } if !self.replays => {
                let member = member.clone();
                self.runtime.spawn(async move { member.tell(recovery::nothing_scanned(victim)) });
            }
            Output::Replay { victim } if !self.replays => {
                let member = member.clone();
                self.runtime.spawn(async move { member.tell(Input::Replayed { victim }) });
            }
            Output::Scan { victim } => {
                self.runtime.spawn(recovery::answer_scan(member.clone(), Arc::clone(&self.device), victim));
            }
            Output::Replay { victim } => {
                self.runtime.spawn(recovery::answer_replay(member.clone(), Arc::clone(&self.device), victim));
            }
            // The others go as well.
            Output::StreamLost { .. } if matches!(*self.stage.borrow(), Stage::Leaving | Stage::Over) => {}
            Output::StreamLost { peer } => self.on_stream_lost(member, peer),
            // The member has said it.
            Output::ReservationLost | Output::Nonsense { .. } | Output::Send { .. } | Output::Peers(_) => {}
        }
    }
}
