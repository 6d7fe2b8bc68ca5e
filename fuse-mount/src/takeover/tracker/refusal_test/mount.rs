//! Sends requests to a tracker as the transport does, and replaces its daemon.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use fs_core::types::attr::{Caller, SetAttr};
use fuse::native::abi::flags::write;
use fuse::native::intercept::{InterceptedRequest, Interceptor};
use fuse::native::{FuseRequest, Opcode, RequestHeader, Setattr, WriteRequest};
use fuse::{AdvisoryLock, FuseNodeId, LockKind, Requester};
use futures_util::FutureExt;

use super::super::Tracker;
use super::machine::Machine;
use crate::takeover::ledger::{LedgerTable, RequestSlot, state};
use crate::takeover::stepped::SimulatedLedger;
use crate::takeover::{Ledger, TrackerHost};

const FLOCK: AdvisoryLock =
    AdvisoryLock { owner: 1, start: 0, end: u64::MAX, kind: LockKind::Exclusive, pid: 1, flock: true };

pub(super) struct Mount {
    machine: Machine,
    ledger: Arc<Ledger>,
    pub(super) tracker: Arc<Tracker>,
    handles: u64,
}

fn host(machine: &Machine) -> TrackerHost {
    TrackerHost { clock: Arc::new(machine.clone()), processes: Arc::new(machine.clone()) }
}

impl Mount {
    pub(super) fn new(machine: &Machine, files: impl Iterator<Item = FuseNodeId>) -> Self {
        let ledger = SimulatedLedger::new().unwrap().0;
        let tracker = Arc::new(Tracker::new(Arc::clone(&ledger), Arc::new(machine.clone()), host(machine)));
        for file in files {
            tracker.inodes.lock().bind(file, 1, None);
        }
        Self { machine: machine.clone(), ledger, tracker, handles: 0 }
    }

    /// `io` has the flags of a WRITE.
    fn slot(&self, opcode: Opcode, file: FuseNodeId, pid: u32, io: u32) -> RequestSlot {
        let slot = self.ledger.slot();
        let pair = |low: u32, high: u32| -> u64 { zerocopy::transmute!([low, high]) };
        let words = [pair(80, opcode.0), 1, file.0, 0, pair(pid, 0), 0, 0, pair(0, io), 0, 0];
        for (word, value) in slot.memory().iter().zip(words) {
            word.store(value, Ordering::Relaxed);
        }
        slot
    }

    /// Runs `execute` if the tracker admits the request, and returns whether it did.
    fn send(&self, slot: RequestSlot, mut request: FuseRequest, execute: impl FnOnce(&dyn InterceptedRequest)) -> bool {
        let (opcode, node, pid) = (slot.opcode(), slot.node(), slot.pid());
        let mut header = RequestHeader { opcode, unique: 1, node, caller: Caller::default(), pid };
        let mut pending = Arc::clone(&self.tracker).begin(slot.receipt(), &mut header, Some(&mut request));
        let mut admission = pending.admit(Requester::none());
        let admitted = loop {
            match admission.poll_unpin(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(admitted) => break admitted,
                Poll::Pending => self.machine.lock().now += Duration::from_millis(130),
            }
        };
        drop(admission);
        if admitted.is_ok() {
            execute(&*pending);
        }
        let has_stopped = self.machine.lock().is_superseded;
        pending.reply(admitted.err().map_or(if has_stopped { libc::EIO } else { 0 }, |errno| errno.0), &|_| {});
        admitted.is_ok()
    }

    pub(super) fn open(&mut self, pid: u32, file: FuseNodeId, flags: i32) -> Option<u64> {
        self.handles += 8;
        let handle = Tracker::first_handle(&self.ledger) + self.handles;
        let request = FuseRequest::Open { flags: flags.cast_unsigned() };
        self.send(self.slot(Opcode::OPEN, file, pid, 0), request, |it| _ = it.open(None, handle)).then_some(handle)
    }

    pub(super) fn release(&self, file: FuseNodeId, handle: u64) {
        let request = FuseRequest::Release { handle };
        self.send(self.slot(Opcode::RELEASE, file, 0, 0), request, |_| {});
    }

    pub(super) fn flock(&self, pid: u32, file: FuseNodeId, handle: u64) -> bool {
        self.send(
            self.slot(Opcode::SETLK, file, pid, 0),
            FuseRequest::Setlk { handle, lock: FLOCK, wait: false },
            |_| {},
        )
    }

    fn change(&self, slot: RequestSlot, request: FuseRequest) -> bool {
        let file = slot.node();
        self.send(slot, request, |_| _ = self.machine.lock().dirty.insert(file))
    }

    pub(super) fn truncate(&self, pid: u32, file: FuseNodeId) -> bool {
        let change = SetAttr { size_bytes: Some(1), ..SetAttr::default() };
        let request = FuseRequest::Setattr(Setattr { change, handle: None, lock_owner: None });
        self.change(self.slot(Opcode::SETATTR, file, pid, 0), request)
    }

    /// Without a process, it is the writeback of a mapping.
    pub(super) fn write(&self, pid: Option<u32>, file: FuseNodeId, handle: u64) -> bool {
        let write_flags = if pid.is_some() { write::LOCKOWNER } else { write::CACHE };
        let request = WriteRequest { handle, offset_bytes: 0, len_bytes: 1, write_flags, flags: 0 };
        self.change(self.slot(Opcode::WRITE, file, pid.unwrap_or(0), write_flags), FuseRequest::Write(request))
    }

    /// The guardian fails the writeback of a mapping.
    pub(super) fn fail_writeback(&self, file: FuseNodeId) {
        self.slot(Opcode::WRITE, file, 0, write::CACHE).mark(state::FAILED, true);
    }

    /// Starts the next daemon, which gets the locks of the handles `kept` again.
    pub(super) fn replace_daemon(&mut self, is_synced: bool, kept: impl Iterator<Item = u64>) {
        self.ledger.begin_incarnation();
        let service = Arc::new(self.machine.clone());
        self.tracker = Arc::new(Tracker::inherit(Arc::clone(&self.ledger), service, host(&self.machine), is_synced));
        self.tracker.settle_locks(&Vec::from_iter(kept));
        if self.tracker.has_new_loss() {
            self.tracker.enforce((0, 0));
        }
        while self.tracker.has_new_loss() {
            std::thread::yield_now();
        }
    }

    /// Reports progress of the journal to the tracker.
    pub(super) fn review(&self) {
        self.tracker.review_all();
    }

    /// One round of the daemon's periodic check.
    pub(super) fn refresh(&self) {
        Arc::clone(&self.tracker).follow_refusal().now_or_never();
    }

    pub(super) fn clear(&self) {
        self.tracker.clear_loss();
    }

    pub(super) fn is_refusing(&self) -> bool {
        self.tracker.is_refusing()
    }

    pub(super) fn count_records_of_programs(&self) -> usize {
        self.ledger.records(LedgerTable::Processes).len()
    }
}
