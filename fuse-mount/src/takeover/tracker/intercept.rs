//! Implements the transport's `Interceptor` for the tracker, which thereby records, defers and replays requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::request::Tracked;
use super::{Intake, Tracker, untagged};
use crate::kernel::NodeId;
use crate::kernel::native::intercept::{Executor, Interceptor, Pending, Receipt};
use crate::kernel::native::{Buffer, Forms, Header, Next, Opcode, Request, Stoppable};
use crate::takeover::ledger::{Field, Slot, state};
use crate::takeover::suspects;

impl Interceptor for Tracker {
    fn forms(&self, negotiate: &mut dyn FnMut() -> io::Result<Forms>) -> io::Result<Forms> {
        match self.ledger.get(Field::Forms) {
            0 => negotiate().inspect(|forms| self.ledger.set(Field::Forms, forms.to_word())),
            word => Ok(Forms::from_word(word)),
        }
    }

    fn readers(&self) -> &Stoppable {
        &self.readers
    }

    fn replay(self: Arc<Self>, session: Arc<dyn Executor>) -> Next {
        self.session.get_or_init(|| Arc::downgrade(&session));
        let (suspected, others): (Vec<_>, _) =
            self.take_deferred().into_iter().partition(|(slot, _)| suspects::is_suspect(*slot));
        let (executor, mut next) = (Arc::clone(&session), Next::Continue);
        let repeat = move |slot: Slot, bytes: &[u8]| {
            executor.repeat(slot.receipt(), slot.unique(), bytes, slot.has(state::INTERRUPTED))
        };
        for (slot, bytes) in others {
            if let destroy @ Next::Destroy(_) = repeat(slot, &bytes) {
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
        let (slot, intake) = (Slot::of(receipt), self.intake.read_recursive());
        let is_needed = || match slot.opcode() {
            Opcode::FORGET | Opcode::BATCH_FORGET | Opcode::DESTROY => true,
            Opcode::READ if slot.locks_pages() => true,
            _ => slot.is_writeback() || self.host.processes.is_own(slot.pid()),
        };
        let defers = match *intake {
            _ if matches!(slot.opcode(), Opcode::INTERRUPT | Opcode::NOTIFY_REPLY) => false,
            Intake::Serving => self.service.is_superseded() && !slot.is_writeback(),
            Intake::Paused => !is_needed(),
            Intake::Closed => true,
        };
        if defers && self.ledger.defer(slot, || buffer.whole()).is_ok() {
            return true;
        }
        self.count(slot);
        false
    }

    fn begin(self: Arc<Self>, slot: Receipt, header: &mut Header, request: Option<&mut Request>) -> Box<dyn Pending> {
        Box::new(Tracked::begin(&self, Slot::of(slot), header, request))
    }

    fn end(&self, receipt: Receipt) {
        self.finish(Slot::of(receipt));
    }

    fn interrupt(&self, unique: u64) -> bool {
        self.ledger.interrupt(unique)
    }

    fn id_of(&self, node: NodeId) -> Option<NodeId> {
        if self.has_aliases.load(Ordering::Relaxed) { self.inodes.lock().id_of(node) } else { Some(node) }
    }

    fn forget(&self, id: NodeId, count: u64) -> Option<(NodeId, u64)> {
        self.update(|inodes| (untagged(id), inodes.forget(id, count))).filter(|(_, count)| *count > 0)
    }
}
