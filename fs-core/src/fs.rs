//! A mounted volume: the operations that a user can ask for.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::device::BlockDevice;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use tokio::sync::watch;

use crate::env::Env;
use crate::error::FsError;
use crate::glock::service::{LocalLocks, LockService};
use crate::mount;
use crate::ops;
use crate::ops::create::New;
use crate::ops::data::Written;
#[doc(hidden)]
pub use crate::ops::directory_quota::query::DirectoryQuota;
use crate::ops::rename::Place;
use crate::ops::shortage::Shortage;
use crate::peers::{asked, demote};
use crate::types::fast::boxed;
pub use crate::types::options::{DataOrder, MountOptions, NewOwner, Replay, Synchronous};
pub use crate::types::read_data::ReadData;
use crate::types::{
    Attr, Caller, DirEntry, FileKind, InodeNo, OpenFlags, RenameMode, SeekTarget, SetAttr, Statfs, WriteFlags,
};
use crate::volume::Volume;

mod background;
mod cached;
mod directory_quotas;
mod flags;
mod freeze;
pub mod journals;
mod memory;
mod quotas;
mod scrub;
mod space;
mod stats;
mod sync;
mod takeover;
mod xattrs;

/// An operation under way. Boxed: a caller neither moves nor compiles the whole of it.
pub type OpFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, FsError>> + Send + 'a>>;

/// A mounted volume. All operations may run at once, from any thread, on any executor; a future that was started must
/// be driven to its end.
///
/// Inodes that `lookup`, `create`, `mknod`, `mkdir`, `symlink`, `link` and `readdirplus` return count one reference each,
/// which `forget` gives back; an inode without names lives as long as somebody holds such a reference.
pub struct Fs {
    volume: Volume,
    /// Ends the background work.
    stopped: watch::Sender<bool>,
    /// Held by the background work.
    works: tokio::sync::Mutex<()>,
    /// Ends [`Fs::share`].
    left: tokio::sync::Notify,
}

impl Fs {
    /// Mounts the volume on `device`, for this node alone.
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

