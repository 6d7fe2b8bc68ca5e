//! The faults of a volume as rows of a table, for the page and the terminal.

use control::faults::{Faults, Report};
use serde::Serialize;

/// One corrupt or unreadable block, lost file or process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FaultRow {
    /// The node that reports it.
    pub node: String,
    /// For example `corrupt`, `unreadable` or `lost changes`.
    pub fault: &'static str,
    /// The block or process; may be empty.
    pub detail: String,
    /// The file, from the root of the volume; empty if it is unknown or hidden.
    pub file: String,
}

impl FaultRow {
    /// The rows of `faults`. Each list that is incomplete ends with the number of missing entries.
    #[must_use]
    pub fn all(faults: &Faults) -> Vec<Self> {
        let corrupt = faults.corruption.iter().map(|found| Self {
            node: found.node.clone(),
            fault: "corrupt",
            detail: format!("block {}", found.block),
            file: found.path.clone().unwrap_or_default(),
        });
        corrupt.chain(faults.reports.iter().flat_map(Self::of_report)).collect()
    }

    fn of_report(report: &Report) -> Vec<Self> {
        let row = |fault, detail, file| Self { node: report.node.clone(), fault, detail, file };
        let rest = |fault, count: usize, listed: usize| {
            let missing = count.checked_sub(listed).filter(|missing| *missing > 0)?;
            Some(row(fault, format!("{missing} not listed"), String::new()))
        };
        let mut rows = Vec::new();
        if let Some(loss) = &report.loss {
            for file in &loss.files {
                let fault = match (file.changes, file.locks) {
                    (true, true) => "lost changes, locks",
                    (false, true) => "lost locks",
                    (_, false) => "lost changes",
                };
                rows.push(row(fault, String::new(), file.path.clone()));
            }
            rows.extend(rest("lost files", loss.file_count, loss.files.len()));
            let processes = loss.processes.iter().map(|process| format!("{} (PID {})", process.name, process.pid));
            rows.extend(processes.map(|process| row("process to restart", process, String::new())));
            rows.extend(rest("processes to restart", loss.process_count, loss.processes.len()));
        }
        if let Some(unreadable) = &report.unreadable {
            for block in &unreadable.blocks {
                let file = block.path.clone().or_else(|| Some(format!("inode {}", block.inode?)));
                rows.push(row("unreadable", format!("block {}", block.block), file.unwrap_or_default()));
            }
            rows.extend(rest("unreadable", unreadable.block_count, unreadable.blocks.len()));
        }
        if let Some(pause) = report.pause {
            let fault = if pause.was_reverted { "reverted" } else { "evicted in a pause" };
            rows.push(row(fault, String::new(), String::new()));
        }
        rows
    }
}
