//! Records the steps of one worker, and decides which states are permitted after a power cut.
//!
//! A worker's steps are sequential, and all metadata changes pass through one log in order. Directory entries,
//! attributes and the content of stuffed files, which is metadata too, are therefore those after some prefix of the
//! steps. The prefix includes all steps that were made durable, and none that had not begun.
//!
//! File data is written in place and may be newer than that prefix. But each byte must have a value that it had at or
//! after the file's last fsync, and at or after the step that made it part of the file, because data reaches the disk
//! before the metadata that refers to it. No other value may appear.
//!
//! * The content of a journaled file is logged like metadata, so it must match the prefix exactly.
//! * A copy takes several transactions. If it is the last step of the prefix, it may be incomplete, and the file may be
//!   shorter than its final size.
//!
//! These calls make steps durable:
//! * fsync, `O_SYNC` and the inode flag `SYNC`: all content of the inode, and all steps up to the last one that changed
//!   the inode, its links or, for a directory, its entries;
//! * syncfs: all steps of all workers that had ended when it began;
//! * an unmount: everything.

use std::collections::BTreeMap;
use std::sync::Arc;

use posix_model::flags::Flags;
use posix_model::op::Kind;
use posix_model::tree::{Id, Inode, Tree};

use super::view::difference;

/// A durability guarantee, which holds for cuts at or after position `from` of the disk's log.
struct Guarantee {
    from: usize,
    /// The number of steps that are durable.
    steps: usize,
    /// The file whose content is durable (`None` for all files), and the number of steps that this content includes.
    content: (Option<Id>, usize),
}

/// The successive contents of a file, each with the first state that has it.
type Versions = Vec<(usize, Arc<Vec<u8>>)>;

/// The positions in the disk's log at which a step began and ended.
struct Span {
    begun: usize,
    ended: Option<usize>,
    /// The file that the step changes in several transactions, so that a cut may leave a part of the change.
    partial_file: Option<Id>,
}

/// The steps of one worker. State `k` is the tree after `k` steps.
pub(crate) struct History {
    states: Vec<Tree>,
    spans: Vec<Span>,
    guarantees: Vec<Guarantee>,
    /// For each inode, the last step that changed it.
    touched: BTreeMap<Id, usize>,
    /// The contents of each file. `finish` computes them.
    versions: BTreeMap<Id, Versions>,
}

/// The states that are permitted after a cut: `durable..=begun`.
pub(crate) struct PossibleStates {
    pub(crate) durable: usize,
    pub(crate) begun: usize,
    cut: usize,
}

impl History {
    pub(crate) fn new(tree: Tree) -> Self {
        Self {
            states: vec![tree],
            spans: Vec::new(),
            guarantees: Vec::new(),
            touched: BTreeMap::new(),
            versions: BTreeMap::new(),
        }
    }

    pub(crate) fn tree(&self) -> &Tree {
        self.states.last().unwrap()
    }

    pub(crate) fn state(&self, number: usize) -> &Tree {
        &self.states[number]
    }

    /// The number of steps that have ended.
    pub(crate) fn done(&self) -> usize {
        self.spans.iter().filter(|span| span.ended.is_some()).count()
    }

    /// Records the start of a step whose expected result is `tree`. A cut may leave a part of its change to
    /// `partial_file`.
    pub(crate) fn begin(&mut self, tree: Tree, partial_file: Option<Id>, position: usize) {
        self.states.push(tree);
        self.spans.push(Span { begun: position, ended: None, partial_file });
    }

    pub(crate) fn end(&mut self, position: usize) {
        let number = self.spans.len();
        self.spans.last_mut().unwrap().ended = Some(position);
        let (before, after) = (&self.states[number - 1], &self.states[number]);
        let old: BTreeMap<Id, &Arc<Inode>> = before.inodes().collect();
        let new: BTreeMap<Id, &Arc<Inode>> = after.inodes().collect();
        let same = |id: &Id, inode: &Arc<Inode>| old.get(id).is_some_and(|other| Arc::ptr_eq(other, inode));
        let changed = new.iter().filter(|(id, inode)| !same(id, inode)).map(|(id, _)| *id);
        let gone = old.keys().filter(|id| !new.contains_key(id)).copied();
        let touched: Vec<Id> = changed.chain(gone).collect();
        self.touched.extend(touched.into_iter().map(|id| (id, number)));
    }

    /// Records the end of a step that has left `tree` instead of the expected result.
    pub(crate) fn end_as(&mut self, tree: Tree, position: usize) {
        *self.states.last_mut().unwrap() = tree;
        self.end(position);
    }

    /// Records that the step that has just ended was an fsync of `id`.
    pub(crate) fn fsynced(&mut self, id: Id, from: usize) {
        let steps = self.touched.get(&id).copied().unwrap_or(0);
        self.guarantees.push(Guarantee { from, steps, content: (Some(id), self.spans.len()) });
    }

