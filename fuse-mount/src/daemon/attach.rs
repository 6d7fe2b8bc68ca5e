//! Connects a mounted volume to the kernel: by a new mount, or by taking over that of an earlier daemon.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use block::claim::Claim;
use cluster::id::Tick;
use fs_core::fs::Fs;
use futures_util::future::join_all;
use rustix::mount::UnmountFlags;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::detach::Reporter;
use super::registry::Record;
use super::serve::Volume;
use super::takeover::reclaim::follow_epochs;
use super::takeover::{Description, Inheritance, Takeover};
use super::{Places, again, superblock};
use crate::control::loss::Loss;
use crate::error::MountError;
use crate::handlers::Handlers;
use crate::host::{FileLocks, KernelHost};
use crate::kernel::{Ledger, Session, Tracker, TransportOptions};
use crate::system::leftover;
use crate::system::mountinfo::FsId;
use crate::system::options::{Options, flags_of};
use crate::system::syscall::{self, FsType};

/// How many lost files, and how many processes, the log names.
const LOGGED_MAX: usize = 10;

/// A volume that is attached to its mount point.
pub(super) struct Attached {
    pub(super) session: Session<Handlers>,
    pub(super) fs: FsId,
    pub(super) mount_id: u32,
    pub(super) kind: FsType,
    /// On a shared mount.
    pub(super) tracker: Option<Arc<Tracker>>,
    pub(super) inheritance: Option<Inheritance>,
}

fn transport_options(options: &Options) -> TransportOptions {
    let (transport, acl, shared) = (options.transport, options.fs.acl, !options.single);
    TransportOptions { transport, acl, shared, ..TransportOptions::default() }
}

/// Continues the connection of an earlier daemon.
pub(super) fn take_over(
    volume: Volume<'_>,
    takeover: &Takeover,
    locks: &FileLocks,
    options: &Options,
) -> Result<Attached, MountError> {
    let (Volume { runtime, fs: filesystem, handlers, is_superseded, .. }, found) = (volume, takeover.description);
    let (fs, kind) = (found.fs(), if found.is_fuseblk { FsType::FuseBlk } else { FsType::Fuse });
    if superblock::needs_idle_commit(kind, options) {
        filesystem.enable_idle_commit();
    }
    handlers.mounted_as(fs);
    let attached = takeover.claim(runtime, (&filesystem, &handlers, locks), is_superseded).and_then(
        |(fuse, tracker, mut inheritance)| {
            inheritance.loss = apply_policy(&tracker, fs, options);
            let (tracker, inheritance, options) = (Some(tracker), Some(inheritance), transport_options(options));
            let session = Session::open_tracked(fuse, handlers, runtime.handle().clone(), options, tracker.clone())?;
            Ok(Attached { session, fs, mount_id: found.mount_id, kind, tracker, inheritance })
        },
    );
    attached.map_err(MountError::system("taking over the mount"))
}

/// Applies `on_loss=` to what the previous daemon of `fs` has lost, and returns that. Blocks.
fn apply_policy(tracker: &Arc<Tracker>, fs: FsId, options: &Options) -> Option<Loss> {
    if !tracker.has_new_loss() {
        return None;
    }
    if options.continues_on_loss() {
        tracker.end_refusal()
    } else {
        tracker.enforce((fs.major, fs.minor))
    }
    tracker.loss()
}

/// Makes a new mount.
pub(super) fn attach(
    volume: Volume<'_>,
    claim: &mut Claim,
    places: &Places,
    options: &Options,
    reporter: &Reporter,
) -> Result<Attached, MountError> {
    if !reporter.is_awaited() {
        return Err(MountError::Interrupted);
    }
    let target = &places.target;
    let Volume { runtime, fs: filesystem, handlers, fuse, is_superseded, .. } = volume;
    let mut options = options.clone();
    // If it is not there, somebody has unmounted it.
    let dead = || leftover::dead_at(target).ok_or(MountError::Interrupted);
    let dead = again::is_asked_for().then(dead).transpose()?;
    if let Some(dead) = &dead {
        // It may have been remounted since it was mounted first.
        options.flags = flags_of(dead);
    }
    let kind = superblock::create(&fuse, claim, &filesystem, places, &options)?;
    if let Some(dead) = &dead {
        syscall::take_place(target).map_err(MountError::system("replacing the dead mount"))?;
        Record::forget(dead.fs);
    }
    let opened = syscall::mounted_at(target).and_then(|mount| {
        handlers.mounted_as(mount.fs);
        let number = rustix::fs::makedev(mount.fs.major, mount.fs.minor);
        if !rustix::fs::stat(&places.device).is_ok_and(|device| device.st_rdev == number) {
            // The superblock is on an anchor.
            handlers.hide_blocks();
        }
        let track = || {
            let (ledger, fs, is_fuseblk) =
                (Arc::new(Ledger::create()?), (mount.fs.major, mount.fs.minor), kind == FsType::FuseBlk);
            ledger.describe(&serde_json::to_vec(&Description {
                fs,
                mount_id: mount.id,
                is_fuseblk,
                volume: filesystem.uuid(),
            })?)?;
            let service = handlers.successor(&ledger, is_superseded, Tick(0), HashSet::new());
            let tracker = Arc::new(Tracker::new(ledger, service));
            // Programs that still use the dead mount can reach this one by name.
            if let Some(dead) = dead.as_ref().filter(|_| !options.fs.read_only) {
                tracker.assume_loss();
                apply_policy(&tracker, dead.fs, &options);
            }
            io::Result::Ok(tracker)
        };
        let (tracker, options) = ((!options.single).then(track).transpose()?, transport_options(&options));
        let session = Session::open_tracked(fuse, handlers, runtime.handle().clone(), options, tracker.clone())?;
        syscall::set_readahead(mount.fs, options.write_max_bytes);
        Ok(Attached { session, fs: mount.fs, mount_id: mount.id, kind, tracker, inheritance: None })
    });
    opened.map_err(|source| {
        syscall::unmount(target, UnmountFlags::DETACH).ok();
        MountError::System { doing: "connecting to the kernel", source }
    })
}

