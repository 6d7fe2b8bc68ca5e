//! Replies with attributes or dentries, and local changes of directories.

use std::sync::Arc;
use std::time::Duration;

use fs_core::addr::InodeNo;
use fs_core::attr::{Attr, DirEntry, FileKind, Ownership, SetAttr};
use fs_core::fs::Fs;
use futures_util::future::OptionFuture;

use super::attributes::Updating;
use super::metadata::{GRACE, HeldName, TIMEOUT_LONG, Ticket, Verdict};
use super::size::Effect;
use super::table::Time;
use super::{Coherence, KernelCache, Policy};
use crate::kernel::{Attributes, Entry, Errno, Found, NodeId, Process, requester};
use crate::takeover::StoredDentry;

/// The kernel itself drops what its own requests change.
pub(super) const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The timeout of `Mode::Unseen`, and the limit for a new inode: the kernel applies the reply that creates one even
/// if it was invalidated a moment earlier.
pub(super) const SHORT: Duration = Duration::from_millis(200);

/// A directory and a name in it.
type Name<'a> = (NodeId, &'a [u8]);

impl KernelCache {
    fn attribute_timeout(&self, node: NodeId, attr: &Attr, ticket: Ticket, limit: Duration) -> Duration {
        // A probe may repeat an earlier reply.
        if self.is_in_doubt(node) || self.serves_probe() {
            return Duration::ZERO;
        }
        self.table.lock().grant_attributes((node, attr), ticket, limit.min(self.timeout_limit()), self.now())
    }

    /// Extends the `timeout` of a closed file's attributes.
    fn retained(&self, node: NodeId, attr: &Attr, timeout: Duration, is_listed: bool) -> Duration {
        if timeout.is_zero() || attr.kind != FileKind::Regular {
            return timeout;
        }
        self.table.lock().retain_attributes(node, is_listed).unwrap_or(timeout)
    }

    /// To be awaited between reading attributes and replying with them.
    async fn barriers(&self, fs: &Fs, attr: &Attr, ticket: Ticket, is_lookup: bool) -> Result<(), Errno> {
        let node = self.node_of(attr.ino.get());
        match attr.kind {
            FileKind::Directory => {
                if !is_lookup {
                    let mut table = self.table.lock();
                    table.adopt_dentries(node, self.now());
                    table.lookups.note_walk(requester::thread());
                }
                self.directory_barrier(fs, (node, attr), ticket, is_lookup).await.map_err(Errno::from)
            }
            // A short read waits for this, and the invalidation of the tail for that read.
            _ if self.lowers_size(attr.size_bytes) => Ok(()),
            _ => self.await_tail(node).await,
        }
    }

    async fn judge_lookup(&self, name: Name<'_>, attr: &Attr, began: Time) -> Verdict {
        let (thread, node) = (requester::thread(), NodeId(attr.ino.get()));
        let is_file = attr.kind != FileKind::Directory && name.1 != b".";
        let (is_repetition, is_moved, is_doubtful) = {
            let (table, now) = (self.table.lock(), self.now());
            let is_repetition = table.repeats_rename(thread, name);
            if thread == 0 || !is_file && !is_repetition || mutant!(IgnoreOldName) {
                return Verdict::Show;
            }
            let has_old_name = is_file && table.may_hold_old_name(thread, name, node, now);
            // The old name may be another link. The record of a dentry may have ended during a long lookup.
            let is_doubtful = has_old_name && (table.is_contended(node, now) || table.is_contended(name.0, now))
                || now >= began + GRACE / 2
                || table.may_continue_call(thread, name, requester::intent().sequence);
            (is_repetition, has_old_name && attr.nlink == 1, is_doubtful && !is_repetition)
        };
        let kernel = self.kernel().filter(|_| is_moved || is_doubtful || is_repetition);
        let is_rename = OptionFuture::from(kernel.map(|kernel| kernel.is_in_rename(thread))).await.flatten();
        let is_moved = is_moved || is_doubtful && is_rename.is_some();
        self.table.lock().judge_lookup((thread, is_rename), name, (node, attr.kind, is_moved), self.now())
    }

    async fn locate(&self, (parent, name): Name<'_>, entry: &Entry) {
        if entry.attr.kind == FileKind::Directory && !matches!(name, b"." | b"..") {
            let old = self.table.lock().locations.found(entry.node, parent, name);
            OptionFuture::from(old.map(|old| self.invalidate_location(old))).await;
        }
    }
}

impl Coherence {
    /// To be taken before a request reads what it replies with.
    pub(crate) fn ticket(&self) -> Ticket {
        self.shared().map_or_else(Ticket::default, |cache| cache.table.lock().clock)
    }

