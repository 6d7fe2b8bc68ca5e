//! Encodes the results of handlers as FUSE replies, and sends them.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::attr::{DirEntry, Timestamp};
use zerocopy::{FromZeros, Immutable, IntoBytes};

use super::super::interruption::{InFlightRequests, RequestSummary};
use super::super::lock::{AdvisoryLock, LockKind};
use super::super::{Attributes, Entry, Errno, FuseNodeId, Opened, Requester, StatfsReply, linux};
use super::abi::RECORD_ALIGN_BYTES;
use super::abi::flags::open;
use super::abi::replies::{
    Attr, AttrOut, BmapOut, CopyFileRangeOut, Dirent, Direntplus, EntryOut, GetxattrOut, IoctlOut, LkOut, LseekOut,
    OpenOut, StatfsOut, WriteOut,
};
use super::abi::requests::FileLock;
use super::channel::FuseChannel;
use super::intercept::{ChangeWatch, InterceptedRequest};

const NSEC_MAX: u32 = 999_999_999;

/// The reply that the kernel awaits for one request. If it is dropped unsent, the request fails with EIO.
#[derive(Debug)]
pub struct FuseReply {
    channel: Arc<FuseChannel>,
    requests: Arc<InFlightRequests>,
    unique: u64,
    is_sent: bool,
    /// The file data that the request has read, written or copied.
    data_bytes: u64,
    tracked: Option<Box<dyn InterceptedRequest>>,
}

impl FuseReply {
    pub(super) fn new(
        channel: &Arc<FuseChannel>,
        requests: &Arc<InFlightRequests>,
        unique: u64,
        summary: RequestSummary,
    ) -> Self {
        requests.begin(unique, summary);
        Self {
            channel: Arc::clone(channel),
            requests: Arc::clone(requests),
            unique,
            is_sent: false,
            data_bytes: 0,
            tracked: None,
        }
    }

    /// Attaches the interceptor's state of the request, if the session has an interceptor.
    pub(super) fn tracking(mut self, tracked: Option<Box<dyn InterceptedRequest>>) -> Self {
        self.tracked = tracked;
        self
    }

    /// Waits until the interceptor admits the request. `None`: it has refused it, and the error has been sent.
    pub(super) async fn admitted(mut self, requester: &Requester) -> Option<Self> {
        if let Some(tracked) = &mut self.tracked
            && let Err(errno) = tracked.admit(requester).await
        {
            self.error(errno);
            return None;
        }
        Some(self)
    }

    /// Replies to a READ.
    pub(super) async fn data(mut self, data: &[u8]) {
        self.data_bytes = data.len() as u64;
        match &self.tracked {
            Some(tracked) if !tracked.may_deliver().await => self.error(Errno::IO),
            _ => self.bytes(data),
        }
    }

    pub(super) fn watch_change(&self) -> Option<Box<dyn ChangeWatch>> {
        self.tracked.as_ref()?.watch_change()
    }

    pub(super) const fn is_tracked(&self) -> bool {
        self.tracked.is_some()
    }

    /// Lets the interceptor record the inode reference that this reply gives to the kernel. Returns the entry to send.
    pub(super) fn bind(&self, entry: &Entry) -> Entry {
        self.tracked.as_ref().map_or(*entry, |tracked| tracked.bind(entry))
    }

    fn open(&self, created: Option<FuseNodeId>, handle: u64) -> u64 {
        self.tracked.as_ref().map_or(handle, |tracked| tracked.open(created, handle))
    }

    pub(super) fn error(mut self, errno: Errno) {
        self.send(-errno.0, &[]);
    }

    pub(super) fn ok(mut self) {
        self.send(0, &[]);
    }

    pub(super) fn bytes(mut self, bytes: &[u8]) {
        self.send(0, &[bytes]);
    }

    fn value<T: IntoBytes + Immutable>(mut self, value: &T) {
        self.send(0, &[value.as_bytes()]);
    }

    /// Replies with the error, or passes the value to `send`.
    pub(super) fn result<T>(self, result: Result<T, Errno>, send: impl FnOnce(Self, T)) {
        match result {
            Ok(value) => send(self, value),
            Err(errno) => self.error(errno),
        }
    }

    pub(super) fn empty(self, result: Result<(), Errno>) {
        self.result(result, |reply, ()| reply.ok());
    }

    pub(super) fn entry(self, entry: &Entry) {
        let entry = self.bind(entry);
        self.value(&entry_out(&entry));
    }

    /// Replies with a negative entry that has the timeout `valid`.
    pub(super) fn no_entry(self, valid: Duration) {
        let valid = self.tracked.as_ref().map_or(valid, |tracked| tracked.limit_timeout(valid));
        let entry_valid = valid.as_secs();
        let entry_valid_nsec = valid.subsec_nanos();
        self.value(&EntryOut { entry_valid, entry_valid_nsec, ..EntryOut::new_zeroed() });
    }

