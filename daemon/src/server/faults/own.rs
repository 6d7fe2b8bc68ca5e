//! Collects the faults of this mount: those of its daemon, and those that earlier daemons on its mount point have
//! recorded.

use std::collections::BTreeMap;

use control::faults::{Pause, Report, Unreadable, UnreadableBlock};
use control::loss::Loss;
use mounts::faults::{now_s, shortened};
use node::linux::pause_notes::PauseNote;

/// Further unreadable blocks are only counted.
const LISTED_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct OwnFaults {
    /// The loss that the tracker last reported.
    loss: Option<Loss>,
    unreadable: BTreeMap<u64, UnreadableBlock>,
    unreadable_time_s: u64,
    /// The pause that has ended the previous node of this machine.
    pause: Option<Pause>,
    /// The record of an earlier daemon.
    earlier: Report,
}

impl OwnFaults {
    pub(super) fn after_pause(note: Option<PauseNote>) -> Self {
        let pause = note.map(|note| Pause { time_s: now_s(), was_reverted: note == PauseNote::Reverted });
        Self { pause, ..Self::default() }
    }

    pub(super) fn set_loss(&mut self, mut loss: Option<Loss>) {
        for file in loss.iter_mut().flat_map(|loss| &mut loss.files) {
            file.path = shortened(&file.path);
        }
        self.loss = loss;
    }

    /// Replaces the blocks that this daemon cannot read. `path_of` supplies the paths that they lack.
    pub(super) fn set_unreadable(
        &mut self,
        blocks: Vec<fs_core::disk::unreadable::UnreadableBlock>,
        path_of: impl Fn(u64) -> Option<Vec<u8>>,
    ) {
        let mut old = std::mem::take(&mut self.unreadable);
        for found in blocks {
            let block = found.block.0;
            let inode = found.inode.map(|inode| inode.get());
            let known = old.remove(&block);
            if known.is_none() {
                self.unreadable_time_s = now_s();
            }
            let path = known.and_then(|known| known.path);
            let find = || found.path.or_else(|| path_of(inode?));
            let path = path.or_else(|| Some(shortened(&String::from_utf8_lossy(&find()?))));
            self.unreadable.insert(block, UnreadableBlock { block, inode, path });
        }
    }

    /// Takes over the report of an earlier daemon.
    pub(super) fn inherit(&mut self, mut earlier: Report) {
        earlier.mark_unmounted();
        self.earlier = earlier;
    }

    /// Whether the report has a loss that the tracker does not know.
    pub(super) const fn has_inherited_loss(&self) -> bool {
        self.earlier.loss.is_some()
    }

    /// The report, without the node's identity.
    pub(super) fn report(&self) -> Report {
        let loss = match (self.loss.clone(), &self.earlier.loss) {
            (Some(mut loss), Some(earlier)) => {
                for file in &earlier.files {
                    if loss.files.iter().all(|known| known.path != file.path) {
                        loss.files.push(file.clone());
                        loss.file_count = loss.file_count.saturating_add(1);
                    }
                }
                loss.file_count = loss.file_count.max(earlier.file_count);
                loss.is_of_peer = false;
                Some(loss)
            }
            (loss, earlier) => loss.or_else(|| earlier.clone()),
        };
        let earlier = self.earlier.unreadable.clone().unwrap_or_default();
        let others = earlier.blocks.iter().filter(|known| !self.unreadable.contains_key(&known.block));
        let blocks = self.unreadable.values().chain(others);
        let unreadable = Unreadable {
            time_s: self.unreadable_time_s.max(earlier.time_s),
            block_count: blocks.clone().count().max(earlier.block_count),
            blocks: blocks.take(LISTED_MAX).cloned().collect(),
        };
        // A revert can also have caused stale reads, so its record covers a later eviction.
        let pause = self.earlier.pause.into_iter().chain(self.pause).max_by_key(|pause| pause.was_reverted);
        Report { loss, unreadable: Some(unreadable).filter(|it| it.block_count > 0), pause, ..Report::default() }
    }
}

/// The event log entries for the change from `old` to `new`, each a phrase that follows "node NAME". Any user may read
/// events, so they contain no paths and no process names.
pub(super) fn events(old: &Report, new: &Report) -> Vec<String> {
    let mut events = Vec::new();
    if let Some(loss) = &new.loss {
        let is_known = |old: &Loss| old.time_s == loss.time_s && old.file_count >= loss.file_count;
        if !old.loss.as_ref().is_some_and(is_known) {
            let consequence = if loss.is_refusing { " and refuses changes" } else { "" };
            events.push(format!("lost changes or locks of {} file(s){consequence}", loss.file_count));
        } else if old.is_refusing() && !loss.is_refusing {
            events.push("accepts changes again".to_owned());
        }
    }
    if let Some(pause) = new.pause.filter(|_| new.pause != old.pause) {
        let event =
            if pause.was_reverted { "has gone back in time" } else { "was evicted while its machine was paused" };
        events.push(event.to_owned());
    }
    // Logs only at powers of two, so that a failing disk does not flood the log.
    let count = |report: &Report| report.unreadable.as_ref().map_or(0, |it| it.block_count);
    if count(new).checked_ilog2() > count(old).checked_ilog2() {
        events.push(format!("has found {} unreadable block(s)", count(new)));
    }
    events
}
