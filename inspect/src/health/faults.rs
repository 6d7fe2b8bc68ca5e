//! Describes the faults on record, for `lunfs status`, `lunfs doctor` and `lunfs clear`.

use control::faults::{Faults, Pause, Report, Unreadable};
use control::loss::Loss;
use monitor::Health;
use mounts::client::Daemon;

use crate::text::{date_of, escape};

/// The description of a fault. It includes no paths and no process names, so every client may see it.
pub(crate) struct Description {
    pub(crate) health: Health,
    pub(crate) summary: String,
    pub(crate) detail: String,
    pub(crate) remedy: String,
    /// Programs get errors until the operator acts.
    pub(crate) is_urgent: bool,
}

/// The faults that a daemon reports, escaped.
pub fn of_daemon(daemon: &Daemon) -> Faults {
    daemon.faults().unwrap_or_else(|error| Faults::unknown(format!("{:#}", anyhow::Error::from(error)))).escaped(escape)
}

/// Describes escaped faults. `place` is the mount point or device that the user has named.
pub(crate) fn describe(faults: &Faults, place: &str, device: &str) -> Vec<Description> {
    let mut all = Vec::from_iter(faults.is_corrupt.then(|| corruption(faults, device)));
    for report in &faults.reports {
        all.extend(report.loss.iter().map(|loss| lost(report, loss, place)));
        all.extend(report.unreadable.iter().map(|blocks| unreadable(report, blocks, place)));
        all.extend(report.pause.map(|pause| paused(report, pause, place)));
    }
    all.extend(faults.unknown.iter().map(|reason| Description {
        health: Health::Degraded,
        summary: "the fault records cannot be read".to_owned(),
        detail: format!("Corruption and the faults of other nodes may be missing from this report: {reason}."),
        remedy: "Check the disk and its paths (dmesg), and run lunfs status on another node.".to_owned(),
        is_urgent: false,
    }));
    all
}

fn corruption(faults: &Faults, device: &str) -> Description {
    let found = faults.corruption.iter().map(|found| {
        format!(
            "{} detected corruption at {}: block {}: {}.",
            subject(&found.node),
            date_of(found.time_s),
            found.block,
            found.problem
        )
    });
    let found = found.reduce(|all, next| format!("{all} {next}"));
    let found = found.unwrap_or_else(|| "A node has detected corruption since the last check.".to_owned());
    Description {
        health: Health::Corrupt,
        summary: "a node has detected corruption".to_owned(),
        detail: format!("{found} A node that reads a corrupt block withdraws."),
        remedy: format!("Unmount the volume on all nodes and run: lunfs fsck {device}"),
        is_urgent: true,
    }
}

fn lost(report: &Report, loss: &Loss, place: &str) -> Description {
    let node = subject(&report.node);
    let time = date_of(loss.time_s);
    let detail = if loss.is_of_peer {
        let files = counted(loss.file_count, "mapped file", "mapped files");
        format!("{node} revoked {files} and their locks at {time}, because a failed node may have lost stores to them.")
    } else if loss.file_count == 0 {
        format!(
            "{node} may have lost changes or locks of any file that it had open at {time}, in a daemon failure or a \
             revert of its machine to a snapshot. Its log has the cause."
        )
    } else {
        let files = counted(loss.file_count, "file", "files");
        format!("{node} lost changes or locks of {files} in a daemon failure or an eviction, at {time}.")
    };
    if !loss.is_refusing {
        return Description {
            health: Health::Degraded,
            summary: format!("{} has lost changes or locks", lowercase_first(&node)),
            detail,
            remedy: format!("Check those files and the programs that used them, then run: lunfs clear {place}"),
            is_urgent: false,
        };
    }
    let there = if report.is_local { String::new() } else { format!(" on {}", report.node) };
    let stop = match loss.process_count {
        // The refusal outlasts its last process by a moment, and for as long as one that /proc hides has a file open.
        0 => "If this lasts, stop the containers and loop devices that use the volume,".to_owned(),
        count => format!("Stop the processes to restart ({}), shells too,", counted(count, "process", "processes")),
    };
    let has_lost_lock = loss.files.iter().any(|file| file.locks);
    let of_all = if loss.is_of_peer {
        " Until they have closed those files, no program of the node can map or write them."
    } else if has_lost_lock {
        " While the holder of a lost lock runs, it refuses those of all programs."
    } else {
        ""
    };
    Description {
        health: Health::Degraded,
        summary: format!("{} refuses changes after a loss", lowercase_first(&node)),
        detail: format!(
            "{detail} It refuses changes from the programs that lost them, and those files fail for them with EIO.{of_all}"
        ),
        remedy: format!(
            "{stop} and start the programs again. To end the refusal while they run, at the risk that they corrupt \
             their data, run{there}: lunfs clear {}",
            if report.is_local { place.to_owned() } else { support::shell::word(report.mounted_on.as_ref()) }
        ),
        is_urgent: true,
    }
}

fn unreadable(report: &Report, unreadable: &Unreadable, place: &str) -> Description {
    let node = subject(&report.node);
    let blocks = counted(unreadable.block_count, "block", "blocks");
    Description {
        health: Health::Degraded,
        summary: format!("{} cannot read {blocks}", lowercase_first(&node)),
        detail: format!(
            "{node} could not read {blocks} of the disk, at {}. Those reads failed with EIO.",
            date_of(unreadable.time_s)
        ),
        remedy: format!(
            "Check the disk and its paths on that node (dmesg), restore the affected files from a backup, then run: \
             lunfs clear {place}"
        ),
        is_urgent: false,
    }
}

fn paused(report: &Report, pause: Pause, place: &str) -> Description {
    let (node, time) = (subject(&report.node), date_of(pause.time_s));
    let (summary, detail, remedy) = if pause.was_reverted {
        (
            "has gone back in time",
            "was reverted to a snapshot of its memory, and may have repeated old writes. It mounted the volume again \
             and started a scrub",
            "Check in 'lunfs events' that the scrub has finished, verify the files that have changed since the snapshot",
        )
    } else {
        (
            "may have served stale data after a pause",
            "was evicted while its machine was paused. Its programs could read outdated data until it noticed that. It \
             mounted the volume again",
            "Check the results of those programs, raise dead_after above the longest pause",
        )
    };
    Description {
        health: Health::Degraded,
        summary: format!("{} {summary}", lowercase_first(&node)),
        detail: format!("{node} {detail} at {time}."),
        remedy: format!("{remedy}, then run: lunfs clear {place}"),
        is_urgent: false,
    }
}

/// A node as the subject of a sentence.
pub fn subject(node: &str) -> String {
    if node.is_empty() { "A node".to_owned() } else { format!("Node {node}") }
}

fn lowercase_first(text: &str) -> String {
    text.chars().take(1).map(|first| first.to_ascii_lowercase()).chain(text.chars().skip(1)).collect()
}

fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}
