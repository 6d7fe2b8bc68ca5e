//! Defines [`Fs`], the interface through which a host operates on a mounted volume.
//!
//! The host is the program that embeds this crate, such as the FUSE daemon. The methods wrap the functions of `ops`
//! with the freeze barrier, retries and the lease check.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::device::BlockDevice;
use futures_util::FutureExt;
use futures_util::future::{Either, join, select};
use tokio::sync::watch;

use crate::env::Env;
use crate::error::FsError;
use crate::glock::service::{LocalLocks, LockService};
use crate::interrupt::with_lock_timeout;
use crate::mount;
use crate::ops;
use crate::ops::create::New;
use crate::ops::data::Written;
#[doc(hidden)]
pub use crate::ops::directory_quota::query::DirectoryQuota;
use crate::ops::rename::EntryLocation;
use crate::peers::{demote, node_glock};
use crate::types::fast::boxed;
pub use crate::types::options::{DataOrder, MountOptions, NewOwner, Replay, Synchronous};
pub use crate::types::read_data::ReadData;
use crate::types::{
    Attr, Caller, DirEntry, FileKind, InodeNo, OpenFlags, RenameMode, SeekTarget, SetAttr, Statfs, WriteFlags,
};
use crate::volume::Volume;
use crate::watch::changes::Part;

mod attempts;
mod background;
mod cached;
mod directory_quotas;
mod flags;
mod freeze;
pub mod journals;
mod memory;
mod orphans;
mod quotas;
mod scrub;
mod shipping;
mod space;
mod stats;
mod sync;
mod takeover;
#[doc(hidden)]
pub mod tree_copy;
mod xattrs;

/// A running operation. It is boxed, so that a caller neither moves nor compiles its whole state machine.
pub type OpFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, FsError>> + Send + 'a>>;

/// A mounted volume. All operations may run concurrently, from any thread, on any executor. A future that was started
/// must be polled to completion.
///
/// Each inode that `lookup`, `create`, `mknod`, `mkdir`, `symlink`, `link` or `readdirplus` returns gains one
/// reference, which `forget` drops. An unlinked inode stays allocated as long as it has such a reference.
pub struct Fs {
    volume: Volume,
    /// Ends the background work.
    stopped: watch::Sender<bool>,
    /// Held by the background work.
    background_running: tokio::sync::Mutex<()>,
    /// Ends [`Fs::share`].
    stop_demoting: tokio::sync::Notify,
    shipping: shipping::Shipping,
    /// Held shared by the steps of tree copies.
    copying: tokio::sync::RwLock<()>,
    /// The directories in which tree copies are being made.
    scratch_directories: parking_lot::Mutex<Vec<InodeNo>>,
}

