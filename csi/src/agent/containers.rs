//! Kills the pods that have lost changes, locks or a volume in a daemon failure or an eviction, so that the kubelet
//! restarts them.
//!
//! The node refuses changes from an affected program until it has exited, and a program that only logs its errors never
//! exits. Whole pods are killed, with their sandbox, because no container may continue after the loss of writes by a
//! command or an init container that has exited.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use control::Command;
use control::loss::Affected;
use mounts::mountinfo::{self, FsId, Mount};
use mounts::registry::Registered;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::process::{Pid, PidfdFlags, Signal};
use rustix::time::{ClockId, clock_gettime};
use support::proc::{self, Stat};

use crate::status;

pub(super) struct Restarter {
    point: PathBuf,
    /// The PID of the daemon under which the pods with a dead mount were last killed.
    examined_pid: Option<u32>,
}

/// A pod that has a volume of the pool.
#[derive(Default)]
struct Pod {
    processes: BTreeSet<Process>,
    /// The inodes of the volumes that it can write.
    volumes: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    /// In clock ticks since the boot.
    started: u64,
    pid: u32,
}

impl Restarter {
    pub(super) const fn new(point: PathBuf) -> Self {
        Self { point, examined_pid: None }
    }

    pub(super) fn step(&mut self) -> anyhow::Result<()> {
        let Some((pool, daemon)) = mountinfo::ours_at(&self.point)?.zip(status::daemon(&self.point)) else {
            return Ok(());
        };
        // The daemon may be exiting. This is not an error, because its successor must be queried without the retry
        // delay.
        let Ok(faults) = daemon.faults() else { return Ok(()) };
        if let Some(loss) = status::own_loss(faults) {
            // This file records across restarts of the agent that the loss was handled. The processes whose changes
            // were lost exit in the first round, so a second round would kill more pods.
            let handled = format!("/run/lunfs/{}.restarted", pool.fs);
            let time = loss.time_s.to_string();
            if fs::read_to_string(&handled).ok().as_ref() != Some(&time) {
                self.kill_affected(&pool, loss_ticks(pool.fs, loss.time_s))?;
                fs::write(handled, time)?;
            } else if !loss.processes.is_empty() {
                kill(&pods(&pool)?, |_, process| loss.processes.iter().any(|refused| refused.pid == process.pid))?;
            }
        }
        let pid = Registered::of(pool.fs).map(|daemon| daemon.record.pid);
        if pid != self.examined_pid {
            kill(&pods(&pool)?, |_, process| process.has_dead_mount(&pool))?;
            self.examined_pid = pid;
        }
        Ok(())
    }

    /// Kills the pods that a loss has affected. If the daemon does not identify them in time, all pods that started
    /// before the loss count as affected.
    fn kill_affected(&self, pool: &Mount, lost_ticks: u64) -> anyhow::Result<()> {
        let pods = pods(pool)?;
        let directories = pods.values().flat_map(|pod| &pod.volumes).copied().collect();
        let reply = status::daemon(&self.point).map(|it| it.call(Command::Affected { directories }));
        let affected = reply.and_then(|reply| serde_json::from_value::<Affected>(reply.ok()?).ok());
        kill(&pods, |pod, process| {
            let has_lost_volume = |it: &Affected| pod.volumes.iter().any(|volume| it.directories.contains(volume));
            affected.as_ref().is_some_and(|it| it.processes.contains(&process.pid))
                || process.started < lost_ticks && affected.as_ref().is_none_or(has_lost_volume)
        })
    }
}

/// Kills each pod that has an affected process.
fn kill(pods: &BTreeMap<String, Pod>, is_affected: impl Fn(&Pod, Process) -> bool) -> anyhow::Result<()> {
    for (uid, pod) in pods.iter().filter(|(_, pod)| pod.processes.iter().any(|it| is_affected(pod, *it))) {
        // Parents first, so that none sees its child fail.
        pod.processes.iter().try_for_each(|process| process.kill())?;
        tracing::warn!(pod = uid, "killed a pod that has lost changes, locks or a volume");
    }
    Ok(())
}

