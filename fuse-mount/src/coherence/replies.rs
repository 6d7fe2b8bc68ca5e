//! Replies with attributes or dentries, and local changes of directories.

use std::time::{Duration, Instant};

use fs_core::addr::InodeNo;
use fs_core::attr::{Attr, DirEntry, FileKind, Ownership, SetAttr};

use super::inodes::Updating;
use super::metadata::{HeldName, Ticket};
use super::mutant::Mutant;
use super::size::Effect;
use super::{Coherence, Mode};
use crate::kernel::{Attributes, Entry, Errno, NodeId, Process, requester};

/// The kernel itself drops what its own requests change.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The timeout of [`Mode::Unseen`], and the limit for a new inode: the kernel applies the reply that creates one even
/// if it was invalidated a moment earlier.
const SHORT: Duration = Duration::from_millis(200);

/// A directory and a name in it.
type Name<'a> = (NodeId, &'a [u8]);

impl Coherence {
    /// To be taken before a request reads what it replies with.
    pub(crate) fn ticket(&self) -> Ticket {
        self.shared().map_or_else(Ticket::default, |cache| cache.metadata.lock().ticket())
    }

    /// The timeout of whatever no glock backs.
    const fn plain_timeout(&self) -> Duration {
        match self.mode {
            Mode::Private | Mode::Single => FOREVER,
            Mode::Unseen => SHORT,
            Mode::Strict | Mode::Cached => Duration::ZERO,
        }
    }

    fn attribute_timeout(&self, node: NodeId, attr: &Attr, ticket: Ticket, limit: Duration) -> Duration {
        match self.shared().filter(|_| self.mode == Mode::Cached) {
            // A probe may repeat an earlier reply.
            Some(cache) if cache.inodes.may_resize(node) || cache.inodes.serves_probe() => Duration::ZERO,
            Some(cache) => {
                let limit = limit.min(cache.timeout_limit());
                cache.metadata.lock().grant_attributes((node, attr), ticket, limit, Instant::now())
            }
            None => self.plain_timeout(),
        }
    }

    /// The timeout of a dentry that was read after `ticket`; `None` is a negative one.
    pub(crate) fn dentry_timeout(&self, name: Name<'_>, target: Option<(NodeId, &Attr)>, ticket: Ticket) -> Duration {
        match self.shared().filter(|_| self.mode == Mode::Cached) {
            Some(_) if matches!(name.1, b"." | b"..") => Duration::ZERO,
            Some(cache) => {
                let limit = cache.timeout_limit();
                cache.metadata.lock().grant_dentry(name, target, ticket, limit, Instant::now())
            }
            None => self.plain_timeout(),
        }
    }

    fn node_of(&self, ino: InodeNo) -> NodeId {
        if ino == self.fs.root() { NodeId::ROOT } else { NodeId(ino.get()) }
    }

    /// A reply that passes one of the filesystem's references to the kernel. `limit` bounds the attributes' timeout.
    fn entry(&self, attr: Attr, ticket: Ticket, limit: Duration) -> Entry {
        let node = self.node_of(attr.ino);
        if let Some(cache) = &self.cache {
            let mut metadata = cache.metadata.lock();
            metadata.count_lookup(node);
            if self.mode == Mode::Single {
                metadata.guard_while_known(node);
            }
        }
        if let Some(cache) = self.shared() {
            cache.inodes.report(node, &attr);
        }
        // The kernel's root has generation 0, and would take any other for a different inode.
        let attr = if node == NodeId::ROOT { Attr { generation: 0, ..attr } } else { attr };
        Entry {
            node,
            attr,
            valid: self.plain_timeout(),
            attr_valid: self.attribute_timeout(node, &attr, ticket, limit),
        }
    }

    /// FORGET.
    pub(crate) fn forget(&self, node: NodeId, count: u64) {
        // The kernel never returns its first reference to the root.
        let Some(ino) = InodeNo::new(node.0).filter(|_| node != NodeId::ROOT) else { return };
        if let Some(cache) = &self.cache {
            // Under one lock, so that a concurrent lookup comes before or after both.
            let mut metadata = cache.metadata.lock();
            if metadata.forget(node, count) {
                cache.pages.forget(node.0);
            }
        }
        self.release(ino, count);
    }

    /// Drops references to an inode that the kernel does not hold.
    pub(crate) fn release(&self, ino: InodeNo, count: u64) {
        self.fs.forget(ino, count);
        if let Some(cache) = self.shared() {
            cache.inodes.forget(self.node_of(ino), || !self.fs.is_known(ino));
        }
    }

