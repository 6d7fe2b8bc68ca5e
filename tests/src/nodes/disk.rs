//! One node's path to the shared disk, with fault injection.
//!
//! * There is no cache: once a write has completed, all nodes read its data.
//! * A waiting request blocks no other request, not even one of the same node.
//! * When a call that changes the faults returns, no request is left that the old setting applies to.
//!
//! Each request is atomic. Flushes succeed without doing anything, since the power stays on.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Errno, ReplyData, ReplyEmpty, ReplyWrite};
use parking_lot::{Condvar, Mutex, RwLock};

use super::timeline::Timeline;

/// How the disk treats the requests of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Io {
    /// They complete at once.
    Works,
    /// They complete after this time.
    Slow(Duration),
    /// They wait in one queue with those of all other throttled nodes, which is served at this rate.
    Throttled {
        /// The bandwidth of the whole disk.
        bytes_per_second: u32,
    },
    /// They wait until another mode is set, which then applies to them.
    Held,
    /// They fail with EIO, without any effect.
    Fails,
}

/// The content of the disk, which all nodes share.
pub(super) struct Image {
    /// Locked, because a read of a file can see half of a write, whereas a disk never returns half a sector.
    file: RwLock<File>,
    size_bytes: u64,
    /// When the queue of throttled requests is empty.
    busy_until: Mutex<Instant>,
}

impl Image {
    pub(super) fn open(path: &Path) -> Self {
        let file = File::options().read(true).write(true).open(path);
        let file = file.unwrap_or_else(|error| panic!("cannot open {}: {error}", path.display()));
        // A block device reports its size only through a seek to the end.
        let size_bytes = rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0)).unwrap();
        Self { file: RwLock::new(file), size_bytes, busy_until: Mutex::new(Instant::now()) }
    }

    /// Queues a throttled request and returns when it is due.
    fn enqueue(&self, request: &Request, bytes_per_second: u32) -> Instant {
        let len_bytes = match request {
            Request::Read { len_bytes, .. } => *len_bytes,
            Request::Write { data, .. } => data.len() as u32,
            Request::Flush { .. } => 0,
        };
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + Duration::from_secs(len_bytes.into()) / bytes_per_second;
        *busy_until
    }

    fn read(&self, offset_bytes: u64, len_bytes: u32) -> Result<Vec<u8>, Errno> {
        let left = self.size_bytes.saturating_sub(offset_bytes);
        let mut data = vec![0; left.min(len_bytes.into()) as usize];
        self.file.read().read_exact_at(&mut data, offset_bytes).map_err(Errno::from)?;
        Ok(data)
    }

    fn write(&self, offset_bytes: u64, data: &[u8]) -> Result<(), Errno> {
        // A disk does not grow.
        if offset_bytes.saturating_add(data.len() as u64) > self.size_bytes {
            return Err(Errno::ENOSPC);
        }
        self.file.write().write_all_at(data, offset_bytes).map_err(Errno::from)
    }
}

/// A request of a node to its disk.
pub(super) enum Request {
    Read { offset_bytes: u64, len_bytes: u32, reply: ReplyData },
    Write { offset_bytes: u64, data: Vec<u8>, reply: ReplyWrite },
    Flush { reply: ReplyEmpty },
}

impl Request {
    fn is_read(&self) -> bool {
        matches!(self, Self::Read { .. })
    }

    fn covers(&self, offset: u64) -> bool {
        match self {
            Self::Read { offset_bytes, len_bytes, .. } => {
                (*offset_bytes..offset_bytes + u64::from(*len_bytes)).contains(&offset)
            }
            Self::Write { offset_bytes, data, .. } => {
                (*offset_bytes..offset_bytes + data.len() as u64).contains(&offset)
            }
            Self::Flush { .. } => false,
        }
    }

