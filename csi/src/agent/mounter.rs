//! Formats the disk once, keeps the pool mounted while the node needs it, and upgrades its daemon.

use anyhow::{Context, bail, ensure};
use mounts::mountinfo::{self, Mount};
use mounts::registry::{self, Registered, awaits_daemon};
use support::proc;
use uuid::Uuid;

use super::api::Api;
use super::config::Config;
use super::drain::{self, Cordon};
use super::host::{HostProgram, HostSession};
use super::policy::FencingSetup;
use super::record::{FORMATTER, PoolConfigMap, UUID};
use super::{disk, format_lock};
use crate::{demand, status};

const CONFLICT: &str = "another agent has changed the ConfigMap; will retry";

pub(super) struct Mounter {
    config: Config,
    api: Api,
    host: HostProgram,
    cordon: Cordon,
    policy: FencingSetup,
    /// The notice that was last logged about the node's need for the pool.
    notice: Option<&'static str>,
    /// The daemon that is known to serve the right volume with this release.
    verified_pid: Option<u32>,
    /// The daemon that this agent has asked to restart.
    restarted_pid: Option<u32>,
}

impl Mounter {
    pub(super) fn new(config: Config, api: Api, host: HostProgram) -> Self {
        let cordon = Cordon::default();
        let policy = FencingSetup::default();
        Self { config, api, host, cordon, policy, notice: None, verified_pid: None, restarted_pid: None }
    }

    /// Succeeds if a daemon of this release serves the pool, or the node does not need it.
    pub(super) fn step(&mut self) -> anyhow::Result<()> {
        let point = self.config.mount_point();
        let is_closed = self.cordon.is_closed(&self.api, &self.config)?;
        // The mount point stays unless the node leaves cleanly. A node that has crashed must mount again, because only
        // that confirms its fencing.
        let is_out = mountinfo::ours_at(&point)?.is_none() && !point.exists();
        let idle = if is_out && is_closed && demand::exclude(&point)?.is_some() {
            Some("this node is cordoned or tainted, and stays out of the pool until a pod needs it")
        } else if is_out && !self.config.device.exists() && !status::left_marker(&point).exists() {
            Some("the device does not exist on this node, which therefore gets no label, volume or controller")
        } else {
            None
        };
        let closed = "this node is cordoned or tainted, and leaves the pool when no pod or controller here uses it";
        let notice = idle.or(is_closed.then_some(closed));
        if std::mem::replace(&mut self.notice, notice) != notice {
            notice.inspect(|notice| tracing::warn!(device = %self.config.device.display(), "{notice}"));
        }
        if idle.is_some() {
            return Ok(());
        }
        let served = self.serve().and_then(|()| self.policy.apply(&self.config, &self.host, &point));
        if is_closed { self.leave_if_unused().and(served) } else { served }
    }

    fn leave_if_unused(&self) -> anyhow::Result<()> {
        let point = self.config.mount_point();
        let Some(pool) = mountinfo::ours_at(&point)? else { return Ok(()) };
        // The lock delays the plugins, so it is taken only if a first check finds the pool unused.
        let excluded = if drain::is_used(&pool)? { None } else { demand::exclude(&point)? };
        if excluded.is_none() || drain::is_used(&pool)? || self.daemon().is_err() {
            return Ok(());
        }
        self.host.session()?.run("umount", &[point.as_ref()])?;
        std::fs::write(status::left_marker(&point), "")?;
        // This also detaches the copies of the mount in containers without mount propagation.
        std::fs::remove_dir(&point).with_context(|| point.display().to_string())
    }

    fn serve(&mut self) -> anyhow::Result<()> {
        if self.daemon().is_ok_and(|daemon| Some(daemon.pid) == self.verified_pid) {
            return Ok(());
        }
        let host = self.host.clone();
        let point = self.config.mount_point();
        let uuid = self.identify(&host.session()?)?;
        if mountinfo::ours_at(&point)?.is_none() {
            // The policy comes first, because a mount decides whether to use reservations. This fails on a reserved
            // disk, and is then repeated after the mount.
            self.policy.apply(&self.config, &host, &self.config.device).ok();
        }
        let session = host.session()?;
        format_lock::set(&self.api, &self.config, false)?;
        session.run("csi", &["leave-at-shutdown".as_ref(), host.link().as_ref(), point.as_ref()])?;
        if mountinfo::ours_at(&point)?.is_none_or(|mount| is_abandoned(&mount)) {
            self.mount(&session)?;
        }
        let daemon = self.daemon()?;
        ensure!(
            daemon.volume == Some(uuid.into_bytes()),
            "another volume than {uuid} is mounted on {}; drain the node and unmount it",
            point.display()
        );
        if !host.is_program_of(daemon.pid)? {
            self.upgrade(&session, daemon.pid)?;
        }
        session.remove_other_releases().context("cannot remove an earlier release")?;
        self.verified_pid = Some(self.daemon()?.pid);
        tracing::info!(%uuid, daemon = self.verified_pid, "the pool is mounted");
        Ok(())
    }

