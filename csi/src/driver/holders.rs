//! Enforces access modes: each target path of an exclusive volume holds a directory lock in the daemon.
//!
//! A symbolic link on the host records the target before it gets the lock. The lock is released when the target's
//! directory is gone and no call is about to create it. That covers failed calls, a killed plugin and an absent daemon
//! alike. A missing mount is not a sufficient sign, because a shutdown unmounts the targets of running containers.

use std::collections::HashMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use control::Command;
use mounts::client::ControlError;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use tonic::Status;

use super::capability::Access;
use super::pool::{OrStatus, Pool, ignore};
use crate::status;

pub(super) struct Holders {
    pool: Arc<Pool>,
    links: PathBuf,
    /// The publish calls in progress, by holder. This mutex is held while the daemon unlocks a directory.
    calls: Mutex<HashMap<u64, Weak<()>>>,
}

/// Held by a publish call. It keeps the lock of a target that does not exist yet from being released.
pub(super) type PublishGuard = Arc<()>;

fn holder_of(target: &Path) -> u64 {
    let hash = blake3::hash(target.as_os_str().as_encoded_bytes());
    u64::from_le_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
}

impl Holders {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self { links: pool.point.with_added_extension("holders"), pool, calls: Mutex::default() }
    }

    /// Locks the volume, if `access` is exclusive. Blocks.
    pub(super) fn lock(&self, volume: &OwnedFd, target: &Path, access: Access) -> tonic::Result<Option<PublishGuard>> {
        if !access.excludes_nodes() {
            return Ok(None);
        }
        let holder = holder_of(target);
        let mut calls = self.calls.lock();
        let call = calls.get(&holder).and_then(Weak::upgrade).unwrap_or_default();
        calls.insert(holder, Arc::downgrade(&call));
        drop(calls);
        fs::create_dir_all(&self.links).or_status("record the target path")?;
        ignore(Errno::EXIST, rustix::fs::symlink(target, self.link(target))).or_status("record the target path")?;
        let inode = rustix::fs::fstat(volume).or_status("open the volume")?.st_ino;
        let is_single_node = access.excludes_pods();
        match self.pool.daemon()?.call(Command::LockDirectory { inode, holder, is_single_node }) {
            Ok(_) => Ok(Some(call)),
            Err(ControlError::Refused { errno: libc::EBUSY, message }) => Err(Status::failed_precondition(format!(
                "the volume's access mode admits one {}, and {message}; it is free once that pod has ended or its node \
                 is fenced. A Deployment needs the strategy Recreate{}",
                if is_single_node { "pod" } else { "writing node" },
                if is_single_node { "" } else { "; a reader needs 'readOnly: true' beside its claimName" }
            ))),
            Err(error) => Err(Status::unavailable(format!("cannot lock the volume: {error}"))),
        }
    }

    fn link(&self, target: &Path) -> PathBuf {
        self.links.join(holder_of(target).to_string())
    }

    /// Releases the lock of a target that is gone. Blocks for a few seconds at most. After a failure, the next call
    /// tries again.
    pub(super) fn release(&self, target: &Path) {
        let holder = holder_of(target);
        let mut calls = self.calls.lock();
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW;
        // The checks must come in this order, because a publish call creates its target before it ends.
        if calls.get(&holder).is_some_and(|call| call.strong_count() > 0)
            || rustix::fs::statx(CWD, target, flags, StatxFlags::empty()).err() != Some(Errno::NOENT)
            || !self.link(target).is_symlink()
        {
            return;
        }
        let daemon = status::daemon(&self.pool.point);
        if daemon.is_some_and(|daemon| daemon.call(Command::UnlockDirectory { holder }).is_ok()) {
            calls.remove(&holder);
            fs::remove_file(self.link(target)).ok();
        }
    }

    pub(super) fn release_all(&self) {
        let links = fs::read_dir(&self.links).into_iter().flatten().flatten();
        for target in links.filter_map(|link| link.path().read_link().ok()) {
            self.release(&target);
        }
    }
}
