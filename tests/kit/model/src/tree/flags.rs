//! Inode flags: the permission to set them, and the order in which they are checked.
//!
//! An in-kernel filesystem exposes its flags to the VFS, which checks them before the permissions. With FUSE the kernel
//! knows no flags, so the filesystem enforces them after all of the kernel's own checks. The order decides the errno of
//! a call that both a flag and another check forbid.

use super::{Id, Surface, Tree};
use crate::access::{self, READ};
use crate::errno::{EINVAL, EOPNOTSUPP, EPERM, Errno};
use crate::flags::Flags;
use crate::op::{Answer, Kind, Outcome, Path, User};

impl Tree {
    pub(super) const fn knows_flags(&self) -> bool {
        matches!(self.surface, Surface::Kernel { knows_flags: true, .. })
    }

    pub(super) fn check_not_immutable(&self, id: Id) -> Result<(), Errno> {
        self.inode(id).flags.check_not_immutable()
    }

    pub(super) fn check_changeable(&self, id: Id) -> Result<(), Errno> {
        self.inode(id).flags.check_changeable()
    }

    pub(super) fn set_flags(&mut self, user: &User, path: &Path, flags: Flags) -> Outcome {
        let id = self.resolve(user, path)?;
        let inode = self.inode(id);
        if !matches!(inode.kind, Kind::File | Kind::Directory) {
            return Err(EOPNOTSUPP);
        }
        self.check(user, id, READ)?;
        access::check_owner(user, inode)?;
        let changed = inode.flags.changed(flags);
        if changed.has(Flags::RESTRICTING) && !user.is_root() {
            return Err(EPERM);
        }
        if inode.kind == Kind::File && flags.has(Flags::TOP_DIR) {
            return Err(if self.knows_flags() { EOPNOTSUPP } else { EINVAL });
        }
        // No other flag of an inode may change while it stays immutable.
        if inode.flags.and(flags).has(Flags::IMMUTABLE) && changed != Flags::default() {
            return Err(EPERM);
        }
        if changed != Flags::default() {
            self.edit(id).flags = flags;
        }
        Ok(Answer::Done)
    }
}
