//! What all operations of a mounted volume share.

pub(crate) mod groups;
pub(crate) mod patience;
pub(crate) mod searched;
pub(crate) mod walks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use self::{patience::Patience, searched::Searched, walks::Walks};
use crate::age::Age;
use crate::alloc::rgrps::Rgrps;
use crate::alloc::trim::Quiet;
use crate::atime;
use crate::cache::{Cache, Since};
use crate::dir::CookieKey;
use crate::disk::Disk;
use crate::env::Env;
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::dinode::{Dinode, flags};
use crate::format::log::StatfsDelta;
use crate::format::superblock::Superblock;
use crate::gate::Gate;
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::inode::refs::Refs;
use crate::journal::log::Journal;
use crate::journal::owner::{Owner, OwnerKind};
use crate::patterns::Job;
use crate::quota::state::{BRIEFLY, Quotas};
use crate::stats::Stats;
use crate::types::options::{MountOptions, Synchronous};
use crate::types::{Attr, FileKind, InodeNo, Timestamp};

/// How often an operation looks again, before it believes that the volume is damaged.
const RACES_MAX: u32 = 5;

/// A mounted volume.
pub struct Volume {
    /// The device in blocks.
    pub disk: Arc<Disk>,
    /// Blocks in memory.
    pub cache: Arc<Cache>,
    /// Locks.
    pub glocks: Arc<Glocks>,
    /// Allocation.
    pub rgrps: Arc<Rgrps>,
    /// The node's log.
    pub journal: Journal,
    /// Time.
    pub env: Arc<dyn Env>,
    /// With others that may be freeing something, when the volume is full.
    pub patience: Patience,
    /// Who goes through directories.
    pub walks: Walks,
    /// The superblock.
    pub superblock: Superblock,
    /// How it was mounted.
    pub options: MountOptions,
    /// Nothing is written any more, or not now: see [`Volume::is_read_only`].
    pub read_only: AtomicBool,
    /// When reads change times of last access, now.
    pub access_times: atime::Current,
    /// What every change passes.
    pub gate: Gate,
    /// Inodes that somebody outside holds on to.
    pub refs: Refs,
    /// Makes directory cookies.
    pub cookies: CookieKey,
    /// The index of resource groups.
    pub rindex: InodeNo,
    /// Since when this node had the lock of the index when it read that.
    pub groups_known: Mutex<Option<Age>>,
    /// The statfs file: its inode, and its content as of the last fold. What this node has changed since is the
    /// journal's.
    pub statfs_file: InodeNo,
    /// See `statfs_file`.
    pub statfs_master: Mutex<StatfsDelta>,
    /// What users and groups have, and may have.
    pub quotas: Quotas,
    /// The label. The superblock above has the one with which the volume was mounted.
    pub label: Mutex<String>,
    /// Held by whoever changes the label.
    pub labelling: tokio::sync::Mutex<()>,
    /// Between whoever has free blocks out of reach to discard them, and whoever finds no space and looks again.
    pub trimming: Quiet,
    /// How often a change of content has taken setuid or setgid away.
    pub privileges_dropped: AtomicU64,
    /// Held by whoever frees inodes without names.
    pub deleting: tokio::sync::Mutex<()>,
    /// Inodes without names have to be searched for, as a crash may have left some; and what follows.
    pub survey_due: tokio::sync::Mutex<Option<Searched>>,
    /// Held by whoever makes the volume clean: unmounting, or stopping changes.
    pub settling: tokio::sync::Mutex<()>,
    /// Another node has stopped all changes.
    pub frozen_elsewhere: watch::Sender<bool>,
    /// Journals whose nodes this one has stopped.
    pub frozen_journals: Mutex<u32>,
    /// Rung when another node has got the lock of this one.
    pub asked: tokio::sync::Notify,
}

impl Volume {
    /// Block size.
    #[must_use]
    pub fn block_size(&self) -> BlockSize {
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

    /// Blocks that the lock of `ino` covers, which is held.
    #[must_use]
    pub fn blocks(&self, ino: InodeNo) -> Since<'_> {
        let lock = if self.quotas.is_file(ino) { Name::QUOTAS } else { Name::inode(ino) };
        self.cache.since(self.glocks.since(lock)).of(ino)
    }

    /// The lock that covers `ino`, as the log names it.
    #[must_use]
    pub fn owner(&self, ino: InodeNo) -> Owner {
        if self.quotas.is_file(ino) { Owner::QUOTAS } else { Owner::new(OwnerKind::INODE, ino.addr()) }
    }

