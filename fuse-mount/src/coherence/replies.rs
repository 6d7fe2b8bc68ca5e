//! Builds the replies to GETATTR, LOOKUP, creates and READDIRPLUS, which involve several of the kernel's caches.
//!
//! A *barrier* delays a reply until the kernel's cached state is current: the directory barrier for dentries, and the
//! attribute barrier for size, mode and owner.

use std::sync::{Arc, Once};
use std::time::Duration;

use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, DirEntry, FileKind};
use fuse::{Attributes, Entry, Errno, FuseNodeId, LookupResult, Requester};

use super::cache::KernelCache;
use super::dentries::{DentryKey, LookupDecision};
use super::glock_history::Ticket;
use super::kernel::Action;
use super::timeouts::{CacheTime, FOREVER, SHORT, TIMEOUT_LONG};
use super::{CachePolicy, Coherence};

impl KernelCache {
    /// Waits for a directory's barrier, or for the invalidation of a file's stale tail. Await this between reading
    /// attributes and replying with them.
    async fn await_barriers(
        self: &Arc<Self>,
        requester: &Requester,
        fs: &Fs,
        attr: &Attr,
        ticket: Ticket,
        is_lookup: bool,
    ) -> Result<(), Errno> {
        let node = self.node_of(attr.ino.get());
        match attr.kind {
            FileKind::Directory => {
                if !is_lookup {
                    let mut table = self.table.lock();
                    table.adopt_dentries(node, self.now());
                    table.note_walk(requester.thread, self.now());
                }
                self.directory_barrier(requester, fs, (node, attr), ticket, is_lookup).await.map_err(Errno::from)
            }
            _ => self.await_tail(node).await,
        }
    }
}

impl Coherence {
    /// The current logical time. A request takes it before it reads the filesystem, so that a later demotion denies its
    /// reply a timeout.
    pub(crate) fn ticket(&self) -> Ticket {
        self.shared().map_or_else(Ticket::default, |cache| cache.table.lock().clock)
    }

    /// The timeout of a reply that no glock covers.
    pub(super) const fn plain_timeout(&self) -> Duration {
        match &self.policy {
            CachePolicy::Unshared(unshared) => unshared.timeout,
            CachePolicy::Shared(_) => Duration::ZERO,
        }
    }

    /// Sets the dentry timeout of `entry`. Its attributes get a long timeout only if the dentry has one, and so is in
    /// the ledger.
    fn set_dentry_timeout(
        &self,
        requester: &Requester,
        name: DentryKey<'_>,
        entry: &mut Entry,
        ticket: Ticket,
        is_readdirplus: bool,
    ) {
        entry.valid = self.dentry_timeout(requester, name, Some((entry.node, &entry.attr)), ticket);
        let Some(cache) = self.shared().filter(|_| entry.attr.kind != FileKind::Directory) else { return };
        if entry.valid == TIMEOUT_LONG {
            entry.attr_valid = cache.retain_attributes(entry.node, &entry.attr, entry.attr_valid, is_readdirplus);
        }
        if entry.attr_valid != TIMEOUT_LONG {
            cache.table.lock().note_short_entry(name.0);
        }
    }

    pub(super) fn node_of(&self, ino: InodeNo) -> FuseNodeId {
        if ino == self.fs.root() { FuseNodeId::ROOT } else { FuseNodeId(ino.get()) }
    }

    /// Builds a reply that passes one of the filesystem's inode references to the kernel. `limit` bounds the
    /// attributes' timeout.
    pub(super) fn entry(&self, requester: &Requester, attr: Attr, ticket: Ticket, limit: Duration) -> Entry {
        let node = self.node_of(attr.ino);
        let attr_valid = match &self.policy {
            CachePolicy::Unshared(unshared) => {
                unshared.count_lookup(node);
                unshared.timeout
            }
            CachePolicy::Shared(cache) => {
                cache.report(requester, node, &attr, 1);
                let limit = if cache.admit_report(requester, node, &attr) { limit } else { Duration::ZERO };
                cache.attribute_timeout(requester, node, &attr, ticket, limit)
            }
        };
        // The kernel's root has generation 0, and the kernel would treat any other generation as a different inode.
        let attr = if node == FuseNodeId::ROOT { Attr { generation: 0, ..attr } } else { attr };
        Entry { node, attr, valid: self.plain_timeout(), attr_valid }
    }

    /// Serves FORGET.
    pub(crate) fn forget(&self, node: FuseNodeId, count: u64) {
        // The kernel never returns its first reference to the root.
        let Some(ino) = InodeNo::new(node.0).filter(|_| node != FuseNodeId::ROOT) else { return };
        match &self.policy {
            CachePolicy::Unshared(unshared) => unshared.forget(node, count),
            CachePolicy::Shared(cache) => {
                cache.table.lock().forget(node, count);
                cache.unwatch_evicted(node);
            }
        }
        self.fs.forget(ino, count);
    }