    /// The timeout of whatever no glock backs.
    const fn plain_timeout(&self) -> Duration {
        match &self.policy {
            Policy::Unshared(unshared) => unshared.timeout,
            Policy::Shared(_) => Duration::ZERO,
        }
    }

    /// The timeout of a dentry that was read after `ticket`; `None` is a negative one.
    fn dentry_timeout(&self, name: Name<'_>, target: Option<(NodeId, &Attr)>, ticket: Ticket) -> Duration {
        let Some(cache) = self.shared().filter(|_| !matches!(name.1, b"." | b"..")) else {
            return self.plain_timeout();
        };
        let (limit, thread, now) = (cache.timeout_limit(), requester::thread(), cache.now());
        let mut table = cache.table.lock();
        let timeout = table.grant_dentry(name, target, (ticket, thread), limit, now);
        let Some(directory) = table.directory_mut(name.0).filter(|_| !timeout.is_zero()) else { return timeout };
        requester::keep_until_reply(Box::new(directory.note_applier(thread, now)));
        table.retain_dentry(name, target.map(|(_, attr)| attr), thread, now).unwrap_or(timeout)
    }

    /// Gives `entry` the timeout of its dentry. Its attributes get a long one only if the ledger has that dentry.
    fn name_entry(&self, name: Name<'_>, entry: &mut Entry, ticket: Ticket, is_listed: bool) {
        entry.valid = self.dentry_timeout(name, Some((entry.node, &entry.attr)), ticket);
        let Some(cache) = self.shared().filter(|_| entry.attr.kind != FileKind::Directory) else { return };
        if entry.valid == TIMEOUT_LONG {
            entry.attr_valid = cache.retained(entry.node, &entry.attr, entry.attr_valid, is_listed);
        }
        if entry.attr_valid != TIMEOUT_LONG {
            cache.table.lock().note_short_entry(name.0);
        }
    }

    fn node_of(&self, ino: InodeNo) -> NodeId {
        if ino == self.fs.root() { NodeId::ROOT } else { NodeId(ino.get()) }
    }

    /// A reply that passes one of the filesystem's references to the kernel. `limit` bounds the attributes' timeout.
    fn entry(&self, attr: Attr, ticket: Ticket, limit: Duration) -> Entry {
        let node = self.node_of(attr.ino);
        let attr_valid = match &self.policy {
            Policy::Unshared(unshared) => {
                unshared.count_lookup(node);
                unshared.timeout
            }
            Policy::Shared(cache) => {
                cache.report(node, &attr, 1);
                cache.attribute_timeout(node, &attr, ticket, limit)
            }
        };
        // The kernel's root has generation 0, and would take any other for a different inode.
        let attr = if node == NodeId::ROOT { Attr { generation: 0, ..attr } } else { attr };
        Entry { node, attr, valid: self.plain_timeout(), attr_valid }
    }

    /// FORGET.
    pub(crate) fn forget(&self, node: NodeId, count: u64) {
        // The kernel never returns its first reference to the root.
        let Some(ino) = InodeNo::new(node.0).filter(|_| node != NodeId::ROOT) else { return };
        match &self.policy {
            Policy::Unshared(unshared) => unshared.forget(node, count),
            Policy::Shared(cache) => cache.table.lock().forget(node, count),
        }
        self.fs.forget(ino, count);
    }

    /// GETATTR.
    pub(crate) async fn attributes(&self, node: NodeId, ino: InodeNo) -> Result<Attributes, Errno> {
        let read = async { self.fs.getattr(ino).await.map_err(Errno::from) };
        let Some(cache) = self.shared() else {
            return Ok(Attributes { attr: read.await?, valid: self.plain_timeout() });
        };
        if cache.restarts_forced_lookup(node) {
            return Err(Errno::STALE);
        }
        if !cache.serves_probe() {
            cache.yield_to_invalidation(node).await;
        }
        let ticket = self.ticket();
        let cached_mtime = cache.mtime_of_pages(node);
        let read = async { read.await.map(|attr| Attr { mtime: cached_mtime.unwrap_or(attr.mtime), ..attr }) };
        let attr = cache.read_and_report(node, read).await?;
        cache.barriers(&self.fs, &attr, ticket, false).await?;
        // The barrier would last as long as a local truncation, and stat(2) takes its result from the reply.
        if let Some(kernel) = cache.kernel().filter(|_| cache.is_truncating(node) && !cache.serves_probe())
            && kernel.is_in_stat(requester::thread()).await
        {
            return Ok(Attributes { attr, valid: Duration::ZERO });
        }
        cache.attribute_barrier(node).await?;
        let limit = if cached_mtime.is_some() { Duration::ZERO } else { FOREVER };
        Ok(Attributes {
            attr,
            valid: cache.retained(node, &attr, cache.attribute_timeout(node, &attr, ticket, limit), false),
        })
    }

