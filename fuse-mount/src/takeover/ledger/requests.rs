//! Records in the ledger the requests that the kernel waits for, each in a *slot*.
//!
//! The kernel writes the start of each request directly into a slot, so none is lost if its reader is killed.
//! `NOTIFY_RESEND` would need Linux 6.9, and would not show which requests have been executed.

use std::io;
use std::sync::atomic::AtomicU64;

use fuse::native::Opcode;
use fuse::native::abi::requests::{BatchForgetIn, InHeader};
use fuse::native::intercept::Receipt;
use fuse::{Errno, FuseNodeId};

use super::{Ledger, LedgerRecord, LedgerTable};

pub(super) const SLOT_WORDS: usize = 64;
const STATE: usize = 0;
/// The position of the whole request in the spill file, plus 1.
const SPILLED: usize = 1;
/// The request's header starts here.
const REQUEST: usize = 2;
pub(super) const UNIQUE: usize = REQUEST + 1;
const NODE: usize = REQUEST + 2;
const PID: usize = REQUEST + 4;

/// The flags of a slot. Without any, the request may have been executed in part or in full.
pub(in super::super) mod state {
    /// The request has not been executed, and is stored in full.
    pub(in super::super::super) const DEFERRED: u64 = 1;
    /// The kernel has its reply. The next daemon still has to execute the request.
    pub(in super::super::super) const REPLIED: u64 = 2;
    /// The kernel got an error for a writeback or a direct write. The next daemon has to revoke the affected handles.
    pub(in super::super::super) const FAILED: u64 = 4;
    /// The requester has received a signal.
    pub(in super::super::super) const INTERRUPTED: u64 = 8;
    /// The request is running, and has changed nothing on this node so far.
    pub(in super::super::super) const UNAPPLIED: u64 = 16;
    /// The request's daemon has closed the connection in an orderly way, so the request has not crashed it.
    pub(in super::super::super) const ABANDONED: u64 = 32;
    /// A peer may have applied the request's change, and the table of calls has its record.
    pub(in super::super::super) const SHIPPED: u64 = 64;
    /// A GETATTR that may be the permission check with which an open(2) ends that has created the file.
    pub(in super::super::super) const ENDS_CREATE: u64 = 128;
}

/// The record of one request.
#[derive(Debug, Clone, Copy)]
pub(in super::super) struct RequestSlot(LedgerRecord);

impl RequestSlot {
    pub(in super::super) const fn of(receipt: Receipt) -> Self {
        Self(LedgerRecord(receipt))
    }

    pub(in super::super) const fn receipt(self) -> Receipt {
        self.0.0
    }

    /// Where the kernel writes the start of the request.
    pub(in super::super) fn memory(self) -> &'static [AtomicU64] {
        self.0.0.get(REQUEST..).unwrap_or_default()
    }

    /// The two 32-bit fields of a word.
    fn halves(self, word: usize) -> [u32; 2] {
        zerocopy::transmute!(self.0.get(word))
    }

    pub(in super::super) fn opcode(self) -> Opcode {
        Opcode(self.halves(REQUEST)[1])
    }

    pub(in super::super) fn unique(self) -> u64 {
        self.0.get(UNIQUE)
    }

    pub(in super::super) fn node(self) -> FuseNodeId {
        FuseNodeId(self.0.get(NODE))
    }

    pub(in super::super) fn pid(self) -> u32 {
        self.halves(PID)[0]
    }

    /// The `index`th word after the header.
    pub(in super::super) fn argument(self, index: usize) -> u64 {
        self.0.get(PID + 1 + index)
    }

    /// The handle of a READ, WRITE, FLUSH or RELEASE.
    pub(in super::super) fn handle(self) -> u64 {
        self.argument(0)
    }

    /// The lock owner of a FLUSH.
    pub(in super::super) fn flush_owner(self) -> u64 {
        self.argument(2)
    }

    /// The ID of the request that an INTERRUPT refers to.
    pub(in super::super) fn interrupted(self) -> u64 {
        self.argument(0)
    }

    fn len_bytes(self) -> usize {
        self.halves(REQUEST)[0] as usize
    }

    /// Logs why the request fails without being executed.
    pub(in super::super) fn trace_refusal(self, errno: Errno, reason: &str) {
        tracing::debug!(
            request = self.opcode().name(),
            inode = self.node().0,
            pid = self.pid(),
            errno = self.limit_error(errno.0),
            reason,
            "request refused"
        );
    }

    /// Whether the slot or the spill file has the whole request.
    pub(in super::super) fn is_complete(self) -> bool {
        self.len_bytes() <= size_of_val(self.memory()) || self.0.get(SPILLED) != 0
    }

    /// The start of the request, as far as the slot has it.
    pub(in super::super) fn stored_bytes(self) -> Vec<u8> {
        let words = (REQUEST..SLOT_WORDS).map(|word| self.0.get(word));
        words.flat_map(u64::to_ne_bytes).take(self.len_bytes()).collect()
    }

    /// Marks a deferred request as running, and drops its reference to the spill file.
    pub(in super::super) fn start(self) {
        self.mark(state::DEFERRED | state::UNAPPLIED | state::ABANDONED, false);
        self.0.set(SPILLED, 0);
    }

    pub(in super::super) fn has(self, flags: u64) -> bool {
        self.0.get(STATE) & flags != 0
    }

    pub(in super::super) fn mark(self, flags: u64, is_set: bool) {
        self.0.mark(STATE, flags, is_set);
    }
}

