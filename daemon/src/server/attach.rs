//! Connects a mounted volume to the kernel, by a new mount or by taking over the FUSE connection of an earlier daemon.

use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::claim::Claim;
use cluster::id::Tick;
use control::loss::Loss;
use fs_core::fs::Fs;
use fuse::{AdvisoryLock, FuseNodeId, LockKind, Session, TransportOptions};
use fuse_mount::file_locks::FileLocks;
use fuse_mount::frontend::FuseFrontend;
use fuse_mount::handlers::Handlers;
use fuse_mount::takeover::{Ledger, SurvivorLocks, Tracker};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mounts::mountinfo::{FsId, FsType};
use mounts::syscall;
use node::error::MountError;
use node::linux::clock::now;
use node::runtime::ClusterNode;
use node::runtime::platform::Clock;
use rustix::mount::UnmountFlags;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::plan::{DaemonRole, MountPlan};
use super::registry::Record;
use super::superblock;
use super::takeover::reclaim::record_membership;
use super::takeover::{Inheritance, InheritedConnection, MountDescription};
use super::volume::MountedVolume;
use crate::error::DaemonError;
use crate::system::options::{Options, flags_of};

/// The log lists at most this many lost files, and this many processes.
const LOGGED_MAX: usize = 10;

/// A volume that is attached to its mount point.
pub(super) struct Attached {
    pub(super) session: Session<Handlers>,
    pub(super) fs: FsId,
    pub(super) mount_id: u32,
    pub(super) kind: FsType,
    /// Present if the node is a cluster member.
    pub(super) ledger: Option<Arc<Ledger>>,
    /// Present on a shared mount.
    pub(super) tracker: Option<Arc<Tracker>>,
    pub(super) inheritance: Option<Inheritance>,
}

fn transport_options(options: &Options) -> TransportOptions {
    let &Options { transport, single, .. } = options;
    TransportOptions { transport, acl: options.fs.acl, shared: !single, ..TransportOptions::default() }
}

/// Takes over the FUSE connection of an earlier daemon.
pub(super) fn take_over(
    plan: &MountPlan<'_>,
    runtime: &Runtime,
    volume: &MountedVolume,
    takeover: &InheritedConnection,
) -> io::Result<Attached> {
    let description = takeover.description;
    let fs = description.fs();
    let kind = if description.is_fuseblk { FsType::FuseBlk } else { FsType::Fuse };
    superblock::make_sync_durable(&volume.fs, fs, kind, plan, runtime.handle());
    let handlers = handlers(plan, volume, fs);
    let (fuse, tracker, mut inheritance) = takeover.take_over(runtime, volume, &handlers)?;
    super::directory_flocks::start(plan, runtime, volume, (&tracker, fs), Some(&mut inheritance));
    inheritance.loss = apply_policy(&tracker, fs, plan);
    let ledger = Some(Arc::clone(tracker.ledger()));
    let tracker = Some(tracker);
    let inheritance = Some(inheritance);
    let options = transport_options(&plan.options);
    let interceptor = tracker.clone().map(|it| it as _);
    let session = Session::open(fuse, handlers, runtime.handle().clone(), options, interceptor)?;
    Ok(Attached { session, fs, mount_id: description.mount_id, kind, ledger, tracker, inheritance })
}

fn handlers(plan: &MountPlan<'_>, volume: &MountedVolume, fs: FsId) -> Arc<Handlers> {
    let cluster_node = volume.cluster_node.as_ref().map(|cluster_node| (cluster_node, &*volume.frontend));
    let mut handlers =
        Handlers::of_mount(Arc::clone(&volume.fs), volume.mode, cluster_node, !plan.options.refuses_idmap);
    handlers.coherence.caches_read_write = plan.options.caches_read_write;
    handlers.coherence.prefers_parallel_writes = plan.options.prefers_parallel_writes;
    if plan.options.has_local_locks {
        handlers.use_local_locks(plan.options.fs.read_only);
    }
    handlers.set_fs_id(fs);
    Arc::new(handlers)
}