    /// Records that the step that has just ended has made its changes to `id` durable, if it made any.
    pub(crate) fn changed_synchronously(&mut self, id: Id, from: usize) {
        if self.touched.get(&id) == Some(&self.spans.len()) {
            self.fsynced(id, from);
        }
    }

    /// Records that the first `steps` steps are durable, with all file contents.
    pub(crate) fn synced(&mut self, steps: usize, from: usize) {
        self.guarantees.push(Guarantee { from, steps, content: (None, steps) });
    }

    pub(crate) fn all_durable(&mut self, from: usize) {
        self.synced(self.spans.len(), from);
    }

    /// Collects the versions of each file. Call it after the last step.
    pub(crate) fn finish(&mut self) {
        for (number, tree) in self.states.iter().enumerate() {
            for (id, inode) in tree.inodes().filter(|(_, inode)| inode.kind == Kind::File) {
                let versions = self.versions.entry(id).or_default();
                if versions.last().is_none_or(|(_, last)| !Arc::ptr_eq(last, &inode.content)) {
                    versions.push((number, Arc::clone(&inode.content)));
                }
            }
        }
    }

    /// The states that are permitted if the power fails after `cut` events.
    pub(crate) fn possible(&self, cut: usize) -> PossibleStates {
        let guaranteed =
            self.guarantees.iter().filter(|guarantee| guarantee.from <= cut).map(|guarantee| guarantee.steps);
        let begun = self.spans.iter().take_while(|span| span.begun <= cut).count();
        PossibleStates { durable: guaranteed.max().unwrap_or(0), begun, cut }
    }

    /// The step up to which the content of a file is durable.
    fn synced_content(&self, id: Id, cut: usize) -> usize {
        let of_file =
            |guarantee: &&Guarantee| guarantee.from <= cut && guarantee.content.0.is_none_or(|file| file == id);
        self.guarantees.iter().filter(of_file).map(|guarantee| guarantee.content.1).max().unwrap_or(0)
    }

    /// Whether the step that leads to `state` changes the file in several transactions, and may be incomplete.
    fn may_be_partial(&self, possible: &PossibleStates, state: usize, id: Id) -> bool {
        let step = state.checked_sub(1).map(|step| &self.spans[step]);
        state > possible.durable && step.is_some_and(|step| step.partial_file == Some(id))
    }

    /// Whether the file has journaled data in `state` and in all later states that had begun, so that no write bypassed
    /// the log.
    fn is_journaled(&self, possible: &PossibleStates, state: usize, id: Id) -> bool {
        let mut later = self.states[state..=possible.begun].iter();
        later.all(|tree| tree.get(id).is_none_or(|inode| inode.flags.has(Flags::JOURNALED)))
    }

    /// Checks that `found` is a permitted content of the file `id` in `state`.
    pub(crate) fn check_content(
        &self,
        possible: &PossibleStates,
        state: usize,
        id: Id,
        found: &[u8],
    ) -> Result<(), String> {
        let wanted = &self.states[state].inode(id).content;
        if **wanted == found {
            return Ok(());
        }
        let partial = self.may_be_partial(possible, state, id);
        let shortest = if partial {
            self.states[state - 1].get(id).map_or(0, |inode| inode.content.len()).min(wanted.len())
        } else {
            wanted.len()
        };
        if !(shortest..=wanted.len()).contains(&found.len()) {
            return Err(difference(wanted, found));
        }
        if !partial && self.is_journaled(possible, state, id) {
            return Err(format!("{}, and the file is journaled", difference(wanted, found)));
        }
        let versions = &self.versions[&id];
        let upto = |step: usize| versions.partition_point(|(at, _)| *at <= step).saturating_sub(1);
        let synced = self.synced_content(id, possible.cut).min(state);
        let (first, last, end) = (upto(synced), upto(state), upto(possible.begun));
        for (offset, byte) in found.iter().enumerate() {
            if wanted[offset] == *byte {
                continue;
            }
            // The oldest version, not before the last fsync, from which on the file includes this offset without
            // interruption.
            let oldest = (first..=last).rev().take_while(|version| versions[*version].1.len() > offset).last();
            let allowed = versions[oldest.unwrap_or(last)..=end]
                .iter()
                .any(|(_, content)| content.get(offset).copied().unwrap_or(0) == *byte);
            if !allowed {
                let values: Vec<_> =
                    versions.iter().map(|(at, content)| (*at, content.len(), content.get(offset).copied())).collect();
                return Err(format!(
                    "byte {offset} is {byte:#x} in state {state}; content durable up to step {synced}; step, size and \
                     byte of its versions: {values:?}"
                ));
            }
        }
        Ok(())
    }
}
