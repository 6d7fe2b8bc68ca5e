//! After a loss of state, kills this node's pods that have a volume of the pool, so that the kubelet restarts them.
//!
//! The node refuses a program that has lost something until it has exited, and a program that only logs its errors
//! never does. Whole pods are killed, with their sandbox, because none may go on over the lost writes of a command or
//! an init container that has exited.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fuse_mount::mount::mountinfo::{self, FsId, Mount};
use rustix::process::{Pid, PidfdFlags, Signal};
use rustix::time::{ClockId, clock_gettime};

use crate::status;

pub(super) struct Restarter {
    point: PathBuf,
    /// The pool's filesystem and the time of its last loss, for which no container is left to kill.
    handled: Option<(FsId, Option<u64>)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    /// In clock ticks since the boot.
    started: u64,
    pid: u32,
}

impl Restarter {
    pub(super) const fn new(point: PathBuf) -> Self {
        Self { point, handled: None }
    }

    pub(super) fn step(&mut self) -> anyhow::Result<()> {
        let Some((pool, daemon)) = status::mount(&self.point)?.zip(status::daemon(&self.point)) else { return Ok(()) };
        // The daemon may be exiting. Its successor has to be asked without the delay that follows an error.
        let Ok(faults) = daemon.faults() else { return Ok(()) };
        let lost_s = status::own_loss(faults).map(|loss| loss.time_s);
        if self.handled == Some((pool.fs, lost_s)) {
            return Ok(());
        }
        let lost = lost_s.map(|time_s| loss_ticks(pool.fs, time_s));
        let mut containers = containers(&pool)?;
        containers.retain(|_, processes| processes.iter().any(|process| process.is_affected(&pool, lost)));
        // Parents first, so that none sees its child fail.
        containers.values().flatten().try_for_each(|process| process.kill())?;
        for pod in containers.keys() {
            tracing::warn!(pod, "this node has lost changes or locks; killed a pod that used the pool");
        }
        self.handled = Some((pool.fs, lost_s));
        Ok(())
    }
}

/// The processes of the pods that have a volume of the pool, by pod UID.
fn containers(pool: &Mount) -> anyhow::Result<BTreeMap<String, BTreeSet<Process>>> {
    let mounts = mountinfo::of_process(1)?;
    let pods: BTreeSet<&str> =
        mounts.iter().filter(|mount| is_of(pool, mount)).filter_map(|mount| pod_of(&mount.point)).collect();
    let mut containers = BTreeMap::<_, BTreeSet<_>>::new();
    for pid in fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        if let Some(pod) = pods.iter().find(|pod| is_in_pod(&groups, pod)) {
            containers.entry((*pod).to_owned()).or_default().extend(Process::read(pid));
        }
    }
    Ok(containers)
}

/// Includes the dead mounts from before the pool was mounted again.
fn is_of(pool: &Mount, mount: &Mount) -> bool {
    mount.fs == pool.fs || mount.is_ours() && mount.source == pool.source
}

/// The UID in a target path of the kubelet.
fn pod_of(target: &Path) -> Option<&str> {
    match target.to_str()?.rsplit('/').collect::<Vec<_>>()[..] {
        ["mount", _, "kubernetes.io~csi", "volumes", uid, ..] if uid.len() >= 32 => Some(uid),
        _ => None,
    }
}

/// The kubelet's systemd driver writes underscores for dashes. CRI-O keeps its monitor in the pod's group.
fn is_in_pod(groups: &str, uid: &str) -> bool {
    groups.replace('_', "-").contains(&format!("pod{uid}")) && !groups.contains("conmon")
}

/// The time of a loss in clock ticks. It is converted once for all agents, because the wall clock can step.
fn loss_ticks(pool: FsId, time_s: u64) -> u64 {
    let (note, key) = (format!("/run/lunfs/{pool}.loss"), format!("{time_s} "));
    fs::read_to_string(&note).ok().and_then(|text| text.strip_prefix(&key)?.parse().ok()).unwrap_or_else(|| {
        let ticks = ticks_at(time_s.saturating_add(1));
        fs::write(&note, format!("{key}{ticks}")).ok();
        ticks
    })
}

/// Converts seconds since 1970 to a time between the boot and now.
fn ticks_at(time_s: u64) -> u64 {
    let uptime = clock_gettime(ClockId::Boottime).try_into().unwrap_or_default();
    let boot = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(uptime);
    let millis = time_s.saturating_mul(1000).saturating_sub(boot.as_millis().try_into().unwrap_or(u64::MAX));
    let millis = millis.min(uptime.as_millis().try_into().unwrap_or(u64::MAX));
    millis.saturating_mul(rustix::param::clock_ticks_per_second()) / 1000
}

impl Process {
    fn read(pid: u32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let started =
            String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()?;
        Some(Self { started, pid })
    }

    /// Whether it has run since before the loss, or has a dead mount of it.
    fn is_affected(self, pool: &Mount, lost: Option<u64>) -> bool {
        let mut mounts = mountinfo::of_process(self.pid).unwrap_or_default();
        mounts.retain(|mount| is_of(pool, mount));
        // A container that sees the kubelet's directory also sees the dead mounts of other pods.
        let is_own =
            |mount: &Mount| !mount.point.iter().any(|part| part == "kubernetes.io~csi" || part == "volume-subpaths");
        Some(self.started) < lost || mounts.iter().any(|mount| mount.fs != pool.fs && is_own(mount))
    }

    fn kill(self) -> anyhow::Result<()> {
        let Some(pid) = Pid::from_raw(self.pid.try_into()?) else { return Ok(()) };
        // The descriptor and the second reading exclude a reused PID.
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
