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

use crate::engine::frame::{RecoveryMessage, SUBJECTS_MAX};
use crate::engine::io::InvalidMessage;
use crate::engine::lock_node;

/// The most locks that a scan lists individually. Beyond that, [`fs_core`] reports that the journal touches all locks.
const LISTED_SUBJECTS_MAX: usize = fs_core::journal::owner::OWNERS_MAX;
/// The most scan results that can be incomplete at one time.
const PARTIAL_SCANS_MAX: usize = cluster::epoch::MEMBER_COUNT_MAX;

#[derive(Debug)]
enum RecoveryStep {
    Scanning,
    Replaying(Subjects),
    Done(Subjects),
}

/// The journals that this node recovers.
#[derive(Debug, Default)]
pub(crate) struct Recoveries(BTreeMap<Member, RecoveryStep>);

impl Recoveries {
    /// Begins the recovery of `victim`. Returns false if it has begun already.
    pub(crate) fn begin(&mut self, victim: Member) -> bool {
        let is_new = !self.0.contains_key(&victim);
        self.0.entry(victim).or_insert(RecoveryStep::Scanning);
        is_new
    }

    /// Records the result of the scan. Returns false if no scan was pending.
    pub(crate) fn scanned(&mut self, victim: Member, subjects: &Subjects) -> bool {
        let Some(step @ RecoveryStep::Scanning) = self.0.get_mut(&victim) else { return false };
        *step = RecoveryStep::Replaying(subjects.clone());
        true
    }

    /// Records the end of the replay. Returns false if no replay was pending.
    pub(crate) fn replayed(&mut self, victim: Member) -> bool {
        let Some(step @ RecoveryStep::Replaying(_)) = self.0.get_mut(&victim) else { return false };
        if let RecoveryStep::Replaying(subjects) = std::mem::replace(step, RecoveryStep::Scanning) {
            *step = RecoveryStep::Done(subjects);
        }
        true
    }

    /// Drops the recoveries of nodes that are not victims in `epoch`.
    pub(crate) fn retain(&mut self, epoch: &Epoch) {
        self.0.retain(|node, _| epoch.has_victim(*node));
    }

    /// The messages that bring a member up to date on the recovery of `victim`.
    pub(crate) fn messages_for(&self, victim: Member) -> impl Iterator<Item = RecoveryMessage> {
        let (subjects, done) = match self.0.get(&victim) {
            Some(RecoveryStep::Replaying(subjects)) => (Some(subjects), false),
            Some(RecoveryStep::Done(subjects)) => (Some(subjects), true),
            Some(RecoveryStep::Scanning) | None => (None, false),
        };
        let victim = lock_node(victim);
        let scan = subjects.map(|subjects| fragments(victim, subjects)).unwrap_or_default();
        scan.into_iter().chain(done.then_some(RecoveryMessage::Replayed { victim }))
    }

    /// The messages that bring a member up to date on all of these recoveries.
    pub(crate) fn messages(&self) -> impl Iterator<Item = RecoveryMessage> {
        self.0.keys().flat_map(|victim| self.messages_for(*victim))
    }
}

/// Splits a scan result into fragments that each fit into one message.
fn fragments(victim: NodeId, subjects: &Subjects) -> Vec<RecoveryMessage> {
    let Subjects::Some(subjects) = subjects else { return vec![RecoveryMessage::All { victim }] };
    let all: Vec<Subject> = subjects.iter().copied().collect();
    let count = all.len().div_ceil(SUBJECTS_MAX).max(1);
    let Ok(last) = u16::try_from(count - 1) else { return vec![RecoveryMessage::All { victim }] };
    let mut chunks = all.chunks(SUBJECTS_MAX);
    (0..=last)
        .map(|part| {
            let subjects = chunks.next().unwrap_or_default().to_vec();
            RecoveryMessage::Scanned { victim, part, last, subjects }
        })
        .collect()
}

/// The fragments of one scan result that have arrived so far.
#[derive(Debug)]
struct PartialScan {
    from: NodeId,
    next: u16,
    subjects: BTreeSet<Subject>,
}

/// Reassembles the scan results that peers send for the journals that they recover.
#[derive(Debug, Default)]
pub(crate) struct PeerScans(BTreeMap<NodeId, PartialScan>);

