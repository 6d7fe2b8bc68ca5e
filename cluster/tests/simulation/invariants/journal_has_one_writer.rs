//! Invariant: a journal, and the data under its locks, has one writer at a time: first its owner, then its recoverer.
//! No write of an earlier writer reaches the disk afterwards.

use std::collections::BTreeMap;

use cluster::id::NodeId;

#[derive(Default)]
pub struct JournalHasOneWriter {
    /// The latest recoverer of each journal, as process and member.
    recoverers: BTreeMap<NodeId, (u64, NodeId)>,
    done: std::collections::BTreeSet<NodeId>,
}

impl JournalHasOneWriter {
    /// `process`, which is the member `by`, begins to recover `victim`. Returns the process that had the journal
    /// before, if that was another recoverer.
    pub fn recovers(&mut self, victim: NodeId, process: u64, by: NodeId) -> Result<Option<(u64, NodeId)>, String> {
        if self.done.contains(&victim) {
            return Err(format!("{by} recovers {victim}, which is recovered already"));
        }
        Ok(self.recoverers.insert(victim, (process, by)).filter(|(before, _)| *before != process))
    }

    pub fn recovered(&mut self, victim: NodeId, process: u64) -> Result<(), String> {
        if self.recoverers.get(&victim).is_none_or(|(last, _)| *last != process) {
            return Err(format!("{victim} was recovered by a process that was not the last to begin"));
        }
        Ok(())
    }

    /// Records that the epoch without the victim is decided.
    pub fn retired(&mut self, victim: NodeId) {
        self.done.insert(victim);
    }

    /// Checks a write to a journal as it reaches the disk.
    pub fn check_write(&self, journal: NodeId, process: u64, writer: Option<NodeId>) -> Result<(), String> {
        let is_permitted = match self.recoverers.get(&journal) {
            None => writer == Some(journal),
            Some((recoverer, _)) => *recoverer == process,
        };
        if is_permitted {
            return Ok(());
        }
        let writer = writer.map_or_else(|| "nobody".to_owned(), |node| node.to_string());
        Err(format!(
            "a write of {writer} to the journal of {journal} landed after somebody else had begun to recover it"
        ))
    }
}
