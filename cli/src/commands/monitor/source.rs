//! Reads a mount for the `monitor` crate, and escapes every name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use control::activity::{Activity, Contention, NodeCounters};
use control::faults::Faults;
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::symptoms::Symptoms;
use control::usage::Usage;
use fs_core::quota::QuotaId;
use inspect::health::{faults, view};
use monitor::{Event, Source, Space, Status};
use mounts::client::{ControlError, Daemon};
use mounts::{mountinfo, target};

use crate::commands::events;
use crate::names::Names;
use crate::output::escape;

const EVENTS_MAX: usize = 100;

/// Each query looks the daemon up again, so a replaced daemon is picked up.
pub(crate) struct MountSource(pub(crate) PathBuf);

impl MountSource {
    /// The mount that a user has named. Its daemon may be dead or hung if `spec` is the absolute mount point.
    pub(crate) fn find(spec: Option<&Path>) -> anyhow::Result<Self> {
        match spec.and_then(Self::on) {
            Some(source) => Ok(source),
            None => Ok(Self(daemon_of(spec)?.mounted_on().to_owned())),
        }
    }

    fn on(directory: &Path) -> Option<Self> {
        let mounts = mountinfo::read().ok()?;
        let mounted = |point: &Path| Some(Self(mountinfo::at(&mounts, point).filter(|it| it.is_ours())?.point.clone()));
        mounted(directory).or_else(|| mounted(&target::resolve(directory).ok()?))
    }
}

impl Source for MountSource {
    fn mount_point(&self) -> String {
        escape(self.0.as_os_str().as_encoded_bytes())
    }

    fn status(&self) -> Status {
        view::of_mount(&self.0)
    }

    fn space(&self) -> Option<Space> {
        let volume = Daemon::at(&self.0)?.volume().ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(volume.block_size_bytes.into());
        Some(Space {
            label: escape(volume.label.as_bytes()),
            size_bytes: bytes(volume.blocks_total),
            free_bytes: bytes(volume.blocks_free),
            inodes_used: volume.inodes_used,
        })
    }

    fn activity(&self) -> Option<Activity> {
        Daemon::at(&self.0)?.activity().ok()
    }

    fn contention(&self) -> Option<Contention> {
        contention(&Daemon::at(&self.0)?, None).ok()
    }

    fn node_counters(&self) -> Option<Vec<NodeCounters>> {
        // No inode has this number, so the daemon looks up the holders of no contended glock.
        Some(contention(&Daemon::at(&self.0)?, Some(0)).ok()?.nodes)
    }

    fn usage(&self) -> Option<Usage> {
        let mut usage: Usage = Daemon::at(&self.0)?.reply_to(control::Command::Usage).ok()?;
        let names = Names::read();
        for user in usage.programs.iter_mut().flat_map(|program| &mut program.user) {
            let name = user.parse().ok().and_then(|id| names.name(QuotaId::user(id)));
            *user = escape(name.as_ref().unwrap_or(user).as_bytes());
        }
        let programs = usage.programs.iter_mut();
        let texts =
            programs.flat_map(|it| [&mut it.node, &mut it.call].into_iter().chain(&mut it.name).chain(&mut it.path));
        for text in texts.chain(&mut usage.unanswered) {
            *text = escape(text.as_bytes());
        }
        Some(usage)
    }

    fn faults(&self) -> Option<Faults> {
        Some(faults::of_daemon(&Daemon::at(&self.0)?))
    }

    fn symptoms(&self) -> Option<Symptoms> {
        Daemon::at(&self.0)?.symptoms().ok()
    }

    fn quotas(&self) -> Option<Vec<QuotaUsage>> {
        Daemon::at(&self.0)?.quotas().ok()
    }

    fn roster(&self) -> Option<Roster> {
        view::roster_of_mount(&self.0)
    }

    fn readiness(&self) -> Result<BTreeMap<String, bool>, String> {
        let daemon = Daemon::at(&self.0).ok_or("the mount has no daemon")?;
        daemon.reply_to(control::Command::Readiness).map_err(|error| match error {
            ControlError::OldDaemon { .. } => error.to_string(),
            ControlError::Refused { message, .. } => message,
            _ => "the daemon does not respond".to_owned(),
        })
    }

    fn events(&self) -> Option<Vec<Event>> {
        let entries = events::read(Daemon::at(&self.0)?.device()).ok()?;
        let older = entries.len().saturating_sub(EVENTS_MAX);
        Some(entries.into_iter().skip(older).map(|entry| Event { time_ms: entry.time_ms, text: entry.text }).collect())
    }
}

/// The daemon of `spec`, or of the only mounted volume.
pub(crate) fn daemon_of(spec: Option<&Path>) -> anyhow::Result<Daemon> {
    if let Some(spec) = spec {
        return Daemon::of(spec).map_err(|error| match error {
            ControlError::NotMounted { .. } if MountSource::on(spec).is_some() => {
                anyhow!("{}: the daemon of this mount has died; see 'lunfs status'", spec.display())
            }
            error => error.into(),
        });
    }
    let mut daemons = Daemon::all();
    if daemons.len() > 1 {
        let points: Vec<_> = daemons.iter().map(|it| escape(it.mounted_on().as_os_str().as_encoded_bytes())).collect();
        bail!("several volumes are mounted; name one of them: {}", points.join(", "));
    }
    daemons.pop().ok_or_else(|| anyhow!("no lunfs volume is mounted on this host"))
}

/// [`control::Command::Contention`], with escaped names.
pub(crate) fn contention(daemon: &Daemon, inode: Option<u64>) -> anyhow::Result<Contention> {
    let mut contention: Contention = daemon.reply_to(control::Command::Contention { inode })?;
    for lock in &mut contention.locks {
        let holders = lock.holders.iter_mut().map(|holder| &mut holder.node);
        let waiters = lock.waiters.iter_mut().map(|waiter| &mut waiter.node);
        for name in holders.chain(waiters).chain(&mut lock.path) {
            *name = escape(name.as_bytes());
        }
    }
    Ok(contention)
}
