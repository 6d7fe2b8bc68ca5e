//! Scenarios for the safety rules of reservations. Each panics if its rule is broken.

use cluster::area::descriptor::{Fences, NodeDescriptor};
use node::fence::FenceError;
use node::fence::reservation::{Audit, Preempted, Restored};

use super::{Disk, fence, member};

pub const ALL: [(&str, fn()); 7] = [
    ("accepted writes", fencing_waits_for_accepted_writes),
    ("a reservation lost during the drain", a_reservation_that_is_lost_during_the_drain_confirms_nothing),
    ("a missing key", a_missing_key_confirms_fencing_only_if_it_was_verified),
    ("the key of a failed path", the_previous_key_of_a_failed_path_does_not_survive_fencing),
    ("a fenced node", a_fenced_node_does_not_register_again),
    ("fencing during a registration", a_node_that_is_fenced_while_it_registers_a_path_unregisters_or_reports_it),
    ("a lost reservation", a_lost_reservation_is_renewed_once_all_members_have_registered_again),
];

fn fencing_waits_for_accepted_writes() {
    let disk = Disk::default();
    let (mut one, _two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(one.preempt(22).unwrap(), Preempted::Draining);
    one.confirm(22).unwrap();
}

fn a_reservation_that_is_lost_during_the_drain_confirms_nothing() {
    let disk = Disk::default();
    let (mut one, _two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(one.preempt(22).unwrap(), Preempted::Draining);
    disk.restart_without_keys();
    assert!(matches!(one.confirm(22), Err(FenceError::NotConfirmed { .. })));
}

fn a_missing_key_confirms_fencing_only_if_it_was_verified() {
    let disk = Disk::default();
    let (mut one, _two, mut three) = (disk.join(&[1], 11), disk.join(&[2], 22), disk.join(&[3], 33));
    fence(&mut one, 22).unwrap();
    assert_eq!(three.preempt(22).unwrap(), Preempted::Draining, "another survivor was faster");
    assert!(matches!(disk.join(&[4], 44).preempt(22), Err(FenceError::NotConfirmed { .. })));
    three.retain_verified(|key| *key != 22);
    assert!(matches!(three.preempt(22), Err(FenceError::NotConfirmed { .. })));
}

fn the_previous_key_of_a_failed_path_does_not_survive_fencing() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3, 4], 22));
    disk.unit().failed_paths = [3].into();
    two.renew(33).unwrap();
    assert_eq!(disk.writers(), [1, 4]);
    fence(&mut one, 33).unwrap();
    assert_eq!(disk.writers(), [1]);
}

fn a_fenced_node_does_not_register_again() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3, 4], 22));
    fence(&mut one, 22).unwrap();
    assert_eq!(two.restore(&[0, 1], &[11], || true).unwrap(), Restored::Fenced);
    assert_eq!(disk.writers(), [1]);
    disk.restart_without_keys();
    assert_eq!(two.restore(&[0, 1], &[11], || false).unwrap(), Restored::Fenced);
    assert!(disk.unit().registered.is_empty());
}

fn a_node_that_is_fenced_while_it_registers_a_path_unregisters_or_reports_it() {
    for (path_fails, expected) in [(false, Restored::Fenced), (true, Restored::Unsafe)] {
        let disk = Disk::default();
        let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3], 22));
        two.use_paths(disk.paths(&[3, 4]));
        let mut is_fenced = false;
        // The node is paused right after its first check.
        let is_member = || {
            if std::mem::replace(&mut is_fenced, true) {
                disk.unit().failed_paths.extend(path_fails.then_some(4));
                return false;
            }
            fence(&mut one, 22).is_ok()
        };
        assert_eq!(two.restore(&[1], &[11], is_member).unwrap(), expected);
        assert_eq!(disk.writers().contains(&4), path_fails);
    }
}

fn a_lost_reservation_is_renewed_once_all_members_have_registered_again() {
    let (disk, members) = (Disk::default(), [member(11), member(22)]);
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(one.audit(&members).unwrap(), Audit::InForce);
    disk.restart_without_keys();
    assert_eq!(one.audit(&members).unwrap(), Audit::KeysLost);
    assert_eq!(one.restore(&[0], &[22], || true).unwrap(), Restored::Paths(1));
    assert_eq!(one.audit(&members).unwrap(), Audit::Unreserved(vec![22]));
    assert!(fence(&mut one, 22).is_err());
    assert_eq!(two.restore(&[0], &[11], || true).unwrap(), Restored::Paths(1));
    // A same-host peer writes with its host's registration.
    let peer = (12, NodeDescriptor { fences: Fences::default(), ..member(11).1 });
    assert_eq!(one.audit(&[member(11), peer, member(22)]).unwrap(), Audit::InForce);
    assert_eq!(disk.writers(), [1, 2]);
}
