//! Checks syncs against the losses that only the [fault table](super::faults) still has, because their node has
//! unmounted or failed since. The table lists paths, and cannot tell that a file has been rewritten. So such a loss
//! fails syncs of the volume, and fsyncs of commands like sync(1), until it is cleared.

use std::sync::Weak;

use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use mounts::faults::shortened;
use parking_lot::Mutex;

use super::faults::FaultPublisher;
use crate::control::faults::Report;
use crate::control::loss::Loss;
use crate::kernel::FuseNodeId;
use crate::takeover::SyncCheck;

pub(super) struct RecordedLosses {
    faults: FaultPublisher,
    fs: Weak<Fs>,
    /// The epoch in which the table was last found without such a loss. Only a change of members can add one.
    clean_in: Mutex<Option<u64>>,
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

impl RecordedLosses {
    pub(super) fn new(faults: FaultPublisher, fs: Weak<Fs>) -> Self {
        Self { faults, fs, clean_in: Mutex::default() }
    }

    /// Whether `check` fails in `epoch`. The reports that are `answered` have a daemon that knows better.
    pub(super) async fn fail(&self, check: SyncCheck, epoch: u64, answered: impl Fn(&Report) -> bool) -> bool {
        let is_exempt = matches!(check, SyncCheck::File { includes_path: false, .. });
        if is_exempt || *self.clean_in.lock() == Some(epoch) {
            return false;
        }
        let faults = self.faults.faults().await;
        let has_changes = |loss: &Loss| loss.file_count > loss.files.len() || loss.files.iter().any(|it| it.changes);
        let unanswered = faults.reports.into_iter().filter(|report| !answered(report));
        let losses: Vec<Loss> = unanswered.filter_map(|report| report.loss).filter(has_changes).collect();
        if losses.is_empty() {
            *self.clean_in.lock() = faults.unknown.is_none().then_some(epoch);
            return false;
        }
        let SyncCheck::File { node, is_new, .. } = check else { return true };
        let found = self.fs.upgrade().and_then(|fs| fs.path_of_lock(Name { kind: Kind::Inode, number: node }));
        let path = if node == FuseNodeId::ROOT.0 { b"/".to_vec() } else { found.unwrap_or_default() };
        losses.iter().any(|loss| covers(loss, &String::from_utf8_lossy(&path), is_new))
    }
}