impl Ledger {
    /// Allocates a slot for the next request.
    pub(in super::super) fn slot(&self) -> RequestSlot {
        let record = self.allocate(LedgerTable::Requests);
        record.set(STATE, 0);
        record.set(SPILLED, 0);
        RequestSlot(record)
    }

    /// Frees the slot of a request that is complete.
    pub(in super::super) fn finish(&self, slot: RequestSlot) {
        self.free(LedgerTable::Requests, slot.0);
    }

    /// Marks a request as deferred. If it does not fit into its slot, the bytes from `whole` go to the spill file.
    ///
    /// # Errors
    /// Those of write(2).
    pub(in super::super) fn defer(&self, slot: RequestSlot, whole: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        if !slot.is_complete() {
            slot.0.set(SPILLED, self.spill(&whole())? + 1);
        }
        slot.mark(state::DEFERRED, true);
        Ok(())
    }

    /// The bytes of a [complete](RequestSlot::is_complete) request.
    ///
    /// # Errors
    /// Those of read(2).
    pub(in super::super) fn load(&self, slot: RequestSlot) -> io::Result<Vec<u8>> {
        match slot.0.get(SPILLED).checked_sub(1) {
            Some(at) => super::read(&self.spill, at, slot.len_bytes() as u64),
            None => Ok(slot.stored_bytes()),
        }
    }

    /// The node IDs in a deferred FORGET or BATCH_FORGET, each with the number of references that the kernel drops.
    pub(in super::super) fn forgets(&self, slot: RequestSlot) -> Vec<[u64; 2]> {
        match slot.opcode() {
            Opcode::FORGET => vec![[slot.node().0, slot.argument(0)]],
            Opcode::BATCH_FORGET => {
                let bytes = self.load(slot).unwrap_or_default();
                let entries = bytes.get(size_of::<InHeader>() + size_of::<BatchForgetIn>()..).unwrap_or_default();
                entries.as_chunks::<16>().0.iter().map(|entry| zerocopy::transmute!(*entry)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// All requests, in the order in which the kernel has issued them.
    pub(in super::super) fn requests(&self) -> Vec<RequestSlot> {
        let mut slots: Vec<RequestSlot> = self.records(LedgerTable::Requests).into_iter().map(RequestSlot).collect();
        slots.sort_by_cached_key(|slot| slot.unique());
        slots
    }

    /// The ID of the latest request, or 0.
    pub(crate) fn last_request(&self) -> u64 {
        self.requests().last().map_or(0, |slot| slot.unique())
    }

    /// Records an INTERRUPT. Returns whether the request is deferred.
    pub(in super::super) fn interrupt(&self, unique: u64) -> bool {
        // Under the lock, so that the slot is not reused meanwhile.
        let pools = self.pools.lock();
        let is_request = |slot: &RequestSlot| slot.unique() == unique && slot.opcode() != Opcode::NOTIFY_REPLY;
        let Some(slot) = pools.records(LedgerTable::Requests).map(RequestSlot).find(is_request) else { return false };
        slot.mark(state::INTERRUPTED, true);
        slot.has(state::DEFERRED)
    }
}
