//! Orders the parts of an asynchronous direct append, and limits the memory of running WRITEs. The kernel sends all
//! parts of an asynchronous call at once, and does neither.

mod appends;
mod memory;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Semaphore;

use self::appends::{Append, AppendOrder};
use self::memory::{MemoryAccount, WriteMemory};
use super::super::{Errno, FuseNodeId};
use super::spill::Data;

/// While running WRITEs hold more memory than this, the daemon reads no request.
const MEMORY_MAX_BYTES: usize = 32 << 20;
/// If no WRITE ends for this long, the running ones have stalled (`memory.rs`). All other requests wait meanwhile.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// The limit on the memory of parked writes that have resumed. Without it, they would all load their data at once.
const RESUMED_MAX_BYTES: u32 = 32 << 20;

/// The running WRITEs of a connection.
#[derive(Debug)]
pub(super) struct Writes {
    state: Mutex<State>,
    /// Signalled when a counted write ends.
    ended: Condvar,
    /// Has a permit for each byte of [`RESUMED_MAX_BYTES`].
    resumed: Arc<Semaphore>,
}

impl Default for Writes {
    fn default() -> Self {
        let resumed = Arc::new(Semaphore::new(RESUMED_MAX_BYTES as usize));
        Self { state: Mutex::default(), ended: Condvar::new(), resumed }
    }
}

#[derive(Debug, Default)]
struct State {
    memory: MemoryAccount,
    appends: AppendOrder,
}

type WriteOutcome = Result<(), Errno>;

/// The thread, file and offset of a write. The offset is the kernel's, even for an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WritePosition {
    pub(super) node: FuseNodeId,
    pub(super) pid: u32,
    pub(super) offset_bytes: u64,
}

/// One WRITE request, which may be a part of a larger system call.
#[derive(Debug, Clone, Copy)]
pub(super) struct WritePart {
    pub(super) start: WritePosition,
    pub(super) unique: u64,
    pub(super) len_bytes: usize,
    pub(super) memory_bytes: usize,
    pub(super) is_direct: bool,
    /// The daemon chooses the offset.
    pub(super) is_append: bool,
}

/// A running WRITE. Drop it before its reply.
#[derive(Debug)]
pub(super) struct RunningWrite {
    writes: Arc<Writes>,
    part: WritePart,
    memory: WriteMemory,
    append: Option<Append>,
    outcome: WriteOutcome,
}

impl Writes {
    /// Registers a WRITE. The kernel locks the inode for an append, so concurrent appends are parts of one call. They
    /// must be registered in the kernel's order.
    pub(super) fn begin(self: &Arc<Self>, part: WritePart) -> RunningWrite {
        let mut state = self.state.lock();
        let memory = state.memory.begin(&part);
        let append = if part.is_append { Some(state.appends.begin(&part)) } else { None };
        // A write that is dropped before its `end` has failed.
        RunningWrite { writes: Arc::clone(self), part, memory, append, outcome: Err(Errno::IO) }
    }

    /// Forgets the file's failed append when a SETATTR arrives. That needs the inode lock, so the call is over; the
    /// kernel ends a failed asynchronous append with one.
    pub(super) fn end_call(&self, node: FuseNodeId) {
        self.state.lock().appends.forget_failure(node);
    }

    /// Blocks until another request may be read.
    pub(super) fn throttle(&self) {
        let mut state = self.state.lock();
        while state.memory.bytes > MEMORY_MAX_BYTES {
            if self.ended.wait_for(&mut state, STALLED_AFTER).timed_out() {
                state.memory.stall();
            }
        }
    }
}

impl RunningWrite {
    /// Stores the write's data until [`RunningWrite::admit`].
    pub(super) fn hold(&self, data: Vec<u8>) -> Data {
        match &self.memory {
            WriteMemory::Parked(parking) => parking.spill.store(data),
            WriteMemory::Counted { .. } | WriteMemory::Resumed { .. } => Data::InMemory(data),
        }
    }

