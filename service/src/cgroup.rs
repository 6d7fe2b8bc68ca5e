//! Lists and kills processes through their control groups, which works while systemd is slow or hangs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use support::proc;

/// A killed process never runs again, but its exit can wait for the volume indefinitely.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The mount points of systemd's hierarchy in the unified, hybrid and legacy layouts, each with its controller field in
/// `/proc/PID/cgroup`. The last one serves hosts with cgroup v1 and without systemd.
const HIERARCHIES: [(&str, &str); 4] = [
    ("/sys/fs/cgroup", ""),
    ("/sys/fs/cgroup/unified", ""),
    ("/sys/fs/cgroup/systemd", "name=systemd"),
    ("/sys/fs/cgroup/pids", "pids"),
];
/// The most directories that one search visits.
const GROUPS_MAX: usize = 4096;

/// The groups of this process, the preferred hierarchy first.
pub(crate) fn own() -> Vec<PathBuf> {
    let memberships = proc::text("self", "cgroup").unwrap_or_default();
    let group = |(hierarchy, controllers): (&str, &str)| {
        let path =
            |line: &'_ str| Some(line.split_once(':')?.1.strip_prefix(controllers)?.strip_prefix(":/")?.to_owned());
        Some(Path::new(hierarchy).join(memberships.lines().find_map(path)?))
    };
    HIERARCHIES.into_iter().filter_map(group).filter(|group| group.join("cgroup.procs").exists()).collect()
}

/// The groups of the units with the full names `units`, except one that contains this process.
pub(crate) fn of_units(units: &[String]) -> Vec<PathBuf> {
    let is_slice = |group: &Path| group.extension().is_some_and(|kind| kind == "slice");
    let slices = HIERARCHIES.into_iter().flat_map(|(hierarchy, _)| descend(Path::new(hierarchy), is_slice));
    // systemd prefixes a name that could clash with a file of the kernel.
    let names: Vec<String> = units.iter().flat_map(|unit| [unit.clone(), format!("_{unit}")]).collect();
    let groups = slices.flat_map(|slice| names.iter().map(move |name| slice.join(name)));
    let own = own();
    groups.filter(|group| group.is_dir() && !own.iter().any(|own| own.starts_with(group))).collect()
}

/// Whether this process sees the groups of systemd, and may kill all processes of `units`.
pub(crate) fn can_kill_units(units: &[String]) -> bool {
    let mut found = of_units(units).into_iter().flat_map(|group| processes(&group));
    !processes_at("/init.scope").is_empty() && found.all(|process| test_kill_process(process) != Err(Errno::PERM))
}

/// The processes of the group whose path within systemd's hierarchy is `path`.
pub(crate) fn processes_at(path: &str) -> Vec<Pid> {
    let Some(path) = path.strip_prefix('/').filter(|path| !path.is_empty()) else { return Vec::new() };
    let mut lists = HIERARCHIES.into_iter().map(|(hierarchy, _)| processes(&Path::new(hierarchy).join(path)));
    lists.find(|list| !list.is_empty()).unwrap_or_default()
}

/// The processes of `group` and of the groups below it.
pub(crate) fn processes(group: &Path) -> Vec<Pid> {
    let lists: Vec<String> =
        descend(group, |_| true).iter().flat_map(|at| std::fs::read_to_string(at.join("cgroup.procs"))).collect();
    lists.iter().flat_map(|list| list.lines()).filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect()
}

/// Sends SIGKILL to all processes of `group` and of the groups below it.
pub(crate) fn kill(group: &Path) {
    // The file needs cgroup v2 and Linux 5.14.
    if std::fs::write(group.join("cgroup.kill"), "1").is_err() {
        kill_all(|| processes(group));
    }
}

/// Sends SIGKILL to the processes that `search` finds, until it finds no new one. The loop ends because a killed
/// process cannot fork.
pub(crate) fn kill_all(search: impl Fn() -> Vec<Pid>) {
    let mut killed = BTreeSet::new();
    let mut quiet_rounds = 0;
    // A process that is created or reparented during one search is found by the next.
    while quiet_rounds < 2 {
        quiet_rounds += 1;
        for process in search().into_iter().filter(|process| killed.insert(process.as_raw_pid())) {
            kill_process(process, Signal::KILL).ok();
            quiet_rounds = 0;
        }
    }
}

/// Removes `group` and the groups below it, and returns whether it is gone. Only an empty group can be removed.
pub(crate) fn remove(group: &Path) -> bool {
    for at in descend(group, |_| true).iter().rev() {
        _ = std::fs::remove_dir(at);
    }
    !group.exists()
}

/// `top`, and the directories below it that are reached through those that `enters` accepts.
fn descend(top: &Path, enters: fn(&Path) -> bool) -> Vec<PathBuf> {
    let mut found = vec![top.to_owned()];
    let mut next = 0;
    while let Some(parent) = found.get(next).filter(|_| next < GROUPS_MAX) {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        found.extend(directories.map(|entry| entry.path()).filter(|path| enters(path)));
        next += 1;
    }
    found
}