    /// The same, with locks from `locks`.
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
                volume: mount::mount(device, options, env, locks).await?,
                stopped: watch::Sender::new(false),
                works: tokio::sync::Mutex::default(),
                left: tokio::sync::Notify::new(),
            }))
        })
    }

    /// What an operation has found counts only if the locks of this node did until now.
    async fn checked<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        self.note(&result);
        self.volume.glocks.in_force().await?;
        result
    }

    /// Corruption and device errors other than failed reads make the node withdraw, whichever operation met them.
    fn note<T>(&self, result: &Result<T, FsError>) {
        match result {
            // Nothing is written, so nothing can get worse; and what is found may be no damage at all.
            Err(FsError::Corrupt { .. }) if self.volume.options.replay == Replay::Never => {}
            Err(error) if error.is_unreadable() => {}
            Err(error @ (FsError::Corrupt { .. } | FsError::Device(_))) => self.volume.disk.health.withdraw(error),
            Err(FsError::QuotaExceeded { id }) => self.volume.quotas.refused(*id),
            _ => {}
        }
    }

    /// Runs an operation; where room is short, once more after everything has been reclaimed that can be.
    async fn with_room<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let _passage = self.volume.gate.pass().await?;
        let mut shortage = Shortage::new(&self.volume);
        let mut races = 0;
        loop {
            match operation().await {
                Ok(done) => return self.settled(done).await,
                Err(error) if self.volume.may_have_raced(&error, races) => races += 1,
                Err(error) => shortage.relieve(error, &mut 1).await?,
            }
        }
    }

    /// Runs an operation, and again after another node was in its way.
    async fn with_others<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let mut races = 0;
        loop {
            match operation().await {
                Ok(done) => return Ok(done),
                Err(error) if self.volume.may_have_raced(&error, races) => races += 1,
                Err(error) => self.volume.wait_for_lock(error).await?,
            }
        }
    }

    /// An operation that changes the volume has `done` what it should: that is durable on return, where the mount is so.
    async fn settled<T>(&self, done: T) -> Result<T, FsError> {
        if self.volume.options.synchronous == Synchronous::Everything || self.volume.glocks.is_cut_off() {
            self.volume.journal.sync().await?;
        }
        Ok(done)
    }

    /// Runs an operation that changes the volume, and needs no room that could be made.
    async fn changing<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let _passage = self.volume.gate.pass().await?;
        self.checked(self.changed(operation).await).await
    }

    async fn changed<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        self.settled(self.with_others(operation).await?).await
    }

    /// Other nodes may have the volume mounted as well.
    pub fn is_shared(&self) -> bool {
        self.volume.glocks.is_shared()
    }

    /// Gives back the locks that other nodes want, until the volume is unmounted. The host spawns it once, if the volume is
    /// shared.
    pub fn share(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        boxed(move || async move {
            let share = async {
                let serve = pin!(demote::serve(&self.volume, self.left.notified()));
                let resume = pin!(asked::resume(&self.volume));
                if let Either::Right(((), serve)) = select(serve, resume).await {
                    serve.await;
                }
            };
            if AssertUnwindSafe(share).catch_unwind().await.is_err() {
                // The others would wait for ever: they go on when this node is gone.
                self.volume.disk.health.withdraw(&FsError::Bug("the glock demotion task panicked"));
            }
        })
    }

    /// Everything on disk, journal clean, no operation afterwards. Idempotent.
    ///
    /// # Errors
    /// Device errors, `Corrupt`, `Withdrawn`: the journal stays dirty then, for the next mount to replay.
    pub fn unmount(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            if self.seal_if_frozen_elsewhere().await {
                // The freeze has written everything and closed the journal. Orphans are left to the other nodes.
                self.checked(Ok(())).await?;
                self.left.notify_one();
                self.volume.glocks.give_all_back();
                return Ok(());
            }
            self.end_freezing();
            self.stopped.send_replace(true);
            if self.is_shared() && !self.volume.is_read_only() {
                // The remaining steps can wait for peers until those evict this node. They also report an error.
                self.note(&self.commit().await);
            }
            // Commands are not requests of the kernel, and nobody has waited for them.
            self.volume.gate.all_have_ended().await;
            // Who goes on working when the locks are given back keeps one of them for ever.
            let _at_rest = self.works.lock().await;
            let _turn = self.volume.settling.lock().await;
            let unmounted = mount::unmount(&self.volume).await;
            // What was only read needs no lease to be let go of.
            if self.volume.is_read_only() {
                self.note(&unmounted);
                unmounted?;
            } else {
                self.checked(unmounted).await?;
            }
            self.left.notify_one();
            self.volume.glocks.give_all_back();
            Ok(())
        })
    }

    /// Whether another node has the volume frozen. This node then changes nothing any more, even after the thaw.
    async fn seal_if_frozen_elsewhere(&self) -> bool {
        if self.volume.gate.is_sealed() || !*self.volume.frozen_elsewhere.borrow() {
            return self.volume.gate.is_sealed();
        }
        self.stopped.send_replace(true);
        let _at_rest = self.works.lock().await;
        let _turn = self.volume.settling.lock().await;
        *self.volume.frozen_elsewhere.borrow() && self.volume.gate.seal()
    }

    /// Size of a block, in bytes.
    pub fn block_size_bytes(&self) -> u32 {
        self.volume.block_size().bytes_u32()
    }

    /// Ready when the volume is about to be unmounted.
    pub async fn until_unmounting(&self) {
        // It lives as long as this.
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

    /// From now on operations apply the rules that depend on these. Only the first call has an effect.
    #[doc(hidden)]
    pub fn check_credentials(&self, credentials: Box<dyn crate::credentials::Credentials>) {
        self.volume.disk.credentials.set(credentials).ok();
    }

    /// How often a change of content has taken setuid or setgid away, on any inode. Who caches modes looks whether this has
    /// changed during a request.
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
            self.throttle().await;
            let found = ops::lookup::lookup(&self.volume, parent, name).await;
            let counted = found.as_ref().ok().map(|attr| attr.ino);
            let found = self.checked(found).await;
            // Who gets no answer gives nothing back.
            if let (Err(_), Some(ino)) = (&found, counted) {
                self.volume.refs.put(ino, 1);
            }
            found
        })
    }

    /// Gives back `count` references. Never blocks; an orphan that nobody holds any more is freed by
    /// [`Fs::background`].
    pub fn forget(&self, ino: InodeNo, count: u64) {
        self.volume.refs.put(ino, count);
    }

    /// Whether there are references to an inode.
    #[must_use]
    pub fn is_known(&self, ino: InodeNo) -> bool {
        self.volume.refs.are_there(ino)
    }

    /// # Errors
    /// As [`ops::attrs::getattr`].
    pub fn getattr(&self, ino: InodeNo) -> OpFuture<'_, Attr> {
        boxed(move || async move { self.checked(ops::attrs::getattr(&self.volume, ino).await).await })
    }

    /// # Errors
    /// As [`ops::attrs::setattr`].
    pub fn setattr<'a>(&'a self, ino: InodeNo, change: &'a SetAttr, caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let result = self.with_room(|| ops::attrs::setattr(&self.volume, ino, change, caller)).await;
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
        let result = self.with_room(|| ops::create::create(&self.volume, parent, name, permissions, caller, new)).await;
        self.checked(result).await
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

    /// A regular file without a name (`O_TMPFILE`).
    ///
    /// # Errors
    /// As [`ops::create::tmpfile`].
    pub fn tmpfile(&self, parent: InodeNo, mode: u32, caller: Caller) -> OpFuture<'_, Attr> {
        boxed(move || async move {
            let result = self.with_room(|| ops::create::tmpfile(&self.volume, parent, mode & 0o7777, caller)).await;
            self.checked(result).await
        })
    }

    /// # Errors
    /// As [`ops::create::link`].
    pub fn link<'a>(&'a self, ino: InodeNo, parent: InodeNo, name: &'a [u8], caller: Caller) -> OpFuture<'a, Attr> {
        boxed(move || async move {
            let result = self.with_room(|| ops::create::link(&self.volume, ino, parent, name, caller)).await;
            self.checked(result).await
        })
    }

    /// # Errors
    /// As [`ops::unlink::unlink`].
    pub fn unlink<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move { self.changing(|| ops::unlink::unlink(&self.volume, parent, name)).await })
    }

    /// # Errors
    /// As [`ops::unlink::rmdir`].
    pub fn rmdir<'a>(&'a self, parent: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move { self.changing(|| ops::unlink::rmdir(&self.volume, parent, name)).await })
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
            let (from, to) = (Place { dir: parent, name }, Place { dir: new_parent, name: new_name });
            let result = self.with_room(|| ops::rename::rename(&self.volume, from, to, mode, caller)).await;
            self.checked(result).await
        })
    }

    /// A rename that leaves a whiteout (`RENAME_WHITEOUT`).
    ///
    /// # Errors
    /// As [`ops::rename::rename_with_whiteout`].
    pub fn rename_with_whiteout<'a>(
        &'a self,
        from: Place<'a>,
        to: Place<'a>,
        mode: RenameMode,
        caller: Caller,
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let rename = || ops::rename::rename_with_whiteout(&self.volume, from, to, mode, caller);
            self.checked(self.with_room(rename).await).await
        })
    }

    /// Truncates where asked to; there is nothing to release.
    ///
    /// # Errors
    /// As [`ops::attrs::open`].
    pub fn open(&self, ino: InodeNo, flags: OpenFlags, caller: Caller) -> OpFuture<'_, ()> {
        boxed(move || async move {
            let open = || ops::attrs::open(&self.volume, ino, flags, caller);
            if flags.truncate { self.changing(open).await } else { self.checked(open().await).await }
        })
    }

    /// # Errors
    /// As [`ops::data::read`].
    pub fn read(&self, ino: InodeNo, offset_bytes: u64, len_bytes: u32) -> OpFuture<'_, ReadData> {
        boxed(
            move || async move { self.checked(ops::data::read(&self.volume, ino, offset_bytes, len_bytes).await).await },
        )
    }

    /// The same for a page cache, which keeps what it gets until it is recalled. `changes`: there it may be changed, and comes back later.
    ///
    /// # Errors
    /// As [`ops::data::read`].
    pub fn read_pages(&self, ino: InodeNo, offset_bytes: u64, len_bytes: u32, changes: bool) -> OpFuture<'_, ReadData> {
        boxed(move || async move {
            self.checked(ops::data::read_pages(&self.volume, ino, offset_bytes, len_bytes, changes).await).await
        })
    }

    /// Returns how many bytes were written: fewer than given only where space ran out on the way.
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
            let write = || ops::data::write(&self.volume, ino, offset_bytes, &data, flags, caller);
            Ok(self.changing(write).await?.len)
        })
    }

    /// The same for what was changed in a page cache, which may not know where the file ends: it does not make it longer.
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
            let write = || ops::data::write(&self.volume, ino, offset_bytes, &data, flags, Caller::default());
            // Nobody learns anything from the answer, and without a lease the kernel has to get rid of what it has.
            let _passage = self.volume.gate.pass().await?;
            // The kernel sends one page at a time, so a node that is cut off commits after the last.
            let is_batched = self.volume.options.synchronous != Synchronous::Everything;
            let written = if is_batched { self.with_others(write).await } else { self.changed(write).await };
            self.note(&written);
            written
        })
    }

    /// # Errors
    /// As [`ops::data::seek`].
    pub fn seek(&self, ino: InodeNo, offset_bytes: u64, target: SeekTarget) -> OpFuture<'_, u64> {
        boxed(move || async move { self.checked(ops::data::seek(&self.volume, ino, offset_bytes, target).await).await })
    }

    /// # Errors
    /// As [`ops::data::place`].
    pub fn place(&self, ino: InodeNo, offset_bytes: u64) -> OpFuture<'_, Option<u64>> {
        boxed(move || async move { self.checked(ops::data::place(&self.volume, ino, offset_bytes).await).await })
    }

    /// Files and directories. Returns when everything done to the inode before the call, on whatever node, survives a power cut.
    ///
    /// # Errors
    /// Device errors, `Interrupted`, `Withdrawn`.
    pub fn fsync(&self, ino: InodeNo) -> OpFuture<'_, ()> {
        boxed(move || async move {
            self.sync_peers(ino).await?;
            self.checked(self.volume.journal.sync_inode(ino).await).await
        })
    }

    /// The same for all changes of this node. Afterwards [`Fs::statfs`] on any node counts the space they have freed.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub fn sync(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            // A failure to update the free space must not prevent the commit.
            self.goes_on(self.publish_free_space().await);
            self.goes_on(self.if_open(crate::peers::deferred::release_all(&self.volume)).await);
            self.checked(self.volume.journal.sync().await).await
        })
    }

    /// Names after the cookie `after` (0: from the start), in cookie order, `.` and `..` among them, until `emit`
    /// returns false (the entry it refused is not counted as delivered) or the directory ends.
    ///
    /// # Errors
    /// As [`ops::list::readdir`].
    pub fn readdir<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        emit: &'a mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move { self.checked(ops::list::readdir(&self.volume, ino, after, emit).await).await })
    }

    /// The same with attributes. Each entry that `emit` accepts counts one reference, except `.` and `..`.
    ///
    /// # Errors
    /// As [`ops::list::readdirplus`]; an error after the first entry is left to the next call, because whoever has the entries gives their
    /// references back: except `Withdrawn`, after which they do not matter.
    pub fn readdirplus<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        emit: &'a mut (dyn FnMut(&DirEntry, &Attr) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            self.throttle().await;
            let mut has_some = false;
            let mut emit = |entry: &DirEntry, attr: &Attr| {
                let is_taken = emit(entry, attr);
                has_some |= is_taken;
                is_taken
            };
            let listed = ops::list::readdirplus(&self.volume, ino, after, &mut emit).await;
            match self.checked(listed).await {
                Err(error) if has_some && !matches!(error, FsError::Withdrawn) => {
                    tracing::debug!(%error, "readdir ended early");
                    Ok(())
                }
                listed => listed,
            }
        })
    }

    /// # Errors
    /// `Withdrawn`.
    pub fn statfs(&self) -> OpFuture<'_, Statfs> {
        boxed(move || async move {
            self.volume.disk.health.check()?;
            self.goes_on(self.free_queued_orphans().await);
            self.checked(mount::counts::glance(&self.volume).await).await?;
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
