//! Scripted races in which a message arrives after the state has changed. Streams between different pairs of nodes are
//! not ordered relative to each other.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use dlm::placement::{bucket_of, directory_node_of};
use dlm::wire::Payload;
use dlm::{
    ByteRange, Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RangeAnswer, RangeFlags,
    RangeId, RangeInput, Refusal, RequestFlags, ResourceName, Subjects,
};

use crate::net::Net;

#[test]
fn late_refusal_does_not_restore_former_master() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let at = |number| ResourceName { class: Class(1), number, generation: 1 };
    let name = (0..)
        .map(at)
        .find(|name| directory_node_of(bucket_of(*name), members.into_iter()) == Some(members[1]))
        .unwrap();
    // Node 1 is the master and refuses, but the refusal is delayed.
    net.request(1, 1, name, Mode::Exclusive, false);
    net.run(None);
    net.request(0, 1, name, Mode::Exclusive, true);
    net.run(Some((1, 0)));
    // The resource becomes unused. Then node 2 becomes the master, and grants node 0 another lock.
    net.input(1, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.request(2, 1, name, Mode::ConcurrentRead, false);
    net.run(Some((1, 0)));
    net.request(0, 2, name, Mode::Null, true);
    let granted = Output::Granted { lock: LockId(2), mode: Mode::Null, value: None };
    assert_eq!(net.run(Some((1, 0))), [(0, granted)]);
    let refused = Output::Refused { lock: LockId(1), reason: Refusal::WouldWait, held: None };
    assert_eq!(net.run(None), [(0, refused)]);
    // The unlock must go to node 2, not to the former master.
    net.input(0, Input::Unlock { lock: LockId(2), value: None, payload: None });
    net.input(2, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(None);
    let counts = net.spaces.iter().map(Lockspace::counts).collect::<Vec<_>>();
    assert!(counts.iter().all(|counts| counts.resources == 0 && counts.locks == 0), "{counts:?}");
}

#[test]
fn directory_node_cancelling_its_request_keeps_peer_requests() {
    let mut net = Net::new();
    let (members, victim) = ([0, 1].map(|slot| NodeId { slot, generation: 1 }), NodeId { slot: 2, generation: 1 });
    let at = |number| ResourceName { class: Class(1), number, generation: 1 };
    let name = (0..)
        .map(at)
        .find(|name| directory_node_of(bucket_of(*name), members.into_iter()) == Some(members[0]))
        .unwrap();
    let record =
        EpochRecord { epoch: Epoch(2), members: members.to_vec(), victims: vec![victim], ..EpochRecord::default() };
    // Node 2 has failed. Until all reports have arrived, node 0 can answer neither the request of node 1 nor its own.
    net.input(1, Input::Epoch(record.clone()));
    net.request(1, 1, name, Mode::Exclusive, false);
    net.run(None);
    net.input(0, Input::Epoch(record));
    net.run(Some((0, 1)));
    net.request(0, 1, name, Mode::Exclusive, false);
    net.input(0, Input::Cancel { lock: LockId(1) });
    // The reports arrive. Node 2 may have held the resource, so it is not granted before node 2 is recovered.
    let refused = Output::Refused { lock: LockId(1), reason: Refusal::Cancelled, held: None };
    assert_eq!(net.run(None), [(0, refused)]);
    for node in 0..2 {
        net.input(node, Input::Recovered { victim });
    }
    assert_eq!(net.run(None), [(1, Output::Granted { lock: LockId(1), mode: Mode::Exclusive, value: None })]);
}

#[test]
fn request_cancelled_while_master_leaves_may_be_granted() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let at = |number| ResourceName { class: Class(1), number, generation: 1 };
    let has_directory_nodes = |name: &ResourceName| {
        let directory_node = |nodes: &[NodeId]| directory_node_of(bucket_of(*name), nodes.iter().copied());
        directory_node(&members) == Some(members[0]) && directory_node(&members[1..]) == Some(members[1])
    };
    let name = (0..).map(at).find(has_directory_nodes).unwrap();
    // Node 0 is the master. Node 2 sets the LVB and keeps NL.
    net.request(0, 1, name, Mode::Null, false);
    net.request(2, 1, name, Mode::ProtectedWrite, false);
    net.run(None);
    let (flags, value) = (RequestFlags::default(), Some(b"new".to_vec()));
    net.input(2, Input::Convert { lock: LockId(1), mode: Mode::Null, flags, value, payload: None });
    net.run(None);
    // Node 1 is granted EX, but becomes the master itself before the grant arrives.
    net.request(1, 1, name, Mode::Exclusive, false);
    net.run(Some((0, 1)));
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    let (leaving, left) = (vec![members[0]], vec![]);
    let record = EpochRecord { epoch: Epoch(2), members: members.to_vec(), leaving, left, ..EpochRecord::default() };
    for node in 0..3 {
        net.input(node, Input::Epoch(record.clone()));
    }
    net.run(Some((0, 1)));
    net.input(1, Input::Cancel { lock: LockId(1) });
    let outputs = net.run(None);
    assert!(
        matches!(&outputs[..], [(1, Output::Granted { lock: LockId(1), mode: Mode::Exclusive, .. })]),
        "{outputs:?}"
    );
    assert!(net.spaces[0].may_leave());
    // The next holder receives the LVB.
    net.input(1, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.input(2, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
    let outputs = net.run(None);
    let [(2, Output::Granted { value: Some(value), .. })] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(value.valid && value.bytes[..] == *b"new", "{value:?}");
}

#[test]
fn late_reply_to_a_cancelled_range_request_does_not_reach_another_resource() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    // A resource whose directory node is `before`, and `after` once node 0 has left.
    let placed = |before: usize, after: usize| {
        let is_placed = |name: &ResourceName| {
            let directory_node = |nodes: &[NodeId]| directory_node_of(bucket_of(*name), nodes.iter().copied());
            directory_node(&members) == Some(members[before]) && directory_node(&members[1..]) == Some(members[after])
        };
        (0..).map(|number| ResourceName { class: Class(3), number, generation: 1 }).find(is_placed).unwrap()
    };
    let name = placed(0, 1);
    // Node 0 is the master. Node 1 cancels a request, and the reply is delayed.
    for node in 0..3 {
        net.request(node, 1, name, Mode::Null, false);
    }
    net.run(None);
    let (range_id, range, flags) = (RangeId(1), ByteRange::WHOLE, RangeFlags::Wait);
    net.input(
        1,
        Input::Range(RangeInput::Lock { range_id, name, owner: 1, process: 7, range, exclusive: true, flags }),
    );
    net.input(1, Input::Range(RangeInput::Cancel { range_id }));
    net.run(Some((0, 1)));
    // Node 0 leaves, and node 2's report makes node 1 rebuild the resource. Both unlock it; node 1 requests another.
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    let leaving = vec![members[0]];
    let record = EpochRecord { epoch: Epoch(2), members: members.to_vec(), leaving, ..EpochRecord::default() };
    for node in 0..3 {
        net.input(node, Input::Epoch(record.clone()));
    }
    net.run(Some((0, 1)));
    for node in [1, 2] {
        net.input(node, Input::Unlock { lock: LockId(1), value: None, payload: None });
    }
    net.run(Some((0, 1)));
    assert_eq!(net.spaces[1].counts().resources, 0);
    net.request(1, 2, placed(2, 2), Mode::Null, false);
    net.deliver_one(0, 1);
    assert_eq!(net.run(None), [(1, Output::Granted { lock: LockId(2), mode: Mode::Null, value: None })]);
}

#[test]
fn leaving_masters_reply_to_a_range_cancellation_is_not_a_fault() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
    let name = (0..)
        .map(|number| ResourceName { class: Class(3), number, generation: 1 })
        .find(|name| directory_node_of(bucket_of(*name), members.iter().copied()) == Some(members[2]))
        .unwrap();
    for node in 0..3 {
        net.request(node, 1, name, Mode::Null, false);
        net.run(None);
    }
    let request = |net: &mut Net, node, id, (first, last)| {
        let (range_id, range, flags) = (RangeId(id), ByteRange::new(first, last).unwrap(), RangeFlags::Wait);
        let input = RangeInput::Lock { range_id, name, owner: 1, process: 7, range, exclusive: true, flags };
        net.input(node, Input::Range(input));
        net.run(Some((0, 1)));
    };
    request(&mut net, 2, 1, (9, 9));
    request(&mut net, 1, 1, (0, 0));
    net.run(None);
    // Request 2 waits. A release crosses the grant of request 3, so node 1 cancels request 2 in order to resend both.
    request(&mut net, 1, 2, (9, 9));
    request(&mut net, 1, 3, (0, 1));
    net.input(1, Input::Range(RangeInput::Unlock { name, owner: 1, range: ByteRange::new(0, 0).unwrap() }));
    net.run(Some((1, 0)));
    // The master leaves, and receives the cancellation only after node 1 has turned to the next master.
    let record = EpochRecord { epoch: Epoch(2), leaving: vec![members[0]], members, ..EpochRecord::default() };
    (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
    net.run(Some((1, 0)));
    let granted = |id| (1, Output::Range { range_id: RangeId(id), answer: RangeAnswer::Granted });
    assert_eq!(net.run(None), [granted(3)]);
    net.input(2, Input::Range(RangeInput::Release { name, owner: 1 }));
    assert_eq!(net.run(None), [granted(2)]);
}

#[test]
fn leaving_master_tolerates_duplicate_conversion() {
    let mut net = Net::new();
    let members = [0, 1].map(|slot| NodeId { slot, generation: 1 });
    let epoch = |epoch| {
        let (leaving, left) = (members.to_vec(), vec![NodeId { slot: 2, generation: 1 }]);
        Input::Epoch(EpochRecord {
            epoch: Epoch(epoch),
            members: members.to_vec(),
            leaving,
            left,
            ..EpochRecord::default()
        })
    };
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    net.request(0, 1, name, Mode::Null, false);
    net.request(1, 1, name, Mode::Null, false);
    net.run(None);
    // All members are leaving, so node 0 goes last: it is both the old master and the next one.
    let flags = RequestFlags::default();
    net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
    net.input(0, epoch(2));
    net.input(1, epoch(2));
    net.run(Some((1, 0)));
    net.input(0, epoch(3));
    assert_eq!(net.run(None), []);
    net.input(1, epoch(3));
    assert_eq!(net.run(None), [(1, Output::Granted { lock: LockId(1), mode: Mode::Exclusive, value: None })]);
}

#[test]
fn resource_migrates_to_its_sole_user() {
    let mut net = Net::new();
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    let flags = RequestFlags::default();
    // Node 0 requests first, so it is the master. Then only node 1 uses the resource.
    net.request(0, 1, name, Mode::Null, false);
    net.run(None);
    net.request(1, 1, name, Mode::Null, false);
    net.run(None);
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(None);
    for round in 0..4_u8 {
        net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
        net.run(None);
        net.input(
            1,
            Input::Convert { lock: LockId(1), mode: Mode::Null, flags, value: Some(vec![round]), payload: None },
        );
        net.run(None);
    }
    // From here on, node 1 is granted without a message.
    net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
    let outputs = std::mem::take(&mut net.outputs);
    assert!(matches!(&outputs[..], [(1, Output::Granted { mode: Mode::Exclusive, .. })]), "{outputs:?}");
    assert_eq!(net.spaces[0].counts().resources, 0);
    // Another node finds the new master.
    net.request(2, 1, name, Mode::ProtectedRead, false);
    assert_eq!(net.run(None), [(1, Output::Blocking { lock: LockId(1), wanted: Mode::ProtectedRead })]);
    net.input(1, Input::Unlock { lock: LockId(1), value: Some(vec![9]), payload: None });
    let outputs = net.run(None);
    let [(2, Output::Granted { value: Some(value), .. })] = &outputs[..] else { panic!("{outputs:?}") };
    assert!(value.valid && value.bytes[..] == [9], "{value:?}");
}

/// Node 1 is the sole user of the ranges of a resource that node 0 masters. Two threads of one owner request exclusive
/// ranges, of which one has to wait, and a third thread releases a part of them. These messages and the migration offer
/// all cross.
#[test]
fn range_requests_survive_migration() {
    let mut net = Net::new();
    let name = ResourceName { class: Class(3), number: 1, generation: 1 };
    net.request(0, 1, name, Mode::Null, false);
    net.run(None);
    net.request(1, 1, name, Mode::Null, false);
    net.run(None);
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(None);
    let request = |net: &mut Net, id, owner, (first, last), exclusive| {
        let range = ByteRange::new(first, last).unwrap();
        let (id, flags) = (RangeId(id), RangeFlags::Wait);
        net.input(1, Input::Range(RangeInput::Lock { range_id: id, name, owner, process: 7, range, exclusive, flags }));
    };
    let granted = |id| (1, Output::Range { range_id: RangeId(id), answer: RangeAnswer::Granted });
    request(&mut net, 1, 1, (0, 9), false);
    request(&mut net, 2, 2, (5, 9), false);
    assert_eq!(net.run(None), [granted(1), granted(2)]);
    request(&mut net, 3, 1, (0, 9), true);
    request(&mut net, 4, 1, (0, 4), true);
    net.input(1, Input::Range(RangeInput::Unlock { name, owner: 1, range: ByteRange::new(0, 0).unwrap() }));
    request(&mut net, 5, 3, (0, 9), false);
    net.run(Some((0, 1)));
    assert_eq!(net.run(None), [granted(4)]);
    assert_eq!(net.spaces[0].counts().resources, 0, "it has moved");
    // The rest needs no message.
    net.input(1, Input::Range(RangeInput::Release { name, owner: 2 }));
    assert_eq!(std::mem::take(&mut net.outputs), [granted(3)]);
    net.input(1, Input::Range(RangeInput::Release { name, owner: 1 }));
    assert_eq!(std::mem::take(&mut net.outputs), [granted(5)]);
}

#[test]
fn late_scan_of_recovered_victim_blocks_nothing() {
    let (me, victim) = (NodeId { slot: 0, generation: 1 }, NodeId { slot: 1, generation: 1 });
    let mut space = Lockspace::new(me);
    // A joining node receives the recovery events late, and the last step first.
    space.handle(Input::Recovered { victim }).unwrap();
    let record = EpochRecord { epoch: Epoch(9), members: vec![me], ..EpochRecord::default() };
    space.handle(Input::Epoch(record)).unwrap();
    space.handle(Input::Scanned { victim, subjects: Subjects::All }).unwrap();
    let (name, flags) = (ResourceName { class: Class(1), number: 1, generation: 1 }, RequestFlags::default());
    space.handle(Input::Request { lock: LockId(1), name, mode: Mode::Exclusive, flags }).unwrap();
    let granted = Output::Granted { lock: LockId(1), mode: Mode::Exclusive, value: None };
    assert_eq!(space.poll_output(), Some(granted));
}

/// Sets up a resource that node 0 masters and only node 1 has locks on, in NL. The next grant triggers a migration
/// offer.
fn prepare_migration(net: &mut Net, name: ResourceName, locks: u64) {
    let flags = RequestFlags::default();
    net.request(0, 1, name, Mode::Null, false);
    net.run(None);
    for lock in 1..=locks {
        net.request(1, lock, name, Mode::Null, false);
    }
    net.run(None);
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(None);
    for _ in 0..3 {
        net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
        net.run(None);
        net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Null, flags, value: None, payload: None });
        net.run(None);
    }
}