    /// The ticket of a LOOKUP, and its time.
    pub(crate) async fn begin_lookup(&self) -> Result<(Ticket, Time), Errno> {
        if let Some(cache) = self.shared() {
            if cache.serves_forced_lookup() {
                return Err(Errno::STALE);
            }
            cache.await_relocations().await;
        }
        Ok((self.ticket(), self.shared().map_or(Time::ZERO, |cache| cache.now())))
    }

    /// The reply to a LOOKUP. It consumes the reference to the inode, even if it fails.
    pub(crate) async fn found(
        &self,
        name: Name<'_>,
        attr: Attr,
        (ticket, began): (Ticket, Time),
    ) -> Result<Found, Errno> {
        let Some(cache) = self.shared() else { return Ok(Found::Entry(self.entry(attr, ticket, FOREVER))) };
        let verdict = cache.judge_lookup(name, &attr, began).await;
        if verdict != Verdict::Show {
            self.fs.forget(attr.ino, 1);
            self.invalidate_attributes(name.0);
            return if verdict == Verdict::Hide {
                Ok(Found::Nothing { valid: Duration::ZERO })
            } else {
                Err(Errno::STALE)
            };
        }
        cache.barriers(&self.fs, &attr, ticket, true).await.inspect_err(|_| self.fs.forget(attr.ino, 1))?;
        let mut entry = self.entry(attr, ticket, FOREVER);
        cache.locate(name, &entry).await;
        self.name_entry(name, &mut entry, ticket, false);
        if entry.valid.is_zero() {
            cache.table.lock().refute(name);
        }
        Ok(Found::Entry(entry))
    }

    /// The reply to a LOOKUP that has found nothing.
    pub(crate) fn not_found(&self, name: Name<'_>, ticket: Ticket) -> Found {
        self.shared().inspect(|cache| cache.table.lock().note_missing(requester::thread(), name, cache.now()));
        Found::Nothing { valid: self.dentry_timeout(name, None, ticket) }
    }

    /// The reply for a new inode.
    pub(crate) async fn created(&self, name: Name<'_>, attr: Attr, ticket: Ticket) -> Entry {
        let entry = self.entry(attr, ticket, SHORT);
        OptionFuture::from(self.shared().map(|cache| cache.locate(name, &entry))).await;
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
        if name.is_special() || directory.is_some_and(|cache| cache.table.lock().is_unchecked(node)) {
            if !name.is_special() {
                self.fs.forget(attr.ino, 1);
            }
            return add(&Entry::omitted(attr));
        }
        let mut entry = self.entry(attr, ticket, FOREVER);
        self.name_entry((parent, &name.name), &mut entry, ticket, true);
        if let Some(cache) = directory {
            cache.table.lock().locations.listed(node, parent, &name.name);
        }
        let is_added = add(&entry);
        if !is_added {
            self.forget(node, 1);
        }
        is_added
    }

