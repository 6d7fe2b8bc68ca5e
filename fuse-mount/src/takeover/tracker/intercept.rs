//! Implements the transport's `Interceptor` for the tracker, which thereby records, defers and replays requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuse::FuseNodeId;
use fuse::native::intercept::{InterceptedRequest, Interceptor, Receipt, RequestExecutor};
use fuse::native::{Buffer, FuseRequest, Negotiated, Opcode, RequestHeader, SessionFlow, StoppableThreads};

use super::request::TrackedRequest;
use super::{IntakeMode, Tracker, untagged};
use crate::takeover::ledger::{HeaderField, RequestSlot, state};
use crate::takeover::suspects;

impl Interceptor for Tracker {
    fn negotiated(&self, negotiate: &mut dyn FnMut() -> io::Result<Negotiated>) -> io::Result<Negotiated> {
        match self.ledger.get(HeaderField::Negotiated) {
            0 => negotiate().inspect(|agreed| self.ledger.set(HeaderField::Negotiated, agreed.to_word())),
            word => Ok(Negotiated::from_word(word)),
        }
    }

    fn readers(&self) -> &StoppableThreads {
        &self.readers
    }

    fn replay(self: Arc<Self>, session: Arc<dyn RequestExecutor>) -> SessionFlow {
        self.session.get_or_init(|| Arc::downgrade(&session));
        let (suspected, others): (Vec<_>, Vec<_>) =
            self.take_deferred().into_iter().partition(|(slot, _)| suspects::is_suspect(*slot));
        tracing::debug!(requests = others.len(), suspects = suspected.len(), "executing the deferred requests");
        let executor = Arc::clone(&session);
        let mut next = SessionFlow::Continue;
        let repeat = move |slot: RequestSlot, bytes: &[u8]| {
            executor.execute_deferred(slot.receipt(), slot.unique(), bytes, slot.has(state::INTERRUPTED))
        };
        for (slot, bytes) in others {
            if let destroy @ SessionFlow::Destroy(_) = repeat(slot, &bytes) {
                next = destroy;
            }
        }
        if !suspected.is_empty() {
            session.spawn(Box::pin(async move {
                suspects::try_each(&self, suspected, |slot, bytes| drop(repeat(slot, bytes))).await;
            }));
        }
        next
    }

    fn await_replay(&self) {
        drop(self.resuming.lock());
    }

    fn reserve(&self) -> (Receipt, &'static [AtomicU64]) {
        let slot = self.ledger.slot();
        (slot.receipt(), slot.memory())
    }

    fn defers(&self, receipt: Receipt, buffer: &Buffer) -> bool {
        let slot = RequestSlot::of(receipt);
        let intake = self.intake.read();
        let is_needed = || match slot.opcode() {
            Opcode::FORGET | Opcode::BATCH_FORGET | Opcode::DESTROY => true,
            Opcode::READ if slot.locks_pages() => true,
            _ => slot.is_writeback() || self.host.processes.is_own(slot.pid()),
        };
        let defers = match *intake {
            _ if matches!(slot.opcode(), Opcode::INTERRUPT | Opcode::NOTIFY_REPLY) => false,
            IntakeMode::Serving => self.service.is_superseded() && !slot.is_writeback(),
            IntakeMode::Paused => !is_needed(),
            IntakeMode::Closed => true,
        };
        if defers && self.ledger.defer(slot, || buffer.to_vec()).is_ok() {
            let reason = if *intake == IntakeMode::Paused { "restart" } else { "the daemon is being replaced" };
            tracing::debug!(
                request = slot.opcode().name(),
                inode = slot.node().0,
                pid = slot.pid(),
                reason,
                "request deferred"
            );
            return true;
        }
        self.count(slot);
        false
    }

    fn begin(
        self: Arc<Self>,
        slot: Receipt,
        header: &mut RequestHeader,
        request: Option<&mut FuseRequest>,
    ) -> Box<dyn InterceptedRequest> {
        Box::new(TrackedRequest::begin(&self, RequestSlot::of(slot), header, request))
    }

    fn end(&self, receipt: Receipt) {
        self.finish(RequestSlot::of(receipt));
    }

    fn interrupt(&self, unique: u64) -> bool {
        self.ledger.interrupt(unique)
    }

    fn id_of(&self, node: FuseNodeId) -> Option<FuseNodeId> {
        if self.has_aliases.load(Ordering::Relaxed) { self.inodes.lock().id_of(node) } else { Some(node) }
    }

    fn forget(&self, id: FuseNodeId, count: u64) -> Option<(FuseNodeId, u64)> {
        self.update(|inodes| (untagged(id), inodes.forget(id, count))).filter(|(_, count)| *count > 0)
    }
}