    fn daemon(&self) -> anyhow::Result<registry::Record> {
        let mount = mountinfo::ours_at(&self.config.mount_point())?;
        let mount = mount.context("the pool's mount is not visible; the state directory must be on a shared mount")?;
        let daemon = Registered::of(mount.fs).filter(Registered::is_serving).map(|found| found.record);
        daemon.context("the mount waits for a new daemon; see 'journalctl -t lunfs' on the node")
    }

    /// Verifies that the disk has the same volume as on the other nodes. The first agent records which volume that is.
    fn identify(&self, session: &HostSession<'_>) -> anyhow::Result<Uuid> {
        let Config { device, node, config_map, .. } = &self.config;
        let mut record = PoolConfigMap::read(&self.api, config_map)?;
        if let Some(other) = record.get(FORMATTER).filter(|name| name != node && record.get(UUID).is_none()) {
            bail!(
                "waiting for node {other} to format the disk; if it is powered off for good, remove '{FORMATTER}' from ConfigMap {config_map}"
            );
        }
        let found = disk::identify(device)?;
        let name = device.display();
        if let Some(pool) = record.get(UUID) {
            return found.filter(|uuid| uuid.to_string() == pool).with_context(|| {
                let content = found.map_or_else(|| "is blank".to_owned(), |uuid| format!("has volume {uuid}"));
                format!(
                    "{name} {content}, but the pool is volume {pool}; the device must be the same disk on all nodes"
                )
            });
        }
        // The mount of an uninstalled Helm release outlives its ConfigMap.
        if mountinfo::ours_at(&self.config.mount_point())?.is_some_and(|mount| found.is_none() || !is_abandoned(&mount))
        {
            ensure!(
                found.is_some() && self.daemon()?.volume == found.map(Uuid::into_bytes),
                "{name} is not the disk of the mounted pool; correct the device, or drain the node and unmount the pool"
            );
        }
        let uuid = found.map_or_else(|| self.format(session, &mut record), Ok)?;
        ensure!(record.set(UUID, Some(&uuid.to_string()))?, CONFLICT);
        Ok(uuid)
    }

    /// Formats the blank disk. `record` must have been read before the disk was found blank.
    fn format(&self, session: &HostSession<'_>, record: &mut PoolConfigMap<'_>) -> anyhow::Result<Uuid> {
        let Config { device, node, may_format, .. } = &self.config;
        ensure!(*may_format, "{} is blank; to format it, set the chart's value format=true", device.display());
        ensure!(record.set(FORMATTER, Some(node))?, CONFLICT);
        format_lock::set(&self.api, &self.config, true)?;
        // An agent of another Helm release may have formatted the disk in the meantime.
        let formatted = disk::identify(device).and_then(|found| match found {
            Some(_) => Ok(()),
            None => session.run("mkfs", &[device.as_ref()]),
        });
        formatted.and(format_lock::set(&self.api, &self.config, false))?;
        disk::identify(device)?.context("the disk is still blank after formatting")
    }

    fn mount(&self, session: &HostSession<'_>) -> anyhow::Result<()> {
        let Config { device, node, mount_options, .. } = &self.config;
        let point = self.config.mount_point();
        if mountinfo::ours_at(&point)?.is_none() {
            std::fs::create_dir_all(&point).with_context(|| point.display().to_string())?;
        }
        std::fs::remove_file(status::left_marker(&point)).ok();
        // The node name comes last, so that no other option overrides it: fencing by taint depends on it.
        let options = [&mount_options[..], &[format!("_netdev,node={node}")]].concat().join(",");
        session.run("mount", &["-o".as_ref(), options.as_ref(), device.as_ref(), point.as_ref()])
    }

    /// Restarts the daemon with this release. The daemons restart one at a time, even if all pods are replaced at once.
    fn upgrade(&mut self, session: &HostSession<'_>, pid: u32) -> anyhow::Result<()> {
        // A refused restart is harmless and is repeated. A failed takeover is not repeated, because each can cost
        // programs their locks.
        ensure!(
            self.restarted_pid.is_none_or(|restarted| restarted == pid),
            "this release has failed to take over the mount, and the previous one serves; see 'journalctl -t lunfs' on \
             the node, and delete this pod to try again"
        );
        self.restarted_pid = Some(pid);
        session.run("restart", &[self.config.mount_point().as_ref()])
    }
}

/// Whether a mount is dead, and no process of lunfs is about to replace its daemon or to mount it again.
fn is_abandoned(mount: &Mount) -> bool {
    // Guardians and daemons have the mount point among their arguments.
    let is_for_mount = |pid: u32| {
        let is_lunfs = proc::link(pid, "exe").is_ok_and(|path| path.to_string_lossy().contains("/lunfs"));
        // Reading the arguments of another program could wait for a page of the pool.
        let line = if is_lunfs { proc::bytes(pid, "cmdline").unwrap_or_default() } else { Vec::new() };
        let has = |word: &[u8]| line.split(|byte| *byte == 0).any(|argument| argument == word);
        has(b"--detached") && has(mount.point.as_os_str().as_encoded_bytes())
    };
    !awaits_daemon(mount.fs)
        && proc::pids().is_ok_and(|pids| !pids.into_iter().any(is_for_mount))
        && mounts::dead::dead_at(&mount.point).is_some()
}