#[test]
fn node_with_pending_request_declines_migration() {
    let mut net = Net::new();
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    prepare_migration(&mut net, name, 2);
    let flags = RequestFlags::default();
    net.input(1, Input::Convert { lock: LockId(1), mode: Mode::ConcurrentRead, flags, value: None, payload: None });
    net.run(Some((0, 1)));
    net.input(1, Input::Convert { lock: LockId(2), mode: Mode::ConcurrentRead, flags, value: None, payload: None });
    let granted = |lock| (1, Output::Granted { lock: LockId(lock), mode: Mode::ConcurrentRead, value: None });
    assert_eq!(net.run(None), [granted(1), granted(2)]);
}

#[test]
fn resource_offered_to_victim_is_blocked_until_recovery() {
    let mut net = Net::new();
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    prepare_migration(&mut net, name, 1);
    // Node 1 becomes the master and takes EX, but node 0 learns of neither.
    let flags = RequestFlags::default();
    net.input(1, Input::Convert { lock: LockId(1), mode: Mode::ConcurrentRead, flags, value: None, payload: None });
    net.deliver_one(1, 0);
    net.run(Some((1, 0)));
    net.input(1, Input::Convert { lock: LockId(1), mode: Mode::Exclusive, flags, value: None, payload: None });
    assert!(matches!(net.outputs.pop(), Some((1, Output::Granted { mode: Mode::Exclusive, .. }))));
    net.request(0, 2, name, Mode::ProtectedRead, false);
    net.streams.clear();
    let victim = NodeId { slot: 1, generation: 1 };
    let members = [0, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
    let record = EpochRecord { epoch: Epoch(2), members, victims: vec![victim], ..EpochRecord::default() };
    for node in [0, 2] {
        net.input(node, Input::Epoch(record.clone()));
    }
    net.run(None);
    for node in [0, 2] {
        net.input(node, Input::Fenced { victim });
    }
    assert_eq!(net.run(None), []);
    for node in [0, 2] {
        net.input(node, Input::Recovered { victim });
    }
    assert!(matches!(net.run(None)[..], [(0, Output::Granted { lock: LockId(2), .. })]));
}

#[test]
fn late_registration_from_fenced_node_is_not_a_fault() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let at = |number| ResourceName { class: Class(1), number, generation: 1 };
    let name = (0..)
        .map(at)
        .find(|name| directory_node_of(bucket_of(*name), members.into_iter()) == Some(members[0]))
        .unwrap();
    // Node 1 registers a resource that it has created, and fails. Its journal is replayed, so its peers find the object
    // on the disk.
    net.input(1, Input::Create { lock: LockId(1), name, mode: Mode::Exclusive });
    net.run(Some((1, 0)));
    net.input(0, Input::Fenced { victim: members[1] });
    net.input(0, Input::Recovered { victim: members[1] });
    net.request(0, 1, name, Mode::Exclusive, false);
    assert_eq!(net.run(Some((1, 0))), [(0, Output::Granted { lock: LockId(1), mode: Mode::Exclusive, value: None })]);
    // The registration finally reaches the directory node.
    assert_eq!(net.run(None), []);
}

