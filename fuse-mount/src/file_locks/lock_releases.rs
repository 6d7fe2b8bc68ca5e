//! Keeps the locks of closed files, which are not released yet, from failing a non-blocking request.
//!
//! close(2) returns before the daemon receives RELEASE, which ends the flock(2) and OFD locks of an open file
//! description. So before a node refuses a lock, it asks each conflicting node to finish the releases that its kernel
//! has queued, and to release the flock(2) locks that it only caches. Then it tries again.
//!
//! That request is a glimpse of the holder's *beacon*: a resource that a node holds exclusively from its first file
//! lock on. A node that has resumed holds its former locks before it has a new beacon; the requester then waits a
//! moment instead.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use dlm::{Class, GlimpseId, Input, Output, ResourceName};
use fuse::FuseNodeId;
use node::runtime::member::Member;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot};

use super::signalling::resource_of;
use crate::coherence::kernel::Kernel;

/// The first resource class that is not a GFS2 lock type.
const BEACON: Class = Class(10);
/// The reply of a node that has finished its releases.
const FINISHED: &[u8] = &[1];
/// A node without a beacon has usually received RELEASE after this time.
const WITHOUT_BEACON: Duration = Duration::from_millis(10);
/// The timeout of a query to a peer or a master. A non-blocking request may be waiting for the reply.
const REPLY_MAX: Duration = Duration::from_millis(500);

/// The beacon of `node`.
pub(super) fn beacon(node: dlm::NodeId) -> ResourceName {
    resource_of(BEACON, node)
}

/// The releases in progress on this node, and its pending queries to peers.
pub(super) struct Releases {
    member: Member,
    clock: Arc<dyn Clock>,
    pub(super) kernel: OnceLock<Arc<dyn Kernel>>,
    /// Each is locked until its release has reached the lock's master.
    running: Mutex<Vec<Weak<AsyncMutex<()>>>>,
    queries: Mutex<HashMap<GlimpseId, oneshot::Sender<Output>>>,
}

impl Releases {
    pub(super) fn new(member: Member, clock: Arc<dyn Clock>) -> Self {
        Self { member, clock, kernel: OnceLock::new(), running: Mutex::default(), queries: Mutex::default() }
    }

    /// Registers a release, which counts as running until the result is dropped. Must be called before the handler of
    /// RELEASE first waits.
    pub(super) fn begin(&self) -> Option<OwnedMutexGuard<()>> {
        let release = Arc::new(AsyncMutex::new(()));
        let guard = Arc::clone(&release).try_lock_owned().ok();
        let mut running = self.running.lock();
        if running.len() == running.capacity() {
            running.retain(|release| release.strong_count() > 0);
            let live = running.len();
            running.reserve(live);
        }
        running.push(Arc::downgrade(&release));
        guard
    }

    /// Returns when the releases that the kernel had queued have reached their masters. `files` are inodes that the
    /// kernel may still have open; it must know one of them.
    pub(super) async fn finish(&self, files: Vec<FuseNodeId>) {
        if let Some(kernel) = self.kernel.get() {
            kernel.await_queued(files).await;
        }
        self.await_running().await;
    }

    pub(super) async fn await_running(&self) {
        let running: Vec<_> = self.running.lock().iter().filter_map(Weak::upgrade).collect();
        for release in running {
            drop(release.lock().await);
        }
    }

    /// Replies to a peer's [`Releases::finish_on_peer`].
    pub(super) fn reply(&self, requester: dlm::NodeId, glimpse: GlimpseId) {
        // An error means that this node is no longer a member, and has no locks.
        self.member.lock(Input::GlimpseCallback { requester, glimpse, value: Some(FINISHED.to_vec()) }).ok();
    }

    /// Makes a peer finish its releases and release its cached locks. Returns whether it has confirmed that.
    pub(super) async fn finish_on_peer(&self, holder: dlm::NodeId) -> bool {
        let reply = self.query(|glimpse| Input::Glimpse { glimpse, name: beacon(holder) }).await;
        if matches!(reply, Some(Output::Glimpsed { value: None, .. })) {
            self.clock.sleep(WITHOUT_BEACON).await;
        }
        matches!(reply, Some(Output::Glimpsed { value: Some(_), .. }))
    }

    /// The peers that hold a lock on `name`.
    pub(super) async fn holders(&self, name: ResourceName) -> Vec<dlm::NodeId> {
        match self.query(|glimpse| Input::WhoHolds { glimpse, name }).await {
            Some(Output::Holders { holders, .. }) => holders,
            _ => Vec::new(),
        }
    }

    async fn query(&self, input: impl FnOnce(GlimpseId) -> Input) -> Option<Output> {
        let (sender, reply) = oneshot::channel();
        let mut id = None;
        let sent = self.member.new_glimpse(|glimpse| {
            self.queries.lock().insert(glimpse, sender);
            id = Some(glimpse);
            input(glimpse)
        });
        let reply = match sent {
            Ok(()) => self.clock.timeout(REPLY_MAX, reply).await.and_then(Result::ok),
            Err(_) => None,
        };
        self.queries.lock().remove(&id?);
        reply
    }

    /// Handles the reply to a query. Returns false if the query was not sent from here.
    pub(super) fn on_reply(&self, event: &Output) -> bool {
        let (Output::Glimpsed { glimpse, .. } | Output::Holders { glimpse, .. }) = event else { return false };
        let waiting = self.queries.lock().remove(glimpse);
        waiting.map(|waiting| waiting.send(event.clone())).is_some()
    }
}
