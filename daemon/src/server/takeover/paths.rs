//! Finds the paths of the inodes that a daemon has inherited, for status reports.
//!
//! A daemon learns paths from lookups. The kernel does not look up a file again whose dentry has a long timeout; the
//! ledger has those dentries. Nor does it look up an open file or a working directory; `/proc` has their paths.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Weak};

use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::FuseNodeId;
use fuse_mount::coherence::KernelCache;
use mounts::mountinfo::{self, FsId, Mount};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use support::proc;

/// Bounds the memory for the paths of open files, to about 10 MiB with usual lengths.
const OPEN_FILES_MAX: usize = 100_000;

/// Records the paths in `fs`, which is mounted with the device number `mount`.
pub(in super::super) fn restore(fs: &Arc<Fs>, cache: &KernelCache, mount: FsId) {
    let inode = |node: FuseNodeId| if node == FuseNodeId::ROOT { Some(fs.root()) } else { InodeNo::new(node.0) };
    for dentry in cache.stored_dentries() {
        let target = dentry.target().and_then(|(node, _)| inode(node));
        if let (Some(target), Some(parent)) = (target, inode(dentry.parent())) {
            fs.inherit_path(target, parent, &dentry.name());
        }
    }
    let fs = Arc::downgrade(fs);
    // A host with thousands of processes takes seconds, for which no program must wait.
    if let Err(error) = std::thread::Builder::new().name("paths".to_owned()).spawn(move || scan(&fs, mount)) {
        tracing::warn!(%error, "cannot start a thread; status shows the open files by their inode numbers");
    }
}

fn scan(fs: &Weak<Fs>, mount: FsId) {
    let mut views = HashMap::new();
    let mut count = 0;
    for pid in proc::pids().unwrap_or_default() {
        let Ok(namespace) = proc::namespace(pid, "mnt") else { continue };
        let views = views.entry(namespace).or_insert_with(|| views_of(pid, mount));
        if views.is_empty() {
            continue;
        }
        for link in proc::open_files(pid).unwrap_or_default().into_iter().chain([proc::path(pid, "cwd")]) {
            let Some((ino, path)) = identify(&link, views, mount) else { continue };
            let Some(fs) = fs.upgrade().filter(|_| count < OPEN_FILES_MAX) else { return };
            fs.inherit_path(ino, fs.root(), &path);
            count += 1;
        }
    }
}

/// The mounts of the volume that a process sees, the innermost first.
fn views_of(pid: u32, mount: FsId) -> Vec<Mount> {
    let mut views = mountinfo::of_process(pid).unwrap_or_default();
    views.retain(|view| view.fs == mount);
    views.sort_by_key(|view| std::cmp::Reverse(view.point.components().count()));
    views
}

/// The inode behind a link of `/proc`, and its path relative to the root of the volume. `None`: it is not on the volume.
fn identify(link: &Path, views: &[Mount], mount: FsId) -> Option<(InodeNo, Vec<u8>)> {
    let seen = link.read_link().ok()?;
    let path = views.iter().find_map(|view| Some(view.root.join(seen.strip_prefix(&view.point).ok()?)))?;
    // With these arguments, the kernel sends no FUSE request.
    let stat =
        rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT, StatxFlags::empty()).ok()?;
    if (FsId { major: stat.stx_dev_major, minor: stat.stx_dev_minor }) != mount {
        return None;
    }
    let path = path.strip_prefix("/").ok()?.as_os_str().as_bytes();
    // The kernel also appends this to a file that exists, once its dentry has been invalidated.
    Some((InodeNo::new(stat.stx_ino)?, path.strip_suffix(b" (deleted)").unwrap_or(path).to_vec()))
}