#[test]
fn scan_before_victims_epoch_still_blocks() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    let victim = NodeId { slot: 3, generation: 1 };
    // Node 3 joined in epoch 3 and failed, and its journal names the file. The members learn of the scan first, and
    // then of epoch 2.
    let subjects = Subjects::Some([name.subject()].into());
    for node in 0..3 {
        net.input(node, Input::Scanned { victim, subjects: subjects.clone() });
    }
    for (epoch, victims) in [(2, vec![]), (4, vec![victim])] {
        let record = EpochRecord { epoch: Epoch(epoch), members: members.clone(), victims, ..EpochRecord::default() };
        for node in 0..3 {
            net.input(node, Input::Epoch(record.clone()));
        }
        net.run(None);
    }
    net.request(0, 1, name, Mode::Exclusive, false);
    assert_eq!(net.run(None), []);
    // Only the next epoch shows that the journal has been replayed.
    let latest = vec![victim];
    let record = EpochRecord { epoch: Epoch(5), members, latest, ..EpochRecord::default() };
    for node in 0..3 {
        net.input(node, Input::Epoch(record.clone()));
    }
    assert!(matches!(net.run(None)[..], [(0, Output::Granted { lock: LockId(1), .. })]));
}

/// Node 1 masters a resource that only the victim has locked, and learns of the scan before the directory node does.
/// That is node 0, which has held the bucket all along or inherits it from the victim.
#[test]
fn scan_that_only_the_master_knows_still_blocks() {
    let nodes = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let (members, victim) = (&nodes[..2], nodes[2]);
    let directory_node = |name: &ResourceName, of: &[NodeId]| directory_node_of(bucket_of(*name), of.iter().copied());
    for (former, is_before_epoch, requester) in [(0, false, 0), (0, false, 1), (0, true, 0), (2, true, 0)] {
        let mut net = Net::of(|id| {
            let mut space = Lockspace::new(id);
            space.keep_backup_records(true);
            space
        });
        let name = (0..)
            .map(|number| ResourceName { class: Class(1), number, generation: 1 })
            .find(|it| {
                [directory_node(it, &nodes), directory_node(it, members)] == [Some(nodes[former]), Some(nodes[0])]
            })
            .unwrap();
        for (node, mode) in [(1, Mode::Null), (2, Mode::Exclusive)] {
            net.request(node, 1, name, mode, false);
            net.run(None);
        }
        net.input(1, Input::Unlock { lock: LockId(1), value: None, payload: None });
        let scan = Input::Scanned { victim, subjects: Subjects::Some([name.subject()].into()) };
        let record =
            EpochRecord { epoch: Epoch(2), members: members.to_vec(), victims: vec![victim], ..EpochRecord::default() };
        let mut inputs = [(1, scan), (0, Input::Epoch(record.clone())), (1, Input::Epoch(record))];
        inputs.rotate_left(usize::from(!is_before_epoch));
        for (node, input) in inputs {
            net.input(node, input);
            net.run(None);
        }
        net.request(requester, 2, name, Mode::ProtectedRead, false);
        assert_eq!(net.run(None), [], "granted before the replay: {former} {is_before_epoch} {requester}");
        (0..2).for_each(|node| net.input(node, Input::Recovered { victim }));
        assert!(matches!(net.run(None)[..], [(_, Output::Granted { lock: LockId(2), .. })]));
        net.input(requester, Input::Unlock { lock: LockId(2), value: None, payload: None });
        net.run(None);
        assert!(net.spaces[..2].iter().all(|space| space.counts().resources == 0));
    }
}

