//! What is done with each request: decode, call one operation of the filesystem, encode.
//!
//! One file per group of requests. Nothing here knows how requests arrive.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fs_core::addr::InodeNo;
use fs_core::attr::{Attr, FileKind, Ownership};
use fs_core::error::FsError;
use fs_core::fs::Fs;

use crate::coherence::{Beliefs, Effect, FailedWrites, KernelInodes, Pages, Places, RefusedWrites, Updating};
use crate::kernel::{Attributes, BELIEF_MAX, Entry, Errno, NodeId, Notifier, Process};
use crate::mount::mountinfo::FsId;
use crate::share::{FileLocks, Sharing};

mod attrs;
mod data;
mod dirs;
mod entries;
mod ioctl;
mod quotas;
mod service;
mod space;
mod statfs;
mod xattrs;

/// How long the kernel may believe names and attributes while no other node can change them: for ever. The kernel
/// itself forgets what its own requests change.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How long while another node can change them at any time: not at all.
const NEVER: Duration = Duration::ZERO;

/// All handlers of one mounted volume.
pub struct Handlers {
    fs: Arc<Fs>,
    /// Other nodes may change the volume.
    is_shared: bool,
    /// They do not see this one: whoever notices them ends the mount.
    is_unseen: bool,
    /// This node may use the volume as long as it has a lease.
    is_leased: bool,
    /// Whether a peer has failed or is stalled.
    is_degraded: Box<dyn Fn() -> bool + Send + Sync>,
    /// The locks that programs of all nodes have on files.
    file_locks: Option<Arc<FileLocks>>,
    /// What the kernel believes all the same.
    beliefs: Option<Arc<Beliefs>>,
    /// The sizes and owners that it holds.
    inodes: Option<Arc<KernelInodes>>,
    allows_idmap: bool,
    /// The kernel must not learn where files are on the device.
    hides_blocks: AtomicBool,
    /// Where it believes directories to be.
    places: Places,
    /// What it has mapped of files, where other nodes may change them.
    pages: Option<Arc<Pages>>,
    /// After which the kernel may set a size that is outdated.
    failed_writes: FailedWrites,
    /// How many files have been opened.
    opened: AtomicU64,
    /// How it is told something; not over every transport.
    kernel: OnceLock<Notifier>,
    refused_writes: RefusedWrites,
}

impl Handlers {
    /// Handlers for `fs`.
    #[must_use]
    pub fn new(fs: Arc<Fs>) -> Self {
        Self {
            is_shared: fs.is_shared(),
            is_unseen: false,
            is_leased: fs.is_shared(),
            hides_blocks: AtomicBool::new(fs.is_shared()),
            fs,
            is_degraded: Box::new(|| false),
            file_locks: None,
            beliefs: None,
            inodes: None,
            allows_idmap: true,
            places: Places::default(),
            pages: None,
            failed_writes: FailedWrites::default(),
            opened: AtomicU64::new(0),
            kernel: OnceLock::new(),
            refused_writes: RefusedWrites::default(),
        }
    }

    /// The same, where other nodes have the volume as well.
    #[must_use]
    pub(crate) fn with_others(self, sharing: &Sharing) -> Self {
        let (inodes, beliefs) = (Some(sharing.beliefs().inodes()), Some(sharing.beliefs()));
        let is_degraded = sharing.is_degraded();
        Self { is_degraded, file_locks: sharing.file_locks(), beliefs, inodes, pages: Some(sharing.pages()), ..self }
    }

    /// The same, allowing idmapped mounts or not.
    pub(crate) fn with_idmap(self, allows_idmap: bool) -> Self {
        Self { allows_idmap, ..self }
    }

    /// The same, where others may have the volume when this node has lost its lease.
    pub(crate) fn leased(self) -> Self {
        Self { is_leased: true, ..self }
    }

    /// The same, where other nodes may come without seeing this one.
    pub(crate) fn unseen(self) -> Self {
        Self { is_unseen: true, ..self }
    }

    /// As what the kernel knows the filesystem.
    pub(crate) fn mounted_as(&self, fs: FsId) {
        if let Some(beliefs) = &self.beliefs {
            beliefs.mounted_as(fs);
        }
    }

    /// Refuses BMAP, and so swapon(2), which would write to the superblock's device directly.
    pub(crate) fn hide_blocks(&self) {
        self.hides_blocks.store(true, Ordering::Relaxed);
    }

    fn file_locks(&self) -> Result<&FileLocks, Errno> {
        self.file_locks.as_deref().ok_or(Errno::NOSYS)
    }

    /// How long the kernel may believe a name; and the attributes in answers to LINK and SETATTR, which it takes in without looking whether it
    /// was told to forget them meanwhile (SETATTR: before Linux 6.15).
    const fn valid(&self) -> Duration {
        match (self.is_shared, self.is_unseen) {
            (true, _) => NEVER,
            (false, true) => BELIEF_MAX,
            (false, false) => FOREVER,
        }
    }