/// Starts the tasks of a connection that has a ledger. On return, the background work cannot deallocate an inherited
/// file, or one of a peer that is restarting.
pub(super) fn start_tracking(
    runtime: &Runtime,
    (fs, tracker, locks): (&Arc<Fs>, &Arc<Tracker>, &Arc<FileLocks>),
    inheritance: Option<&Inheritance>,
) {
    let (protected, is_protected) = oneshot::channel();
    runtime.spawn(follow_epochs(Arc::clone(tracker), Arc::clone(&locks.witness)));
    runtime.spawn(Arc::clone(&locks.witness).testify());
    runtime.spawn(Arc::clone(tracker).follow_users());
    let parts = (Arc::clone(fs), Arc::clone(tracker), Arc::clone(locks));
    let (fs, tracker, locks) = parts.clone();
    runtime.spawn(async move { tracker.follow_commits().await });
    let inherited = match inheritance {
        Some(inheritance) => Ok(inheritance.complete(parts, protected)),
        None => Err(protected),
    };
    runtime.spawn(async move {
        match inherited {
            Ok(complete) => complete.await,
            Err(protected) => locks.grace.observe_running(&fs, protected).await,
        }
        locks.grace.observe(&fs).await;
    });
    runtime.block_on(is_protected).ok();
}

/// Revokes the mappings of `fs` whose stores a failed peer may have lost, and releases their shared locks.
pub(super) fn watch_peers(runtime: &Runtime, host: &KernelHost, tracker: &Arc<Tracker>, fs: FsId) {
    let (runtime, tracker) = (runtime.handle().clone(), Arc::downgrade(tracker));
    let locks = host.file_locks.get().map(Arc::downgrade).unwrap_or_default();
    let on_failure = move || {
        let Some((tracker, locks)) = tracker.upgrade().zip(locks.upgrade()) else { return };
        let files = tracker.doubt_mappings();
        if !files.is_empty() {
            let locked = runtime.spawn_blocking(move || tracker.revoke_mappings(&files, (fs.major, fs.minor)));
            runtime.spawn(async move {
                let locked = locked.await.unwrap_or_default();
                join_all(locked.into_iter().map(|(node, handle)| locks.released(node, handle))).await
            });
        }
    };
    host.on_peer_failed.set(Box::new(on_failure)).ok();
}

pub(super) fn log_start(places: &Places, fs: FsId, inheritance: Option<&Inheritance>) {
    let (device, mount_point) = (places.device.display(), places.target.display());
    match inheritance.map(|inheritance| (&inheritance.report, &inheritance.loss)) {
        Some((_, Some(loss))) => {
            let files: Vec<String> = loss.files.iter().take(LOGGED_MAX).map(|file| file.path.clone()).collect();
            let processes = loss.processes.iter().take(LOGGED_MAX).map(|it| format!("{}[{}]", it.name, it.pid));
            let next = if loss.process_count > 0 {
                "the node refuses changes until the processes that were using the mount have exited. Stop them all, then start them again; see 'lunfs status'"
            } else {
                "see 'lunfs status'"
            };
            tracing::error!(
                %device, %mount_point, file_count = loss.file_count, files = %files.join(" ").escape_debug(),
                processes = %processes.collect::<Vec<_>>().join(" ").escape_debug(),
                "a new daemon has taken over the mount, and changes or file locks were lost; {next}"
            );
        }
        Some((report, None)) if report.is_intact => {
            tracing::info!(%device, %mount_point, pause_ms = report.pause_ms, "daemon restarted");
        }
        Some((report, None)) => tracing::warn!(
            %device, %mount_point, open_files = report.open_files, revoked_files = report.revoked_files,
            file_locks = report.file_locks, "a new daemon has taken over the mount; no acknowledged change or file lock was lost"
        ),
        None if again::is_asked_for() => {
            tracing::warn!(%device, %mount_point, %fs, "remounted automatically; programs must reopen their files");
        }
        None => tracing::info!(%device, %mount_point, %fs, "mounted"),
    }
}