/// Applies `on_loss=` to the changes and locks that the previous daemon of `fs` has lost, and returns the loss. Blocks.
fn apply_policy(tracker: &Arc<Tracker>, fs: FsId, plan: &MountPlan<'_>) -> Option<Loss> {
    if !tracker.has_new_loss() {
        return None;
    }
    if plan.options.continues_on_loss {
        tracker.end_refusal()
    } else {
        tracker.enforce((fs.major, fs.minor))
    }
    tracker.loss()
}

/// Makes a new mount.
pub(super) fn attach(
    plan: &MountPlan<'_>,
    runtime: &Runtime,
    volume: &MountedVolume,
    fuse: OwnedFd,
    claim: &mut Claim,
) -> Result<Attached, DaemonError> {
    let paths = &plan.paths;
    let target = &plan.paths.target;
    let filesystem = &volume.fs;
    let mut options = plan.options.clone();
    // If the dead mount is gone, the operator has unmounted it.
    let dead = || mounts::dead::dead_at(target).ok_or(DaemonError::Node(MountError::Interrupted));
    let dead = matches!(plan.role, DaemonRole::Remount).then(dead).transpose()?;
    if let Some(dead) = &dead {
        // `mount -o remount` may have changed the flags since the first mount.
        options.flags = flags_of(dead);
    }
    let kind = superblock::create(&fuse, claim, filesystem, paths, &options)?;
    if let Some(dead) = &dead {
        syscall::take_place(target).map_err(DaemonError::system("replacing the dead mount"))?;
        Record::forget(dead.fs);
    }
    let opened = syscall::mounted_at(target).and_then(|mount| {
        superblock::make_sync_durable(filesystem, mount.fs, kind, plan, runtime.handle());
        let handlers = handlers(plan, volume, mount.fs);
        let number = rustix::fs::makedev(mount.fs.major, mount.fs.minor);
        if !rustix::fs::stat(&paths.device).is_ok_and(|device| device.st_rdev == number) {
            // The superblock is not on the volume's device (see `system::anchor`). BMAP must be refused, because
            // swapon(2) would write to the superblock's device.
            handlers.refuse_bmap();
        }
        let ledger = volume.cluster_node.as_ref().map(|_| Ledger::create_unswappable().map(Arc::new)).transpose()?;
        if options.single
            && let Some(ledger) = &ledger
        {
            handlers.record_in(ledger);
        }
        let track = |ledger: Arc<Ledger>| {
            let fs = (mount.fs.major, mount.fs.minor);
            let is_fuseblk = kind == FsType::FuseBlk;
            let description = MountDescription { fs, mount_id: mount.id, is_fuseblk, volume: filesystem.uuid() };
            ledger.set_description(&serde_json::to_vec(&description)?)?;
            volume.frontend.record_in(&ledger);
            let service = handlers.tracked_service(&ledger, volume.is_superseded(), Tick(0), HashSet::new());
            let tracker = Arc::new(Tracker::new(ledger, service, volume.frontend.platform.clone()));
            super::directory_flocks::start(plan, runtime, volume, (&tracker, mount.fs), None);
            // Programs that still use the dead mount can reach the new one by path.
            if let Some(dead) = dead.as_ref().filter(|_| !options.fs.read_only) {
                tracker.assume_loss();
                apply_policy(&tracker, dead.fs, plan);
            }
            io::Result::Ok(tracker)
        };
        let tracker = ledger.clone().filter(|_| !options.single).map(track).transpose()?;
        let options = transport_options(&options);
        let interceptor = tracker.clone().map(|it| it as _);
        let session = Session::open(fuse, handlers, runtime.handle().clone(), options, interceptor)?;
        // With several requests in flight, the device reads while the daemon copies.
        syscall::set_readahead(mount.fs, options.write_max_bytes.saturating_mul(4));
        Ok(Attached { session, fs: mount.fs, mount_id: mount.id, kind, ledger, tracker, inheritance: None })
    });
    opened.map_err(|source| {
        syscall::unmount(target, UnmountFlags::DETACH).ok();
        DaemonError::Node(MountError::System { doing: "connecting to the kernel", source })
    })
}