    fn perform(self, image: &Image) {
        match self {
            Self::Read { offset_bytes, len_bytes, reply } => match image.read(offset_bytes, len_bytes) {
                Ok(data) => reply.data(&data),
                Err(error) => reply.error(error),
            },
            Self::Write { offset_bytes, data, reply } => match image.write(offset_bytes, &data) {
                Ok(()) => reply.written(data.len() as u32),
                Err(error) => reply.error(error),
            },
            Self::Flush { reply } => reply.ok(),
        }
    }

    fn fail(self) {
        match self {
            Self::Read { reply, .. } => reply.error(Errno::EIO),
            Self::Write { reply, .. } => reply.error(Errno::EIO),
            Self::Flush { reply } => reply.error(Errno::EIO),
        }
    }
}

struct Waiting {
    /// `None`: the request is held until another mode is set.
    due: Option<Instant>,
    /// The thread that has issued the request.
    pid: u32,
    request: Request,
}

struct State {
    reads: Io,
    writes: Io,
    /// A read that covers one of these offsets fails.
    bad_sectors: Vec<u64>,
    /// A write that covers one of these fails.
    unwritable: Vec<u64>,
    waiting: Vec<Waiting>,
    /// Offset and data of writes whose process is gone.
    late: Vec<(u64, Vec<u8>)>,
    accepts_discards: bool,
    ended: bool,
}

/// One node's view of the shared disk: a file to open, with or without `O_DIRECT`, or to put under a loop device
/// (`LoopDevice::attach(disk.path(), &["--direct-io=on"])`).
pub struct Disk {
    label: String,
    path: PathBuf,
    image: Arc<Image>,
    state: Mutex<State>,
    changed: Condvar,
    timeline: Arc<Timeline>,
}

impl Disk {
    pub(super) fn new(label: String, path: PathBuf, image: Arc<Image>, timeline: Arc<Timeline>) -> Arc<Self> {
        let state = State {
            reads: Io::Works,
            writes: Io::Works,
            bad_sectors: Vec::new(),
            unwritable: Vec::new(),
            waiting: Vec::new(),
            late: Vec::new(),
            accepts_discards: false,
            ended: false,
        };
        let disk = Arc::new(Self { label, path, image, state: Mutex::new(state), changed: Condvar::new(), timeline });
        let slow = disk.clone();
        std::thread::spawn(move || slow.perform_when_due());
        disk
    }