/// The pods on this host that have a volume of the pool, by UID.
fn pods(pool: &Mount) -> anyhow::Result<BTreeMap<String, Pod>> {
    let mut pods = BTreeMap::<String, Pod>::new();
    for mount in mountinfo::of_process(1)?.iter().filter(|mount| is_of(pool, mount)) {
        let Some(uid) = pod_of(&mount.point) else { continue };
        let top = rustix::fs::statx(CWD, seen_by(1, mount), AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        let writable = top.ok().filter(|_| mount.options.starts_with("rw")).map(|top| top.stx_ino);
        pods.entry(uid.to_owned()).or_default().volumes.extend(writable);
    }
    for pid in proc::pids()? {
        let groups = proc::text(pid, "cgroup").unwrap_or_default();
        if let Some((_, pod)) = pods.iter_mut().find(|(uid, _)| is_in_pod(&groups, uid)) {
            pod.processes.extend(Process::read(pid));
        }
    }
    Ok(pods)
}

fn seen_by(pid: u32, mount: &Mount) -> PathBuf {
    proc::path(pid, "root").iter().chain(mount.point.iter().skip(1)).collect()
}

/// Whether `mount` belongs to the pool. Includes the dead mounts from before the pool was mounted again.
fn is_of(pool: &Mount, mount: &Mount) -> bool {
    mount.fs == pool.fs || mount.is_ours() && mount.source == pool.source
}

/// The pod UID in a target path of the kubelet.
fn pod_of(target: &Path) -> Option<&str> {
    match target.to_str()?.rsplit('/').collect::<Vec<_>>()[..] {
        ["mount", _, "kubernetes.io~csi", "volumes", uid, ..] if uid.len() >= 32 => Some(uid),
        _ => None,
    }
}

/// Whether a process with the control groups `groups` belongs to pod `uid`. The kubelet's systemd driver writes
/// underscores for dashes. CRI-O keeps its monitor in the pod's group, which is excluded.
fn is_in_pod(groups: &str, uid: &str) -> bool {
    groups.replace('_', "-").contains(&format!("pod{uid}")) && !groups.contains("conmon")
}

/// The time of a loss in clock ticks since the boot. The result is kept in a file for later agents, because the wall
/// clock can step.
fn loss_ticks(pool: FsId, time_s: u64) -> u64 {
    let note = format!("/run/lunfs/{pool}.loss");
    let key = format!("{time_s} ");
    fs::read_to_string(&note).ok().and_then(|text| text.strip_prefix(&key)?.parse().ok()).unwrap_or_else(|| {
        let ticks = ticks_at(time_s.saturating_add(1));
        fs::write(&note, format!("{key}{ticks}")).ok();
        ticks
    })
}

/// Converts seconds since 1970 to clock ticks since the boot, clamped to the time between the boot and now.
fn ticks_at(time_s: u64) -> u64 {
    let uptime = clock_gettime(ClockId::Boottime).try_into().unwrap_or_default();
    let boot = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(uptime);
    let millis = time_s.saturating_mul(1000).saturating_sub(boot.as_millis().try_into().unwrap_or(u64::MAX));
    let millis = millis.min(uptime.as_millis().try_into().unwrap_or(u64::MAX));
    millis.saturating_mul(rustix::param::clock_ticks_per_second()) / 1000
}

impl Process {
    fn read(pid: u32) -> Option<Self> {
        Some(Self { started: Stat::of(pid).ok()?.started, pid })
    }

    fn has_dead_mount(self, pool: &Mount) -> bool {
        let mut mounts = mountinfo::of_process(self.pid).unwrap_or_default();
        mounts.retain(|mount| is_of(pool, mount));
        // A container that sees the kubelet's directory also sees the dead mounts of other pods.
        let is_own =
            |mount: &Mount| !mount.point.iter().any(|part| part == "kubernetes.io~csi" || part == "volume-subpaths");
        mounts.iter().any(|mount| is_own(mount) && (mount.fs != pool.fs || status::is_stale(&seen_by(self.pid, mount))))
    }

    fn kill(self) -> anyhow::Result<()> {
        let Some(pid) = Pid::from_raw(self.pid.try_into()?) else { return Ok(()) };
        // The pidfd and the second read of the start time rule out a reused PID.
        let sent = rustix::process::pidfd_open(pid, PidfdFlags::empty()).and_then(|process| {
            if Self::read(self.pid) == Some(self) {
                rustix::process::pidfd_send_signal(process, Signal::KILL)
            } else {
                Ok(())
            }
        });
        match sent {
            Err(error) if Self::read(self.pid) == Some(self) => anyhow::bail!("cannot kill process {pid}: {error}"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0a1b2c3d-0000-4000-8000-123456789abc";

    #[test]
    fn only_the_target_path_of_a_volume_names_a_pod() {
        let pod = |path: &str| pod_of(Path::new(&path.replace("UID", UID))).map(str::to_owned);
        assert_eq!(pod("/var/lib/kubelet/pods/UID/volumes/kubernetes.io~csi/pv/mount").as_deref(), Some(UID));
        assert_eq!(pod("/var/lib/lunfs/pool/mount"), None);
        assert_eq!(pod("/pods/s/volumes/kubernetes.io~csi/pv/mount"), None);
    }

    #[test]
    fn a_pod_is_recognised_with_both_cgroup_drivers() {
        let slice = format!("0::/../../kubepods-besteffort-pod{}.slice", UID.replace('-', "_"));
        assert!(is_in_pod(&format!("4:memory:/kubepods/burstable/pod{UID}/77\n"), UID));
        assert!(is_in_pod(&format!("{slice}/cri-containerd-77.scope\n"), UID));
        assert!(!is_in_pod(&format!("{slice}/crio-conmon-77.scope\n"), UID));
        assert!(!is_in_pod("0::/system.slice/kubelet.service\n", UID));
    }
}
