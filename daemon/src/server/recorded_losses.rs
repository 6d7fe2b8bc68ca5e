//! Checks syncs against the losses in the [fault table](super::faults) for which no daemon answers. The table lists
//! paths and inodes, and cannot tell that a file has been rewritten. So such a loss fails syncs of the volume, and
//! fsyncs of commands like sync(1), until it is cleared.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cluster::area::Area;
use control::loss::{Loss, LostInode};
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use fuse::FuseNodeId;
use fuse_mount::takeover::SyncCheck;
use mounts::faults::shortened;
use mounts::faults::table::FaultTable;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A guardian whose disk has returned can add a record without a new epoch.
const CLEAN_FOR: Duration = Duration::from_secs(1);

pub(super) struct RecordedLosses {
    area: Area,
    runtime: Handle,
    fs: Weak<Fs>,
    /// The epoch in which the table was last found without lost changes, and when.
    clean_in: Mutex<Option<(u64, Instant)>>,
}

/// Whether the sync of `path` would vouch for lost content. A path without a leading slash is unknown. If the record
/// leaves that open, only a file that this daemon has created is taken to be intact.
fn covers(loss: &Loss, path: &str, is_new: bool) -> bool {
    let is_related = |lost: &str| {
        let parent = lost.rsplit_once('/').map(|(parent, _)| if parent.is_empty() { "/" } else { parent });
        let is_below = path.strip_prefix(lost).is_some_and(|rest| rest.starts_with('/'));
        lost == shortened(path) || parent == Some(path) || !is_new && (is_below || !lost.starts_with('/'))
    };
    !is_new && (!path.starts_with('/') || loss.file_count > loss.files.len())
        || loss.files.iter().any(|file| file.changes && is_related(&file.path))
}

fn has_changes(loss: &Loss) -> bool {
    !loss.is_of_peer && (loss.file_count > loss.files.len() || loss.files.iter().any(|file| file.changes))
}

impl RecordedLosses {
    pub(super) fn new(area: Area, runtime: Handle, fs: &Arc<Fs>) -> Self {
        Self { area, runtime, fs: Arc::downgrade(fs), clean_in: Mutex::default() }
    }

    /// The lost changes on record, except those that are in one of `ledgers`. A table without any is read at most
    /// every [`CLEAN_FOR`] in the epoch `settled_in`.
    pub(super) async fn other_than(&self, ledgers: &[u64], settled_in: Option<u64>) -> io::Result<Vec<Loss>> {
        let began = Instant::now();
        if self.clean_in.lock().is_some_and(|(epoch, at)| Some(epoch) == settled_in && began < at + CLEAN_FOR) {
            return Ok(Vec::new());
        }
        let area = self.area.clone();
        // A task, so that an interrupted sync does not drop a read in flight.
        let table = self.runtime.spawn(async move { FaultTable::read(&area).await }).await?;
        let losses = Vec::from_iter(table.map_err(io::Error::other)?.into_losses().filter(|(_, it)| has_changes(it)));
        if !losses.is_empty() || settled_in.is_some() {
            *self.clean_in.lock() = settled_in.filter(|_| losses.is_empty()).map(|epoch| (epoch, began));
        }
        let others = losses.into_iter().filter(|(ledger, _)| ledger.is_none_or(|ledger| !ledgers.contains(&ledger)));
        Ok(others.map(|(_, loss)| loss).collect())
    }

    /// Whether `check` covers one of `losses`.
    pub(super) fn covers(&self, losses: &[Loss], check: SyncCheck) -> bool {
        let SyncCheck::File { node, generation, is_new, includes_path: true } = check else {
            return check == SyncCheck::Volume && !losses.is_empty();
        };
        let found = self.fs.upgrade().and_then(|fs| fs.path_of_lock(Name { kind: Kind::Inode, number: node }));
        let path = if node == FuseNodeId::ROOT.0 { b"/".to_vec() } else { found.unwrap_or_default() };
        let has_inode =
            |loss: &Loss| loss.files.iter().any(|it| it.inode == Some(LostInode { number: node, generation }));
        losses.iter().any(|loss| has_inode(loss) || covers(loss, &String::from_utf8_lossy(&path), is_new))
    }
}
