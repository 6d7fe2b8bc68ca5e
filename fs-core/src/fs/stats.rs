//! Reports the statistics of a mounted volume. None of these calls waits for a glock.

use std::time::Duration;

use super::Fs;
use crate::disk::unreadable::UnreadableBlock;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode, Name};
use crate::stats::{ContendedLock, PeerStats, Stats};

/// How long a peer may take to send its statistics.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

impl Fs {
    /// The counters of this node.
    pub fn stats(&self) -> Stats {
        self.volume.stats()
    }

    /// The blocks whose last read on this node failed, by address. A block leaves the list when this node reads,
    /// overwrites or frees it. The list has at most
    /// [`UNREADABLE_BLOCKS_MAX`](crate::disk::unreadable::UNREADABLE_BLOCKS_MAX).
    pub fn unreadable_blocks(&self) -> Vec<UnreadableBlock> {
        self.volume.disk.unreadable.list()
    }

    /// The number of failed reads since the mount. It never decreases.
    pub fn read_errors(&self) -> u64 {
        self.volume.disk.unreadable.total()
    }

    /// Empties [`Fs::unreadable_blocks`].
    pub fn clear_unreadable_blocks(&self) {
        self.volume.disk.unreadable.clear();
    }

    /// Up to `count` of the glocks that `filter` accepts, the most contended first.
    pub fn contended_locks(&self, count: usize, filter: impl Fn(Name) -> bool) -> Vec<ContendedLock> {
        self.volume.glocks.contention().top(count, filter)
    }

    /// The path below the root by which this node last reached the inode of a glock. It starts with `...` if an
    /// ancestor is unknown. Only shared mounts record paths.
    pub fn path_of_lock(&self, name: Name) -> Option<Vec<u8>> {
        self.volume.glocks.contention().path(name)
    }

    /// The glock of the statfs file, which has no path.
    pub const fn statfs_lock(&self) -> Name {
        Name::inode(self.volume.statfs_file)
    }

    /// Names the system file of a glock for reports, if it is one that nodes take turns with. It has no path.
    pub fn system_file_of_lock(&self, name: Name) -> Option<&'static str> {
        let volume = &self.volume;
        let files = [
            (Some(volume.statfs_file), "statfs file"),
            (volume.quotas.file, "quota file"),
            (Some(volume.rindex), "resource group index"),
            (Some(volume.superblock.master), "master directory"),
        ];
        let (_, title) = files.into_iter().find(|(ino, _)| ino.map(Name::inode) == Some(name))?;
        Some(title)
    }

    /// The mode in which this node holds a glock.
    pub fn lock_mode(&self, name: Name) -> Mode {
        let held = [Mode::Exclusive, Mode::Shared].into_iter().find(|mode| self.volume.glocks.has(name, *mode));
        held.unwrap_or(Mode::Unlocked)
    }

    /// The names of the peers that hold a glock; empty if that cannot be determined promptly.
    pub async fn lock_holders(&self, name: Name) -> Vec<String> {
        self.volume.glocks.service.holder_names(name).await
    }

    /// The statistics of the peer that uses journal `jid`; `None` if its release is too old or it does not reply
    /// promptly.
    pub async fn peer_stats(&self, jid: u32) -> Option<PeerStats> {
        let reply =
            with_lock_timeout(&self.volume.env, PEER_TIMEOUT, self.volume.glocks.glimpse(Name::journal(jid))).await;
        PeerStats::decode(&reply.ok()???)
    }
}
