//! Inodes and their cached attributes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::id::Tick;
use fs_core::types::attr::SetAttr;
use fuse::{Errno, FuseNodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};

use super::listing::Listing;
use super::names::Dentry;
use super::pages::{ALL_PAGES, PageCache};
use super::wire::{Attr, Attributes, Entry, Reply, Request};
use super::{EACCES, Kernel, Thread};

/// Groups of attributes that the kernel invalidates separately.
pub(super) mod fields {
    pub(in super::super) const PERMISSIONS: u8 = 1;
    pub(in super::super) const SIZE: u8 = 2;
    pub(in super::super) const MTIME: u8 = 4;
    /// atime, ctime and the number of blocks.
    pub(in super::super) const OTHERS: u8 = 8;
    pub(in super::super) const ALL: u8 = 15;
}

pub(in super::super) struct Inode {
    kernel: Weak<Kernel>,
    pub(in super::super) node: FuseNodeId,
    generation: u64,
    /// The inode lock.
    pub(in super::super) lock: RwLock<()>,
    pub(super) state: Mutex<State>,
    /// Signalled when a writeback ends.
    pub(super) written: Notify,
}

#[derive(Default)]
pub(super) struct State {
    /// `None` only for the root before its first GETATTR. Its size is not used.
    pub(super) attr: Option<Attr>,
    /// `i_size`.
    pub(super) size: u64,
    expiry: Tick,
    pub(super) invalid: u8,
    /// A reply to a request that was issued before this version is discarded.
    pub(super) version: u64,
    /// A local call is changing the size. All replies that report attributes are discarded.
    pub(super) is_resizing: bool,
    lookups: u64,
    pub(super) cache: PageCache,
    pub(super) dentries: BTreeMap<Vec<u8>, Arc<Dentry>>,
    /// Each is held during the first LOOKUP of its name.
    pub(super) lookup_locks: BTreeMap<Vec<u8>, Arc<tokio::sync::Mutex<()>>>,
    pub(super) listing: Listing,
}

impl Inode {
    /// `i_size`, as sendfile(2) and AIO use it.
    pub(in super::super) fn size(&self) -> u64 {
        self.state.lock().size
    }

    /// The attributes in the cache, whether or not they are valid.
    pub(in super::super) fn attributes(&self) -> Option<Attr> {
        let state = self.state.lock();
        state.attr.map(|attr| Attr { size_bytes: state.size, ..attr })
    }

    pub(in super::super) fn is_resizing(&self) -> bool {
        self.state.lock().is_resizing
    }

    pub(super) fn invalidate(&self, fields: u8) {
        self.state.lock().invalid |= fields;
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        if let Some(kernel) = self.kernel.upgrade() {
            kernel.inodes.lock().remove(&self.node.0);
            kernel.forget(self.node, self.state.get_mut().lookups);
        }
    }
}

impl Kernel {
    pub(super) fn instantiate(self: &Arc<Self>, node: FuseNodeId, entry: Option<&Entry>) -> Arc<Inode> {
        let (attr, generation) = (entry.map(|it| it.attributes.attr), entry.map_or(0, |it| it.generation));
        let state = Mutex::new(State { attr, size: attr.map_or(0, |attr| attr.size_bytes), ..State::default() });
        let kernel = Arc::downgrade(self);
        let inode =
            Arc::new(Inode { kernel, node, generation, lock: RwLock::default(), state, written: Notify::new() });
        self.inodes.lock().insert(node.0, Arc::downgrade(&inode));
        inode
    }

    /// Applies a reply that names an inode. See `Kernel::apply_attributes` for `issued`.
    pub(super) async fn enter(self: &Arc<Self>, entry: &Entry, issued: Option<u64>) -> Arc<Inode> {
        let inode = self.inode(entry.node).unwrap_or_else(|| self.instantiate(entry.node, Some(entry)));
        if inode.generation != entry.generation {
            self.sim().fail(format!("inode {} was reused while a kernel had it", entry.node.0));
        }
        inode.state.lock().lookups += 1;
        self.apply_attributes(&inode, entry.attributes, issued).await;
        inode
    }

    fn store(&self, inode: &Inode, state: &mut State, Attributes { attr, valid }: Attributes) {
        tracing::trace!(inode = inode.node.0, size = attr.size_bytes, uid = attr.uid, ?valid, "attributes stored");
        (state.attr, state.size, state.invalid) = (Some(attr), attr.size_bytes, 0);
        (state.version, state.expiry) = (self.next_attribute_version(), self.expiry(valid));
    }

