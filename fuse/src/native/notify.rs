//! Sends FUSE notifications, with which the daemon invalidates or accesses the kernel's caches.
//!
//! Most of them wait for kernel locks that requests in flight may hold. So they need dedicated threads: never send one
//! on a thread that serves requests, or under a lock that a handler may need. A daemon sends those through its
//! [proxy](crate::proxy).

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use support::features;
use zerocopy::{FromBytes, IntoBytes};

use super::super::{FuseNodeId, FuseProtocol};
use super::abi::flags::notify;
use super::abi::replies::{
    NotifyInvalEntryOut, NotifyInvalInodeOut, NotifyPruneOut, NotifyRetrieveOut, NotifyStoreOut,
};
use super::channel::FuseChannel;
use super::intercept::Interceptor;
use super::late_writes::LateWrites;
use super::readers::Readers;
use super::serve::Shared;
use crate::proxy::{self, CallKind};

/// The request ID in the header of a notification.
const NO_REQUEST: u64 = 0;

/// The minor versions of FUSE that have introduced these notifications.
const MINOR_INC_EPOCH: u32 = 44;
const MINOR_PRUNE: u32 = 45;

/// The maximum number of inodes that are invalidated concurrently.
const INVALIDATION_THREADS_MAX: usize = 256;

/// Data that was retrieved from the page cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pages {
    /// The file offset of the data, in bytes.
    pub offset_bytes: u64,
    /// The contiguous cached data from that offset on; may be empty.
    pub data: Vec<u8>,
}

/// The RETRIEVE notifications that await the kernel's NOTIFY_REPLY.
#[derive(Debug, Default)]
pub(super) struct Retrievals {
    last: AtomicU64,
    /// The number of notifications of any kind that are being sent.
    sending: AtomicU64,
    waiting: Mutex<HashMap<u64, Sender<Pages>>>,
}

impl Retrievals {
    /// Delivers a NOTIFY_REPLY to the thread that waits for it.
    pub(super) fn arrived(&self, unique: u64, pages: Pages) {
        if let Some(sender) = self.waiting.lock().remove(&unique) {
            // The receiver may have stopped waiting.
            sender.send(pages).ok();
        }
    }

    /// Fails all pending retrievals, because the session has ended.
    pub(super) fn end(&self) {
        self.waiting.lock().clear();
    }
}

/// Sends notifications to the kernel. Most methods can block on a request in flight, so do not call them from a handler
/// or under a lock that a handler may need.
#[derive(Debug, Clone)]
pub struct Notifier {
    channel: Arc<FuseChannel>,
    retrievals: Arc<Retrievals>,
    readers: Option<Arc<Readers>>,
    late: Option<Arc<LateWrites>>,
    protocol: FuseProtocol,
    /// Translates the service's node IDs into the kernel's.
    aliases: Option<Weak<dyn Interceptor>>,
}

#[allow(clippy::missing_errors_doc)] // All return the kernel's error. Their comments explain the meaningful ones.
impl Notifier {
    pub fn new(channel: Arc<FuseChannel>) -> Self {
        let retrievals = Arc::default();
        Self { channel, retrievals, readers: None, late: None, protocol: FuseProtocol::default(), aliases: None }
    }

    /// A notifier that can also wait for the session's queued requests, and for the late writes of a kernel that has
    /// those.
    pub(super) fn of_session<S>(session: &Shared<S>) -> Option<Self> {
        Some(Self {
            channel: Arc::clone(session.channels.first()?),
            retrievals: Arc::clone(&session.retrievals),
            readers: session.readers.clone(),
            late: session.late.clone(),
            protocol: session.negotiated.protocol,
            aliases: session.interceptor.as_ref().map(Arc::downgrade),
        })
    }

    /// The kernel's ID of `node`. ENOENT if it knows another file by that number.
    pub fn id_of(&self, node: FuseNodeId) -> io::Result<u64> {
        let id = self.aliases.as_ref().and_then(Weak::upgrade).map_or(Some(node), |aliases| aliases.id_of(node));
        Ok(id.ok_or(rustix::io::Errno::NOENT)?.0)
    }

