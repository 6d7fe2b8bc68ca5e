//! Provides the operations for a host that caches dentries and pages under this node's glocks.

use futures_util::future::BoxFuture;

use super::{Fs, OpFuture, ReadData};
use crate::glock::service::Name;
use crate::ops;
use crate::ops::data::ReadKind;
use crate::types::InodeNo;
use crate::types::fast::boxed;
use crate::volume::atime::{Atime, AtimePolicy};

impl Fs {
    /// Looks up all of `names` in `dir` atomically. It takes no reference, and no glock but that of `dir`.
    pub fn links<'a>(&'a self, dir: InodeNo, names: &'a [&'a [u8]]) -> OpFuture<'a, Vec<Option<crate::dir::Link>>> {
        Box::pin(async move {
            if let Some(shipped) = self.try_shipping(dir, || self.ship_links(dir, names)).await {
                return self.checked(shipped).await;
            }
            self.checked(ops::lookup::links(&self.volume, dir, names).await).await
        })
    }

    /// Until the result is dropped, the minimum hold time of the inode's glock treats this node as busy with it.
    #[must_use]
    pub fn extend_turn(&self, ino: InodeNo) -> impl Send + '_ {
        self.volume.glocks.extend_turn(Name::inode(ino))
    }

    /// Announces that a process is about to read and then change the inode, so that the node requests its glock once.
    pub fn announce_change(&self, ino: InodeNo) {
        self.volume.glocks.announce_change(Name::inode(ino));
    }

    /// Whether a peer is just taking the inode's glock.
    #[must_use]
    pub fn is_turn_ending(&self, ino: InodeNo) -> bool {
        self.volume.glocks.is_turn_ending(Name::inode(ino))
    }

    /// Announces that a writable mapping has had a page fault in that time, so that the node's next turn is longer.
    pub fn announce_fault(&self, ino: InodeNo) {
        self.volume.glocks.note_fault(Name::inode(ino));
    }

    /// Announces that a peer has got a file lock of the inode from this node, and so is about to request its glock.
    pub fn expect_request(&self, ino: InodeNo) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A freeze or an unmount writes everything back, and waits for the permit.
            let Some(_permit) = self.volume.gate.try_pass().filter(|_| !*self.stopped.borrow()) else { return };
            if let Err(error) = crate::peers::inode::write_back_early(&self.volume, ino).await {
                self.volume.disk.health.withdraw(&error);
            }
        })
    }

    /// As [`Fs::read`], for another kind of reader, or one that may keep the access time.
    pub fn read_with(
        &self,
        ino: InodeNo,
        offset: u64,
        len: u32,
        kind: ReadKind,
        atime: Atime,
    ) -> OpFuture<'_, ReadData> {
        boxed(move || async move {
            if kind == ReadKind::Uncached
                && let Some(shipped) = self.try_shipping(ino, || self.ship_read(ino, offset, len)).await
            {
                return self.checked(shipped).await;
            }
            let data = ops::data::read(&self.volume, ino, offset, len, kind, atime).await;
            self.checked(data).await
        })
    }

    /// Whether every read of a file or directory must update its access time, so that no cache may serve it.
    #[must_use]
    pub fn records_each_access(&self, is_directory: bool) -> bool {
        !self.volume.is_read_only() && self.volume.access_times.policy(is_directory) == AtimePolicy::Strictatime
    }

    /// Returns when the volume is not frozen, or the caller is interrupted.
    pub async fn until_thawed(&self) {
        if self.volume.gate.try_pass().is_none() {
            drop(self.volume.gate.pass().await);
        }
    }

    /// Updates the file's access time as a read would. Returns whether the time may have changed.
    ///
    /// # Errors
    /// As [`ops::data::access`].
    pub fn access(&self, ino: InodeNo) -> OpFuture<'_, bool> {
        boxed(move || async move { self.checked(ops::data::access(&self.volume, ino).await).await })
    }
}
