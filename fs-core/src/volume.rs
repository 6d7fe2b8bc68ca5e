//! Defines the state that all operations on a mounted volume share.

pub mod atime;
pub(crate) mod free_timeout;
pub(crate) mod freeze_barrier;
pub(crate) mod groups;
pub(crate) mod orphan_scan;
pub(crate) mod walks;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;

use self::free_timeout::PeerFreeTimeout;
use self::orphan_scan::OrphanScan;
use self::walks::Walks;
use crate::alloc::rgrps::Rgrps;
use crate::alloc::trim::TrimExclusion;
use crate::cache::{Cache, CacheView};
use crate::dir::CookieKey;
use crate::disk::Disk;
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::dinode::{Dinode, flags};
use crate::format::log::StatfsDelta;
use crate::format::superblock::Superblock;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, Glocks, restart};
use crate::inode::ranges::RangeLocks;
use crate::inode::refs::Refs;
use crate::journal::entries::EntryHash;
use crate::journal::log::Journal;
use crate::journal::owner::{Owner, OwnerKind};
use crate::patterns::Patterns;
use crate::patterns::data_runs::DataRuns;
use crate::quota::state::{QUOTAS_WITH_TIMEOUT, Quotas};
use crate::stats::Stats;
use crate::types::credentials::CallerCredentials;
use crate::types::env::Env;
use crate::types::grant_seq::GrantSeq;
use crate::types::options::{MountOptions, Synchronous};
use crate::types::{Attr, FileKind, InodeNo, Timestamp};
use crate::volume::freeze_barrier::FreezeBarrier;

/// How often an operation retries after a possible race with a peer, before it reports the error.
const RACES_MAX: u32 = 5;

/// A mounted volume.
pub struct Volume {
    /// The device, addressed in filesystem blocks.
    pub disk: Arc<Disk>,
    /// The block cache.
    pub cache: Arc<Cache>,
    /// This node's glocks.
    pub glocks: Arc<Glocks>,
    /// The resource groups.
    pub rgrps: Arc<Rgrps>,
    /// This node's journal.
    pub journal: Journal,
    /// The host's clock and timers.
    pub env: Arc<dyn Env>,
    /// How long an ENOSPC retry waits for peers that may be freeing space.
    pub peer_free_timeout: PeerFreeTimeout,
    /// The detected directory walks, for statahead.
    pub walks: Walks,
    pub(crate) patterns: Patterns,
    /// Orders the transfers of file data that bypass the block cache.
    pub(crate) ranges: RangeLocks,
    pub(crate) data_runs: DataRuns,
    /// The latest ctime in any attributes that an operation has returned, in milliseconds.
    pub(crate) ctime_reported_ms: AtomicI64,
    pub(crate) credentials: OnceLock<Arc<dyn CallerCredentials>>,
    /// The superblock.
    pub superblock: Superblock,
    /// The mount options.
    pub options: MountOptions,
    /// The volume is currently read-only: see [`Volume::is_read_only`].
    pub read_only: AtomicBool,
    /// See [`crate::fs::Fs::make_synchronous`].
    pub(crate) is_made_synchronous: AtomicBool,
    /// The current atime policy.
    pub access_times: atime::Current,
    /// The freeze barrier, which every change passes.
    pub gate: FreezeBarrier,
    /// The references to inodes that the host and running operations hold.
    pub refs: Refs,
    /// The key for readdir cookies.
    pub cookies: CookieKey,
    /// The inode of the resource group index.
    pub rindex: InodeNo,
    /// The sequence number of the grant of the index's glock under which this node last read the index.
    pub groups_known: Mutex<Option<GrantSeq>>,
    /// The inode of the statfs file.
    pub statfs_file: InodeNo,
    /// The content of the statfs file when this node last read or updated it. The journal has this node's changes since
    /// then.
    pub statfs_master: Mutex<StatfsDelta>,
    /// Quota usage and limits.
    pub quotas: Quotas,
    /// The current label. `superblock` has the label at the time of the mount.
    pub label: Mutex<String>,
    /// Excludes trim batches, which make free blocks unavailable, and ENOSPC retries from each other.
    pub trimming: TrimExclusion,
    /// How often a change of content has cleared a setuid or setgid bit.
    pub privileges_dropped: AtomicU64,
    /// Held while orphans are being freed.
    pub deleting: tokio::sync::Mutex<()>,
    /// The pending scan for orphans, which a crash may have left.
    pub orphan_scan_due: tokio::sync::Mutex<Option<OrphanScan>>,
    /// Serializes unmounting, freezing, remounting, and the administrative changes that must not overlap with them.
    pub settling: tokio::sync::Mutex<()>,
    /// A peer has frozen the volume.
    pub frozen_elsewhere: watch::Sender<bool>,
    /// The number of journals when this node froze the volume. The thaw demotes the per-node glocks of that many.
    pub frozen_journals: Mutex<u32>,
    /// Notified when this node has demoted its per-node glock (`Name::node`) for a peer, and must reacquire it.
    pub node_glock_demoted: tokio::sync::Notify,
}

