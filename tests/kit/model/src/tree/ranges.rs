//! Operations on ranges of files: fallocate and copy_file_range.

use std::sync::Arc;

use super::{Surface, Tree};
use crate::access::{READ, WRITE};
use crate::errno::{EINVAL, Errno};
use crate::op::{Allocation, Answer, Outcome, Position, Target, User};

impl Tree {
    pub(super) fn allocate(&mut self, user: &User, target: &Target, how: Allocation, at: u64, len: u64) -> Outcome {
        let id = self.regular(user, target, WRITE, false)?;
        if len == 0 {
            return Err(EINVAL);
        }
        // Plain allocation does not change the content, so an append-only file allows it.
        if matches!(how, Allocation::Blocks { .. }) {
            self.check_not_immutable(id)?;
        } else {
            self.check_changeable(id)?;
        }
        self.check_privileges(user, id)?;
        let (start, end) = (at as usize, (at + len) as usize);
        let content = Arc::make_mut(&mut self.prepare_write(user, id).content);
        let size = content.len();
        if let Allocation::Zeroes { .. } | Allocation::Hole = how
            && start < size
        {
            content[start..end.min(size)].fill(0);
        }
        if let Allocation::Blocks { keep_size: false } | Allocation::Zeroes { keep_size: false } = how {
            content.resize(size.max(end), 0);
        }
        Ok(Answer::Done)
    }

    /// Makes the checks of a copy in the order of the real implementation, and returns the number of bytes to copy.
    fn check_copy(&self, user: &User, from: &Position, to: &Position, len: u64) -> Result<u64, Errno> {
        let source = self.regular(user, &from.target, READ, false)?;
        let target = self.regular(user, &to.target, WRITE, false)?;
        let size = self.inode(source).content.len() as u64;
        let len = len.min(size.saturating_sub(from.at));
        let overlaps = source == target && len > 0 && from.at < to.at + len && to.at < from.at + len;
        match self.surface {
            Surface::Kernel { knows_flags: true, .. } => {
                self.check_not_immutable(target)?;
                if overlaps { Err(EINVAL) } else { Ok(len) }
            }
            _ if len == 0 => Ok(0),
            Surface::Kernel { .. } if overlaps => Err(EINVAL),
            _ => {
                self.check_changeable(target)?;
                if overlaps { Err(EINVAL) } else { Ok(len) }
            }
        }
    }

    pub(super) fn copy(&mut self, user: &User, from: &Position, to: &Position, len: u64) -> Outcome {
        let len = self.check_copy(user, from, to, len)? as usize;
        if len > 0 {
            let (source, target) = (self.find(&from.target)?, self.find(&to.target)?);
            let (start, at) = (from.at as usize, to.at as usize);
            let piece = self.inode(source).content[start..start + len].to_vec();
            let content = Arc::make_mut(&mut self.prepare_write(user, target).content);
            content.resize(content.len().max(at + len), 0);
            content[at..at + len].copy_from_slice(&piece);
        }
        Ok(Answer::Wrote(len))
    }
}
