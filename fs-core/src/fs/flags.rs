//! Provides the operations on inode flags and on the volume's label.

use super::{Fs, OpFuture};
use crate::ops;
use crate::types::{Caller, Capabilities, InodeFlags, InodeNo};

impl Fs {
    /// The flags of a file or directory, as chattr(1) sets them.
    ///
    /// # Errors
    /// As [`ops::flags::get`].
    pub fn flags(&self, ino: InodeNo) -> OpFuture<'_, InodeFlags> {
        Box::pin(async move { self.checked(ops::flags::get(&self.volume, ino).await).await })
    }

    /// Sets each flag in the mask `within` to its value in `wanted`.
    ///
    /// # Errors
    /// As [`ops::flags::set`].
    pub fn set_flags(
        &self,
        ino: InodeNo,
        wanted: InodeFlags,
        within: InodeFlags,
        caller: Caller,
        capabilities: Capabilities,
    ) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.run_change(|| ops::flags::set(&self.volume, ino, wanted, within, caller, capabilities)).await
        })
    }

    /// The volume's label; may be empty.
    ///
    /// # Errors
    /// As [`ops::label::get`].
    pub fn label(&self) -> OpFuture<'_, String> {
        Box::pin(async move { self.checked(ops::label::get(&self.volume).await).await })
    }

    /// # Errors
    /// As [`ops::label::set`].
    pub fn set_label<'a>(&'a self, label: &'a [u8], capabilities: Capabilities) -> OpFuture<'a, ()> {
        Box::pin(async move { self.run_change(|| ops::label::set(&self.volume, label, capabilities)).await })
    }
}
