//! Runs the tracker and the standby without threads or `/dev/fuse`, for a simulation that passes in each request.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::ledger::{HeaderField, Ledger, RequestSlot};
pub use super::standby::StandbyState as Standby;
use super::{Tracker, listed_inodes};
pub use fuse::native::ReplySink;
use fuse::native::intercept::Interceptor;
use fuse::native::{Buffer, FuseChannel, SteppedTransport};
use fuse::{FuseNodeId, FuseProtocol, Service};

/// The ledger of one connection.
#[derive(Debug)]
pub struct SimulatedLedger(pub Arc<Ledger>);

impl SimulatedLedger {
    /// A ledger is never unmapped, so this reuses one if it can.
    pub fn new() -> io::Result<Self> {
        static ALL: Mutex<Vec<Arc<Ledger>>> = Mutex::new(Vec::new());
        let mut all = ALL.lock();
        if let Some(unused) = all.iter().find(|ledger| Arc::strong_count(ledger) == 1) {
            unused.reset();
            return unused.reload().map(|()| Self(Arc::clone(unused)));
        }
        let ledger = Arc::new(Ledger::create()?);
        all.push(Arc::clone(&ledger));
        Ok(Self(ledger))
    }

    /// All inodes, and those with an open file.
    pub fn listed(&self) -> (Vec<FuseNodeId>, Vec<FuseNodeId>) {
        let listed = listed_inodes(&self.0);
        (listed.all, listed.open)
    }

    pub fn forgotten(&self) -> HashSet<FuseNodeId> {
        self.0.forgotten()
    }

    pub fn is_refusing(&self) -> bool {
        self.0.get(HeaderField::Refusal) != 0
    }
}

/// Copies a request into a slot and a buffer, as read(2) on `/dev/fuse` would.
fn read(ledger: &Ledger, request: &[u8]) -> (RequestSlot, Buffer) {
    let slot = ledger.slot();
    for (word, bytes) in slot.memory().iter().zip(request.chunks(8)) {
        let padded = std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0));
        word.store(u64::from_ne_bytes(padded), Ordering::Relaxed);
    }
    (slot, Buffer::of(request))
}

pub struct SteppedSession<S> {
    transport: SteppedTransport<S>,
    tracker: Arc<Tracker>,
}

#[derive(Debug)]
struct Tasks(Arc<dyn node::runtime::platform::Clock>);

impl fuse::SimulatedTasks for Tasks {
    fn spawn(&self, task: futures_util::future::BoxFuture<'static, ()>) {
        self.0.spawn_boxed(task);
    }
}

impl<S: Service> SteppedSession<S> {
    pub fn new(
        service: Arc<S>,
        tracker: Arc<Tracker>,
        protocol: FuseProtocol,
        kernel: Box<dyn ReplySink>,
    ) -> io::Result<Self> {
        let kernel = (FuseChannel::to_model(kernel)?, protocol);
        let tasks = Arc::new(Tasks(Arc::clone(&tracker.host.clock)));
        Ok(Self {
            transport: SteppedTransport::new((service, Arc::<Tracker>::clone(&tracker)), kernel, tasks),
            tracker,
        })
    }

    /// Executes the deferred requests.
    pub fn replay(&self) {
        self.transport.replay();
    }

    /// Returns false if the request is malformed.
    pub fn receive(&self, request: &[u8]) -> bool {
        let (slot, mut buffer) = read(&self.tracker.ledger, request);
        self.tracker.defers(slot.receipt(), &buffer)
            || self.transport.serve(slot.receipt(), (&mut buffer, request.len()))
    }

    pub fn check_invariants(&self) {
        self.tracker.check_invariants();
    }

    pub fn id_of(&self, node: FuseNodeId) -> Option<FuseNodeId> {
        self.tracker.id_of(node)
    }

    /// Leaves the connection to the guardian.
    pub fn leave_connection(&self) {
        self.tracker.close();
    }

    /// Simulates SIGKILL. A killed process runs no destructors, so those that run in a simulation must neither reply
    /// nor change the ledger.
    pub fn kill(&self) {
        let may_be_lost = self.tracker.ledger.get(HeaderField::DiskCacheMayBeLost);
        self.tracker.close();
        self.tracker.ledger.set(HeaderField::DiskCacheMayBeLost, may_be_lost);
    }

    /// Returns when the last request has ended.
    pub async fn end(&self) {
        self.transport.end(|duration| self.tracker.host.clock.sleep(duration)).await;
    }
}

impl Standby {
    pub fn simulated(state: &SimulatedLedger, kernel: Box<dyn ReplySink>, has_old_pages: bool) -> io::Result<Self> {
        Self::new(FuseChannel::to_model(kernel)?, Arc::clone(&state.0), false, has_old_pages)
    }

    pub fn step(&self, request: &[u8]) {
        let (slot, buffer) = read(&self.ledger, request);
        self.receive(slot, &buffer);
        self.release_killed();
    }
}
