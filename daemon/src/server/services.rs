//! Manages the services of a mount from the daemon's side: their start, the control commands, and their stop before an
//! unmount.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use control::{ErrorReply, ServiceRequest};
use fs_core::fs::Fs;
use mounts::mountinfo::{self, FsId};
use node::linux::supervisors;
use node::runtime::ClusterNode;
use rustix::io::Errno;
use service::admin::{Admin, Item, LoadError, Overview, Plan};
use service::catalog::Rejection;
use service::definition::Program;
use service::edit::Edit;
use service::manager::{Manager, Settings};
use support::proc;
use tokio::time::timeout;

/// The minimum timeout of a drain. It covers a service that has been removed and is still stopping.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
/// A node that is still mounted this long after a drain accepts services again, because the umount helper must have
/// been killed.
const RESUME_AFTER: Duration = Duration::from_secs(30);

/// Supervises one service for the daemon that started this process.
///
/// # Errors
/// As [`service::supervisor::run`].
pub fn run_as_supervisor() -> io::Result<()> {
    // The daemon passes on its standard error only if it runs in the foreground.
    let is_null = proc::link("self", "fd/2").is_ok_and(|target| target == Path::new("/dev/null"));
    support::log::start(!is_null);
    super::memory::protect_child();
    service::supervisor::run()
}

struct StartedServices {
    admin: Admin,
    /// With `-o services`: the manager, and the path of the supervisors' lock file.
    running: Option<(Manager, PathBuf)>,
    fs: FsId,
    mount: PathBuf,
}

/// The services of this mount. Inert until [`Self::start`].
#[derive(Default)]
pub(crate) struct MountServices {
    started: OnceLock<StartedServices>,
    drains: AtomicU64,
}

impl MountServices {
    /// Starts the administration of services and, with `-o services`, their manager. Call it within the runtime, once
    /// the volume is attached to its mount point.
    pub(super) fn start(&self, cluster_node: &ClusterNode, volume: &Arc<Fs>, fs: FsId, plan: &super::plan::MountPlan) {
        let mount = &plan.paths.target;
        let runs_services = plan.options.runs_services && !plan.options.single;
        let log = |error: &io::Error| tracing::error!(%error, "cannot write to /run/lunfs; this node runs no services");
        let (exit_lock, path) = runs_services.then(supervisors::lock).and_then(|it| it.inspect_err(log).ok()).unzip();
        let settings = exit_lock.map(|exit_lock| Settings {
            mount: mount.to_owned(),
            exit_lock,
            logs_to_stderr: plan.options.foreground,
        });
        let (admin, manager) = cluster_node.services(volume, settings);
        self.started.set(StartedServices { admin, running: manager.zip(path), fs, mount: mount.to_owned() }).ok();
    }

    /// The manager, if this node runs services.
    pub(super) fn manager(&self) -> Option<&Manager> {
        self.running().map(|(manager, _)| manager)
    }

    fn running(&self) -> Option<&(Manager, PathBuf)> {
        self.started.get()?.running.as_ref()
    }

    /// Moves all services away from this node, and returns whether they have stopped.
    pub(super) async fn drain(&self) -> bool {
        self.drains.fetch_add(1, Ordering::Relaxed);
        let Some((manager, _)) = self.running() else { return true };
        timeout(DRAIN_TIMEOUT.max(manager.drain_timeout()), manager.drain()).await.is_ok()
    }

    /// Stops all services and releases their locks. Call it before the volume is closed.
    pub(super) async fn end(&self) {
        let Some((manager, lock_file)) = self.running() else { return };
        if !self.drain().await {
            tracing::error!("a service has not stopped; the unmount waits for it. See 'systemctl status'");
        }
        manager.exit().await;
        std::fs::remove_file(lock_file).ok();
    }

    fn started(&self) -> Result<&StartedServices, ErrorReply> {
        let message = "this mount is not a cluster member, so it shows no services; use a mount that is not \
                       'single,ro'. If the volume has no cluster area, see 'lunfs adopt'";
        self.started.get().ok_or_else(|| ErrorReply::new(Errno::OPNOTSUPP, message))
    }

    pub(super) async fn overview(&self, is_root: bool) -> Result<Overview, ErrorReply> {
        let mut overview = self.started()?.admin.overview().await.map_err(|error| {
            let errno = if matches!(error, LoadError::Invalid(_)) { Errno::BADMSG } else { Errno::IO };
            ErrorReply::new(errno, error.to_string())
        })?;
        // Commands, their variables and their output may contain secrets.
        for Item { report, options, .. } in overview.services.iter_mut().filter(|_| !is_root) {
            let definition = &mut report.service.definition;
            definition.program = Program::Command(Vec::new());
            definition.check = None;
            options.env.clear();
            for failure in report.failures.iter_mut().chain(&mut report.last_failure) {
                failure.detail = None;
            }
        }
        Ok(overview)
    }

    pub(super) async fn edit(&self, edit: &Edit, dry_run: bool) -> Result<Result<Plan, Rejection>, ErrorReply> {
        let admin = &self.started()?.admin;
        Ok(if dry_run { admin.plan(edit).await } else { admin.edit(edit).await })
    }

    /// Executes a control command.
    pub(crate) async fn handle(self: &Arc<Self>, request: ServiceRequest) -> Result<(), ErrorReply> {
        self.started()?;
        match request {
            ServiceRequest::Drain => {
                let is_drained = self.drain().await;
                tokio::spawn(Arc::clone(self).resume_if_abandoned());
                if !is_drained {
                    return Err(ErrorReply::new(Errno::BUSY, "a service has not stopped; see 'lunfs service list'"));
                }
            }
            ServiceRequest::Resume => self.resume(),
        }
        Ok(())
    }

    /// Accepts services again, unless the mount point is gone.
    pub(super) fn resume(&self) {
        if let Some(StartedServices { running: Some((manager, _)), fs, mount, .. }) = self.started.get()
            && mountinfo::read().is_ok_and(|mounts| mountinfo::at(&mounts, mount).is_some_and(|found| found.fs == *fs))
        {
            manager.resume();
        }
    }

    async fn resume_if_abandoned(self: Arc<Self>) {
        let drains = self.drains.load(Ordering::Relaxed);
        let services = Arc::downgrade(&self);
        drop(self);
        tokio::time::sleep(RESUME_AFTER).await;
        if let Some(services) = services.upgrade().filter(|services| services.drains.load(Ordering::Relaxed) == drains)
        {
            services.resume();
        }
    }
}
