//! Provides the operations that list a directory.

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::types::fast::boxed;
use crate::types::{Attr, DirEntry, InodeNo};
use crate::volume::atime::Atime;
use crate::{ops, prefetch};

impl Fs {
    /// Notes that the calling thread has opened the directory `ino`. That is only a hint for lock prefetch.
    pub fn note_opendir(&self, ino: InodeNo) {
        prefetch::tree::on_opendir(&self.volume, ino);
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
        atime: Atime,
        emit: &'a mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            self.check_not_scratch(ino)?;
            let listed = match self.ship_readdir(ino, after, &mut |entry, _| emit(entry)).await {
                Ok(Some(after)) => ops::readdir::readdir(&self.volume, ino, after, atime, emit).await,
                shipped => shipped.map(drop),
            };
            self.checked(listed).await
        })
    }

    /// As [`Fs::readdir`], with attributes. Each entry that `emit` accepts gains one reference, except `.` and `..`.
    ///
    /// It omits attributes that a peer's change of the directory may have outdated. The last argument of `emit` is then
    /// false, the attributes are those of the directory, and the entry gains no reference.
    ///
    /// # Errors
    /// As [`ops::readdir::readdirplus`]. An error after the first entry is left to the next call, because the host must
    /// receive the entries to drop their references later. The exception is `Withdrawn`, after which references do not
    /// matter.
    pub fn readdirplus<'a>(
        &'a self,
        ino: InodeNo,
        after: u64,
        atime: Atime,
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
                Ok(Some(after)) => ops::readdir::readdirplus(&self.volume, ino, after, atime, &mut emit).await,
                shipped => shipped.map(drop),
            };
            match self.checked(listed).await {
                Err(error) if has_emitted && !matches!(error, FsError::Withdrawn) => {
                    tracing::debug!(%error, "readdir ended early");
                    Ok(())
                }
                listed => listed,
            }
        })
    }
}
