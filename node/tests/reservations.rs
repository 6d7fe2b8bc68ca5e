//! Fencing by SCSI reservation, against a mock target that follows SPC-4 and can imitate the deviations of LIO and tgt.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)] // a test

use node::fence::FenceError;
use node::fence::reservation::{Audit, Restored};

use crate::scsi::{self, ALL_TG_PT, APTPL, Disk, PREEMPT, PREEMPT_AND_ABORT, Unit, fence, member};

#[test]
fn all_safety_rules_hold() {
    for (name, scenario) in scsi::rules::ALL {
        println!("{name}");
        scenario();
    }
}

#[test]
fn a_victim_loses_all_its_paths_cannot_fence_and_can_rejoin() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1, 2], 11), disk.join(&[3, 4], 22));
    fence(&mut one, 22).unwrap();
    assert_eq!(disk.writers(), [1, 2]);
    assert!(!two.is_in_force().unwrap());
    assert!(fence(&mut two, 11).is_err());
    assert!(fence(&mut one, 11).is_err());
    two.renew(33).unwrap();
    assert_eq!(disk.writers(), [1, 2, 3, 4]);
}

#[test]
fn a_target_without_preempt_and_abort_fences_by_preempt() {
    for is_tgt in [false, true] {
        let unsupported_actions = vec![PREEMPT_AND_ABORT];
        let disk =
            Disk::with(Unit { unsupported_actions, refused_flags: APTPL | ALL_TG_PT, is_tgt, ..Unit::default() });
        // The victim created the reservation.
        let (_one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
        fence(&mut two, 11).unwrap();
        assert_eq!(disk.writers(), [2]);
    }
}

#[test]
fn only_lio_is_not_asked_to_abort_commands() {
    // QNAP's company ID, and then a logical unit group or a target port group.
    let page =
        |kind| [&[0, 0x83, 0, 28, 1, 3, 0, 16, 0x6e, 0x84, 0x3b][..], &[6; 13], &[1, kind, 0, 4, 0, 0, 0, 0]].concat();
    let (lio, other) = (page(0x06), page(0x15));
    for (vendor, identification, action) in [
        (b"LIO-ORG ", other.clone(), PREEMPT),
        (b"QNAP    ", lio.clone(), PREEMPT),
        (b"EXAMPLE ", other, PREEMPT_AND_ABORT),
        (b"EXAMPLE ", lio[..10].to_vec(), PREEMPT_AND_ABORT),
        (b"EXAMPLE ", Vec::new(), PREEMPT_AND_ABORT),
    ] {
        let disk = Disk::with(Unit { vendor: Some(*vendor), identification, ..Unit::default() });
        let (_one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
        fence(&mut two, 11).unwrap();
        assert_eq!(disk.writers(), [2]);
        assert_eq!(disk.unit().preempts, [action]);
    }
}

#[test]
fn the_probe_fails_on_a_disk_that_cannot_fence() {
    for (unit, reason) in [
        (Unit { unsupported_actions: vec![PREEMPT, PREEMPT_AND_ABORT], ..Unit::default() }, "neither PREEMPT"),
        (Unit { has_no_reservations: true, ..Unit::default() }, "does not support"),
        (Unit { failed_paths: [1].into(), ..Unit::default() }, "cannot read"),
    ] {
        let disk = Disk::with(unit);
        let error = disk.node(&[1], 11).renew(11).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(disk.unit().reserved_by, None);
    }
    assert!(matches!(Disk::default().node(&[], 11).renew(11), Err(FenceError::Unusable { .. })));
}

#[test]
fn a_failed_path_does_not_prevent_joining_fencing_or_leaving() {
    let disk = Disk::default();
    let mut two = disk.join(&[3, 4], 22);
    disk.unit().failed_paths = [1, 3].into();
    let mut one = disk.join(&[1, 2], 11);
    two.unregister().unwrap();
    assert_eq!(disk.writers(), [2], "the key of the failed path is removed too");
    disk.join(&[3, 4], 33);
    fence(&mut one, 33).unwrap();
    one.unregister().unwrap();
    assert!(disk.unit().registered.is_empty());
    assert_eq!(disk.writers(), [1, 2, 3, 4]);
}

#[test]
fn a_member_registers_a_new_path_and_loses_it_when_fenced() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3], 22));
    two.use_paths(disk.paths(&[3, 4]));
    assert_eq!(two.unregistered_paths(), [1]);
    assert_eq!(two.restore(&[1], &[11], || true).unwrap(), Restored::Paths(1));
    assert_eq!(disk.writers(), [1, 3, 4]);
    fence(&mut one, 22).unwrap();
    assert_eq!(disk.writers(), [1]);
}

#[test]
fn a_replaced_key_is_reported_by_its_owner_and_by_its_peers() {
    let (disk, members) = (Disk::default(), [member(11), member(22), member(33)]);
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(disk.node(&[3], 33).shared_initiator(&[11, 22]), None);
    assert_eq!(disk.node(&[2], 33).shared_initiator(&[11, 22]), Some(22));
    disk.join(&[2], 33);
    assert_eq!(one.audit(&members).unwrap(), Audit::KeysMissing(vec![22]));
    assert_eq!(two.audit(&members).unwrap(), Audit::Preempted);
}

#[test]
fn a_guest_that_migrates_to_the_host_of_a_peer_removes_its_own_key() {
    let disk = Disk::default();
    let (_one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    two.use_paths(disk.paths(&[1]));
    assert_eq!(two.unregistered_paths(), [0]);
    assert_eq!(two.restore(&[0], &[11], || true).unwrap(), Restored::SharedInitiator(11));
    assert_eq!(disk.unit().registered, [(1, 11)].into());
}

#[test]
fn aptpl_stays_set_after_an_unmount_and_after_a_path_error() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    two.unregister().unwrap();
    assert!(disk.unit().persists);
    disk.unit().path_errors = 1;
    one.unregistered_paths();
    assert!(disk.unit().persists);
}

#[test]
fn a_target_that_requires_all_tg_pt_gets_it() {
    let disk = Disk::with(Unit { required_flags: ALL_TG_PT, ..Unit::default() });
    let mut one = disk.join(&[1, 2], 11);
    assert!(disk.unit().persists);
    one.unregister().unwrap();
    assert!(disk.unit().registered.is_empty());
}

#[test]
fn gateways_with_separate_reservations_never_count_as_fencing() {
    let assert_refused = |error: FenceError| assert!(error.to_string().contains("separate reservations"), "{error}");
    let both = |gateways: &[Disk; 2]| gateways.iter().flat_map(|gateway| gateway.paths(&[1])).collect();
    let gateways: [Disk; 2] = Default::default();
    let mut joining = gateways[0].node(&[], 11);
    joining.use_paths(both(&gateways));
    assert_refused(joining.register(11).unwrap_err());

    // The second path appears later, without a reservation or with one that admits the victim.
    for is_reserved in [false, true] {
        let gateways: [Disk; 2] = Default::default();
        let (mut one, _two) = (gateways[0].join(&[1], 11), gateways[0].join(&[2], 22));
        one.use_paths(both(&gateways));
        if is_reserved {
            gateways[1].join(&[2], 22);
        } else {
            assert_refused(one.audit(&[member(11), member(22)]).unwrap_err());
        }
        assert_refused(fence(&mut one, 22).unwrap_err());
    }
}