#[test]
fn a_request_that_overtakes_waits_only_for_holders() {
    let (mut net, name) = (Net::new(), ResourceName { class: Class(6), number: 1, generation: 0 });
    for (node, mode) in [(0, Mode::ProtectedRead), (1, Mode::Exclusive)] {
        net.request(node, 1, name, mode, false);
        net.run(None);
    }
    let mut is_granted = |lock, mode, flags| {
        net.input(2, Input::Request { lock: LockId(lock), name, mode, flags });
        net.run(None).iter().any(|(_, output)| matches!(output, Output::Granted { .. }))
    };
    assert!(!is_granted(1, Mode::ProtectedRead, RequestFlags { try_only: true, alternate: None }));
    assert!(is_granted(2, Mode::ProtectedRead, RequestFlags::overtaking(Mode::ProtectedRead, true)));
    assert!(!is_granted(3, Mode::Exclusive, RequestFlags::overtaking(Mode::Exclusive, true)));
}

#[test]
fn reader_yields_until_the_writer_cancels() {
    for writer in [0, 1] {
        let (mut net, name) = (Net::new(), ResourceName { class: Class(7), number: 1, generation: 0 });
        for node in 0..3 {
            net.request(node, 1, name, Mode::Null, false);
            net.run(None);
        }
        let request = |net: &mut Net, node, id, process: u32, flags| {
            let (owner, range, exclusive) = (process.into(), ByteRange::WHOLE, node == writer);
            net.input(
                node,
                Input::Range(RangeInput::Lock { range_id: id, name, owner, process, range, exclusive, flags }),
            );
            net.run(None).pop().map(|(_, output)| output)
        };
        let granted = |id| Output::Range { range_id: id, answer: RangeAnswer::Granted };
        let [holder, write, tried, again, waiting] = [1, 2, 3, 4, 5].map(|number| RangeId::with_flag(number, true));
        assert_eq!(request(&mut net, 2, holder, 1, RangeFlags::Wait), Some(granted(holder)));
        assert_eq!(request(&mut net, writer, write, 2, RangeFlags::Wait), None);
        let answer = request(&mut net, 2, tried, 3, RangeFlags::Try);
        assert!(matches!(answer, Some(Output::Range { answer: RangeAnswer::Conflict(lock), .. }) if lock.exclusive));
        assert_eq!(request(&mut net, 2, again, 1, RangeFlags::Wait), Some(granted(again)));
        assert_eq!(request(&mut net, 2, waiting, 3, RangeFlags::Wait), None);
        net.input(writer, Input::Range(RangeInput::Cancel { range_id: write }));
        assert!(net.run(None).contains(&(2, granted(waiting))));
    }
}

