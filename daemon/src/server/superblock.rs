//! Creates the kernel's superblock for a mount, such that sync(2), syncfs(2) and umount(2) wait for the daemon.
//!
//! | Writable mount | Before Linux 6.18 | From Linux 6.18 |
//! | --- | --- | --- |
//! | block device, not held by another mount | `fuseblk` on a [served anchor](super::anchor) | `fuseblk` |
//! | held block device, image file | the same | `fuseblk` on an empty anchor |
//! | no anchor is available | the node commits each change | the same |
//! | `-o transport=fuser` | the node commits each change | as the default transport |
//!
//! From Linux 7.4, SYNCFS also reaches a mount of the type `fuse`. But umount(2) still waits only on `fuseblk`.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use block::claim::Claim;
use fs_core::fs::Fs;
use fuse::{Ended, Transport};
use mounts::mountinfo::{FsId, FsType};
use mounts::syscall::{self, Source};
use support::features;
use tokio::runtime::Handle;

use super::plan::{MountPaths, MountPlan};
use crate::error::DaemonError;
use crate::system::options::Options;
use crate::system::{anchor, leftover};

const NAMESPACE: &str = "/proc/self/ns/mnt";
/// How long umount(2) waits for a node to leave the cluster.
const UMOUNT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Mounts `fuse` on the target with a new superblock. [`make_sync_durable`] must follow.
pub(super) fn create(
    fuse: &OwnedFd,
    claim: &mut Claim,
    fs: &Fs,
    paths: &MountPaths,
    options: &Options,
) -> Result<FsType, DaemonError> {
    let device = &paths.device;
    let target = &paths.target;
    let source = |kind| Source { kind, device: &paths.source, block_bytes: fs.block_size_bytes() };
    let wants_syncfs = features::supports_syncfs();
    // NFS-Ganesha builds file handles from the UUID of the device behind `st_dev`, or else from `st_dev` itself, which
    // changes. It runs on mounts with `single` or `services`.
    let needs_uuid = options.single || options.runs_services;
    let warn = |error: std::io::Error| tracing::warn!(mount_point = %target.display(), %error, "cannot mount on a loop device");
    // The anchor's commit must wait for the writeback of mappings, and fuser hides the requests in flight.
    if !wants_syncfs && needs_sync(options) && options.transport == Transport::Native {
        let uuid = (needs_uuid && !device.is_file()).then(|| fs.uuid());
        match super::anchor::mount(fuse, source(FsType::FuseBlk), target, options, uuid) {
            Ok(()) => return Ok(FsType::FuseBlk),
            Err(error) => warn(error),
        }
    }
    let mut kind = FsType::Fuse;
    let wants_device = wants_syncfs || needs_uuid;
    // mount(2) would silently reuse a superblock that has this device number.
    if wants_device && !leftover::is_held(device) {
        match claim.lend_for(|| syscall::mount(fuse, source(FsType::FuseBlk), target, options.flags, &options.security))
        {
            Some(Ok(())) => kind = FsType::FuseBlk,
            Some(Err(error)) => {
                tracing::debug!(%error, "cannot mount the device as fuseblk");
                claim.keep_exclusive();
            }
            None => {}
        }
    }
    if wants_syncfs && kind == FsType::Fuse {
        match anchor::mount(fuse, source(FsType::FuseBlk), target, options) {
            Ok(()) => kind = FsType::FuseBlk,
            Err(error) => warn(error),
        }
    }
    if kind == FsType::Fuse {
        syscall::mount(fuse, source(kind), target, options.flags, &options.security)
            .map_err(|source| DaemonError::Refused { target: target.clone(), source })?;
    }
    Ok(kind)
}

fn needs_sync(options: &Options) -> bool {
    !options.fs.read_only && (features::supports_syncfs() || !mutant!(IgnoreSync))
}

/// Makes `fs` commit each change before its reply if sync(2) does not reach the daemon of the mount `id`, or as soon as
/// it no longer does. Must be called before the daemon serves a request.
pub(super) fn make_sync_durable(fs: &Arc<Fs>, id: FsId, kind: FsType, plan: &MountPlan<'_>, runtime: &Handle) {
    if !needs_sync(&plan.options) || kind == FsType::FuseBlk && features::supports_syncfs() {
        return;
    }
    let (watched, target, runtime) = (Arc::downgrade(fs), plan.paths.target.clone(), runtime.clone());
    let on_exit = move || {
        let Some(fs) = watched.upgrade() else { return };
        commit_each_change(&fs, &target, "the process that serves its anchor has exited");
        // A failure makes the node withdraw.
        runtime.spawn(async move { fs.commit().await });
    };
    if kind == FsType::Fuse || super::anchor::watch(id, on_exit).is_err() {
        commit_each_change(fs, &plan.paths.target, "it has no anchor");
    }
}

/// Makes `fs` commit each change if its anchor's server cannot reach this daemon, which has no control socket.
pub(super) fn on_missing_socket(fs: &Fs, plan: &MountPlan<'_>) {
    if needs_sync(&plan.options) && !features::supports_syncfs() {
        commit_each_change(fs, &plan.paths.target, "its daemon has no control socket");
    }
}

fn commit_each_change(fs: &Fs, target: &Path, cause: &str) {
    fs.make_synchronous();
    tracing::warn!(
        mount_point = %target.display(),
        "sync(2) does not reach this mount, because {cause}; the node commits each change before its reply, which is slow. Mount the volume again, with a free loop device and transport=native"
    );
}

/// Keeps this process's mount namespace alive until its descriptors have been closed.
///
/// If the last process of a namespace is killed, the kernel may unmount before it releases that process's files. On
/// `fuseblk` it would wait forever for a reply to DESTROY on the process's own `/dev/fuse`. A descriptor of the
/// namespace defers the unmount until all files are released.
pub(super) fn pin_namespace() {
    std::mem::forget(std::fs::File::open(NAMESPACE));
}

/// As [`pin_namespace`], for a child that inherits `/dev/fuse`, and effective from its first instruction. Keep the
/// result until the child is spawned.
pub(super) fn pin_namespace_for_child() -> Option<OwnedFd> {
    rustix::fs::open(NAMESPACE, rustix::fs::OFlags::RDONLY, rustix::fs::Mode::empty()).ok()
}

/// The reply to DESTROY, for which umount(2) waits on `fuseblk`. It is sent when this is dropped.
pub(super) struct DestroyReply {
    _held: Option<Ended>,
    /// The thread that sends the reply after a timeout, or when the channel is closed.
    timer: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl DestroyReply {
    /// The reply of a shared mount has a timeout. Leaving the cluster can wait for the lease or for a thaw. Meanwhile
    /// umount(2) cannot be interrupted, even with `MNT_DETACH`, and blocks sync(2) for the whole host.
    pub(super) fn new(ended: Ended, is_shared: bool) -> Self {
        if !is_shared {
            return Self { _held: Some(ended), timer: None };
        }
        let (trigger, due) = mpsc::channel();
        let reply = move || drop((due.recv_timeout(UMOUNT_WAIT_MAX), ended));
        let thread = std::thread::Builder::new().name("lunfs-destroy".to_owned()).spawn(reply);
        Self { _held: None, timer: thread.ok().map(|thread| (trigger, thread)) }
    }
}

impl Drop for DestroyReply {
    fn drop(&mut self) {
        let Some((trigger, thread)) = self.timer.take() else { return };
        drop(trigger);
        thread.join().ok();
    }
}
