//! Flags: who may set which, and when they are looked at.
//!
//! A filesystem of the kernel's own shows it its flags: it looks at them before permissions. Behind FUSE the kernel knows
//! none, so the filesystem refuses what they forbid, after all the kernel's own checks. Where nothing is checked before, that is
//! the only difference.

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
        if changed.has(Flags::HOLDING) && !user.is_root() {
            return Err(EPERM);
        }
        if inode.kind == Kind::File && flags.has(Flags::TOP_DIR) {
            return Err(if self.knows_flags() { EOPNOTSUPP } else { EINVAL });
        }
        // What is immutable and stays so does not change in anything else.
        if inode.flags.and(flags).has(Flags::IMMUTABLE) && changed != Flags::default() {
            return Err(EPERM);
        }
        if changed != Flags::default() {
            self.edit(id).flags = flags;
        }
        Ok(Answer::Done)
    }
}
