//! Creates the kernel's superblock for a mount, of the type that delivers sync(2) where the kernel can do that.
//!
//! | Mount | Before Linux 6.18 | From Linux 6.18 |
//! | --- | --- | --- |
//! | block device, not held by another mount | `fuse`; `fuseblk` with `single` or `services` | `fuseblk` |
//! | held block device, image file | `fuse` | `fuseblk` on an anchor; `fuse` if that fails |
//! | `-o transport=fuser` | `fuse` | `fuse` |

use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use block::claim::Claim;
use fs_core::fs::Fs;

use super::plan::MountPaths;
use crate::error::MountError;
use crate::kernel::{Ended, Transport};
use crate::system::options::Options;
use crate::system::syscall::{self, FsType, Source};
use crate::system::{anchor, features, leftover};

const NAMESPACE: &str = "/proc/self/ns/mnt";
/// How long umount(2) waits for a node to leave the cluster.
const UMOUNT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Mounts `fuse` on the target with a new superblock. Enables the idle commit if sync(2) will not reach the daemon.
pub(super) fn create(
    fuse: &OwnedFd,
    claim: &mut Claim,
    fs: &Fs,
    paths: &MountPaths,
    options: &Options,
) -> Result<FsType, MountError> {
    let device = &paths.device;
    let target = &paths.target;
    let source = |kind| Source { kind, device: &paths.source, block_bytes: fs.block_size_bytes() };
    let is_native = options.transport == Transport::Native;
    let wants_syncfs = is_native && features::supports_syncfs();
    let mut kind = FsType::Fuse;
    // A mount with `single` or `services` uses the device on older kernels too: NFS-Ganesha builds file handles from
    // the UUID of the device behind `st_dev`, or else from `st_dev` itself, which changes. Other mounts avoid `fuseblk`
    // there, because those kernels make each close(2) on it wait for its RELEASE.
    let wants_device = wants_syncfs || is_native && (options.single || options.runs_services());
    // mount(2) would silently reuse a superblock that has this device number.
    if wants_device && !leftover::is_held(device) {
        match claim.lend_for(|| syscall::mount(fuse, source(FsType::FuseBlk), target, options)) {
            Some(Ok(())) => kind = FsType::FuseBlk,
            Some(Err(error)) => {
                tracing::debug!(%error, "cannot mount the device as fuseblk");
                claim.keep_exclusive();
            }
            None => {}
        }
    }
    let mut problem = None;
    if wants_syncfs && kind == FsType::Fuse {
        match anchor::mount(fuse, source(FsType::FuseBlk), target, options) {
            Ok(()) => kind = FsType::FuseBlk,
            Err(error) => problem = Some(error),
        }
    }
    if kind == FsType::Fuse {
        syscall::mount(fuse, source(kind), target, options)
            .map_err(|source| MountError::Refused { target: target.clone(), source })?;
    }
    if needs_idle_commit(kind, options) {
        fs.enable_idle_commit();
        report_missing_sync(paths, problem);
    }
    Ok(kind)
}

/// Whether the mount is writable and sync(2) does not reach its daemon.
pub(super) fn needs_idle_commit(kind: FsType, options: &Options) -> bool {
    !options.fs.read_only && (kind == FsType::Fuse || !features::supports_syncfs()) && !mutant!(NoIdleCommit)
}

fn report_missing_sync(paths: &MountPaths, problem: Option<std::io::Error>) {
    const REMEDY: &str = "the node commits when idle; use fsync(2) or 'lunfs sync' to wait for the disk";
    let mount_point = paths.target.display();
    match problem {
        Some(error) => {
            tracing::warn!(%mount_point, %error, "sync(2) does not reach this mount: cannot mount fuseblk on a loop device; {REMEDY}");
        }
        None => {
            tracing::info!(%mount_point, "sync(2) does not reach this mount: that needs Linux 6.18 and transport=native; {REMEDY}");
        }
    }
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
