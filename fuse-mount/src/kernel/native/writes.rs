//! Orders the parts of an asynchronous direct append, and limits the memory of running WRITEs. The kernel sends all
//! parts of an asynchronous call at once, and does neither.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fs_core::types::fast::HashMap;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::super::{Errno, FuseNodeId};
use super::spill::{Data, Spill};

/// While running WRITEs hold more memory than this, the daemon reads no request.
const MEMORY_MAX_BYTES: usize = 32 << 20;
/// The running WRITEs may be waiting for a request that is still unread. If none ends for this long, they have
/// *stalled* and no longer count. Further direct writes to their files are *parked* outside the daemon's memory until
/// the stalled ones have ended.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// The limit on the memory of parked writes that have resumed.
const RESUMED_MAX_BYTES: u32 = 32 << 20;
/// The number of failed appends that are remembered. The next part follows at once, so this only has to exceed the
/// number of appends that fail together.
const FAILED_APPENDS_MAX: usize = 256;

/// The running WRITEs of a connection.
#[derive(Debug)]
pub(super) struct Writes {
    state: Mutex<State>,
    ended: Condvar,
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
    /// The memory of the writes that are neither stalled nor parked, and their number for each file.
    memory_bytes: usize,
    counted: HashMap<FuseNodeId, usize>,
    /// The number of stalls so far. A write that began before the last one has stalled.
    stalls: u64,
    stalled: HashMap<FuseNodeId, (usize, Arc<StalledWrites>)>,
    /// The request ID and the outcome of each file's last append.
    appends: HashMap<FuseNodeId, (u64, oneshot::Receiver<WriteOutcome>)>,
    /// For each failed direct append, the position at which its next part would start, and the error for that part.
    failed_appends: VecDeque<(WritePosition, Errno)>,
}

/// The stalled writes of one file.
#[derive(Debug)]
struct StalledWrites {
    /// Has no permits, and is closed when the stalled writes have ended.
    end: Semaphore,
    spill: Spill,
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

#[derive(Debug)]
enum WriteMemory {
    Counted { stalls: u64 },
    Parked(Arc<StalledWrites>),
    Resumed { _permit: Option<OwnedSemaphorePermit> },
}

#[derive(Debug)]
struct Append {
    previous: Option<oneshot::Receiver<WriteOutcome>>,
    /// The outcome of the previous part, if that had ended when this one arrived.
    inherited: WriteOutcome,
    ended: oneshot::Sender<WriteOutcome>,
}

impl Writes {
    /// Registers a WRITE. The kernel locks the inode for an append, so concurrent appends are parts of one call. They
    /// must be registered in the kernel's order.
    pub(super) fn begin(self: &Arc<Self>, part: WritePart) -> RunningWrite {
        let mut state = self.state.lock();
        let node = part.start.node;
        let memory = if let Some((_, stall)) = state.stalled.get(&node).filter(|_| part.is_direct) {
            WriteMemory::Parked(Arc::clone(stall))
        } else {
            state.memory_bytes += part.memory_bytes;
            *state.counted.entry(node).or_default() += 1;
            WriteMemory::Counted { stalls: state.stalls }
        };
        let append = part.is_append.then(|| {
            let (ended, outcome) = oneshot::channel();
            let previous = state.appends.insert(node, (part.unique, outcome)).map(|(_, outcome)| outcome);
            let failed = state.failed_appends.iter().find(|(next, _)| *next == part.start);
            let inherited = failed.map_or(Ok(()), |(_, errno)| Err(*errno));
            state.failed_appends.retain(|(next, _)| next.node != node);
            Append { previous, inherited, ended }
        });
        RunningWrite { writes: Arc::clone(self), part, memory, append, outcome: Err(Errno::IO) }
    }

    /// Forgets the file's failed append when a SETATTR arrives. That needs the inode lock, so the call is over; the
    /// kernel ends a failed asynchronous append with one.
    pub(super) fn end_call(&self, node: FuseNodeId) {
        self.state.lock().failed_appends.retain(|(next, _)| next.node != node);
    }