    /// Begins a SETATTR, a LINK or a CREATE of an existing file: the kernel applies their replies unconditionally.
    pub(crate) fn replace_attributes(&self, node: NodeId) -> Replacement<'_> {
        Replacement { coherence: self, updating: self.shared().map(|cache| cache.update(node, Effect::Unknown)) }
    }

    /// Whether a SETATTR is the kernel's reaction to a failed write, and must not be executed.
    ///
    /// # Errors
    /// `EINTR` if the daemon cannot tell. The kernel ignores that, and a process repeats its call.
    pub(crate) async fn is_kernel_truncation(
        &self,
        node: NodeId,
        change: &SetAttr,
        process: Process,
    ) -> Result<bool, Errno> {
        match self.kernel.get().filter(|_| self.failed_writes.is_expected(node, change, process)) {
            Some(kernel) => kernel.truncates_in_write(process.pid).await.ok_or(Errno::INTR),
            None => Ok(false),
        }
    }

    /// The kernel is about to read an ACL.
    pub(crate) fn reads_acl(&self, node: NodeId) {
        if let Some(cache) = self.shared() {
            cache.table.lock().grant(node).into_iter().for_each(|grant| grant.has_acl = true);
        }
    }

    /// The owner against which the kernel has checked the running request, if that is certain.
    pub(crate) fn checked_owner(&self, node: NodeId) -> Option<Ownership> {
        self.shared()?.owner(node)
    }

    /// Authorises a request that the kernel may have checked against a previous owner.
    pub(crate) async fn check_owner(&self, node: NodeId, process: Process, owner: Ownership) -> Result<(), Errno> {
        if process.counts_as(owner) {
            return Ok(());
        }
        // Only the kernel knows the credentials that count below overlayfs or on an idmapped mount. After ESTALE it
        // checks and repeats a call that names a path.
        match self.shared() {
            Some(cache) if cache.confirm_owner(node, owner).await => Err(Errno::STALE),
            _ => Err(Errno::PERM),
        }
    }

    /// Begins a local change of directory entries. It ends when the result is dropped, before the reply.
    pub(crate) fn change<'a, const N: usize>(&'a self, names: [Name<'a>; N]) -> Change<'a, N> {
        let mut names = names.map(|(parent, name)| HeldName { parent, name, record: None });
        let begin =
            |cache: &Arc<KernelCache>| cache.table.lock().begin_change(&mut names, requester::thread(), cache.now());
        let began = self.shared().and_then(begin);
        let has_dentry = names.iter().any(|held| held.record.is_some());
        let stored = names.each_ref().map(|held| held.record.as_ref()?.stored.clone());
        Change { coherence: self, began, names, stored, has_dentry, has_succeeded: false }
    }
}

/// A request whose reply replaces the kernel's attributes.
pub(crate) struct Replacement<'a> {
    coherence: &'a Coherence,
    updating: Option<Updating<'a>>,
}

impl Replacement<'_> {
    /// The request sets the size.
    pub(crate) async fn truncates(&mut self) {
        self.updating.iter_mut().for_each(Updating::truncates);
        if let Some(cache) = self.coherence.shared().filter(|_| mutant!(SlowTruncation)) {
            cache.clock.sleep(SHORT * 10).await;
        }
    }

    /// The reply to SETATTR.
    pub(crate) fn attributes(self, attr: Attr) -> Attributes {
        if let Some(updating) = self.updating {
            updating.replies_with(&attr);
        }
        let limit = self.coherence.shared().filter(|_| mutant!(CacheReplacement));
        Attributes { attr, valid: limit.map_or(self.coherence.plain_timeout(), |cache| cache.timeout_limit()) }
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
    /// The kernel keeps these dentries if the daemon ends before its reply.
    stored: [Option<Arc<StoredDentry>>; N],
    has_dentry: bool,
    has_succeeded: bool,
}

impl Change<'_, 1> {
    /// The name was created or removed, which ends the timeout of its dentry.
    pub(crate) fn succeeded(mut self) {
        (self.names[0].record, self.has_succeeded) = (None, true);
    }

    /// The same for UNLINK.
    pub(crate) fn unlinked(self) {
        if let (Some(cache), [held]) = (self.coherence.shared(), &self.names) {
            cache.table.lock().note_removal(held.parent, held.name);
        }
        self.succeeded();
    }

    /// The same for RMDIR.
    pub(crate) fn removed_directory(self) {
        if let (Some(cache), [held]) = (self.coherence.shared(), &self.names) {
            cache.table.lock().locations.clear(&(held.parent, held.name.to_vec()));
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
        target.record.take_if(|_| mutant!(LoseRenamedRecord));
        for HeldName { parent, name, record } in [&mut *source, &mut *target] {
            record.iter_mut().for_each(|it| it.stored = it.stored.take().and_then(|old| old.copy_to((*parent, name))));
        }
        if let Some(cache) = self.coherence.shared() {
            let [source, target] = [source, target].map(|held| (held.parent, held.name.to_vec()));
            cache.table.lock().locations.renamed(source, target, is_exchange);
        }
    }
}

impl<const N: usize> Drop for Change<'_, N> {
    fn drop(&mut self) {
        if let Some(cache) = self.coherence.shared() {
            // A failed request may have changed the directory all the same.
            let began = self.began.filter(|_| self.has_succeeded);
            let (thread, now, mut table) = (requester::thread(), cache.now(), cache.table.lock());
            let unsent = self.names.each_ref().map(|held| {
                Some(table.directory_mut(held.parent).filter(|_| self.has_dentry)?.note_applier(thread, now))
            });
            let unchecked = table.end_change(&self.names, began, now);
            drop(table);
            requester::keep_until_reply(Box::new((unsent, self.stored.each_mut().map(Option::take))));
            unchecked.into_iter().for_each(|node| self.coherence.invalidate_attributes(node));
        }
    }
}
