//! Provides the operations on extended attributes.

use super::{Fs, OpFuture};
use crate::ops;
use crate::types::fast::boxed;
use crate::types::{Caller, InodeNo, SetXattr};
use crate::watch::changes::Part;

impl Fs {
    /// The value of an attribute. `name` includes the namespace prefix.
    ///
    /// # Errors
    /// As [`ops::xattrs::getxattr`].
    pub fn getxattr<'a>(&'a self, ino: InodeNo, name: &'a [u8]) -> OpFuture<'a, Vec<u8>> {
        boxed(move || async move {
            if let Some(shipped) = self.try_shipping(ino, || self.ship_getxattr(ino, name)).await {
                return self.checked(shipped).await;
            }
            self.checked(ops::xattrs::getxattr(&self.volume, ino, name).await).await
        })
    }

    /// The attribute names that the caller may see, each terminated by a NUL.
    ///
    /// # Errors
    /// As [`ops::xattrs::listxattr`].
    pub fn listxattr(&self, ino: InodeNo, caller: Caller) -> OpFuture<'_, Vec<u8>> {
        boxed(move || async move { self.checked(ops::xattrs::listxattr(&self.volume, ino, caller).await).await })
    }

    /// Sets an attribute atomically, even if it replaces a value.
    ///
    /// # Errors
    /// As [`ops::xattrs::setxattr`].
    pub fn setxattr<'a>(
        &'a self,
        ino: InodeNo,
        name: &'a [u8],
        value: &'a [u8],
        how: &'a SetXattr,
        caller: Caller,
    ) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(ino, Part::ATTRIBUTES)]).await?;
            let result =
                self.with_space_retry(|| ops::xattrs::setxattr(&self.volume, ino, name, value, how, caller)).await;
            self.checked(result).await
        })
    }

    /// Removes an attribute.
    ///
    /// # Errors
    /// As [`ops::xattrs::removexattr`].
    pub fn removexattr<'a>(&'a self, ino: InodeNo, name: &'a [u8]) -> OpFuture<'a, ()> {
        boxed(move || async move {
            let _changing = self.begin_change([(ino, Part::ATTRIBUTES)]).await?;
            self.run_change(|| ops::xattrs::removexattr(&self.volume, ino, name)).await
        })
    }
}