/// Starts the tasks of a connection that has a ledger. On return, the background work cannot deallocate an inherited
/// file, or a file of a peer that is restarting. A successor adopts the open files, and then ends the grace period.
pub(crate) async fn start_tracking(
    fs: &Arc<Fs>,
    tracker: &Arc<Tracker>,
    locks: &Arc<FileLocks>,
    inheritance: Option<&Inheritance>,
) {
    let clock = &tracker.host.clock;
    let (protected_sender, protected_receiver) = oneshot::channel();
    clock.spawn(record_membership(Arc::clone(tracker), Arc::clone(&locks.witness)));
    clock.spawn(Arc::clone(&locks.witness).serve_queries().map(drop));
    clock.spawn(Arc::clone(tracker).follow_refusal());
    let fs = Arc::clone(fs);
    let locks = Arc::clone(locks);
    let tracker = Arc::clone(tracker);
    clock.spawn(Arc::clone(&tracker).resolve_lost_entries(Arc::clone(&fs)));
    let commits = Arc::clone(&tracker);
    clock.spawn(async move { commits.follow_commits().await });
    let orphans_until = inheritance.map(|inheritance| inheritance.orphans_until);
    clock.spawn(async move {
        if let Some(until) = orphans_until {
            let suspended = fs.suspend_deallocation().await;
            drop(protected_sender);
            let clock = Arc::clone(&tracker.host.clock);
            let (running, adopted) = oneshot::channel::<()>();
            clock.spawn(async move { tracker.adopt_open_files().map(|()| drop(running)).await });
            clock.timeout(Duration::from_micros(until.since(now()).0), adopted).await;
            drop(suspended);
            // Also after a crash, which may have interrupted a restart.
            locks.grace.end().await;
        } else {
            locks.grace.observe_running(&fs, protected_sender).await;
        }
        locks.grace.observe(&fs).await;
    });
    protected_receiver.await.ok();
}

/// Gives the tracker access to the lock manager, which it needs after a peer's failure.
struct PeerLocks<F> {
    intact_since: F,
    locks: Weak<FileLocks>,
    clock: Arc<dyn Clock>,
}

impl<F: Fn(u64) -> BoxFuture<'static, Option<u64>> + Send + Sync> SurvivorLocks for PeerLocks<F> {
    fn intact_since(&self, node: FuseNodeId) -> BoxFuture<'static, Option<u64>> {
        (self.intact_since)(node.0)
    }

    fn unlock(&self, node: FuseNodeId, handle: u64, lock: AdvisoryLock) {
        let Some(locks) = self.locks.upgrade() else { return };
        let unlock = AdvisoryLock { kind: LockKind::Unlock, ..lock };
        let mut release = Box::pin(async move { locks.set(node, handle, unlock, None).map(drop).await });
        // The first poll releases the lock, and the rest waits for the master.
        if release.as_mut().now_or_never().is_none() {
            self.clock.spawn(release);
        }
    }
}

/// Makes the tracker revoke the mappings of `fs` whose stores a failed peer may have lost.
pub(crate) fn watch_peers(node: &ClusterNode, frontend: &FuseFrontend, tracker: &Arc<Tracker>, fs: FsId) {
    let locks = frontend.locks().as_ref().map(Arc::downgrade).unwrap_or_default();
    let peers = PeerLocks { intact_since: node.intact_since(), locks, clock: Arc::clone(&tracker.host.clock) };
    tracker.peers.set((Box::new(peers), (fs.major, fs.minor))).ok();
    frontend.report_failures_to(tracker);
    tracker.follow_holders();
}

pub(super) fn log_start(plan: &MountPlan<'_>, fs: FsId, inheritance: Option<&Inheritance>) {
    let device = plan.paths.device.display();
    let mount_point = plan.paths.target.display();
    match inheritance.map(|inheritance| (&inheritance.report, &inheritance.loss)) {
        Some((_, Some(loss))) => {
            let files: Vec<String> = loss.files.iter().take(LOGGED_MAX).map(|file| file.path.clone()).collect();
            let processes = loss.processes.iter().take(LOGGED_MAX).map(|it| format!("{}[{}]", it.name, it.pid));
            let next = if loss.process_count > 0 {
                "the node refuses changes from the programs that lost them. Stop the listed processes, then \
                 start them again; see 'lunfs status'"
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
        None if !matches!(plan.role, DaemonRole::First) => {
            tracing::warn!(%device, %mount_point, %fs, "remounted automatically; programs must reopen their files");
        }
        None => tracing::info!(%device, %mount_point, %fs, "mounted"),
    }
}