    /// To be awaited between reading attributes and replying with them.
    async fn barriers(&self, attr: &Attr, ticket: Ticket) -> Result<(), Errno> {
        let Some(cache) = self.shared() else { return Ok(()) };
        if attr.kind != FileKind::Directory {
            return cache.pages.await_tail(attr.ino.get()).await;
        }
        let passed = cache.directory_barrier(&self.fs, (self.node_of(attr.ino), attr), ticket).await;
        passed.map_err(Errno::from)
    }

    /// Reads attributes on behalf of a request that goes on to a size barrier.
    pub(super) async fn read_attributes(&self, node: NodeId, ino: InodeNo) -> Result<Attr, Errno> {
        let read = async { self.fs.getattr(ino).await.map_err(Errno::from) };
        match self.shared() {
            Some(cache) => cache.inodes.read_and_report(node, read).await,
            None => read.await,
        }
    }

    /// GETATTR.
    pub(crate) async fn attributes(&self, node: NodeId, ino: InodeNo) -> Result<Attributes, Errno> {
        if let Some(cache) = self.shared().filter(|cache| !cache.inodes.serves_probe()) {
            cache.pages.yield_to_invalidation(node.0).await;
        }
        let ticket = self.ticket();
        let attr = self.read_attributes(node, ino).await?;
        self.barriers(&attr, ticket).await?;
        self.size_barrier(node).await?;
        Ok(Attributes { attr, valid: self.attribute_timeout(node, &attr, ticket, FOREVER) })
    }

    /// The ticket of a LOOKUP.
    pub(crate) async fn begin_lookup(&self) -> Ticket {
        if let Some(cache) = self.shared() {
            cache.await_relocations().await;
        }
        self.ticket()
    }

    /// The reply to a LOOKUP. It consumes the reference to the inode, even if it fails.
    pub(crate) async fn found(&self, name: Name<'_>, attr: Attr, ticket: Ticket) -> Result<Entry, Errno> {
        self.barriers(&attr, ticket).await.inspect_err(|_| self.release(attr.ino, 1))?;
        let mut entry = self.entry(attr, ticket, FOREVER);
        self.locate(name, &entry).await;
        entry.valid = self.dentry_timeout(name, Some((entry.node, &attr)), ticket);
        Ok(entry)
    }

    async fn locate(&self, (parent, name): Name<'_>, entry: &Entry) {
        let is_named_directory = entry.attr.kind == FileKind::Directory && !matches!(name, b"." | b"..");
        let Some(cache) = self.shared().filter(|_| is_named_directory) else { return };
        let old = cache.metadata.lock().locations.found(entry.node, parent, name);
        if let Some(old) = old {
            cache.invalidate_location(old).await;
        }
    }

    /// The reply for a new inode.
    pub(crate) async fn created(&self, name: Name<'_>, attr: Attr, ticket: Ticket) -> Entry {
        let entry = self.entry(attr, ticket, SHORT);
        self.locate(name, &entry).await;
        entry
    }

    /// To be awaited for each inode of a READDIRPLUS, before the first call of [`Coherence::listed`].
    pub(crate) async fn prepare_listed(&self, attr: &Attr) {
        // A killed requester gets no reply.
        self.await_tail(self.node_of(attr.ino)).await.ok();
    }

    /// Passes one entry of a READDIRPLUS to `add`, and returns its result. It consumes the reference to the inode.
    pub(crate) fn listed(
        &self,
        parent: NodeId,
        (name, attr): (&DirEntry, Attr),
        ticket: Ticket,
        add: impl FnOnce(&Entry) -> bool,
    ) -> bool {
        let node = self.node_of(attr.ino);
        let directory = self.shared().filter(|_| attr.kind == FileKind::Directory);
        // The kernel ignores the attributes of "." and "..". Those of an unchecked directory need its barrier.
        if name.is_special() || directory.is_some_and(|cache| cache.metadata.lock().is_unchecked(node)) {
            if !name.is_special() {
                self.release(attr.ino, 1);
            }
            return add(&Entry::omitted(attr));
        }
        let mut entry = self.entry(attr, ticket, FOREVER);
        entry.valid = self.dentry_timeout((parent, &name.name), Some((node, &attr)), ticket);
        if let Some(cache) = directory {
            cache.metadata.lock().locations.listed(node, parent, &name.name);
        }
        let is_added = add(&entry);
        if !is_added {
            self.forget(node, 1);
        }
        is_added
    }