    /// Serves GETATTR.
    pub(crate) async fn getattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        ino: InodeNo,
    ) -> Result<Attributes, Errno> {
        let Some(cache) = self.shared() else {
            return Ok(Attributes { attr: self.fs.getattr(ino).await?, valid: self.plain_timeout() });
        };
        if let Some(reply) = cache.forced_getattr_reply(requester, node) {
            return reply;
        }
        if cache.serves_probe_of_other(requester, node) {
            cache.yield_to_barrier(node).await;
            if let Some(reply) = cache.directory_placeholder(node) {
                return Ok(reply);
            }
        }
        match cache.running_probe(requester) {
            Some(probe) if probe.action == Action::Apply && probe.node == node => {
                return self
                    .serve_applying_probe(requester, node, ino)
                    .await
                    .inspect(|it| probe.note_reported(&it.attr));
            }
            Some(_) => {}
            None => {
                cache.confirm_locations(requester.thread).await;
                cache.yield_to_invalidation(node).await;
                cache.watch_unless_held(node, || self.fs.holds_glock(ino)).await?;
            }
        }
        let ticket = self.ticket();
        let attr =
            cache.read_and_report(requester, node, || cache.read_attributes(requester, &self.fs, node, ino)).await?;
        cache.await_barriers(requester, &self.fs, &attr, ticket, false).await?;
        // The barrier would last as long as a local truncation that frees blocks, and stat(2) shows the reply's values.
        if !requester.intent.is_for_size && cache.is_freeing_blocks(node) {
            self.invalidate_attributes(node);
            return Ok(Attributes { attr, valid: Duration::ZERO });
        }
        cache.attribute_barrier(requester, node).await?;
        let limit = if cache.admit_report(requester, node, &attr) { FOREVER } else { Duration::ZERO };
        Ok(Attributes {
            attr,
            valid: cache.retain_attributes(
                node,
                &attr,
                cache.attribute_timeout(requester, node, &attr, ticket, limit),
                false,
            ),
        })
    }

    /// Begins a LOOKUP, and returns its ticket and start time.
    ///
    /// # Errors
    /// `EPERM` for a thread that the daemon cannot see. Its rename could succeed beside a peer's, without a request.
    pub(crate) async fn begin_lookup(&self, requester: &Requester) -> Result<(Ticket, CacheTime), Errno> {
        if let Some(cache) = self.shared() {
            if requester.is_hidden() {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::error!(
                        "a process outside the daemon's PID namespace cannot use a shared mount (EPERM); run the \
                         daemon's container in the host's PID namespace. This is logged once"
                    );
                });
                return Err(Errno::PERM);
            }
            cache.await_relocations().await;
        }
        Ok((self.ticket(), self.shared().map_or(CacheTime::ZERO, |cache| cache.now())))
    }

    /// Builds the reply to a LOOKUP that has found an inode. It consumes the reference to the inode, even if it fails.
    pub(crate) async fn lookup_reply(
        &self,
        requester: &Requester,
        name: DentryKey<'_>,
        attr: Attr,
        (ticket, began): (Ticket, CacheTime),
    ) -> Result<LookupResult, Errno> {
        let Some(cache) = self.shared() else {
            return Ok(LookupResult::Entry(self.entry(requester, attr, ticket, FOREVER)));
        };
        if attr.kind == FileKind::Directory {
            cache.doubt_location(requester, name, self.node_of(attr.ino)).await;
        }
        let decision = cache.decide_lookup(requester, name, &attr, began).await;
        if matches!(decision, LookupDecision::Repeat | LookupDecision::Hide) {
            self.fs.forget(attr.ino, 1);
            self.invalidate_attributes(name.0);
            return if decision == LookupDecision::Hide {
                Ok(LookupResult::Nothing { valid: Duration::ZERO })
            } else {
                Err(Errno::STALE)
            };
        }
        cache
            .await_barriers(requester, &self.fs, &attr, ticket, true)
            .await
            .inspect_err(|_| self.fs.forget(attr.ino, 1))?;
        cache.yield_to_barrier(self.node_of(attr.ino)).await;
        let mut entry = self.entry(requester, attr, ticket, FOREVER);
        cache.update_location(name, &entry).await;
        self.set_dentry_timeout(requester, name, &mut entry, ticket, false);
        if entry.valid.is_zero() || decision == LookupDecision::ShowOnce {
            entry.valid = Duration::ZERO;
            cache.table.lock().note_zero_timeout(name);
        }
        Ok(LookupResult::Entry(entry))
    }

    /// Builds the reply to a LOOKUP that has found nothing.
    pub(crate) fn negative_reply(&self, requester: &Requester, name: DentryKey<'_>, ticket: Ticket) -> LookupResult {
        if let Some(cache) = self.shared() {
            cache.table.lock().note_missing(requester.thread, name, cache.now());
        }
        LookupResult::Nothing { valid: self.dentry_timeout(requester, name, None, ticket) }
    }

    /// Builds the reply for a new inode.
    pub(crate) async fn create_reply(
        &self,
        requester: &Requester,
        name: DentryKey<'_>,
        attr: Attr,
        ticket: Ticket,
    ) -> Entry {
        let entry = self.entry(requester, attr, ticket, SHORT);
        if let Some(cache) = self.shared() {
            cache.note_created(requester, entry.node, &attr);
            cache.update_location(name, &entry).await;
        }
        entry
    }

    /// Await this for each inode of a READDIRPLUS, before the first call of [`Coherence::add_readdirplus_entry`].
    pub(crate) async fn prepare_readdirplus_entry(&self, attr: &Attr) {
        // This fails only if the requester was killed, which then gets no reply.
        self.await_tail(self.node_of(attr.ino)).await.ok();
    }

    /// Passes one entry of a READDIRPLUS to `add`, and returns its result. It consumes the reference to the inode.
    pub(crate) fn add_readdirplus_entry(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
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
        let mut entry = self.entry(requester, attr, ticket, FOREVER);
        self.set_dentry_timeout(requester, (parent, &name.name), &mut entry, ticket, true);
        if let Some(cache) = directory {
            cache.table.lock().note_readdirplus(node, parent, &name.name);
        }
        let is_added = add(&entry);
        if !is_added {
            self.forget(node, 1);
        }
        is_added
    }
}