    pub(super) fn attributes(self, attributes: &Attributes) {
        let valid = self.tracked.as_ref().map_or(attributes.valid, |tracked| tracked.limit_timeout(attributes.valid));
        self.value(&AttrOut {
            attr_valid: valid.as_secs(),
            attr_valid_nsec: valid.subsec_nanos(),
            dummy: 0,
            attr: attr(&attributes.attr),
        });
    }

    pub(super) fn opened(self, opened: Opened, is_parallel: bool, needs_flush: bool) {
        let mut reply = open_out(Opened { handle: self.open(None, opened.handle), ..opened }, is_parallel);
        reply.open_flags |= if needs_flush { 0 } else { open::NOFLUSH };
        self.value(&reply);
    }

    /// Replies to OPENDIR. With a handle, the kernel caches the directory's readdir results.
    pub(super) fn opened_directory(self, handle: Option<u64>) {
        let may_cache = self.tracked.as_ref().is_none_or(|tracked| tracked.may_cache_readdir());
        let open_flags =
            handle.map_or(0, |_| if may_cache { open::CACHE_DIR | open::KEEP_CACHE } else { open::KEEP_CACHE });
        let fh = self.open(None, handle.unwrap_or(0));
        self.value(&OpenOut { fh, open_flags, backing_id: 0 });
    }

    pub(super) fn created(mut self, entry: &Entry, opened: Opened, is_parallel: bool) {
        let entry = self.bind(entry);
        let opened = Opened { handle: self.open(Some(entry.node), opened.handle), ..opened };
        self.send(0, &[entry_out(&entry).as_bytes(), open_out(opened, is_parallel).as_bytes()]);
    }

    pub(super) fn written(mut self, size: u32) {
        self.data_bytes = size.into();
        self.value(&WriteOut { size, padding: 0 });
    }

    pub(super) fn copied(mut self, bytes_copied: u64) {
        self.data_bytes = bytes_copied;
        self.value(&CopyFileRangeOut { bytes_copied });
    }

    /// Replies to a successful ioctl with its output.
    pub(super) fn ioctl(mut self, data: &[u8]) {
        let header = IoctlOut { result: 0, flags: 0, in_iovs: 0, out_iovs: 0 };
        self.send(0, &[header.as_bytes(), data]);
    }

    /// Replies to BMAP with a device block; 0 if the offset is not mapped.
    pub(super) fn block(self, block: u64) {
        self.value(&BmapOut { block });
    }

    pub(super) fn offset(self, offset: i64) {
        self.value(&LseekOut { offset });
    }

    pub(super) fn statfs(self, statfs: &StatfsReply) {
        self.value(&StatfsOut {
            blocks: statfs.blocks_total,
            bfree: statfs.blocks_free,
            bavail: statfs.blocks_available,
            files: statfs.inodes_total,
            ffree: statfs.inodes_free,
            bsize: statfs.block_size_bytes,
            namelen: statfs.name_max_bytes,
            frsize: statfs.block_size_bytes,
            padding: 0,
            spare: [0; 6],
        });
    }

    /// Replies to GETXATTR or LISTXATTR: with the length if `buffer_bytes` is 0, otherwise with the whole value or
    /// ERANGE.
    pub(super) fn xattr(self, value: &[u8], buffer_bytes: u32) {
        match u32::try_from(value.len()) {
            Ok(size) if buffer_bytes == 0 => self.value(&GetxattrOut { size, padding: 0 }),
            Ok(size) if size <= buffer_bytes => self.bytes(value),
            _ => self.error(Errno::RANGE),
        }
    }

    /// Replies to GETLK with the conflicting lock, or with `F_UNLCK` if there is none.
    pub(super) fn lock(self, conflict: Option<AdvisoryLock>, requested: AdvisoryLock) {
        let lock = conflict.unwrap_or(AdvisoryLock { kind: LockKind::Unlock, ..requested });
        let kind = match lock.kind {
            LockKind::Shared => 0,
            LockKind::Exclusive => 1,
            LockKind::Unlock => 2,
        };
        self.value(&LkOut { lk: FileLock { start: lock.start, end: lock.end, kind, pid: lock.pid } });
    }

    fn send(&mut self, error: i32, parts: &[&[u8]]) {
        self.is_sent = true;
        // This precedes the reply, because the kernel may reuse the request ID as soon as it has that.
        let is_timed_out = self.requests.end(self.unique, self.data_bytes);
        // Programs repeat a call after EINTR.
        let error = if is_timed_out && error == -Errno::INTR.0 { -libc::ETIMEDOUT } else { error };
        match self.tracked.take() {
            Some(tracked) => tracked.reply(-error, &|errno| self.write(-errno, if errno == 0 { parts } else { &[] })),
            None => self.write(error, parts),
        }
    }