    /// Begins a SETATTR, a LINK or a CREATE of an existing file: the kernel applies their replies unconditionally.
    pub(crate) fn replace_attributes(&self, node: NodeId) -> Replacement<'_> {
        Replacement { coherence: self, updating: self.shared().map(|cache| cache.inodes.update(node, Effect::Unknown)) }
    }

    /// Whether a SETATTR is the kernel's reaction to a failed write, and must not be executed.
    pub(crate) async fn is_kernel_truncation(&self, node: NodeId, change: &SetAttr, process: Process) -> bool {
        self.failed_writes.is_kernel_truncation(node, change, process).await
    }

    /// The kernel is about to read an ACL.
    pub(crate) fn reads_acl(&self, node: NodeId) {
        if let Some(cache) = self.shared() {
            cache.metadata.lock().read_acl(node);
        }
    }

    /// The owner against which the kernel has checked the running request, if that is certain.
    pub(crate) fn checked_owner(&self, node: NodeId) -> Option<Ownership> {
        self.shared()?.inodes.owner(node)
    }

    /// Authorises a request that the kernel may have checked against a previous owner.
    pub(crate) async fn check_owner(&self, node: NodeId, process: Process, owner: Ownership) -> Result<(), Errno> {
        if process.counts_as(owner) {
            return Ok(());
        }
        // Only the kernel knows the credentials that count below overlayfs or on an idmapped mount. After ESTALE it
        // checks and repeats a call that names a path.
        match self.shared() {
            Some(cache) if cache.inodes.confirm_owner(node, owner).await => Err(Errno::STALE),
            _ => Err(Errno::PERM),
        }
    }

    /// Begins a local change of directory entries. It ends when the result is dropped, before the reply.
    pub(crate) fn change<'a, const N: usize>(&'a self, names: [Name<'a>; N]) -> Change<'a, N> {
        let mut names = names.map(|(parent, name)| HeldName { parent, name, record: None });
        let begin = |cache: &super::KernelCache| {
            cache.metadata.lock().begin_change(&mut names, requester::thread(), Instant::now())
        };
        Change { coherence: self, began: self.shared().and_then(begin), names, has_succeeded: false }
    }
}

/// A request whose reply replaces the kernel's attributes.
pub(crate) struct Replacement<'a> {
    coherence: &'a Coherence,
    updating: Option<Updating<'a>>,
}

impl Replacement<'_> {
    /// The reply to SETATTR.
    pub(crate) fn attributes(self, attr: Attr) -> Attributes {
        if let Some(updating) = self.updating {
            updating.replies_with(&attr);
        }
        Attributes { attr, valid: self.coherence.plain_timeout() }
    }

    /// The reply to LINK or CREATE. It consumes a reference to the inode.
    pub(crate) fn entry(self, attr: Attr) -> Entry {
        let entry = self.coherence.entry(attr, Ticket::default(), Duration::ZERO);
        self.attributes(attr);
        entry
    }
}

/// A local change of directory entries. Unless one of its methods is called, the change counts as failed.
pub(crate) struct Change<'a, const N: usize> {
    coherence: &'a Coherence,
    names: [HeldName<'a>; N],
    began: Option<Ticket>,
    has_succeeded: bool,
}

impl Change<'_, 1> {
    /// The name was created or removed, which ends the timeout of its dentry.
    pub(crate) fn succeeded(mut self) {
        (self.names[0].record, self.has_succeeded) = (None, true);
    }

    /// The same for RMDIR.
    pub(crate) fn removed_directory(self) {
        if let (Some(cache), [held]) = (self.coherence.shared(), &self.names) {
            cache.metadata.lock().locations.clear(&(held.parent, held.name.to_vec()));
        }
        self.succeeded();
    }
}

impl Change<'_, 2> {
    /// The first name has replaced the second, or the two were exchanged. A moved dentry keeps its timeout.
    pub(crate) fn renamed(mut self, is_exchange: bool) {
        self.has_succeeded = true;
        let [source, target] = &mut self.names;
        let replaced = std::mem::replace(&mut target.record, source.record.take());
        source.record = replaced.filter(|_| is_exchange);
        target.record.take_if(|_| Mutant::LoseRenamedRecord.is_enabled());
        if let Some(cache) = self.coherence.shared() {
            let [source, target] = [source, target].map(|held| (held.parent, held.name.to_vec()));
            cache.metadata.lock().locations.renamed(source, target, is_exchange);
        }
    }
}

impl<const N: usize> Drop for Change<'_, N> {
    fn drop(&mut self) {
        if let Some(cache) = self.coherence.shared() {
            // A failed request may have changed the directory all the same.
            let began = self.began.filter(|_| self.has_succeeded);
            let unchecked = cache.metadata.lock().end_change(&self.names, began, Instant::now());
            unchecked.into_iter().for_each(|node| self.coherence.invalidate_attributes(node));
        }
    }
}
