//! The faults that are on record for a volume: corruption, unreadable blocks, lost changes and locks, and pauses.

use serde::{Deserialize, Serialize};

use super::loss::Loss;

/// The faults of all nodes. Paths start at the root of the volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Faults {
    /// A node has detected corruption since the last full check.
    pub is_corrupt: bool,
    /// The first corrupt blocks that were detected.
    pub corruption: Vec<Corruption>,
    /// One for each mount that has a fault.
    pub reports: Vec<Report>,
    /// Why the records on the disk could not be read. The other fields then hold what was known before.
    pub unknown: Option<String>,
    /// Paths and processes are left out, because the client may not see them.
    pub names_hidden: bool,
}

/// A corrupt block.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Corruption {
    /// The node that detected it; empty on a volume without a cluster area.
    pub node: String,
    /// When, in seconds since 1970.
    pub time_s: u64,
    /// Its address.
    pub block: u64,
    /// The rule that it breaks.
    pub problem: String,
    /// The file, if a scrub has found it or the block is an inode that the node had in use.
    pub path: Option<String>,
}

/// The faults of one mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The node's name; empty on a volume without a cluster area.
    pub node: String,
    /// Its slot and generation.
    pub id: String,
    /// Its mount point.
    pub mounted_on: String,
    /// It is the node that was asked.
    pub is_local: bool,
    /// Its lost changes and locks.
    pub loss: Option<Loss>,
    /// The blocks that it could not read.
    pub unreadable: Option<Unreadable>,
    /// A harmful pause of its machine. Releases before 0.6.0 ignore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause: Option<Pause>,
}

/// A virtual machine has continued with outdated caches, because its clocks did not show that it had been paused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pause {
    /// When the node was mounted again, in seconds since 1970.
    pub time_s: u64,
    /// The machine has gone back in time, and may have repeated writes. Otherwise it was evicted during the pause.
    pub was_reverted: bool,
}

/// The blocks that a node could not read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unreadable {
    /// When the latest of them first failed, in seconds since 1970.
    pub time_s: u64,
    /// The first of them.
    pub blocks: Vec<UnreadableBlock>,
    /// A lower bound of their number.
    pub block_count: usize,
}

/// A block at which a read has failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnreadableBlock {
    /// Its address.
    pub block: u64,
    /// The inode that it belongs to, if that is known.
    pub inode: Option<u64>,
    /// A path of that inode, if one is known.
    pub path: Option<String>,
}

/// The outcome of `lunfs clear`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cleared {
    /// The reports that were removed.
    pub cleared: Faults,
    /// The faults that are still on record.
    pub remaining: Faults,
}

impl Report {
    /// Whether the node refuses changes.
    #[must_use]
    pub fn is_refusing(&self) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.is_refusing)
    }

    /// Whether the mount has no fault.
    pub const fn is_empty(&self) -> bool {
        self.loss.is_none() && self.unreadable.is_none() && self.pause.is_none()
    }

    /// Updates the report of a mount that has ended: it refuses no changes, and no process uses it.
    pub fn mark_unmounted(&mut self) {
        self.loss.take_if(|loss| loss.is_of_peer);
        if let Some(loss) = &mut self.loss {
            loss.is_refusing = false;
            loss.process_count = 0;
            loss.processes = Vec::new();
        }
    }

    /// Shortens the longest list by a quarter. Returns false if all are empty.
    pub fn shrink(&mut self) -> bool {
        let (files, processes) = self.loss.as_ref().map_or((0, 0), |loss| (loss.files.len(), loss.processes.len()));
        let longest = files.max(processes).max(self.unreadable.as_ref().map_or(0, |it| it.blocks.len()));
        let limit = longest * 3 / 4;
        if let Some(loss) = &mut self.loss {
            loss.files.truncate(limit);
            loss.processes.truncate(limit);
        }
        if let Some(unreadable) = &mut self.unreadable {
            unreadable.blocks.truncate(limit);
        }
        longest > 0
    }
}

impl Faults {
    /// No records, because they cannot be read for `reason`.
    #[must_use]
    pub fn unknown(reason: String) -> Self {
        Self { unknown: Some(reason), ..Self::default() }
    }

    /// Removes paths and processes. Their numbers stay.
    pub fn hide_names(&mut self) {
        self.names_hidden = true;
        for corruption in &mut self.corruption {
            corruption.path = None;
        }
        for report in &mut self.reports {
            if let Some(loss) = &mut report.loss {
                loss.files = Vec::new();
                loss.processes = Vec::new();
            }
            for block in report.unreadable.iter_mut().flat_map(|it| &mut it.blocks) {
                block.path = None;
            }
        }
    }

    /// Replaces each text, all of which come from users or from the disk, by its escaped form.
    #[must_use]
    pub fn escaped(mut self, escape: impl Fn(&[u8]) -> String) -> Self {
        let mut texts: Vec<&mut String> = self.unknown.iter_mut().collect();
        for Corruption { node, problem, path, .. } in &mut self.corruption {
            texts.extend([node, problem].into_iter().chain(path));
        }
        for Report { node, id, mounted_on, loss, unreadable, .. } in &mut self.reports {
            texts.extend([node, id, mounted_on]);
            if let Some(Loss { files, processes, .. }) = loss {
                texts.extend(files.iter_mut().map(|file| &mut file.path));
                texts.extend(processes.iter_mut().map(|process| &mut process.name));
            }
            texts.extend(unreadable.iter_mut().flat_map(|it| &mut it.blocks).flat_map(|block| &mut block.path));
        }
        for text in texts {
            *text = escape(text.as_bytes());
        }
        self
    }

    /// Shortens the lists until the JSON form has at most `bytes_max`.
    pub fn fit(&mut self, bytes_max: usize) {
        while json_bytes(self) > bytes_max {
            if !self.reports.iter_mut().max_by_key(|report| json_bytes(&**report)).is_some_and(Report::shrink) {
                self.reports.pop();
                if self.reports.is_empty() {
                    return;
                }
            }
        }
    }
}

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