    /// The file by which the node reaches the disk.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.image.size_bytes
    }

    /// Sets the mode of all new and waiting requests.
    pub fn set(&self, io: Io) {
        self.change(Some(io), Some(io));
    }

    /// The same for reads only.
    pub fn set_reads(&self, io: Io) {
        self.change(Some(io), None);
    }

    /// The same for writes and flushes only.
    pub fn set_writes(&self, io: Io) {
        self.change(None, Some(io));
    }

    /// From now on a read that covers one of these byte offsets fails with EIO.
    pub fn set_bad_sectors(&self, offsets: &[u64]) {
        self.state.lock().bad_sectors = offsets.to_vec();
    }

    /// The same for writes.
    pub fn set_unwritable_sectors(&self, offsets: &[u64]) {
        self.state.lock().unwritable = offsets.to_vec();
    }

    /// From now on fallocate(2) punches holes and zeroes ranges, at once and without faults.
    pub fn accept_discards(&self) {
        self.state.lock().accepts_discards = true;
    }

    pub(super) fn fallocate(&self, mode: i32, offset_bytes: u64, len_bytes: u64) -> Result<(), Errno> {
        if !self.state.lock().accepts_discards {
            return Err(Errno::ENOSYS);
        }
        let mode = rustix::fs::FallocateFlags::from_bits_retain(mode as u32);
        let result = rustix::fs::fallocate(&*self.image.file.write(), mode, offset_bytes, len_bytes);
        result.map_err(|errno| std::io::Error::from(errno).into())
    }

    fn change(&self, reads: Option<Io>, writes: Option<Io>) {
        let mut state = self.state.lock();
        state.reads = reads.unwrap_or(state.reads);
        state.writes = writes.unwrap_or(state.writes);
        self.timeline.record(&self.label, &format!("disk: reads {:?}, writes {:?}", state.reads, state.writes));
        let is_affected = |one: &mut Waiting| if one.request.is_read() { reads.is_some() } else { writes.is_some() };
        let again: Vec<Waiting> = state.waiting.extract_if(.., is_affected).collect();
        for one in again {
            self.dispatch(&mut state, one.pid, one.request);
        }
    }

    /// The number of waiting reads.
    #[must_use]
    pub fn waiting_reads(&self) -> usize {
        self.state.lock().waiting.iter().filter(|one| one.request.is_read()).count()
    }

    /// The number of waiting writes and flushes.
    #[must_use]
    pub fn waiting_writes(&self) -> usize {
        self.state.lock().waiting.iter().filter(|one| !one.request.is_read()).count()
    }

    /// Applies the writes that were held when their process was killed, regardless of the current mode. Without this
    /// call they never reach the disk. Returns their number.
    pub fn apply_late_writes(&self) -> usize {
        let mut state = self.state.lock();
        let late = std::mem::take(&mut state.late);
        for (offset_bytes, data) in &late {
            self.image.write(*offset_bytes, data).expect("the image can be written");
        }
        self.timeline.record(&self.label, &format!("disk: {} late writes arrive", late.len()));
        late.len()
    }

    /// Accepts a request from thread `pid` of the node.
    pub(super) fn submit(&self, pid: u32, request: Request) {
        self.dispatch(&mut self.state.lock(), pid, request);
    }

    fn dispatch(&self, state: &mut State, pid: u32, request: Request) {
        let bad = if request.is_read() { &state.bad_sectors } else { &state.unwritable };
        let due = match if request.is_read() { state.reads } else { state.writes } {
            _ if state.ended || bad.iter().any(|offset| request.covers(*offset)) => return request.fail(),
            Io::Works => return request.perform(&self.image),
            Io::Fails => return request.fail(),
            Io::Slow(delay) => Some(Instant::now() + delay),
            Io::Throttled { bytes_per_second } => Some(self.image.enqueue(&request, bytes_per_second)),
            Io::Held => None,
        };
        state.waiting.push(Waiting { due, pid, request });
        self.changed.notify_one();
    }

    fn perform_when_due(&self) {
        let mut state = self.state.lock();
        while !state.ended {
            let next = state.waiting.iter().enumerate().filter_map(|(index, one)| Some((one.due?, index))).min();
            match next {
                None => self.changed.wait(&mut state),
                Some((due, _)) if due > Instant::now() => drop(self.changed.wait_until(&mut state, due)),
                Some((_, index)) => state.waiting.remove(index).request.perform(&self.image),
            }
        }
    }

    /// Fails the held requests of a killed process group, which cannot exit before they complete. Its writes are kept
    /// for `Disk::apply_late_writes`.
    pub(super) fn abandon_requests(&self, group: u32) {
        let mut state = self.state.lock();
        let is_abandoned = |one: &mut Waiting| one.due.is_none() && !is_in_other_group(one.pid, group);
        let abandoned: Vec<Waiting> = state.waiting.extract_if(.., is_abandoned).collect();
        for mut one in abandoned {
            if let Request::Write { offset_bytes, data, .. } = &mut one.request {
                state.late.push((*offset_bytes, std::mem::take(data)));
            }
            one.request.fail();
        }
    }

    /// Fails all waiting and future requests.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.ended = true;
        for one in std::mem::take(&mut state.waiting) {
            one.request.fail();
        }
        self.changed.notify_one();
    }
}

/// Whether the thread exists and belongs to another process group. Kernel threads have no group: they work for a loop
/// device.
fn is_in_other_group(pid: u32, group: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name may contain any character. After it come the state, the parent and the group.
    let of = stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(2)?.parse::<u32>().ok());
    of.is_some_and(|of| of != 0 && of != group)
}