    fn write(&self, error: i32, parts: &[&[u8]]) {
        let Err(failed) = self.channel.send(self.unique, error, parts) else { return };
        match failed.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
            // The kernel no longer waits for the request, or the filesystem has been unmounted.
            Some(rustix::io::Errno::NOENT | rustix::io::Errno::NODEV) => {}
            // Without a valid reply the requesting process would hang.
            _ => {
                tracing::error!(error = %failed, "the kernel rejected a FUSE reply; the request fails with EIO");
                self.channel.send(self.unique, -Errno::IO.0, &[]).ok();
            }
        }
    }
}

impl Drop for FuseReply {
    fn drop(&mut self) {
        if !self.is_sent {
            self.send(-Errno::IO.0, &[]);
        }
    }
}

fn nsec(time: Timestamp) -> u32 {
    // A dinode can hold a larger value.
    time.nsec.min(NSEC_MAX)
}

fn attr(attr: &fs_core::types::attr::Attr) -> Attr {
    Attr {
        ino: attr.ino.get(),
        size: attr.size_bytes,
        blocks: attr.sectors,
        atime: attr.atime.sec,
        mtime: attr.mtime.sec,
        ctime: attr.ctime.sec,
        atimensec: nsec(attr.atime),
        mtimensec: nsec(attr.mtime),
        ctimensec: nsec(attr.ctime),
        mode: attr.kind.mode_bits() | (attr.permissions & 0o7777),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: linux::device_number(attr.rdev),
        blksize: attr.block_size_bytes,
        flags: 0,
    }
}

fn entry_out(entry: &Entry) -> EntryOut {
    let (valid, attr_valid) = (entry.valid, entry.attr_valid);
    EntryOut {
        nodeid: entry.node.0,
        generation: entry.attr.generation,
        entry_valid: valid.as_secs(),
        attr_valid: attr_valid.as_secs(),
        entry_valid_nsec: valid.subsec_nanos(),
        attr_valid_nsec: attr_valid.subsec_nanos(),
        attr: attr(&entry.attr),
    }
}

fn open_out(opened: Opened, is_parallel: bool) -> OpenOut {
    let flag = |set, flag| if set { flag } else { 0 };
    let open_flags = flag(opened.keep_cache, open::KEEP_CACHE)
        | flag(opened.direct, open::DIRECT_IO)
        | flag(opened.direct && is_parallel, open::PARALLEL_DIRECT_WRITES);
    OpenOut { fh: opened.handle, open_flags, backing_id: 0 }
}

/// The buffer in which a READDIR or READDIRPLUS reply is built.
#[derive(Debug)]
pub(super) struct DirentBuffer {
    bytes: Vec<u8>,
    len_max: usize,
}

impl DirentBuffer {
    /// An empty reply that can grow to `len_max` bytes.
    pub(super) fn new(len_max: usize) -> Self {
        Self { bytes: Vec::with_capacity(len_max), len_max }
    }

    /// Adds an entry. Returns false if it does not fit.
    pub(super) fn add(&mut self, entry: &DirEntry) -> bool {
        self.add_record(dirent(entry).as_bytes(), &entry.name)
    }

    /// Adds an entry with its inode's attributes. Returns false if it does not fit.
    pub(super) fn add_with_attributes(&mut self, name: &DirEntry, entry: &Entry) -> bool {
        let record = Direntplus { entry: entry_out(entry), dirent: dirent(name) };
        self.add_record(record.as_bytes(), &name.name)
    }

    /// Whether [`DirentBuffer::add_with_attributes`] would succeed.
    pub(super) const fn has_space_for(&self, name: &DirEntry) -> bool {
        (self.bytes.len() + size_of::<Direntplus>() + name.name.len()).next_multiple_of(RECORD_ALIGN_BYTES)
            <= self.len_max
    }

    /// An upper bound on the number of entries with attributes that fit.
    pub(super) const fn count_max(&self) -> usize {
        self.len_max / size_of::<Direntplus>()
    }

    fn add_record(&mut self, record: &[u8], name: &[u8]) -> bool {
        let end = (self.bytes.len() + record.len() + name.len()).next_multiple_of(RECORD_ALIGN_BYTES);
        if end > self.len_max {
            return false;
        }
        self.bytes.extend_from_slice(record);
        self.bytes.extend_from_slice(name);
        self.bytes.resize(end, 0);
        true
    }

    /// The encoded entries.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

fn dirent(entry: &DirEntry) -> Dirent {
    Dirent {
        ino: entry.ino.get(),
        off: entry.cookie,
        namelen: u32::try_from(entry.name.len()).unwrap_or(u32::MAX),
        kind: entry.kind.dirent_number().into(),
    }
}

#[cfg(test)]
#[path = "reply_test.rs"]
mod tests;
