//! One chronological log of all nodes: the output of their processes, cuts, faults and kills. It is printed when a test
//! fails.

use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;

/// The common log of a run.
pub(super) struct Timeline {
    started: Instant,
    lines: Mutex<Vec<String>>,
}

impl Timeline {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), lines: Mutex::default() }
    }

    /// Adds a line with the time since the start, in seconds.
    pub(super) fn record(&self, label: &str, what: &str) {
        let mut lines = self.lines.lock();
        let line = format!("{:9.3}  {label:<10}  {what}", self.started.elapsed().as_secs_f64());
        lines.push(line);
    }

    /// Prints the last lines, and writes all lines to the file `whole`.
    pub(super) fn print(&self, whole: &Path) {
        const SHOWN: usize = 400;
        let lines = self.lines.lock();
        if lines.is_empty() {
            return;
        }
        let from = lines.len().saturating_sub(SHOWN);
        eprintln!("--- what happened to the nodes (time in seconds)");
        if from > 0 {
            eprintln!("… {from} lines before, all of them in {} if LUNFS_KEEP is set", whole.display());
        }
        for line in &lines[from..] {
            eprintln!("{line}");
        }
        let _ = std::fs::write(whole, lines.join("\n") + "\n");
    }
}
