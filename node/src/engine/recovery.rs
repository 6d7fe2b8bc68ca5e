//! Tracks the recovery of failed nodes' journals: those that this node recovers, and the scan results from peers that
//! recover others.
//!
//! ```text
//! (victim fenced, this node named) ──▶ scanning ──▶ replaying ──▶ done ──▶ (an epoch without the victim)
//!                                                │             │
//!                           members get the journal's locks    members learn of the replay
//! ```

use std::collections::{BTreeMap, BTreeSet};

use cluster::epoch::Epoch;
use cluster::id::{NodeId as Member, SlotNo};
use dlm::{NodeId, Subject, Subjects};

use crate::engine::frame::{Part, SUBJECTS_MAX};
use crate::engine::io::Nonsense;
use crate::engine::lock_node;

/// The most locks that a scan lists individually. Beyond that, [`fs_core`] reports that the journal touches all locks.
const NAMED_MAX: usize = fs_core::journal::owner::OWNERS_MAX;
/// The most scan results that can be incomplete at one time.
const PARTIAL_MAX: usize = cluster::epoch::MEMBER_COUNT_MAX;

#[derive(Debug)]
enum Step {
    Scanning,
    Replaying(Subjects),
    Done(Subjects),
}

/// The journals that this node recovers.
#[derive(Debug, Default)]
pub(crate) struct Recoveries(BTreeMap<Member, Step>);

impl Recoveries {
    /// Begins the recovery of `victim`. Returns false if it has begun already.
    pub(crate) fn begin(&mut self, victim: Member) -> bool {
        let is_new = !self.0.contains_key(&victim);
        self.0.entry(victim).or_insert(Step::Scanning);
        is_new
    }

    /// Records the result of the scan. Returns false if no scan was pending.
    pub(crate) fn scanned(&mut self, victim: Member, subjects: &Subjects) -> bool {
        let Some(step @ Step::Scanning) = self.0.get_mut(&victim) else { return false };
        *step = Step::Replaying(subjects.clone());
        true
    }

    /// Records the end of the replay. Returns false if no replay was pending.
    pub(crate) fn replayed(&mut self, victim: Member) -> bool {
        let Some(step @ Step::Replaying(_)) = self.0.get_mut(&victim) else { return false };
        if let Step::Replaying(subjects) = std::mem::replace(step, Step::Scanning) {
            *step = Step::Done(subjects);
        }
        true
    }

    /// Drops the recoveries of nodes that are not victims in `epoch`.
    pub(crate) fn retain(&mut self, epoch: &Epoch) {
        self.0.retain(|node, _| epoch.victims.iter().any(|victim| victim.node == *node));
    }

    /// The messages that bring a member up to date on the recovery of `victim`.
    pub(crate) fn told_of(&self, victim: Member) -> impl Iterator<Item = Part> {
        let (subjects, done) = match self.0.get(&victim) {
            Some(Step::Replaying(subjects)) => (Some(subjects), false),
            Some(Step::Done(subjects)) => (Some(subjects), true),
            Some(Step::Scanning) | None => (None, false),
        };
        let victim = lock_node(victim);
        let scan = subjects.map(|subjects| parts(victim, subjects)).unwrap_or_default();
        scan.into_iter().chain(done.then_some(Part::Replayed { victim }))
    }

    /// The messages that bring a member up to date on all of these recoveries.
    pub(crate) fn told(&self) -> impl Iterator<Item = Part> {
        self.0.keys().flat_map(|victim| self.told_of(*victim))
    }
}

/// Splits a scan result into fragments that each fit into one message.
fn parts(victim: NodeId, subjects: &Subjects) -> Vec<Part> {
    let Subjects::Some(subjects) = subjects else { return vec![Part::All { victim }] };
    let all: Vec<Subject> = subjects.iter().copied().collect();
    let count = all.len().div_ceil(SUBJECTS_MAX).max(1);
    let Ok(last) = u16::try_from(count - 1) else { return vec![Part::All { victim }] };
    let mut chunks = all.chunks(SUBJECTS_MAX);
    (0..=last)
        .map(|part| {
            let subjects = chunks.next().unwrap_or_default().to_vec();
            Part::Scanned { victim, part, last, subjects }
        })
        .collect()
}

/// The fragments of one scan result that have arrived so far.
#[derive(Debug)]
struct Partial {
    from: NodeId,
    next: u16,
    subjects: BTreeSet<Subject>,
}

/// Reassembles the scan results that peers send for the journals that they recover.
#[derive(Debug, Default)]
pub(crate) struct News(BTreeMap<NodeId, Partial>);

