//! Keeps the roster, the list of known nodes in the cluster area, up to date. Serves the commands that list and forget
//! offline nodes.
//!
//! One request to the disk is in flight at a time. While the membership is unchanged, only clients cause I/O.

use std::sync::Arc;
use std::time::Duration;

use block::device::DeviceError;
use cluster::area::roster::Roster;
use cluster::engine::notice::Notice;
use control;
use control::ErrorReply;
use control::symptoms::LastScrub;
use fs_core::error::one_line;
use mounts::faults::now_s;
use node::runtime::ClusterHandle;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// How long a mount, an unmount and a status command wait for the disk.
const WAIT_MAX: Duration = Duration::from_secs(1);
const FORGET_MAX: Duration = Duration::from_secs(10);
/// Each member delays its write by this time per rank in the epoch, so that usually only the first one writes.
const STAGGER: Duration = Duration::from_millis(100);
/// The delay after which a write is verified, or a failed one repeated.
const VERIFY_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct RosterKeeper {
    cluster: ClusterHandle,
    known: Mutex<Roster>,
    io: Arc<tokio::sync::Mutex<()>>,
    changed: Notify,
    /// The latest disk error, until a write succeeds.
    error: Mutex<Option<String>>,
}

impl RosterKeeper {
    pub(super) fn new(cluster: ClusterHandle) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            known: Mutex::default(),
            io: Arc::default(),
            changed: Notify::new(),
            error: Mutex::default(),
        })
    }

    /// Records this node's mount, so that a failure from now on is listed.
    pub(super) async fn note_mount(self: &Arc<Self>) {
        self.synchronize(WAIT_MAX, true).await;
    }

    /// Records that this node has unmounted cleanly. If that fails, the next epoch usually shows it as well.
    pub(super) async fn note_unmount(self: &Arc<Self>) {
        let (epoch, _, Some(own)) = self.cluster.present() else { return };
        self.observe(&Roster::default());
        self.known.lock().record_unmount(own, epoch.number, now_s());
        self.synchronize(WAIT_MAX, true).await;
    }

    /// Notes that the membership may have changed, and wakes [`Self::run`].
    pub(super) fn wake(&self) {
        self.observe(&Roster::default());
        self.changed.notify_one();
    }

    /// Stores each change, until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let (epoch, _, own) = self.cluster.present();
            let rank = epoch.members.iter().position(|member| Some(*member) == own).unwrap_or(0);
            sleep(STAGGER * u32::try_from(rank).unwrap_or(0)).await;
            if self.synchronize(FORGET_MAX, true).await == Some(false) {
                self.changed.notified().await;
            } else {
                timeout(VERIFY_AFTER, self.changed.notified()).await.ok();
            }
        }
    }

    fn observe(&self, stored: &Roster) -> Roster {
        let (epoch, present, _) = self.cluster.present();
        let mut known = self.known.lock();
        known.merge(stored);
        known.observe(&epoch, &present, now_s());
        known.clone()
    }

    /// Reads the roster and, if `may_write`, writes the entries that it lacks. Returns whether it wrote, or `None`
    /// after a failure.
    async fn synchronize(self: &Arc<Self>, limit: Duration, may_write: bool) -> Option<bool> {
        if !self.cluster.has_lease() {
            return None;
        }
        let synchronize = async {
            let keeper = Arc::clone(self);
            let io_guard = Arc::clone(&self.io).lock_owned().await;
            // The task finishes its I/O even after a timeout.
            tokio::spawn(async move {
                let area = keeper.cluster.area();
                let _io_guard = io_guard;
                let io = async {
                    let known = keeper.observe(&area.roster().await?);
                    Ok::<_, DeviceError>(may_write && area.merge_roster(&known).await?)
                };
                let result = io.await;
                if may_write || result.is_err() {
                    *keeper.error.lock() = result.as_ref().err().map(|error| one_line(error));
                }
                if !may_write && result.is_err() {
                    keeper.changed.notify_one();
                }
                result
            })
            .await
        };
        timeout(limit, synchronize).await.ok()?.ok()?.ok()
    }

    /// The lunfs versions of the members, and the offline nodes. If the disk does not respond, they are the last known
    /// ones.
    pub(super) async fn report(self: &Arc<Self>) -> control::roster::Roster {
        self.synchronize(WAIT_MAX, false).await;
        let known = self.observe(&Roster::default());
        let (_, present, _) = self.cluster.present();
        let offline = known.absent().filter(|absent| present.iter().all(|node| node.name != absent.name));
        control::roster::Roster {
            versions: present.iter().filter_map(|it| Some((it.node.to_string(), it.version?.to_string()))).collect(),
            offline: offline.map(node::admin::offline_node).collect(),
            error: self.error.lock().clone(),
            standby: Vec::new(),
            service_events: self.cluster.service_event_counts(),
        }
    }

    /// The latest scrub of any node. If the disk does not respond, it is the last known one.
    pub(super) async fn last_scrub(self: &Arc<Self>) -> Option<LastScrub> {
        self.synchronize(WAIT_MAX, false).await;
        let completed = self.known.lock().last_scrub().cloned()?;
        Some(LastScrub { node: completed.node, time_s: completed.time_s, bad_blocks: completed.bad_blocks })
    }

    /// Records that this node has completed a scrub.
    pub(super) async fn note_scrub(self: &Arc<Self>, bad_blocks: u64) {
        self.synchronize(WAIT_MAX, false).await;
        let (name, _) = self.cluster.identity();
        self.known.lock().record_scrub(&name, now_s(), bad_blocks);
        self.synchronize(WAIT_MAX, true).await;
        self.changed.notify_one();
    }

    pub(super) async fn forget(self: &Arc<Self>, name: &str) -> Result<(), ErrorReply> {
        let late = "the disk does not respond, or this node has no lease; see 'lunfs status'";
        let timed_out = || ErrorReply::new(Errno::TIMEDOUT, late);
        self.synchronize(FORGET_MAX, false).await.ok_or_else(timed_out)?;
        let (epoch, present, _) = self.cluster.present();
        if let Some(node) = present.iter().find(|node| node.name == name) {
            let state = if epoch.has(node.node) { "has the volume mounted" } else { "is not recovered yet" };
            let message = format!("cannot forget node {name}: it {state}; see 'lunfs status'");
            return Err(ErrorReply::new(Errno::BUSY, message));
        }
        if !self.known.lock().forget(name, epoch.number) {
            return Err(ErrorReply::new(Errno::NOENT, format!("{name}: no such offline node; see 'lunfs status'")));
        }
        let text = format!("node {name} was forgotten (lunfs forget)");
        self.cluster.log_notice(Notice::new("node_forgotten", name, &text));
        let stored = self.synchronize(FORGET_MAX, true).await;
        self.changed.notify_one();
        stored.map(drop).ok_or_else(timed_out)
    }
}