    /// Whether a notification is in flight.
    pub fn is_busy(&self) -> bool {
        self.retrievals.sending.load(Ordering::SeqCst) > 0
    }

    /// The features that the native transport has negotiated.
    pub const fn protocol(&self) -> FuseProtocol {
        self.protocol
    }

    /// A notifier for a connection that another process serves.
    pub fn from_fd(fuse: OwnedFd) -> Self {
        Self::new(Arc::new(FuseChannel::new(fuse)))
    }

    /// Whether the connection has been unmounted or aborted. No request is pending then.
    pub fn is_disconnected(&self) -> bool {
        let mut fds = [PollFd::new(&*self.channel, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        rustix::event::poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().contains(PollFlags::ERR)
    }

    /// Another descriptor of the same connection, for [`Notifier::from_fd`]. The connection lasts as long as one is
    /// open.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.channel.as_fd().try_clone_to_owned()
    }

    /// A new open file description of the same connection. Closing it fails no request.
    pub fn clone_connection(&self) -> io::Result<OwnedFd> {
        self.channel.of_same_connection()?.as_fd().try_clone_to_owned()
    }

    /// Sends a notification that waits for no request.
    fn send(&self, kind: i32, parts: &[&[u8]]) -> io::Result<()> {
        self.counted(|| self.channel.send(NO_REQUEST, kind, parts))
    }

    /// Sends a notification that takes a page or inode lock, which a request may hold.
    fn send_locking(&self, kind: i32, parts: &[&[u8]]) -> io::Result<()> {
        self.counted(|| match proxy::call(CallKind::Notification, &[&[kind.as_bytes()], parts].concat()) {
            Some(sent) => sent.map(drop),
            None => deliver(&self.channel, kind, &parts.concat()),
        })
    }

    /// The proxy's side of a notification.
    pub fn execute(fuse: OwnedFd, request: &[u8]) -> io::Result<()> {
        let (kind, body) = request.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        deliver(&FuseChannel::new(fuse), i32::from_ne_bytes(*kind), body)
    }

    fn counted(&self, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.retrievals.sending.fetch_add(1, Ordering::SeqCst);
        let sent = send();
        self.retrievals.sending.fetch_sub(1, Ordering::SeqCst);
        sent
    }

    /// Invalidates the attributes, and the pages of a range; a length of 0 extends to EOF. The kernel first writes back
    /// dirty mapped pages. Waits for every request in flight that has locked one of the pages.
    ///
    /// ENOENT: the kernel does not have the inode, perhaps because the reply to its LOOKUP is still in flight.
    pub fn invalidate_pages(&self, node: FuseNodeId, offset_bytes: u64, len_bytes: u64) -> io::Result<()> {
        let number = |value| i64::try_from(value).map_err(|_| io::ErrorKind::InvalidInput);
        let off = number(offset_bytes)?;
        let len = number(len_bytes)?;
        self.send_locking(notify::INVAL_INODE, &[NotifyInvalInodeOut { ino: self.id_of(node)?, off, len }.as_bytes()])
    }

    /// Raises `i_size` to the end of `range`, and changes no data. It then waits for the lock of the range's first
    /// page.
    ///
    /// ENOENT: the kernel does not have the inode.
    pub fn raise_size(&self, node: FuseNodeId, range: Range<u64>) -> io::Result<()> {
        let size = u32::try_from(range.end - range.start).map_err(|_| io::ErrorKind::InvalidInput)?;
        let message = NotifyStoreOut { nodeid: self.id_of(node)?, offset: range.start, size, padding: 0 };
        match self.send_locking(notify::STORE, &[message.as_bytes()]) {
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => Ok(()),
            sent => sent,
        }
    }

    /// Whether an invalidation can return before its writeback has arrived.
    pub const fn has_late_writes(&self) -> bool {
        self.late.is_some()
    }

    /// Blocks until no writeback of an invalidated range is queued or in flight.
    pub fn wait_for_late_writes(&self, node: FuseNodeId, range: &Range<u64>) {
        let Some(late) = &self.late else { return };
        late.wait(node, range, || self.wait_for_queued(node));
    }

    /// Returns when the handler of every request that the kernel had queued has started. `node` is any regular file:
    /// the kernel's reply about it marks the end of the queue. False if the kernel does not know that file.
    pub fn wait_for_queued(&self, node: FuseNodeId) -> bool {
        let has_drained = self.retrieve(node, 0, 0).is_ok_and(|mark| mark.recv().is_ok());
        if let Some(readers) = &self.readers {
            readers.wait_until_all_dispatched();
        }
        has_drained
    }

    /// Starts to invalidate the attributes and all pages of `nodes`. The receiver gets one message for each inode, and
    /// is closed after the last. Inodes that wait for a request in flight delay the others only if there are
    /// [`INVALIDATION_THREADS_MAX`] of them.
    pub fn start_invalidating(&self, nodes: Vec<FuseNodeId>) -> Receiver<()> {
        let (invalidated, all) = channel();
        let threads = nodes.len().min(INVALIDATION_THREADS_MAX);
        let kernel = self.clone();
        let nodes = Arc::new(Mutex::new(nodes));
        let invalidate = move || {
            loop {
                let Some(node) = nodes.lock().pop() else { return };
                // An error means that the kernel has evicted the inode.
                kernel.invalidate_pages(node, 0, 0).ok();
                invalidated.send(()).ok();
            }
        };
        for _ in 0..threads {
            if std::thread::Builder::new().spawn(invalidate.clone()).is_err() {
                // No further thread can be started, so this one does the work.
                invalidate();
                break;
            }
        }
        all
    }

    /// Invalidates only the attributes. Waits for nothing but an unmount. ENOENT: the kernel does not have the inode.
    pub fn invalidate_attributes(&self, node: FuseNodeId) -> io::Result<()> {
        self.send(notify::INVAL_INODE, &[NotifyInvalInodeOut { ino: self.id_of(node)?, off: -1, len: 0 }.as_bytes()])
    }

    /// Drops a dentry, and detaches the mounts below it. Waits for requests in flight in that directory.
    ///
    /// ENOENT: the kernel has not cached the directory or the dentry.
    pub fn invalidate_entry(&self, parent: FuseNodeId, name: &[u8]) -> io::Result<()> {
        let parent = self.id_of(parent)?;
        let namelen = u32::try_from(name.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let message = NotifyInvalEntryOut { parent, namelen, flags: 0 };
        self.send_locking(notify::INVAL_ENTRY, &[&[message.as_bytes(), name, b"\0"].concat()])
    }

    /// Requests data from the page cache. The receiver gets it later, or is closed when the session ends. Only the
    /// native transport can receive it.
    pub fn retrieve(&self, node: FuseNodeId, offset_bytes: u64, len_bytes: u32) -> io::Result<Receiver<Pages>> {
        let nodeid = self.id_of(node)?;
        let unique = self.retrievals.last.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let (sender, receiver) = channel();
        self.retrievals.waiting.lock().insert(unique, sender);
        let message =
            NotifyRetrieveOut { notify_unique: unique, nodeid, offset: offset_bytes, size: len_bytes, padding: 0 };
        let sent = self.send(notify::RETRIEVE, &[message.as_bytes()]);
        if sent.is_err() {
            self.retrievals.waiting.lock().remove(&unique);
        }
        sent.map(|()| receiver)
    }

    /// Makes the kernel revalidate every dentry of the mount at its next use. Does not block.
    ///
    /// EINVAL: the kernel's FUSE version is older than 7.44.
    pub fn expire_all_entries(&self) -> io::Result<()> {
        require(MINOR_INC_EPOCH)?;
        self.send(notify::INC_EPOCH, &[])
    }

    /// Makes the kernel evict those of `nodes` that are unused. FORGET requests follow.
    ///
    /// EINVAL: the kernel's FUSE version is older than 7.45.
    pub fn prune(&self, nodes: &[FuseNodeId]) -> io::Result<()> {
        require(MINOR_PRUNE)?;
        let count = u32::try_from(nodes.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let message = NotifyPruneOut { count, padding: 0, spare: 0 };
        let numbers: Vec<u64> = nodes.iter().map(|node| self.id_of(*node).unwrap_or(0)).collect();
        self.send_locking(notify::PRUNE, &[message.as_bytes(), numbers.as_bytes()])
    }
}

/// Writes a notification to the kernel. The data of a STORE is unreadable.
fn deliver(channel: &FuseChannel, kind: i32, body: &[u8]) -> io::Result<()> {
    match NotifyStoreOut::read_from_bytes(body) {
        Ok(store) if kind == notify::STORE => channel.send_unreadable(kind, body, store.size),
        _ => channel.send(NO_REQUEST, kind, &[body]),
    }
}

/// Fails like a kernel without the notifications of this minor version, if the environment withholds that.
fn require(minor: u32) -> io::Result<()> {
    if features::is_withheld(minor) { Err(rustix::io::Errno::INVAL.into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A notifier that writes to a pipe.
    fn notifier() -> (Notifier, io::PipeReader) {
        let (reader, writer) = io::pipe().unwrap();
        let channel = Arc::new(FuseChannel::new(writer.into()));
        (Notifier::new(channel), reader)
    }

    /// Reads one notification: its kind, and the bytes after the header.
    fn next(reader: &mut io::PipeReader) -> (i32, Vec<u8>) {
        use std::io::Read;
        let mut header = [0; 16];
        reader.read_exact(&mut header).unwrap();
        let len = u32::from_ne_bytes(header[0..4].try_into().unwrap());
        assert_eq!(header[8..], [0; 8]);
        let mut body = vec![0; len as usize - 16];
        reader.read_exact(&mut body).unwrap();
        (i32::from_ne_bytes(header[4..8].try_into().unwrap()), body)
    }

    fn bytes(numbers: &[u64], rest: &[u8]) -> Vec<u8> {
        let mut bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_ne_bytes()).collect();
        bytes.extend_from_slice(rest);
        bytes
    }

    fn halves(low: u32, high: u32) -> u64 {
        u64::from(low) | (u64::from(high) << 32)
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn notifications_match_the_kernel_layout() {
        let (notifier, mut reader) = notifier();
        let (node, parent) = (FuseNodeId(7), FuseNodeId::ROOT);
        notifier.invalidate_pages(node, 4096, 0).unwrap();
        assert_eq!(next(&mut reader), (2, bytes(&[7, 4096, 0], b"")));
        notifier.invalidate_attributes(node).unwrap();
        assert_eq!(next(&mut reader), (2, bytes(&[7, u64::MAX, 0], b"")));
        notifier.invalidate_entry(parent, b"name").unwrap();
        assert_eq!(next(&mut reader), (3, bytes(&[1, halves(4, 0)], b"name\0")));
        notifier.expire_all_entries().unwrap();
        assert_eq!(next(&mut reader), (8, Vec::new()));
        notifier.prune(&[node, FuseNodeId(9)]).unwrap();
        assert_eq!(next(&mut reader), (9, bytes(&[2, 0, 7, 9], b"")));
        assert!(notifier.invalidate_pages(node, u64::MAX, 0).is_err());
    }

    #[test]
    fn retrieval_gets_its_pages_or_fails_at_session_end() {
        let (notifier, mut reader) = notifier();
        let first = notifier.retrieve(FuseNodeId(7), 0, 10).unwrap();
        let second = notifier.retrieve(FuseNodeId(7), 0, 10).unwrap();
        next(&mut reader);
        let (kind, body) = next(&mut reader);
        assert_eq!((kind, body.len()), (5, 32));
        let unique = u64::from_ne_bytes(body[0..8].try_into().unwrap());
        let pages = Pages { offset_bytes: 0, data: vec![1, 2] };
        notifier.retrievals.arrived(unique, pages.clone());
        notifier.retrievals.arrived(unique, pages.clone());
        assert_eq!(second.recv().unwrap(), pages);
        notifier.retrievals.end();
        first.recv().unwrap_err();
    }
}