impl PeerScans {
    /// Handles a recovery message. Returns the input for the lock manager, or `None` while fragments are missing.
    ///
    /// # Errors
    /// `Parts` if the fragments are out of sequence or exceed the limits.
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        part: RecoveryMessage,
    ) -> Result<Option<dlm::Input>, InvalidMessage> {
        let (victim, part, last, subjects) = match part {
            RecoveryMessage::All { victim } => {
                return Ok(Some(dlm::Input::Scanned { victim, subjects: Subjects::All }));
            }
            RecoveryMessage::Replayed { victim } => return Ok(Some(dlm::Input::Recovered { victim })),
            RecoveryMessage::Scanned { victim, part, last, subjects } => (victim, part, last, subjects),
        };
        if part == 0 {
            // A new recoverer may have started over.
            self.0.remove(&victim);
            if self.0.len() >= PARTIAL_SCANS_MAX {
                return Err(InvalidMessage::Parts);
            }
            self.0.insert(victim, PartialScan { from, next: 0, subjects: BTreeSet::new() });
        }
        let partial = self.0.get_mut(&victim).filter(|partial| partial.from == from && partial.next == part);
        let partial = partial.ok_or(InvalidMessage::Parts)?;
        partial.subjects.extend(subjects);
        if partial.subjects.len() > LISTED_SUBJECTS_MAX {
            self.0.remove(&victim);
            return Err(InvalidMessage::Parts);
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
            epoch.generation(slot).0 < node.generation || epoch.nodes().map(lock_node).any(|named| named == *node)
        });
    }
}

#[cfg(test)]
mod tests {
    use cluster::id::{Generation, Nonce};
    use dlm::Class;

    use super::*;

    const FROM: NodeId = NodeId { slot: 1, generation: 1 };
    const VICTIM: Member = Member { slot: SlotNo(2), generation: Generation(3), nonce: Nonce(9) };

    fn subjects(count: u64) -> Subjects {
        Subjects::Some((0..count).map(|number| Subject { class: Class(2), number }).collect())
    }

    #[test]
    fn scan_result_of_any_length_is_reassembled() {
        for count in [0, 1, 7000, 7001, 65_000] {
            let mut recoveries = Recoveries::default();
            assert!(recoveries.begin(VICTIM) && !recoveries.begin(VICTIM));
            assert_eq!(recoveries.messages().count(), 0);
            assert!(recoveries.scanned(VICTIM, &subjects(count)) && !recoveries.scanned(VICTIM, &subjects(count)));
            let mut scans = PeerScans::default();
            let inputs: Vec<dlm::Input> =
                recoveries.messages().filter_map(|part| scans.receive(FROM, part).unwrap()).collect();
            assert_eq!(inputs, [dlm::Input::Scanned { victim: lock_node(VICTIM), subjects: subjects(count) }]);
            assert!(recoveries.replayed(VICTIM) && !recoveries.replayed(VICTIM));
            let last = recoveries.messages().last().unwrap();
            assert_eq!(scans.receive(FROM, last), Ok(Some(dlm::Input::Recovered { victim: lock_node(VICTIM) })));
        }
    }

    #[test]
    fn fragments_out_of_sequence_are_rejected() {
        let mut recoveries = Recoveries::default();
        recoveries.begin(VICTIM);
        recoveries.scanned(VICTIM, &subjects(15_000));
        let fragments: Vec<RecoveryMessage> = recoveries.messages().collect();
        assert_eq!(fragments.len(), 3);
        let other = NodeId { slot: 5, generation: 1 };
        let mut scans = PeerScans::default();
        assert_eq!(scans.receive(FROM, fragments[1].clone()), Err(InvalidMessage::Parts));
        assert_eq!(scans.receive(FROM, fragments[0].clone()), Ok(None));
        assert_eq!(scans.receive(FROM, fragments[2].clone()), Err(InvalidMessage::Parts));
        assert_eq!(scans.receive(other, fragments[1].clone()), Err(InvalidMessage::Parts));
        // The next recoverer starts over.
        for (part, is_last) in fragments.iter().zip([false, false, true]) {
            assert_eq!(scans.receive(other, part.clone()).unwrap().is_some(), is_last);
        }
    }
}