    /// Applies attributes, unless the inode has changed since the attribute version `issued`.
    async fn apply_attributes(self: &Arc<Self>, inode: &Arc<Inode>, reply: Attributes, issued: Option<u64>) {
        let (is_resized, is_modified) = {
            let state = &mut *inode.state.lock();
            if state.is_resizing || issued.is_some_and(|issued| state.version > issued) {
                tracing::trace!(inode = inode.node.0, size = reply.attr.size_bytes, "attributes discarded");
                return self.sim().count("discarded replies");
            }
            let changes =
                (state.size != reply.attr.size_bytes, state.attr.map(|it| it.mtime) != Some(reply.attr.mtime));
            self.store(inode, state, reply);
            changes
        };
        if reply.attr.is_regular && (is_resized || is_modified) {
            if is_resized {
                if let stall @ 1.. = self.truncation_stall.swap(0, Ordering::Relaxed) {
                    self.is_in_truncation_stall.store(true, Ordering::Relaxed);
                    self.sim().sleep(stall).await;
                    self.is_in_truncation_stall.store(false, Ordering::Relaxed);
                }
                self.truncate_pages(inode, reply.attr.size_bytes..u64::MAX).await;
            }
            self.invalidate_pages(inode, ALL_PAGES).await;
        }
    }

    /// Makes the kernel discard the replies in flight, and ask again for `fields`.
    pub(super) fn outdate(&self, inode: &Inode, fields: u8) {
        let mut state = inode.state.lock();
        (state.version, state.invalid) = (self.next_attribute_version(), state.invalid | fields);
    }

    pub(super) fn is_valid(&self, inode: &Inode, fields: u8) -> bool {
        let state = inode.state.lock();
        state.invalid & fields == 0 && !self.has_expired(state.expiry)
    }

    /// The result of statx(2) for owner, mode and size, if it needs no request.
    pub(in super::super) fn cached_attributes(&self, inode: &Inode) -> Option<Attr> {
        inode.attributes().filter(|_| self.is_valid(inode, fields::PERMISSIONS | fields::SIZE))
    }
}

impl Thread {
    /// Sends GETATTR. Returns the reply even if the kernel has discarded it.
    pub(super) async fn getattr(&self, inode: &Arc<Inode>, handle: Option<u64>) -> Result<Attr, Errno> {
        let (node, issued) = (inode.node, self.kernel.attribute_version());
        let request = Request::new("GETATTR", node).words(&[handle.is_some().into(), 0]).longs(&[handle.unwrap_or(0)]);
        let reply = self.request(request).await?.attributes();
        self.kernel.apply_attributes(inode, reply, Some(issued)).await;
        Ok(reply.attr)
    }

    pub(super) async fn refresh(&self, inode: &Arc<Inode>, fields: u8, handle: Option<u64>) -> Result<Attr, Errno> {
        match inode.attributes().filter(|_| self.kernel.is_valid(inode, fields)) {
            Some(attr) => {
                self.kernel.sim().count("attribute cache hits");
                Ok(attr)
            }
            None => self.getattr(inode, handle).await,
        }
    }

    /// fstat(2).
    pub(in super::super) async fn stat(&self, inode: &Arc<Inode>) -> Result<Attr, Errno> {
        self.refresh(inode, fields::ALL, None).await
    }

    /// lseek(2) to the end.
    pub(in super::super) async fn seek_end(&self, inode: &Arc<Inode>) -> Result<u64, Errno> {
        let _lock = inode.lock.write().await;
        self.refresh(inode, fields::SIZE, None).await?;
        Ok(inode.size())
    }

    /// The permission check, for a user who is root or neither owner nor member of the group. It uses the attributes
    /// in the inode, also if the reply that should have refreshed them was discarded.
    pub(super) async fn check_access(&self, inode: &Arc<Inode>) -> Result<(), Errno> {
        let is_allowed = || self.caller.uid == 0 || inode.attributes().is_none_or(|attr| attr.permissions & 0o4 != 0);
        if !self.kernel.is_valid(inode, fields::PERMISSIONS) || !is_allowed() {
            Self { is_checking: true, ..self.clone() }.getattr(inode, None).await?;
        }
        if is_allowed() { Ok(()) } else { Err(EACCES) }
    }

    /// fchmod(2), fchown(2), futimens(2) and ftruncate(2).
    pub(in super::super) async fn change(&self, inode: &Arc<Inode>, change: SetAttr) -> Result<(), Errno> {
        let kernel = &self.kernel;
        let _lock = inode.lock.write().await;
        let is_truncation = change.size_bytes.is_some();
        if is_truncation {
            inode.hold_writeback().await;
            inode.state.lock().is_resizing = true;
        }
        let issued = kernel.attribute_version();
        let reply = self.request(Request::setattr(inode.node, &change)).await.map(Reply::attributes);
        let old_size = inode.size();
        if let Ok(mut reply) = reply {
            let state = &mut *inode.state.lock();
            // Older kernels keep even the timeout of a reply that an invalidation has overtaken.
            if kernel.generation == super::Generation::Current && state.version > issued {
                reply.valid = Duration::ZERO;
            }
            kernel.store(inode, state, reply);
        }
        if is_truncation {
            kernel.resume_writeback(inode);
        }
        if let Ok(Attributes { attr, .. }) = reply
            && attr.is_regular
            && attr.size_bytes != old_size
        {
            kernel.zero_gap(inode, old_size..attr.size_bytes).await;
            kernel.truncate_pages(inode, attr.size_bytes..u64::MAX).await;
            kernel.invalidate_pages(inode, ALL_PAGES).await;
        }
        inode.state.lock().is_resizing = false;
        reply.map(drop)
    }
}