impl Volume {
    /// Block size.
    #[must_use]
    pub(crate) fn block_size(&self) -> BlockSize {
        self.disk.block_size()
    }

    pub(crate) fn stats(&self) -> Stats {
        Stats {
            uptime: self.disk.meter.uptime(),
            io: self.disk.meter.totals(),
            locks: self.glocks.contention().totals(),
        }
    }

    /// Records the directory entry of a referenced inode, so that statistics can give its path.
    pub(crate) fn note_entry(&self, ino: InodeNo, parent: InodeNo, name: &[u8]) {
        if self.glocks.is_shared() && !matches!(name, b"." | b"..") {
            self.refs.note_entry(ino, parent, name);
        }
    }

    /// The cached view of the blocks under the glock of `ino`. The caller holds that glock.
    #[must_use]
    pub fn blocks(&self, ino: InodeNo) -> CacheView<'_> {
        let lock = if self.quotas.is_file(ino) { Name::QUOTAS } else { Name::inode(ino) };
        self.cache.since(self.glocks.grant_seq(lock)).for_inode(ino)
    }

    /// The glock that covers `ino`, as the log identifies it.
    #[must_use]
    pub(crate) fn owner(&self, ino: InodeNo) -> Owner {
        if self.quotas.is_file(ino) { Owner::QUOTAS } else { Owner::new(OwnerKind::INODE, ino.addr()) }
    }

    /// The committed dinode of `ino`. The caller holds its glock.
    ///
    /// # Errors
    /// `Corrupt`; read errors.
    pub async fn dinode(&self, ino: InodeNo) -> Result<Dinode, FsError> {
        // Only a corrupt volume has a directory entry for the index. Locking it again below would deadlock.
        if ino == self.rindex {
            return Err(FsError::Stale);
        }
        // The inode may point into resource groups that a peer has added.
        groups::refresh(self).await?;
        self.blocks(ino).dinode(ino).await
    }

    /// Locks and reads an inode that has a reference, or an entry in a locked directory.
    ///
    /// # Errors
    /// `Corrupt`; read errors.
    pub(crate) async fn lock_inode(&self, ino: InodeNo, mode: Mode) -> Result<(GlockGuard<'_>, Dinode), FsError> {
        if mode == Mode::Exclusive {
            self.note_change(ino);
        }
        let guard = self.glocks.lock(Name::inode(ino), mode).await?;
        let dinode = self.dinode(ino).await?;
        Ok((guard, dinode))
    }

    /// As [`Volume::lock_inode`], for an operation that depends on no other entry of the directory than `name`.
    ///
    /// # Errors
    /// As [`Volume::lock_inode`].
    pub(crate) async fn lock_for_entry(
        &self,
        dir: InodeNo,
        name: &[u8],
        mode: Mode,
    ) -> Result<(GlockGuard<'_>, Dinode), FsError> {
        if mode == Mode::Exclusive {
            self.note_change(dir);
        }
        let guard = self.glocks.lock_uncommitted(Name::inode(dir), mode).await?;
        let dinode = self.dinode(dir).await?;
        self.await_served_entry(&guard, &dinode, name).await?;
        Ok((guard, dinode))
    }

    /// Waits for the commit of a peer's change of the entry `name`. `guard` holds the glock of `dir`.
    ///
    /// # Errors
    /// `Withdrawn` if the commit has failed; `Interrupted`.
    pub(crate) async fn await_served_entry(
        &self,
        guard: &GlockGuard<'_>,
        dir: &Dinode,
        name: &[u8],
    ) -> Result<(), FsError> {
        if guard.served_transaction() == 0 {
            return Ok(());
        }
        // A rename can also move or replace the directory itself.
        let is_affected = name == b".." || dir.nlink == 0;
        let last = if is_affected { u64::MAX } else { self.journal.entry_changes.last(EntryHash::of(dir.ino, name)) };
        self.glocks.await_served_commit(guard, last).await
    }

    /// Informs statahead that an operation is about to lock `ino` exclusively.
    pub(crate) fn note_change(&self, ino: InodeNo) {
        if self.glocks.is_shared() && !self.glocks.has(Name::inode(ino), Mode::Exclusive) {
            self.walks.change(ino);
        }
    }

    /// Whether every change must be durable when its operation returns.
    pub(crate) fn is_synchronous(&self) -> bool {
        self.options.synchronous == Synchronous::Everything || self.is_made_synchronous.load(Ordering::SeqCst)
    }

    /// Makes the changes of an inode durable if it is synchronous: it has `chattr +S`, or is a directory on a `dirsync`
    /// mount.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn sync_if_synchronous(&self, dinode: &Dinode) -> Result<(), FsError> {
        let is_dirsync = self.options.synchronous == Synchronous::Names && dinode.kind == FileKind::Directory;
        if is_dirsync || (dinode.flags & flags::SYNC != 0 && !mutant!(SynchronousFlagIgnored)) {
            self.journal.sync_inode(dinode.ino).await
        } else {
            Ok(())
        }
    }

    /// # Errors
    /// `ReadOnly` on a read-only mount, `Withdrawn`.
    pub(crate) fn check_writable(&self) -> Result<(), FsError> {
        self.disk.health.check()?;
        if self.is_read_only() { Err(FsError::ReadOnly) } else { Ok(()) }
    }

    /// Whether this node or a peer has frozen the volume.
    #[must_use]
    pub(crate) fn is_frozen(&self) -> bool {
        self.gate.is_closed() || *self.frozen_elsewhere.borrow()
    }

    /// Whether the volume is currently read-only. A remount can change that, unless the volume was first mounted
    /// read-only.
    #[must_use]
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    /// The attributes that `stat` returns for an inode.
    #[must_use]
    pub(crate) fn attr(&self, dinode: &Dinode) -> Attr {
        self.ctime_reported_ms.fetch_max(dinode.ctime.as_ms(), Ordering::SeqCst);
        if dinode.flags & flags::TRUNC_IN_PROG != 0 && !self.is_read_only() {
            self.refs.note_truncating(dinode.ino, dinode.blocks);
        }
        let sectors_per_block = self.block_size().bytes_u64() / 512;
        Attr {
            ino: dinode.ino,
            generation: dinode.generation,
            kind: dinode.kind,
            permissions: dinode.permissions,
            nlink: dinode.nlink,
            uid: dinode.uid,
            gid: dinode.gid,
            rdev: dinode.rdev,
            size_bytes: dinode.size,
            sectors: dinode.blocks.saturating_mul(sectors_per_block),
            block_size_bytes: self.block_size().bytes_u32(),
            atime: dinode.atime,
            mtime: dinode.mtime,
            ctime: dinode.ctime,
            is_passing: false,
        }
    }

    /// The statfs counters, as this node knows them.
    #[must_use]
    pub(crate) fn counts(&self) -> StatfsDelta {
        // One statement, so that `statfs_master` stays locked while the local changes are read.
        let (master, local) = (*self.statfs_master.lock(), self.journal.local());
        master.plus(local)
    }

    /// If `error` is `Contended`, waits until that glock is available, so that the operation can restart. The caller
    /// has no resource group locked.
    ///
    /// # Errors
    /// `error` if it is not `Contended`; errors of the lock service.
    pub(crate) async fn wait_for_lock(&self, error: FsError) -> Result<(), FsError> {
        let FsError::Contended { lock } = error else { return Err(error) };
        tracing::debug!(%lock, reason = "a try-lock has failed", "operation restarts");
        if lock == QUOTAS_WITH_TIMEOUT {
            drop(Box::pin(self.quotas.lock_with_timeout(&self.env, &self.glocks)).await?);
        } else {
            self.glocks.until_free(lock).await?;
        }
        restart::note(lock);
        Ok(())
    }

    /// Runs `operation`. Whenever it ends with `Contended`, waits for that glock and runs it again.
    pub(crate) async fn restart_if_contended<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        restart::remembering(pin!(async {
            loop {
                match operation().await {
                    Err(error) => self.wait_for_lock(error).await?,
                    done => return done,
                }
            }
        }))
        .await
    }

    /// Whether `error` may come from reading an inode that a peer has just freed. The caller then repeats its lookup.
    /// `attempt` counts the earlier repetitions, of which only a few are allowed.
    #[must_use]
    pub(crate) fn may_have_raced(&self, error: &FsError, attempt: u32) -> bool {
        self.glocks.is_shared() && attempt < RACES_MAX && matches!(error, FsError::Stale | FsError::Corrupt { .. })
    }
}

/// Increments the link count.
///
/// # Errors
/// `TooManyLinks`.
pub(crate) fn one_more_link(dinode: &mut Dinode) -> Result<(), FsError> {
    dinode.nlink = dinode.nlink.checked_add(1).ok_or(FsError::TooManyLinks)?;
    Ok(())
}

/// Decrements the link count.
///
/// # Errors
/// `DinodeLinks` if it is zero.
pub(crate) fn one_link_less(dinode: &mut Dinode) -> Result<(), FsError> {
    let nlink = dinode.nlink;
    dinode.nlink = nlink.checked_sub(1).ok_or(CorruptKind::DinodeLinks { nlink }.at(dinode.ino.addr()))?;
    Ok(())
}

/// Sets mtime and ctime to `now`.
pub(crate) const fn touch(dinode: &mut Dinode, now: Timestamp) {
    dinode.mtime = now;
    dinode.ctime = now;
}
