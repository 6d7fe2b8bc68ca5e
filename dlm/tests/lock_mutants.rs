//! The lock simulation detects each mutant.

use dlm::{
    Class, Epoch, EpochRecord, Input, LockId, Lockspace, Misuse, Mode, NodeId, Reclaiming, RequestFlags, ResourceName,
};
use test_kit::witnesses::{Detector, seed_of};

use crate::simulation::{self, Run};

type Kind = (&'static str, fn(u64, bool) -> Run);

const KINDS: [Kind; 3] =
    [("seed", simulation::run), ("extended", simulation::run_extended), ("liar", simulation::run_with_faulty_member)];
const SEEDS_MAX: u64 = 4000;
/// No seed up to the limit has a user that requests a lock before it has noticed that the reclaim failed.
const FAILED_RECLAIM: &str = "script failed_reclaim";

fn candidates(_: &str) -> Vec<String> {
    let seeds = (1..=SEEDS_MAX).flat_map(|seed| KINDS.map(|(kind, _)| format!("{kind} {seed}")));
    [FAILED_RECLAIM.to_owned()].into_iter().chain(seeds).collect()
}

fn run(_: &str, candidate: &str) -> Option<String> {
    if candidate == FAILED_RECLAIM {
        return request_after_failed_reclaim().is_ok().then(|| "a node whose locks are void takes another".to_owned());
    }
    KINDS.iter().find_map(|(kind, run)| run(seed_of(candidate, kind)?, false).violation)
}

/// The predecessor has been recovered before its successor's first epoch.
fn request_after_failed_reclaim() -> Result<(), Misuse> {
    let [mut predecessor, mut successor] = [1, 2].map(|generation| Lockspace::new(NodeId { slot: 0, generation }));
    let enter = |space: &mut Lockspace, epoch| {
        let record = EpochRecord { epoch: Epoch(epoch), members: vec![space.me()], ..EpochRecord::default() };
        space.handle(Input::Epoch(record)).unwrap();
    };
    enter(&mut predecessor, 1);
    predecessor.suspend();
    successor.inherit(predecessor);
    enter(&mut successor, 2);
    assert_eq!(successor.reclaiming(), Some(Reclaiming::Failed));
    let name = ResourceName { class: Class(1), number: 1, generation: 0 };
    successor.handle(Input::Request { lock: LockId(1), name, mode: Mode::Exclusive, flags: RequestFlags::default() })
}

#[test]
fn every_mutant_is_detected() {
    Detector { candidates, run }.check("locks", dlm::mutants::ALL);
}