    /// Waits for the earlier parts of an append, and for the end of a stall. Returns the data to write.
    ///
    /// # Errors
    /// That of an earlier part; EINTR if the process of a parked write is dying.
    pub(super) async fn admit(&mut self, data: Data) -> Result<Vec<u8>, Errno> {
        if let Some(append) = &mut self.append {
            append.wait_for_previous().await?;
        }
        if let WriteMemory::Parked(parking) = &self.memory {
            // A request for more permits than exist would never be granted.
            let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX).min(RESUMED_MAX_BYTES);
            let resume = async {
                parking.end.acquire().await.ok();
                Arc::clone(&self.writes.resumed).acquire_many_owned(bytes).await.ok()
            };
            let permit = tokio::select! {
                biased;
                permit = resume => permit,
                () = fs_core::glock::interrupt::wait_for_interrupt() => return Err(Errno::INTR),
            };
            self.memory = WriteMemory::Resumed { _permit: permit };
        }
        data.load().map_err(|error| {
            tracing::error!(%error, inode = self.part.start.node.0, "cannot read a blocked write back from its temporary file");
            Errno::IO
        })
    }

    pub(super) fn end(mut self, written: Result<u32, Errno>) {
        // The kernel reports a short part as EIO.
        self.outcome =
            written.and_then(|len| if len as usize == self.part.len_bytes { Ok(()) } else { Err(Errno::IO) });
    }
}

impl Drop for RunningWrite {
    fn drop(&mut self) {
        let mut state = self.writes.state.lock();
        if let WriteMemory::Counted { stalls } = self.memory {
            state.memory.end(&self.part, stalls);
            self.writes.ended.notify_all();
        }
        if let Some(append) = self.append.take() {
            state.appends.end(&self.part, append, self.outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures_util::FutureExt;

    use super::*;

    const NOSPC: Errno = Errno(libc::ENOSPC);

    /// One byte of a direct append.
    const fn part(node: u64, offset_bytes: u64) -> WritePart {
        let start = WritePosition { node: FuseNodeId(node), pid: 1, offset_bytes };
        WritePart { start, unique: offset_bytes, len_bytes: 1, memory_bytes: 1, is_direct: true, is_append: true }
    }

    fn admit(running: &mut RunningWrite) -> Option<WriteOutcome> {
        running.admit(Data::InMemory(vec![0])).now_or_never().map(|admitted| admitted.map(drop))
    }

    #[test]
    fn the_parts_of_an_append_run_in_order_and_end_with_the_first_failure() {
        let writes = Arc::new(Writes::default());
        let [mut first, mut second, mut third] = [0, 1, 2].map(|offset| writes.begin(part(7, offset)));
        assert_eq!(admit(&mut writes.begin(part(8, 0))), Some(Ok(())));
        assert_eq!(admit(&mut first), Some(Ok(())));
        let mut waits = Box::pin(second.admit(Data::InMemory(vec![5])));
        assert_eq!((&mut waits).now_or_never(), None);
        first.end(Ok(1));
        assert_eq!(waits.now_or_never(), Some(Ok(vec![5])));
        second.end(Err(NOSPC));
        assert_eq!(admit(&mut third), Some(Err(NOSPC)));
        third.end(Err(NOSPC));
        assert_eq!(admit(&mut writes.begin(part(7, 0))), Some(Ok(())), "another call");
        assert!(writes.state.lock().appends.last.is_empty());
    }

    #[test]
    fn a_part_that_arrives_after_a_failure_fails_too() {
        let writes = Arc::new(Writes::default());
        writes.begin(part(7, 0)).end(Err(NOSPC));
        let mut late = writes.begin(part(7, 1));
        assert_eq!(admit(&mut late), Some(Err(NOSPC)));
        late.end(Err(NOSPC));
        writes.end_call(FuseNodeId(7));
        assert_eq!(admit(&mut writes.begin(part(7, 2))), Some(Ok(())));
    }

    #[test]
    fn reading_pauses_until_the_writes_stall_and_later_writes_to_their_file_are_parked() {
        let writes = Arc::new(Writes::default());
        let large = |node| WritePart { memory_bytes: MEMORY_MAX_BYTES + 1, is_append: false, ..part(node, 0) };
        let (stalled, began) = (writes.begin(large(7)), Instant::now());
        writes.throttle();
        assert!(began.elapsed() >= STALLED_AFTER);
        let mut parked = writes.begin(large(7));
        assert_eq!(writes.state.lock().memory.bytes, 0);
        assert_eq!(admit(&mut writes.begin(large(8))), Some(Ok(())));
        let data = parked.hold(vec![1, 2, 3]);
        let mut waits = Box::pin(parked.admit(data));
        assert_eq!((&mut waits).now_or_never(), None);
        drop(stalled);
        assert_eq!(waits.now_or_never(), Some(Ok(vec![1, 2, 3])));
        let state = writes.state.lock();
        assert!(state.memory.counted.is_empty() && state.memory.stalled.is_empty());
    }
}