    /// Blocks until another request may be read.
    pub(super) fn throttle(&self) {
        let mut state = self.state.lock();
        while state.memory_bytes > MEMORY_MAX_BYTES {
            if self.ended.wait_for(&mut state, STALLED_AFTER).timed_out() {
                state.stall();
            }
        }
    }
}

impl State {
    fn stall(&mut self) {
        self.stalls += 1;
        self.memory_bytes = 0;
        let new = || (0, Arc::new(StalledWrites { end: Semaphore::new(0), spill: Spill::default() }));
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for (node, count) in self.counted.drain() {
            self.stalled.entry(node).or_insert_with(new).0 += count;
        }
    }

    fn uncount(&mut self, part: &WritePart, stalls: u64) {
        let node = part.start.node;
        if stalls == self.stalls {
            self.memory_bytes -= part.memory_bytes;
            if let Some(count) = self.counted.get_mut(&node) {
                *count -= 1;
                if *count == 0 {
                    self.counted.remove(&node);
                }
            }
        } else if let Some((count, stall)) = self.stalled.get_mut(&node) {
            *count -= 1;
            if *count == 0 {
                stall.end.close();
                self.stalled.remove(&node);
            }
        }
    }
}

impl RunningWrite {
    /// Stores the write's data until [`RunningWrite::admit`].
    pub(super) fn hold(&self, data: Vec<u8>) -> Data {
        match &self.memory {
            WriteMemory::Parked(stall) => stall.spill.store(data),
            WriteMemory::Counted { .. } | WriteMemory::Resumed { .. } => Data::InMemory(data),
        }
    }

    /// Waits for the earlier parts of an append, and for the end of a stall. Returns the data to write.
    ///
    /// # Errors
    /// That of an earlier part; EINTR if the process of a parked write is dying.
    pub(super) async fn admit(&mut self, data: Data) -> Result<Vec<u8>, Errno> {
        if let Some(append) = &mut self.append {
            append.inherited?;
            if let Some(previous) = append.previous.take() {
                previous.await.unwrap_or(Err(Errno::IO))?;
            }
        }
        if let WriteMemory::Parked(stall) = &self.memory {
            let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX).min(RESUMED_MAX_BYTES);
            let resume = async {
                stall.end.acquire().await.ok();
                Arc::clone(&self.writes.resumed).acquire_many_owned(bytes).await.ok()
            };
            let permit = tokio::select! {
                biased;
                permit = resume => permit,
                () = fs_core::interrupt::wait_for_interrupt() => return Err(Errno::INTR),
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
        let WritePart { start, unique, len_bytes, is_direct, .. } = self.part;
        if let WriteMemory::Counted { stalls } = self.memory {
            state.uncount(&self.part, stalls);
            self.writes.ended.notify_all();
        }
        let Some(append) = self.append.take() else { return };
        if state.appends.get(&start.node).is_none_or(|(last, _)| *last != unique) {
            append.ended.send(self.outcome).ok();
            return;
        }
        state.appends.remove(&start.node);
        if let (Err(errno), true) = (self.outcome, is_direct) {
            if state.failed_appends.len() >= FAILED_APPENDS_MAX {
                state.failed_appends.pop_front();
            }
            let offset_bytes = start.offset_bytes.saturating_add(len_bytes as u64);
            state.failed_appends.push_back((WritePosition { offset_bytes, ..start }, errno));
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
        assert!(writes.state.lock().appends.is_empty());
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
        assert_eq!(writes.state.lock().memory_bytes, 0);
        assert_eq!(admit(&mut writes.begin(large(8))), Some(Ok(())));
        let data = parked.hold(vec![1, 2, 3]);
        let mut waits = Box::pin(parked.admit(data));
        assert_eq!((&mut waits).now_or_never(), None);
        drop(stalled);
        assert_eq!(waits.now_or_never(), Some(Ok(vec![1, 2, 3])));
        let state = writes.state.lock();
        assert!(state.counted.is_empty() && state.stalled.is_empty());
    }
}