impl News {
    /// Handles a recovery message. Returns the input for the lock manager, or `None` while fragments are missing.
    ///
    /// # Errors
    /// `Parts` if the fragments are out of sequence or exceed the limits.
    pub(crate) fn take(&mut self, from: NodeId, part: Part) -> Result<Option<dlm::Input>, Nonsense> {
        let (victim, part, last, subjects) = match part {
            Part::All { victim } => return Ok(Some(dlm::Input::Scanned { victim, subjects: Subjects::All })),
            Part::Replayed { victim } => return Ok(Some(dlm::Input::Recovered { victim })),
            Part::Scanned { victim, part, last, subjects } => (victim, part, last, subjects),
        };
        if part == 0 {
            // A new recoverer may have started over.
            self.0.remove(&victim);
            if self.0.len() >= PARTIAL_MAX {
                return Err(Nonsense::Parts);
            }
            self.0.insert(victim, Partial { from, next: 0, subjects: BTreeSet::new() });
        }
        let partial = self.0.get_mut(&victim).filter(|partial| partial.from == from && partial.next == part);
        let partial = partial.ok_or(Nonsense::Parts)?;
        partial.subjects.extend(subjects);
        if partial.subjects.len() > NAMED_MAX {
            self.0.remove(&victim);
            return Err(Nonsense::Parts);
        }
        if part < last {
            partial.next += 1;
            return Ok(None);
        }
        let subjects = self.0.remove(&victim).map(|partial| partial.subjects).unwrap_or_default();
        Ok(Some(dlm::Input::Scanned { victim, subjects: Subjects::Some(subjects) }))
    }

    /// Drops the incomplete scan results of recovered nodes. Fragments can arrive before the epoch that names their
    /// victim, so it keeps those of members and of generations that `epoch` does not know yet.
    pub(crate) fn retain(&mut self, epoch: &Epoch) {
        self.0.retain(|node, _| {
            let Ok(slot) = u8::try_from(node.slot).map(SlotNo) else { return false };
            let named = epoch.members.iter().copied().chain(epoch.victims.iter().map(|victim| victim.node));
            epoch.generation(slot).0 < node.generation || named.map(lock_node).any(|named| named == *node)
        });
    }
}

#[cfg(test)]
mod tests {
    use cluster::id::{Generation, Nonce};
    use dlm::Class;

    use super::*;

    const FROM: NodeId = NodeId { slot: 1, generation: 1 };
    const DEAD: Member = Member { slot: SlotNo(2), generation: Generation(3), nonce: Nonce(9) };

    fn names(count: u64) -> Subjects {
        Subjects::Some((0..count).map(|number| Subject { class: Class(2), number }).collect())
    }

    #[test]
    fn what_a_journal_names_arrives_whole_however_long_it_is() {
        for count in [0, 1, 7000, 7001, 65_000] {
            let mut recoveries = Recoveries::default();
            assert!(recoveries.begin(DEAD) && !recoveries.begin(DEAD));
            assert_eq!(recoveries.told().count(), 0);
            assert!(recoveries.scanned(DEAD, &names(count)) && !recoveries.scanned(DEAD, &names(count)));
            let mut news = News::default();
            let heard: Vec<dlm::Input> = recoveries.told().filter_map(|part| news.take(FROM, part).unwrap()).collect();
            assert_eq!(heard, [dlm::Input::Scanned { victim: lock_node(DEAD), subjects: names(count) }]);
            assert!(recoveries.replayed(DEAD) && !recoveries.replayed(DEAD));
            let last = recoveries.told().last().unwrap();
            assert_eq!(news.take(FROM, last), Ok(Some(dlm::Input::Recovered { victim: lock_node(DEAD) })));
        }
    }

    #[test]
    fn parts_that_do_not_follow_each_other_are_never_taken_for_the_whole() {
        let mut recoveries = Recoveries::default();
        recoveries.begin(DEAD);
        recoveries.scanned(DEAD, &names(15_000));
        let parts: Vec<Part> = recoveries.told().collect();
        assert_eq!(parts.len(), 3);
        let other = NodeId { slot: 5, generation: 1 };
        let mut news = News::default();
        assert_eq!(news.take(FROM, parts[1].clone()), Err(Nonsense::Parts));
        assert_eq!(news.take(FROM, parts[0].clone()), Ok(None));
        assert_eq!(news.take(FROM, parts[2].clone()), Err(Nonsense::Parts));
        assert_eq!(news.take(other, parts[1].clone()), Err(Nonsense::Parts));
        // The next recoverer starts over.
        for (part, is_last) in parts.iter().zip([false, false, true]) {
            assert_eq!(news.take(other, part.clone()).unwrap().is_some(), is_last);
        }
    }
}
