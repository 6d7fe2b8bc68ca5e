//! Provides the operations on one inode's attributes, and on the host's references to it.

use super::{Fs, OpFuture};
use crate::ops;
use crate::types::fast::boxed;
use crate::types::{Attr, Caller, InodeNo, OpenFlags, SetAttr};
use crate::watch::changes::Part;

impl Fs {
    /// The inodes that the host has references to.
    #[must_use]
    pub fn known_inodes(&self) -> Vec<InodeNo> {
        self.volume.refs.all()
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
    /// As [`ops::glimpse::getattr`].
    pub fn getattr(&self, ino: InodeNo) -> OpFuture<'_, Attr> {
        boxed(move || async move {
            if let Some(shipped) = self.try_shipping(ino, || self.ship_getattr(ino)).await {
                return self.checked(shipped).await;
            }
            self.checked(ops::glimpse::getattr(&self.volume, ino).await).await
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
}
