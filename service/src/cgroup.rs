//! Kills the processes of a systemd unit through its control group, which works while systemd is slow or hangs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};

/// The mount points of systemd's hierarchy in the unified, hybrid and legacy layouts.
const HIERARCHIES: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];
/// The most directories that one search visits.
const GROUPS_MAX: usize = 4096;

/// Sends SIGKILL to all processes of the system unit with the full name `unit`.
pub(crate) fn kill(unit: &str) {
    for hierarchy in HIERARCHIES {
        let slices = descend(Path::new(hierarchy), |group| group.extension().is_some_and(|kind| kind == "slice"));
        // systemd prefixes a name that could clash with a file of the kernel.
        let groups = slices.iter().flat_map(|slice| [slice.join(unit), slice.join(format!("_{unit}"))]);
        groups.filter(|group| group.is_dir()).for_each(|group| kill_group(&group));
    }
}

fn kill_group(group: &Path) {
    // The file needs cgroup v2 and Linux 5.14.
    if std::fs::write(group.join("cgroup.kill"), "1").is_ok() {
        return;
    }
    // A killed process cannot fork, so the search ends.
    let mut killed = BTreeSet::new();
    loop {
        let before = killed.len();
        for list in descend(group, |_| true).iter().flat_map(|at| std::fs::read_to_string(at.join("cgroup.procs"))) {
            let new = list.lines().filter_map(|line| line.parse().ok()).filter(|process| killed.insert(*process));
            new.filter_map(Pid::from_raw).for_each(|process| _ = kill_process(process, Signal::KILL));
        }
        if killed.len() == before {
            return;
        }
    }
}

/// `top`, and the directories below it that are reached through those that `enters` accepts.
fn descend(top: &Path, enters: fn(&Path) -> bool) -> Vec<PathBuf> {
    let (mut found, mut next) = (vec![top.to_owned()], 0);
    while let Some(parent) = found.get(next).filter(|_| next < GROUPS_MAX) {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        found.extend(directories.map(|entry| entry.path()).filter(|path| enters(path)));
        next += 1;
    }
    found
}
