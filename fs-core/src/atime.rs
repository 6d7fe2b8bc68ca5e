//! When reading changes the time of last access: what a mount asks for, which can change while it is mounted.

use std::sync::atomic::{AtomicU8, Ordering};

pub use crate::types::options::AtimePolicy;

/// What reads of files, and of directories, do to their times of last access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessTimes {
    /// Of everything but directories.
    pub files: AtimePolicy,
    /// Of directories: as files, or never (`nodiratime`).
    pub directories: AtimePolicy,
}

impl AccessTimes {
    /// `policy` for all that is read, directories left out if they shall be.
    #[must_use]
    pub const fn new(policy: AtimePolicy, nodiratime: bool) -> Self {
        Self { files: policy, directories: if nodiratime { AtimePolicy::Noatime } else { policy } }
    }
}

/// The same, to be changed while others read it.
#[derive(Debug)]
pub struct Current {
    files: AtomicU8,
    directories: AtomicU8,
}

impl Current {
    /// What holds at first.
    #[must_use]
    pub const fn new(times: AccessTimes) -> Self {
        Self { files: AtomicU8::new(number(times.files)), directories: AtomicU8::new(number(times.directories)) }
    }

    /// Holds for every read that begins later.
    pub fn set(&self, times: AccessTimes) {
        self.files.store(number(times.files), Ordering::Relaxed);
        self.directories.store(number(times.directories), Ordering::Relaxed);
    }

    /// What holds for an inode.
    #[must_use]
    pub fn policy(&self, is_directory: bool) -> AtimePolicy {
        let of = if is_directory { &self.directories } else { &self.files };
        match of.load(Ordering::Relaxed) {
            NOATIME => AtimePolicy::Noatime,
            STRICTATIME => AtimePolicy::Strictatime,
            _ => AtimePolicy::Relatime,
        }
    }
}

const RELATIME: u8 = 0;
const NOATIME: u8 = 1;
const STRICTATIME: u8 = 2;

const fn number(policy: AtimePolicy) -> u8 {
    match policy {
        AtimePolicy::Relatime => RELATIME,
        AtimePolicy::Noatime => NOATIME,
        AtimePolicy::Strictatime => STRICTATIME,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_set_is_what_holds() {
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
