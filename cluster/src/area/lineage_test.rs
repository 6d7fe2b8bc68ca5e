//! Tests that lineages detect snapshots and diverged copies, and never reject the original disk.

use proptest::prelude::*;

use super::*;
use crate::area::descriptor::NodeDescriptor;
use crate::id::{SlotSet, Span};
use crate::times::Lease;

const SEAL: Seal = Seal { cluster: [1; 16], key: [2; 32] };
const SLOT: SlotNo = SlotNo(3);

#[derive(Clone)]
struct Slot {
    heartbeat: Vec<u8>,
    register: RegisterRecord,
}

fn mark(nonce: u64, generation: u32, sequence: u64) -> Mark {
    Mark { node: NodeId { slot: SLOT, generation: Generation(generation), nonce: Nonce(nonce) }, sequence }
}

impl Slot {
    fn unused() -> Self {
        Self { heartbeat: vec![0; 4096], register: RegisterRecord::empty() }
    }

    fn lineage(&self) -> SlotLineage {
        SlotLineage::of(
            SLOT,
            &self.heartbeat,
            &Heartbeat::decode(&SEAL, 0, &self.heartbeat),
            &Ok(self.register.clone()),
        )
    }

    fn disk_lineage(&self) -> DiskLineage {
        DiskLineage(vec![(SLOT, self.lineage())])
    }

    /// The slot after a mount that ended with `last`. The role 0 stands for an older release.
    fn after(&self, last: Mark, role: u8) -> Self {
        let (Mark { node, sequence }, mut register) =
            (last, RegisterRecord { nonce: last.node.nonce, ..RegisterRecord::empty() });
        register.decided.admit(node);
        let heartbeat = Heartbeat {
            nonce: node.nonce,
            generation: node.generation,
            sequence,
            state: State::Member,
            lease: Lease::DEFAULT,
            reachable: SlotSet(0),
            epoch: 1,
            latency: Span(0),
            descriptor: NodeDescriptor::default(),
        };
        let stamp = (role != 0).then(|| LineageStamp::new(&self.lineage(), sequence, role == WRITER));
        Self { heartbeat: heartbeat.encode_full(None, None, Default::default(), stamp.as_ref(), &SEAL, 0), register }
    }
}

#[test]
fn a_snapshot_lacks_later_marks_however_often_it_is_mounted() {
    let first = Slot::unused().after(mark(1, 1, 9), WRITER);
    for mut copy in [Slot::unused(), first.after(mark(2, 2, 4), WRITER), first] {
        for _ in 0..100 {
            assert!(!copy.lineage().holds(mark(2, 2, 5)));
            let generation = copy.register.decided.generation(SLOT).0 + 1;
            copy = copy.after(mark(100 + u64::from(generation), generation, 50), READER);
        }
    }
}

#[test]
fn only_writable_mounts_of_a_copy_outdate_the_original() {
    let original = Slot::unused().after(mark(1, 1, 9), WRITER);
    for (role, is_current) in [(READER, true), (WRITER, false), (0, false)] {
        let copy = original.after(mark(2, 2, 4), role).disk_lineage();
        assert_eq!(
            (original.disk_lineage().includes(&copy), copy.includes(&original.disk_lineage())),
            (is_current, true)
        );
    }
}

#[test]
fn a_disk_holds_marks_that_are_older_than_its_lineage() {
    let slot =
        (1..=1280).fold(Slot::unused(), |slot, generation| slot.after(mark(generation.into(), generation, 7), WRITER));
    assert!((1..=1280).all(|generation| slot.lineage().holds(mark(generation.into(), generation, 7))));
}

proptest! {
    #[test]
    fn a_disk_holds_its_own_marks_despite_older_releases_and_late_or_torn_heartbeats(
        mounts in prop::collection::vec((0..3_u8, 0..4_u8, any::<prop::sample::Index>()), 1..12)
    ) {
        let (mut slot, mut heartbeats) = (Slot::unused(), Vec::new());
        for (generation, (role, fault, late)) in (1..).zip(mounts) {
            slot = slot.after(mark(generation.into(), generation, 7), role);
            heartbeats.push(slot.heartbeat.clone());
            match fault {
                0 => slot.heartbeat.clone_from(late.get(&heartbeats)),
                1 => slot.heartbeat[late.index(4096)] ^= 1,
                _ => {}
            }
            prop_assert!((1..=generation).all(|it| slot.lineage().holds(mark(it.into(), it, 7))));
        }
    }

    #[test]
    fn valid_words_round_trip_through_a_mark(nonce in 0..3_u64, slot_and_generation in 0..1_u64 << 41, sequence: u64) {
        let words = [nonce, slot_and_generation, sequence];
        let is_valid = nonce != 0 && slot_and_generation < 1 << 40;
        prop_assert_eq!(Mark::from_words(words).map(Mark::to_words), is_valid.then_some(words));
    }
}