    /// How long it may believe attributes that were read after `asked`.
    fn attr_valid(&self, attr: &Attr, asked: Instant) -> Duration {
        match &self.beliefs {
            _ if attr.is_passing => NEVER,
            _ if self.inodes.as_ref().is_some_and(|inodes| inodes.may_resize(NodeId(attr.ino.get()))) => NEVER,
            Some(beliefs) => beliefs.of_attributes(attr.ino.get(), asked),
            None => self.valid(),
        }
    }

    /// Nothing waits for a thaw any more.
    fn end_freezing(&self) {
        self.fs.end_freezing();
    }

    /// To be called where a request changes attributes and the kernel does not know that it does.
    fn changed(&self, node: NodeId) {
        // Attributes only: that waits for nothing. An error: it does not know the inode any more.
        self.kernel.get().map(|kernel| kernel.invalidate_attributes(node));
    }

    /// To be called where a request changes content: setuid and setgid may have gone with that, and the kernel believes the
    /// mode that it knows. `before` is how often that had happened before the request; if it was another request's inode, the
    /// kernel forgets something in vain.
    fn tell_of_privileges(&self, node: NodeId, before: u64) {
        if self.fs.privileges_dropped() != before {
            self.changed(node);
        }
    }

    /// The kernel is about to be told of this, at another place than before if another node has moved it.
    async fn placed(&self, entry: &Entry, parent: NodeId, name: &[u8]) {
        if let Some(beliefs) = self.beliefs.as_ref().filter(|_| entry.attr.kind == FileKind::Directory)
            && let Some((parent, name)) = self.places.found(entry.node, parent, name)
        {
            beliefs.drop_name(parent, name).await;
        }
    }

    /// To be awaited before the kernel is told where a file ends, after that was read; except by who has set the size: the kernel holds its pages
    /// back meanwhile.
    async fn until_none_is_spoilt(&self, node: NodeId) -> Result<(), Errno> {
        match &self.pages {
            Some(pages) => pages.until_none_is_spoilt(node.0).await,
            None => Ok(()),
        }
    }

    /// Returns when the kernel's `i_size` of an open file is at least as recent as the last size that was reported.
    async fn size_barrier(&self, node: NodeId) -> Result<(), Errno> {
        match &self.inodes {
            Some(inodes) => inodes.size_barrier(node).await,
            None => Ok(()),
        }
    }

    /// Begins a request that may make the file `end` bytes long.
    async fn extending(&self, node: NodeId, end: u64) -> Option<Updating<'_>> {
        let inodes = self.inodes.as_ref()?;
        inodes.yield_to_barrier(node).await;
        Some(inodes.update(node, Effect::AtLeast(end)))
    }

    /// Begins a request whose reply replaces the kernel's attributes.
    fn replacing(&self, node: NodeId) -> Option<Updating<'_>> {
        self.inodes.as_ref().map(|inodes| inodes.update(node, Effect::Unknown))
    }

    /// The owner against which the kernel has checked the running request, if that is certain.
    fn checked_owner(&self, node: NodeId) -> Option<Ownership> {
        self.inodes.as_ref()?.owner(node)
    }

    /// Authorises a request that the kernel may have checked against a previous owner.
    async fn check_owner(&self, node: NodeId, process: Process, owner: Ownership) -> Result<(), Errno> {
        if process.counts_as(owner) {
            return Ok(());
        }
        // Only the kernel knows the credentials that count below overlayfs or on an idmapped mount. After ESTALE it
        // checks and repeats a call that names a path.
        match &self.inodes {
            Some(inodes) if inodes.confirm_owner(node, owner).await => Err(Errno::STALE),
            _ => Err(Errno::PERM),
        }
    }

    fn report(&self, node: NodeId, attr: &Attr) {
        if let Some(inodes) = &self.inodes {
            inodes.report(node, attr);
        }
    }

    fn inode(&self, node: NodeId) -> Result<InodeNo, Errno> {
        if node == NodeId::ROOT { Ok(self.fs.root()) } else { InodeNo::new(node.0).ok_or(Errno::STALE) }
    }

    /// Of an inode whose attributes were read after `asked`.
    fn entry(&self, attr: Attr, asked: Instant) -> Entry {
        let node = if attr.ino == self.fs.root() { NodeId::ROOT } else { NodeId(attr.ino.get()) };
        self.report(node, &attr);
        let (valid, attr_valid) = (self.valid(), self.attr_valid(&attr, asked));
        if node == NodeId::ROOT {
            // The kernel knows its root as generation 0 from the start, and takes any other for another inode.
            return Entry { node, attr: Attr { generation: 0, ..attr }, valid, attr_valid };
        }
        Entry { node, attr, valid, attr_valid }
    }

    fn attributes(&self, attr: Attr, asked: Instant) -> Attributes {
        Attributes { valid: self.attr_valid(&attr, asked), attr }
    }
}

/// Chooses the errno. What made the node withdraw has been logged where it happened.
#[allow(clippy::needless_pass_by_value)] // for `map_err`
fn refused(error: FsError) -> Errno {
    tracing::trace!(%error, "refused");
    Errno(error.errno())
}
