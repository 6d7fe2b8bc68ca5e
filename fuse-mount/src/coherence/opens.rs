//! Serves opens and releases, and decides whether an open file uses the page cache.

use std::sync::atomic::Ordering;

use fs_core::error::FsError;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, Caller, OpenFlags};
use fuse::requester::{AccessMode, Intent};
use fuse::{Errno, FuseNodeId, Opened, Requester};

use super::cache::CacheMode;
use super::file::File;
use super::handles::{KIND_BITS, MAPPER, READDIR_CACHE, READER, WRITER, kind_of};
use super::policy::{Circumstances, MmapSupport};
use super::{CachePolicy, Coherence};

impl Coherence {
    pub(super) fn handle(&self, kind: u64) -> u64 {
        (self.opens.fetch_add(1, Ordering::Relaxed) + 1) << KIND_BITS | kind
    }

    /// Serves OPEN. The reply waits until the kernel has the file's current size, mode and owner.
    pub(crate) async fn open(
        &self,
        requester: &Requester,
        ino: InodeNo,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<Opened, Errno> {
        if self.omits_opens {
            return Err(Errno::NOSYS);
        }
        let node = FuseNodeId(ino.get());
        if let Some(cache) = self.shared() {
            // A probe opens the file only to name it in a call.
            if cache.serves_probe(requester) {
                return Ok(Opened { keep_cache: true, direct: true, handle: self.handle(0) });
            }
            cache.table.lock().note_opener(node, requester.thread);
        }
        let opened = self.open_without_barrier(requester, ino, flags, caller).await?;
        if let Some(cache) = self.shared() {
            cache.repeat_missed_invalidations();
            let prepare = async {
                self.prepare_size(requester, node, ino).await?;
                cache.attribute_barrier(requester, node).await
            };
            prepare.await.inspect_err(|_| self.close(node, opened.handle))?;
        }
        Ok(opened)
    }

    /// Opens, for a CREATE, a file that a peer has created since the kernel's lookup. The reply sets the size, so no
    /// barrier is needed.
    pub(crate) async fn open_existing(
        &self,
        requester: &Requester,
        found: &Attr,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<Opened, Errno> {
        let node = FuseNodeId(found.ino.get());
        let Some(cache) = self.shared() else {
            return self.open_without_barrier(requester, found.ino, flags, caller).await;
        };
        // The request does not refer to this inode, so the kernel may not hold it, or this daemon may not have adopted
        // it yet.
        cache.report(requester, node, found, 1);
        let open = async {
            cache.await_tail(node).await?;
            self.drop_inherited_pages(node).await;
            self.open_without_barrier(requester, found.ino, flags, caller).await
        };
        let opened = open.await;
        cache.table.lock().forget(node, 1);
        opened
    }

    async fn open_without_barrier(
        &self,
        requester: &Requester,
        ino: InodeNo,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<Opened, Errno> {
        let node = FuseNodeId(ino.get());
        // Registered first: a lease loss then either invalidates the file's pages or delays this open.
        let mut opened = self.register(requester, node);
        let checked = async {
            self.open_in_filesystem(requester, ino, flags, caller).await?;
            if let Some(cache) = self.shared() {
                cache.watch_unless_held(node, || self.fs.holds_glock(ino)).await?;
            }
            self.choose_caching(requester, node, &mut opened, flags, false).await;
            if let Some(cache) = self.shared().filter(|_| !opened.direct) {
                cache.await_parallel_writes(node).await?;
            }
            // Cached reads do not reach the daemon, so a read-only open updates atime. A writer may never read, so its
            // READs do that instead.
            let reads_cache = self.mode == CacheMode::Cached && !opened.direct && !flags.write;
            if reads_cache && !requester.intent.keeps_atime && self.fs.access(ino).await? {
                self.invalidate_attributes(node);
            }
            Ok(())
        };
        checked.await.map(|()| opened).inspect_err(|_| self.close(node, opened.handle))
    }

    /// Only the CREATE of an existing file truncates it here. Otherwise the kernel sends a SETATTR.
    async fn open_in_filesystem(
        &self,
        requester: &Requester,
        ino: InodeNo,
        flags: OpenFlags,
        caller: Caller,
    ) -> Result<(), Errno> {
        if !flags.truncate {
            return Ok(self.fs.open(ino, flags, caller).await.map(drop)?);
        }
        let node = FuseNodeId(ino.get());
        let truncation = self.begin_truncation(requester, node).await;
        let open = async {
            loop {
                match self.fs.open(ino, flags, caller).await {
                    Err(FsError::SizeCached) => self.prepare_truncation(node).await?,
                    opened => return Ok(opened.map(drop)?),
                }
            }
        };
        let opened: Result<(), Errno> = open.await;
        truncation.end_truncation(opened.is_ok().then_some(0)).await;
        opened
    }

    /// Opens the file that CREATE or TMPFILE has just made.
    pub(crate) async fn open_new(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        flags: OpenFlags,
        is_temporary: bool,
    ) -> Opened {
        let mut opened = self.register(requester, node);
        self.choose_caching(requester, node, &mut opened, flags, is_temporary).await;
        self.watch_new(node).await;
        opened
    }

    fn register(&self, requester: &Requester, node: FuseNodeId) -> Opened {
        match &self.policy {
            CachePolicy::Unshared(unshared) => return unshared.open(requester, node),
            CachePolicy::Shared(cache) => cache.open(requester, node),
        }
        Opened { keep_cache: true, direct: true, handle: self.handle(READER) }
    }

    async fn choose_caching(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        opened: &mut Opened,
        flags: OpenFlags,
        is_temporary: bool,
    ) {
        let Some((cache, policy)) = self.shared().zip(self.pages.get()) else { return };
        let intent = requester.intent;
        let can_map = matches!(intent.access, AccessMode::ReadWrite | AccessMode::ReadAppend);
        if flags.write {
            cache.add_writer(node, can_map).await;
            opened.handle = self.handle(if can_map { MAPPER } else { WRITER });
        }
        let (is_contended, is_requested) = {
            let (table, now) = (cache.table.lock(), cache.now());
            (table.is_contended(node, now), table.is_requested_by_peer(node, now))
        };
        let circumstances = Circumstances {
            records_each_access: self.fs.records_each_access(false),
            is_frozen: self.fs.is_frozen(),
            has_writers: cache.file(node, File::has_writers),
            is_contended: is_contended || InodeNo::new(node.0).is_some_and(|ino| self.fs.ships_reads(ino)),
            is_requested,
            is_temporary,
        };
        opened.direct = !policy.caches(intent, circumstances);
        tracing::trace!(inode = node.0, ?intent.access, opened.direct, "file opened");
        if opened.direct && policy.mappings != MmapSupport::Direct && intent.access != AccessMode::Write {
            self.explain_unmappable(node, policy.mappings, intent);
        }
    }

    /// Logs once for each cause that `MAP_SHARED` would fail on this open. The kernel refuses such a mapping without a
    /// request, so the daemon can only explain it in advance.
    fn explain_unmappable(&self, node: FuseNodeId, mappings: MmapSupport, intent: Intent) {
        let (cause, remedy) = if self.mode == CacheMode::Strict {
            ("the mount has coherence=strict", "mount without that option")
        } else if intent.is_direct {
            ("it is open with O_DIRECT", "map a descriptor without that flag")
        } else if intent.access == AccessMode::Read && self.fs.records_each_access(false) {
            ("the mount has strictatime", "mount without that option")
        } else if intent.access == AccessMode::Read {
            ("it was opened on a frozen volume beside a writer", "open it again after the thaw")
        } else if mappings == MmapSupport::WriteThrough {
            ("it is open with O_APPEND", "map a descriptor without that flag (for Dovecot, set mmap_disable = yes)")
        } else {
            ("this kernel's writeback cannot be ordered", "mount with -o single")
        };
        let newer_path = if self.prefers_parallel_writes { " without direct_writes=parallel" } else { "" };
        if self.explained_causes.lock().insert(cause) {
            tracing::info!(
                inode = node.0,
                "mmap with MAP_SHARED would fail with ENODEV on this file because {cause}; if a program needs it, \
                 {remedy} or use Linux 6.12 or later{newer_path}. This is logged once"
            );
        }
    }

    /// Serves RELEASE and RELEASEDIR.
    pub(crate) fn close(&self, node: FuseNodeId, handle: u64) {
        let cache = match &self.policy {
            CachePolicy::Unshared(unshared) => return unshared.close(node, handle),
            CachePolicy::Shared(cache) => cache,
        };
        match kind_of(handle) {
            READDIR_CACHE => cache.table.lock().close_readdir_cache(node),
            kind @ (READER | WRITER | MAPPER) => {
                cache.close(node, kind != READER, kind == MAPPER);
                cache.resume_eviction(node);
            }
            _ => {}
        }
    }
}