    /// The committed dinode of `ino`. Its lock is held.
    ///
    /// # Errors
    /// `Corrupt`; errors of reading.
    pub async fn dinode(&self, ino: InodeNo) -> Result<Dinode, FsError> {
        // Nobody has a name for it but on a damaged volume, and would wait for himself.
        if ino == self.rindex {
            return Err(FsError::Stale);
        }
        // Where it leads to may be younger than what this node knows.
        groups::look(self).await?;
        self.blocks(ino).dinode(ino).await
    }

    /// Locks an inode that somebody holds on to, or that a locked directory names, and reads it.
    ///
    /// # Errors
    /// `Corrupt`; errors of reading.
    pub async fn lock_inode(&self, ino: InodeNo, mode: Mode) -> Result<(GlockGuard<'_>, Dinode), FsError> {
        if mode == Mode::Exclusive {
            self.note_change(ino);
        }
        let guard = self.glocks.lock(Name::inode(ino), mode).await?;
        let dinode = self.dinode(ino).await?;
        Ok((guard, dinode))
    }

    /// An operation is about to lock `ino` exclusively.
    pub fn note_change(&self, ino: InodeNo) {
        if self.glocks.is_shared() && !self.glocks.has(Name::inode(ino), Mode::Exclusive) {
            self.walks.change(ino);
            let next = self.disk.patterns.listings.lock().change(ino, self.env.monotonic());
            if !next.is_empty() {
                self.disk.patterns.submit(Job::Upgrade(next));
            }
        }
    }

    /// What was done to the inode just now is durable on return, if it is one of those for which that is asked
    /// (chattr +S, or by the mount for directories): the content of a file, the names of a directory.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn settle(&self, dinode: &Dinode) -> Result<(), FsError> {
        let names = self.options.synchronous == Synchronous::Names && dinode.kind == FileKind::Directory;
        if names || (dinode.flags & flags::SYNC != 0 && !mutant!(SynchronousFlagIgnored)) {
            self.journal.sync_inode(dinode.ino).await
        } else {
            Ok(())
        }
    }

    /// # Errors
    /// `ReadOnly` on a read-only mount, `Withdrawn`.
    pub fn check_writable(&self) -> Result<(), FsError> {
        self.disk.health.check()?;
        if self.is_read_only() { Err(FsError::ReadOnly) } else { Ok(()) }
    }

    /// Whether changes wait for a thaw, on whatever node.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.gate.is_closed() || *self.frozen_elsewhere.borrow()
    }

    /// Whether it is mounted read-only now: that can change while it is mounted, if it was not so from the start.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    /// What `stat` says of an inode.
    #[must_use]
    pub fn attr(&self, dinode: &Dinode) -> Attr {
        self.disk.ctime_reported_ms.fetch_max(dinode.ctime.as_ms(), Ordering::SeqCst);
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

    /// The volume's counters, as this node knows them.
    #[must_use]
    pub fn counts(&self) -> StatfsDelta {
        let (master, local) = (*self.statfs_master.lock(), self.journal.local());
        master.plus(local)
    }

    /// Ok: another node was in the way, and is not any more, so the operation that has ended with `error` can begin again. The caller
    /// has no resource group locked.
    ///
    /// # Errors
    /// `error`, if it is another one; what the lock service says.
    pub async fn wait_for_lock(&self, error: FsError) -> Result<(), FsError> {
        let FsError::Contended { lock } = error else { return Err(error) };
        if lock == BRIEFLY {
            Box::pin(self.quotas.wait_briefly(&self.env, &self.glocks)).await
        } else {
            self.glocks.until_free(lock).await
        }
    }

    /// Whether `error` may come from looking at an inode that another node has just freed: then whoever found its name has to look
    /// again, a few times at most.
    #[must_use]
    pub fn may_have_raced(&self, error: &FsError, attempt: u32) -> bool {
        self.glocks.is_shared() && attempt < RACES_MAX && matches!(error, FsError::Stale | FsError::Corrupt { .. })
    }
}

/// # Errors
/// `TooManyLinks`.
pub fn one_more_link(dinode: &mut Dinode) -> Result<(), FsError> {
    dinode.nlink = dinode.nlink.checked_add(1).ok_or(FsError::TooManyLinks)?;
    Ok(())
}

/// # Errors
/// `DinodeLinks` when there is none to take away.
pub fn one_link_less(dinode: &mut Dinode) -> Result<(), FsError> {
    let nlink = dinode.nlink;
    dinode.nlink = nlink.checked_sub(1).ok_or(CorruptKind::DinodeLinks { nlink }.at(dinode.ino.addr()))?;
    Ok(())
}

/// The inode and its content changed at `now`.
pub const fn touch(dinode: &mut Dinode, now: Timestamp) {
    dinode.mtime = now;
    dinode.ctime = now;
}
