//! Clears the processes, loop devices, mounts and directories that killed test runs have left. Each has a mark with the
//! PID of its test process, so that only those of dead processes are cleared. Network namespaces end automatically.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::mount::mountinfo;
use crate::scratch::{Leftover, kill, undo};

/// The variable in the environment of all processes of nodes.
pub(super) const VARIABLE: &str = "LUNFS_NODES_OF";

/// The mark of this process.
pub(super) fn mark() -> String {
    format!("lunfs-nodes-{}-", std::process::id())
}

/// A mark that no other set of nodes has.
pub(super) fn next_mark() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    format!("{}{}", mark(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Whether `text` has the mark of a test process that is gone.
fn is_orphaned(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("lunfs-nodes-") else { return false };
    let pid: Option<u32> = rest.split('-').next().and_then(|number| number.parse().ok());
    pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
}

/// Kills the processes whose mark `selects` accepts. Their descendants have inherited the mark.
pub(super) fn kill_processes(selects: impl Fn(&str) -> bool) {
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0).filter_map(|line| std::str::from_utf8(line).ok());
        let mark = variables.find_map(|line| line.strip_prefix(VARIABLE)?.strip_prefix('='));
        if mark.is_some_and(&selects) {
            kill(pid);
        }
    }
}

/// Clears the leftovers of killed runs.
pub(super) fn clear() {
    // Leave the leftovers of a run in another mount namespace alone.
    if !mountinfo().iter().any(|line| is_orphaned(&line.source)) {
        return;
    }
    kill_processes(is_orphaned);
    for entry in std::fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let file = std::fs::read_to_string(entry.path().join("loop/backing_file")).unwrap_or_default();
        if is_orphaned(&file) {
            undo(&Leftover::Loop(format!("/dev/{}", entry.file_name().to_string_lossy())));
        }
    }
    for line in mountinfo().into_iter().filter(|line| is_orphaned(&line.source)) {
        undo(&Leftover::Mount(line.dir.clone()));
        let folder = line.dir.parent().filter(|folder| folder.to_str().is_some_and(is_orphaned));
        if let Some(folder) = folder {
            undo(&Leftover::Folder(folder.to_owned()));
        }
    }
}