/// Node 0 unlocks with a payload, while nodes 1 and 2 wait in this order. Returns which of them receives the payload.
fn payload_receivers(master: usize, held: Mode, is_late: bool) -> [bool; 2] {
    let mut net = Net::new();
    let (name, lock) = (ResourceName { class: Class(2), number: 7, generation: 0 }, LockId(2));
    let request = |net: &mut Net, node, lock, mode| {
        net.request(node, lock, name, mode, false);
        net.run(None);
    };
    let release = |net: &mut Net, node, payload| {
        net.input(node, Input::Unlock { lock, value: None, payload });
        net.run(None);
    };
    request(&mut net, master, 1, Mode::Null);
    request(&mut net, 0, 2, held);
    if is_late {
        release(&mut net, 0, Payload::new(b"blocks"));
    }
    (1..3).for_each(|node| request(&mut net, node, 2, Mode::Exclusive));
    if !is_late {
        release(&mut net, 0, Payload::new(b"blocks"));
    }
    [1, 2].map(|node| {
        let payload = net.spaces[node].take_payload(lock);
        release(&mut net, node, None);
        payload == Payload::new(b"blocks")
    })
}

#[test]
fn a_payload_reaches_only_the_direct_successor_of_an_exclusive_holder() {
    for master in 0..3 {
        assert_eq!(payload_receivers(master, Mode::Exclusive, false), [true, false]);
        assert_eq!(payload_receivers(master, Mode::Exclusive, true), [false; 2]);
        assert_eq!(payload_receivers(master, Mode::ProtectedRead, false), [false; 2]);
    }
}