impl Fs {
    /// Mounts the volume on `device` in single-node mode.
    ///
    /// # Errors
    /// `NotMountable` with a reason; `Corrupt`, `Device`.
    pub fn mount(
        device: Arc<dyn BlockDevice>,
        options: MountOptions,
        env: Arc<dyn Env>,
    ) -> OpFuture<'static, Arc<Self>> {
        boxed(move || async move { Self::mount_with(device, options, env, Arc::new(LocalLocks)).await })
    }

    /// As [`Fs::mount`], with glocks from `locks`.
    ///
    /// # Errors
    /// As [`Fs::mount`].
    pub fn mount_with(
        device: Arc<dyn BlockDevice>,
        options: MountOptions,
        env: Arc<dyn Env>,
        locks: Arc<dyn LockService>,
    ) -> OpFuture<'static, Arc<Self>> {
        boxed(move || async move {
            Ok(Arc::new(Self {
                shipping: shipping::Shipping::new(env.now()),
                volume: mount::mount(device, options, env, locks).await?,
                stopped: watch::Sender::new(false),
                background_running: tokio::sync::Mutex::default(),
                stop_demoting: tokio::sync::Notify::new(),
                copying: tokio::sync::RwLock::default(),
                scratch_directories: parking_lot::Mutex::default(),
            }))
        })
    }

    /// Whether other nodes may have the volume mounted as well.
    pub fn is_shared(&self) -> bool {
        self.volume.glocks.is_shared()
    }

    /// Serves the demote requests and calls of peers until the volume is unmounted. The host spawns it once, if the
    /// volume is shared.
    pub fn share(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        boxed(move || async move {
            let share = async {
                let serve = pin!(demote::serve(&self.volume, self.stop_demoting.notified()));
                let others = pin!(join(node_glock::reacquire(&self.volume), self.serve_calls()));
                if let Either::Right((_, serve)) = select(serve, others).await {
                    serve.await;
                }
                if let Some(channel) = self.volume.glocks.calls() {
                    channel.stop_serving();
                }
            };
            if AssertUnwindSafe(share).catch_unwind().await.is_err() {
                // Peers would wait indefinitely for their locks. After a withdrawal they recover this node and
                // continue.
                self.volume.disk.health.withdraw(&FsError::Bug("the glock demotion task panicked"));
            }
        })
    }

    /// Writes everything to the disk and leaves the journal clean. No operation may follow. Idempotent.
    ///
    /// # Errors
    /// Device errors, `Corrupt`, `Withdrawn`: the journal then stays dirty, for the next mount to replay.
    pub fn unmount(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            if self.seal_if_frozen_elsewhere().await {
                // The freeze has written everything and closed the journal. Orphans are left to the other nodes.
                self.checked(Ok(())).await?;
                self.release_glocks().await;
                return Ok(());
            }
            self.end_freezing();
            self.stopped.send_replace(true);
            if self.is_shared() && !self.volume.is_read_only() {
                // Commits first, because the remaining steps can wait for peers until those evict this node. If the
                // commit fails, those steps report the error.
                self.handle_error(&self.commit().await);
            }
            // Administrative commands are not kernel requests, so the host has not waited for them.
            drop(self.copying.write().await);
            self.volume.gate.wait_for_changes().await;
            // Background work that continued after the glocks are demoted would acquire one and never demote it.
            let _background = self.background_running.lock().await;
            let _settling = self.volume.settling.lock().await;
            let unmounted = mount::unmount(&self.volume).await;
            // A read-only mount has nothing left to write, so it needs no valid lease to unmount.
            if self.volume.is_read_only() {
                self.handle_error(&unmounted);
                unmounted?;
            } else {
                self.checked(unmounted).await?;
            }
            self.release_glocks().await;
            Ok(())
        })
    }

    /// The last step of an unmount.
    async fn release_glocks(&self) {
        let recall = self.volume.glocks.recall_all_delegations();
        // If a failed peer blocks a recall, the node keeps that directory's glock until it leaves the cluster.
        with_lock_timeout(&self.volume.env, mount::clean::LOCK_TIMEOUT, recall).await.ok();
        self.stop_demoting.notify_one();
        self.volume.glocks.demote_all();
    }

    /// If a peer has frozen the volume, closes the freeze barrier permanently: this node then makes no further change,
    /// even after the thaw. Returns whether the barrier is closed in this way.
    async fn seal_if_frozen_elsewhere(&self) -> bool {
        if self.volume.gate.is_sealed() || !*self.volume.frozen_elsewhere.borrow() {
            return self.volume.gate.is_sealed();
        }
        self.stopped.send_replace(true);
        drop(self.copying.write().await);
        let _background = self.background_running.lock().await;
        let _settling = self.volume.settling.lock().await;
        *self.volume.frozen_elsewhere.borrow() && self.volume.gate.seal()
    }

    /// Size of a block, in bytes.
    pub fn block_size_bytes(&self) -> u32 {
        self.volume.block_size().bytes_u32()
    }

    /// Ready when the volume is about to be unmounted.
    pub async fn until_unmounting(&self) {
        // This cannot fail: the sender exists as long as `self`.
        self.stopped.subscribe().wait_for(|stopped| *stopped).await.ok();
    }

    /// Ready when this node has withdrawn.
    pub async fn until_withdrawn(&self) {
        self.volume.disk.health.until_withdrawn().await;
    }

    /// The error that made this node withdraw, if it has.
    pub fn withdrawn(&self) -> Option<FsError> {
        self.volume.disk.health.cause().cloned()
    }

    /// The inodes that the host has references to.
    #[must_use]
    pub fn known_inodes(&self) -> Vec<InodeNo> {
        self.volume.refs.all()
    }

    /// Makes operations apply the permission rules that depend on `credentials`. Only the first call has an effect.
    #[doc(hidden)]
    pub fn check_credentials(&self, credentials: Box<dyn crate::credentials::CallerCredentials>) {
        self.volume.disk.credentials.set(credentials).ok();
        let disk = Arc::clone(&self.volume.disk);
        self.volume.glocks.paces.current_thread.set(Box::new(move || disk.credentials.get()?.thread())).ok();
    }

    /// How often a change of content has cleared a setuid or setgid bit, on any inode. A host that caches modes checks
    /// whether this has changed during a request.
    pub fn privileges_dropped(&self) -> u64 {
        self.volume.privileges_dropped.load(Ordering::SeqCst)
    }

    /// The volume's UUID.
    pub const fn uuid(&self) -> [u8; 16] {
        self.volume.superblock.uuid
    }

    /// The root directory.
    pub const fn root(&self) -> InodeNo {
        self.volume.superblock.root
    }

    /// # Errors
    /// As [`ops::lookup::lookup`].
    pub fn lookup<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            self.check_not_scratch(parent)?;
            self.throttle().await;
            if let Some(shipped) = self.try_shipping(parent, || self.ship_lookup(parent, name)).await {
                return self.checked_reference(shipped).await;
            }
            self.checked_reference(ops::lookup::lookup(&self.volume, parent, name).await).await
        })
    }

    /// Drops `count` references. It never blocks: [`Fs::background`] frees an orphan that has lost its last reference.
    pub fn forget(&self, ino: InodeNo, count: u64) {
        self.volume.refs.put(ino, count);
    }

    /// Whether there are references to an inode.
    #[must_use]
    pub fn is_known(&self, ino: InodeNo) -> bool {
        self.volume.refs.is_referenced(ino)
    }

    /// # Errors
    /// As [`ops::attrs::getattr`].
    pub fn getattr(&self, ino: InodeNo) -> OpFuture<'_, Attr> {
        boxed(move || async move {
            if let Some(shipped) = self.try_shipping(ino, || self.ship_getattr(ino)).await {
                return self.checked(shipped).await;
            }
            self.checked(ops::attrs::getattr(&self.volume, ino).await).await
        })
    }

    /// # Errors
    /// As [`ops::attrs::setattr`].
    pub fn setattr<'a>(&'a self, ino: InodeNo, change: &'a SetAttr, caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let _changing = self.begin_change([(ino, change.size_bytes.map_or(Part::ATTRIBUTES, Part::tail))]).await?;
            let result = self.with_space_retry(|| ops::attrs::setattr(&self.volume, ino, change, caller)).await;
            self.checked(result).await
        })
    }

    /// # Errors
    /// As [`ops::lookup::readlink`].
    pub fn readlink(&self, ino: InodeNo) -> OpFuture<'_, Vec<u8>> {
        boxed(move || async move { self.checked(ops::lookup::readlink(&self.volume, ino).await).await })
    }

    async fn create(
        &self,
        parent: InodeNo,
        name: &[u8],
        permissions: u32,
        caller: Caller,
        new: New<'_>,
    ) -> Result<Attr, FsError> {
        self.throttle().await;
        let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
        if matches!(new, New::Node { kind: FileKind::Regular, .. })
            && let Some(shipped) =
                self.try_shipping(parent, || self.ship_create(parent, name, permissions, caller)).await
        {
            return self.checked_reference(shipped).await;
        }
        let result =
            self.with_space_retry(|| ops::create::create(&self.volume, parent, name, permissions, caller, new)).await;
        self.checked_reference(result).await
    }

    /// Creates the regular file `name`, or else looks up the entry that exists, in one step. Returns the inode, and
    /// whether it is new.
    ///
    /// # Errors
    /// As [`ops::create::create`], except for `Exists`.
    #[doc(hidden)]
    pub fn create_or_lookup<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        mode: u32,
        caller: Caller,
    ) -> OpFuture<'a, (Attr, bool)> {
        boxed(move || async move {
            self.throttle().await;
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            match self.try_shipping(parent, || self.ship_create(parent, name, mode & 0o7777, caller)).await {
                None | Some(Err(FsError::Exists)) => {}
                Some(shipped) => return Ok((self.checked_reference(shipped).await?, true)),
            }
            let create = || ops::create::create_or_lookup(&self.volume, parent, name, mode & 0o7777, caller);
            let (attr, is_new) = match self.with_space_retry(create).await {
                Ok(found) => found,
                failed => return self.checked(failed).await,
            };
            Ok((self.checked_reference(Ok(attr)).await?, is_new))
        })
    }

    /// Regular files, device nodes, pipes and sockets. `mode` carries the type bits; `rdev` is (major, minor).
    ///
    /// # Errors
    /// `Invalid` for other types; as [`ops::create::create`].
    pub fn mknod<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let kind = match FileKind::from_mode(mode) {
                Some(FileKind::Directory | FileKind::Symlink) | None => {
                    return Err(FsError::Invalid("mknod cannot create this file type"));
                }
                Some(kind) => kind,
            };
            self.create(parent, name, mode & 0o7777, caller, New::Node { kind, rdev }).await
        })
    }

    /// # Errors
    /// As [`ops::create::create`].
    pub fn mkdir<'a>(&'a self, parent: InodeNo, name: &'a [u8], mode: u32, caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move { self.create(parent, name, mode & 0o7777, caller, New::Directory).await })
    }

    /// # Errors
    /// As [`ops::create::create`]; `NameTooLong` for a target that does not fit an inode.
    pub fn symlink<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        target: &'a [u8],
        caller: Caller,
    ) -> OpFuture<'a, Attr> {
        boxed(move || async move { self.create(parent, name, 0o777, caller, New::Symlink(target)).await })
    }

    /// Creates an unlinked regular file (`O_TMPFILE`).
    ///
    /// # Errors
    /// As [`ops::create::tmpfile`].
    pub fn tmpfile(&self, parent: InodeNo, mode: u32, caller: Caller) -> OpFuture<'_, Attr> {
        boxed(move || async move {
            let result =
                self.with_space_retry(|| ops::create::tmpfile(&self.volume, parent, mode & 0o7777, caller)).await;
            self.checked_reference(result).await
        })
    }

    /// # Errors
    /// As [`ops::create::link`].
    pub fn link<'a>(&'a self, ino: InodeNo, parent: InodeNo, name: &'a [u8], caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            let result = self.with_space_retry(|| ops::create::link(&self.volume, ino, parent, name, caller)).await;
            self.checked_reference(result).await
        })
    }

    /// # Errors
    /// As [`ops::unlink::unlink`].
    pub fn unlink<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            if let Some(shipped) = self.try_shipping(parent, || self.ship_unlink(parent, name)).await {
                return self.checked(shipped).await;
            }
            self.run_change(|| ops::unlink::unlink(&self.volume, parent, name)).await
        })
    }

    /// # Errors
    /// As [`ops::unlink::rmdir`].
    pub fn rmdir<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(parent, Part::Entry(name))]).await?;
            self.run_change(|| ops::unlink::rmdir(&self.volume, parent, name)).await
        })
    }

    /// # Errors
    /// As [`ops::rename::rename`].
    pub fn rename<'a>(
        &'a self,
        parent: InodeNo,
        name: &'a [u8],
        new_parent: InodeNo,
        new_name: &'a [u8],
        mode: RenameMode,
        caller: Caller,
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing =
                self.begin_change([(parent, Part::Entry(name)), (new_parent, Part::Entry(new_name))]).await?;
            let from = EntryLocation { dir: parent, name };
            let to = EntryLocation { dir: new_parent, name: new_name };
            if let Some(shipped) = self.try_shipping(parent, || self.ship_rename(from, to, mode, caller)).await {
                return self.checked(shipped).await;
            }
            let result = self.with_space_retry(|| ops::rename::rename(&self.volume, from, to, mode, caller)).await;
            self.checked(result).await
        })
    }

    /// A rename that leaves a whiteout (`RENAME_WHITEOUT`).
    ///
    /// # Errors
    /// As [`ops::rename::rename_with_whiteout`].
    pub fn rename_with_whiteout<'a>(
        &'a self,
        from: EntryLocation<'a>,
        to: EntryLocation<'a>,
        mode: RenameMode,
        caller: Caller,
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing =
                self.begin_change([(from.dir, Part::Entry(from.name)), (to.dir, Part::Entry(to.name))]).await?;
            let rename = || ops::rename::rename_with_whiteout(&self.volume, from, to, mode, caller);
            self.checked(self.with_space_retry(rename).await).await
        })
    }

    /// Checks the inode's flags, and truncates if `flags` says so. An open keeps no state, so there is no release.
    ///
    /// # Errors
    /// As [`ops::attrs::open`].
    pub fn open(&self, ino: InodeNo, flags: OpenFlags, caller: Caller) -> OpFuture<'_, ()> {
        boxed(move || async move {
            if flags.write
                && !flags.truncate
                && let Some(shipped) = self.try_shipping(ino, || self.ship_open(ino)).await
            {
                return self.checked(shipped).await;
            }
            let open = || ops::attrs::open(&self.volume, ino, flags, caller);
            if !flags.truncate {
                return self.checked(open().await).await;
            }
            let _changing = self.begin_change([(ino, Part::ALL)]).await?;
            self.run_change(open).await
        })
    }

    /// # Errors
    /// As [`ops::data::read`].
    pub fn read(&self, ino: InodeNo, offset_bytes: u64, len_bytes: u32) -> OpFuture<'_, ReadData> {
        boxed(
            move || async move { self.checked(ops::data::read(&self.volume, ino, offset_bytes, len_bytes).await).await },
        )
    }

    /// As [`Fs::read`], for a page cache that keeps the data until it is invalidated. With `changes`, the cache may
    /// dirty the pages and write them back later.
    ///
    /// # Errors
    /// As [`ops::data::read`].
    pub fn read_pages(&self, ino: InodeNo, offset_bytes: u64, len_bytes: u32, changes: bool) -> OpFuture<'_, ReadData> {
        boxed(move || async move {
            self.checked(ops::data::read_pages(&self.volume, ino, offset_bytes, len_bytes, changes).await).await
        })
    }

    /// Returns the number of bytes written. [`ops::data::write`] says when a write is short.
    ///
    /// # Errors
    /// As [`ops::data::write`].
    pub fn write(
        &self,
        ino: InodeNo,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        caller: Caller,
    ) -> OpFuture<'_, u32> {
        boxed(move || async move {
            if flags.from_cache {
                return Ok(self.write_back(ino, offset_bytes, data, flags).await?.len);
            }
            let _changing = self.begin_write(ino, offset_bytes, data.len(), flags).await?;
            let ship = || self.ship_write(ino, (offset_bytes, &data), flags, caller);
            if let Some(shipped) = self.try_shipping(ino, ship).await {
                return self.checked(shipped).await;
            }
            let write = || ops::data::write(&self.volume, ino, offset_bytes, &data, flags, caller);
            Ok(self.run_change(write).await?.len)
        })
    }

    /// As [`Fs::write`], for the writeback of a page cache. It never extends the file, because the cache may not know
    /// the size.
    ///
    /// # Errors
    /// As [`ops::data::write`].
    pub fn write_back(
        &self,
        ino: InodeNo,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
    ) -> OpFuture<'_, Written> {
        boxed(move || async move {
            let flags = WriteFlags { from_cache: true, ..flags };
            let _changing = self.begin_write(ino, offset_bytes, data.len(), flags).await?;
            let write = || ops::data::write(&self.volume, ino, offset_bytes, &data, flags, Caller::default());
            // There is no lease check: the reply reveals no data, and the kernel must be able to drop its dirty pages
            // after the lease has expired.
            let _permit = self.volume.gate.pass().await?;
            // The kernel sends one page at a time. A node that peers may be about to evict therefore does not commit
            // here: the host commits after the whole writeback.
            let is_batched = self.volume.options.synchronous != Synchronous::Everything;
            let written =
                if is_batched { self.with_contention_retry(write).await } else { self.retry_and_sync(write).await };
            self.handle_error(&written);
            written
        })
    }

    /// # Errors
    /// As [`ops::data::seek`].
    pub fn seek(&self, ino: InodeNo, offset_bytes: u64, target: SeekTarget) -> OpFuture<'_, u64> {
        boxed(move || async move { self.checked(ops::data::seek(&self.volume, ino, offset_bytes, target).await).await })
    }

    /// The offset on the device of the file's byte at `offset_bytes`, if that byte has a fixed location.
    ///
    /// # Errors
    /// As `ops::data::device_offset`.
    pub fn device_offset(&self, ino: InodeNo, offset_bytes: u64) -> OpFuture<'_, Option<u64>> {
        boxed(
            move || async move { self.checked(ops::data::device_offset(&self.volume, ino, offset_bytes).await).await },
        )
    }

    /// Returns when all changes that any node made to the file or directory before the call are durable.
    ///
    /// # Errors
    /// Device errors, `Interrupted`, `Withdrawn`.
    pub fn fsync(&self, ino: InodeNo) -> OpFuture<'_, ()> {
        boxed(move || async move {
            self.sync_peers(ino).await?;
            self.checked(self.volume.journal.sync_inode(ino).await).await
        })
    }

    /// Makes all changes of this node durable. Afterwards [`Fs::statfs`] on any node counts the space that they have
    /// freed.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub fn sync(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            // A failure to update the free space must not prevent the commit.
            self.handle_background_result(self.publish_free_space().await);
            self.handle_background_result(self.if_writable(crate::peers::deferred::demote_all(&self.volume)).await);
            self.checked(self.volume.journal.sync().await).await
        })
    }

    /// Emits the directory entries after the cookie `after` (0: from the start) in cookie order, including `.` and
    /// `..`. Stops at the end of the directory, or when `emit` returns false; the refused entry does not count as
    /// delivered.
    ///
    /// # Errors
    /// As [`ops::readdir::readdir`].
    pub fn readdir<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        emit: &'a mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            self.check_not_scratch(ino)?;
            let listed = match self.ship_readdir(ino, after, &mut |entry, _| emit(entry)).await {
                Ok(Some(after)) => ops::readdir::readdir(&self.volume, ino, after, emit).await,
                shipped => shipped.map(drop),
            };
            self.checked(listed).await
        })
    }

    /// As [`Fs::readdir`], with attributes. Each entry that `emit` accepts gains one reference, except `.` and `..`.
    ///
    /// # Errors
    /// As [`ops::readdir::readdirplus`]. An error after the first entry is left to the next call, because the host must
    /// receive the entries to drop their references later. The exception is `Withdrawn`, after which references do not
    /// matter.
    pub fn readdirplus<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        emit: &'a mut (dyn FnMut(&DirEntry, &Attr) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            self.check_not_scratch(ino)?;
            self.throttle().await;
            let mut has_emitted = false;
            let mut emit = |entry: &DirEntry, attr: &Attr| {
                let is_taken = emit(entry, attr);
                has_emitted |= is_taken;
                is_taken
            };
            let listed = ops::readdir::readdirplus(&self.volume, ino, after, &mut emit).await;
            self.checked_listing(listed, has_emitted).await
        })
    }

    /// As [`Fs::readdirplus`], but omits attributes that a peer's change of the directory may have outdated. The last
    /// argument of `emit` is then false, the attributes are those of the directory, and the entry gains no reference.
    ///
    /// # Errors
    /// As [`Fs::readdirplus`].
    #[doc(hidden)]
    pub fn readdirplus_or_names<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        emit: &'a mut (dyn FnMut(&DirEntry, &Attr, bool) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            self.check_not_scratch(ino)?;
            self.throttle().await;
            let mut has_emitted = false;
            let mut emit = |entry: &DirEntry, attr: &Attr, has_attr: bool| {
                let is_taken = emit(entry, attr, has_attr);
                has_emitted |= is_taken;
                is_taken
            };
            let listed = match self.ship_readdir(ino, after, &mut |entry, dir| emit(entry, dir, false)).await {
                Ok(Some(after)) => ops::readdir::readdirplus_or_names(&self.volume, ino, after, &mut emit).await,
                shipped => shipped.map(drop),
            };
            self.checked_listing(listed, has_emitted).await
        })
    }

    async fn checked_listing(&self, listed: Result<(), FsError>, has_emitted: bool) -> Result<(), FsError> {
        match self.checked(listed).await {
            Err(error) if has_emitted && !matches!(error, FsError::Withdrawn) => {
                tracing::debug!(%error, "readdir ended early");
                Ok(())
            }
            listed => listed,
        }
    }

    /// # Errors
    /// `Withdrawn`.
    pub fn statfs(&self) -> OpFuture<'_, Statfs> {
        boxed(move || async move {
            self.volume.disk.health.check()?;
            self.handle_background_result(self.free_queued_orphans().await);
            self.checked(mount::counts::refresh_with_timeout(&self.volume).await).await?;
            let counts = self.volume.counts();
            let number = |count: i64| u64::try_from(count).unwrap_or(0);
            Ok(Statfs {
                block_size_bytes: self.volume.block_size().bytes_u32(),
                blocks_total: number(counts.total),
                blocks_free: number(counts.free),
                inodes_used: number(counts.dinodes),
                name_max_bytes: 255,
            })
        })
    }
}
