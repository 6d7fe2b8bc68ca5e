//! Holds the atime policy of a mount, which a remount can change.

use parking_lot::Mutex;

pub use crate::types::options::AtimePolicy;

/// The atime policies for files and for directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessTimes {
    /// The policy for all inodes except directories.
    pub files: AtimePolicy,
    /// The policy for directories: that of files, or `Noatime` with `nodiratime`.
    pub directories: AtimePolicy,
}

impl AccessTimes {
    /// Uses `policy` for all inodes, except for directories if `nodiratime` is set.
    #[must_use]
    pub const fn new(policy: AtimePolicy, nodiratime: bool) -> Self {
        Self { files: policy, directories: if nodiratime { AtimePolicy::Noatime } else { policy } }
    }
}

/// Whether a read counts as an access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Atime {
    /// The mount's policy decides.
    Update,
    /// `O_NOATIME`.
    Keep,
}

/// The [`AccessTimes`] in effect, which can be changed while operations read them.
#[derive(Debug)]
pub struct Current(Mutex<AccessTimes>);

impl Current {
    /// Starts with `times`.
    #[must_use]
    pub(crate) const fn new(times: AccessTimes) -> Self {
        Self(Mutex::new(times))
    }

    /// Changes the policies for every read that begins later.
    pub fn set(&self, times: AccessTimes) {
        *self.0.lock() = times;
    }

    /// The policy in effect for an inode.
    #[must_use]
    pub(crate) fn policy(&self, is_directory: bool) -> AtimePolicy {
        let times = self.0.lock();
        if is_directory { times.directories } else { times.files }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_returns_the_last_setting() {
        let policies = [AtimePolicy::Relatime, AtimePolicy::Noatime, AtimePolicy::Strictatime];
        let current = Current::new(AccessTimes::new(AtimePolicy::Relatime, false));
        for policy in policies {
            current.set(AccessTimes::new(policy, false));
            assert_eq!([current.policy(false), current.policy(true)], [policy; 2]);
            current.set(AccessTimes::new(policy, true));
            assert_eq!([current.policy(false), current.policy(true)], [policy, AtimePolicy::Noatime]);
        }
    }
}
