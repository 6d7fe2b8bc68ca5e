//! Scripted races that could give a lock an outdated lock value block.

use dlm::placement::{bucket_of, directory_node_of};
use dlm::{Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RequestFlags, ResourceName};

use crate::net::Net;

/// The LVB that `node` is granted with a new lock in PR, if it is valid.
fn valid_value(net: &mut Net, node: usize, lock: u64, name: ResourceName) -> Option<Vec<u8>> {
    net.request(node, lock, name, Mode::ProtectedRead, false);
    let outputs = net.run(None);
    let [(_, Output::Granted { value, .. })] = &outputs[..] else { panic!("{outputs:?}") };
    value.as_ref().filter(|value| value.valid).map(|value| value.bytes.to_vec())
}

/// Converts a lock down and sets its LVB.
fn set_value(net: &mut Net, node: usize, lock: u64, mode: Mode, value: &[u8]) {
    let (flags, value) = (RequestFlags::default(), Some(value.to_vec()));
    net.input(node, Input::Convert { lock: LockId(lock), mode, flags, value, payload: None });
}

/// Sets up a resource that node 0 masters and whose directory node is node 1. Node 1 holds NL, and the LVB is `old`.
fn prepare_value(net: &mut Net) -> ResourceName {
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let name = (0..)
        .map(|number| ResourceName { class: Class(1), number, generation: 1 })
        .find(|name| directory_node_of(bucket_of(*name), members.into_iter()) == Some(members[1]))
        .unwrap();
    for (node, mode) in [(0, Mode::Null), (1, Mode::Exclusive)] {
        net.request(node, 1, name, mode, false);
        net.run(None);
    }
    set_value(net, 1, 1, Mode::Null, b"old");
    net.input(0, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(None);
    name
}

#[test]
fn duplicate_request_granted_by_leaving_master_keeps_the_value() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
    let name = prepare_value(&mut net);
    // Node 2 resends its request in a new epoch, because the grant is delayed. The duplicate is delayed in turn.
    net.request(2, 1, name, Mode::Exclusive, false);
    net.run(Some((0, 2)));
    let record = EpochRecord { epoch: Epoch(2), members, ..EpochRecord::default() };
    (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
    assert!(matches!(net.run(Some((1, 0)))[..], [(2, Output::Granted { .. })]));
    net.input(2, Input::Unlock { lock: LockId(1), value: None, payload: None });
    net.run(Some((1, 0)));
    // Node 0 grants the duplicate, and leaves before node 2 can reply that it has no such lock.
    net.run(Some((0, 2)));
    assert_eq!(net.spaces[0].counts().locks, 2);
    let record = EpochRecord { epoch: Epoch(3), leaving: vec![record.members[0]], ..record };
    (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
    assert_eq!(net.run(None), []);
    assert!(net.spaces[0].may_leave());
    assert_eq!(valid_value(&mut net, 1, 2, name).as_deref(), Some(&b"old"[..]));
}

#[test]
fn leaving_master_reports_no_old_value_after_the_next_master_has_failed() {
    let mut net = Net::new();
    let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
    let name = prepare_value(&mut net);
    net.request(2, 1, name, Mode::Exclusive, false);
    net.run(None);
    // Node 2 reports to node 1 and sets the LVB there, while the leaving node 0 still waits for the marker of node 1.
    let (leaving, victim) = (vec![members[0]], members[1]);
    let mut record = EpochRecord { epoch: Epoch(2), members, leaving, ..EpochRecord::default() };
    (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
    net.run(Some((1, 0)));
    set_value(&mut net, 2, 1, Mode::Null, b"new");
    record = EpochRecord { epoch: Epoch(3), victims: vec![victim], ..record };
    record.members.remove(1);
    for node in [0, 2] {
        net.input(node, Input::Epoch(record.clone()));
        net.input(node, Input::Recovered { victim });
    }
    net.run(None);
    assert_eq!(valid_value(&mut net, 2, 2, name), None);
}

#[test]
fn value_of_leaving_master_yields_to_the_exclusive_holder() {
    for holder_fails in [false, true] {
        let mut net = Net::new();
        let members = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 }).to_vec();
        let name = prepare_value(&mut net);
        net.request(2, 1, name, Mode::Exclusive, false);
        net.run(None);
        // Node 0 leaves. Only node 2 knows the new LVB, and its report to the next master is delayed.
        let (leaving, victim) = (vec![members[0]], members[2]);
        let mut record = EpochRecord { epoch: Epoch(2), members, leaving, ..EpochRecord::default() };
        (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
        net.input(2, Input::Unlock { lock: LockId(1), value: Some(b"new".to_vec()), payload: None });
        net.run(Some((2, 1)));
        if holder_fails {
            record = EpochRecord { epoch: Epoch(3), victims: vec![victim], ..record };
            record.members.pop();
            for node in 0..2 {
                net.input(node, Input::Epoch(record.clone()));
                net.input(node, Input::Recovered { victim });
            }
        }
        net.run(None);
        assert_eq!(valid_value(&mut net, 1, 2, name), (!holder_fails).then(|| b"new".to_vec()));
    }
}

/// Node 2 holds a lock in `mode`, is evicted, and resumes. Its `Reclaim` is in flight to the master, node 0. Another
/// victim stays unfenced. Returns the epoch, whose first victim is the predecessor.
fn prepare_reclaim(mode: Mode) -> (Net, ResourceName, EpochRecord) {
    let mut net = Net::new();
    let name = prepare_value(&mut net);
    net.request(2, 1, name, mode, false);
    net.run(None);
    let successor = Lockspace::new(NodeId { slot: 2, generation: 2 });
    let mut predecessor = std::mem::replace(&mut net.spaces[2], successor);
    let victims = vec![predecessor.me(), NodeId { slot: 3, generation: 1 }];
    predecessor.suspend();
    net.spaces[2].inherit(predecessor);
    let members = net.spaces.iter().map(Lockspace::me).collect();
    let record = EpochRecord { epoch: Epoch(2), members, victims, ..EpochRecord::default() };
    (0..3).for_each(|node| net.input(node, Input::Epoch(record.clone())));
    while net.spaces[2].held(LockId(1)).is_none() {
        let (from, to, _) = *net.streams.iter().find(|(_, _, frames)| !frames.is_empty()).unwrap();
        net.deliver_one(from, to);
    }
    net.run(Some((2, 0)));
    (net, name, record)
}

#[test]
fn reclaim_restores_the_value_of_an_exclusive_holder() {
    let (mut net, name, record) = prepare_reclaim(Mode::Exclusive);
    net.run(None);
    net.input(2, Input::Unlock { lock: LockId(1), value: None, payload: None });
    (0..3).for_each(|node| net.input(node, Input::Recovered { victim: record.victims[0] }));
    net.run(None);
    assert_eq!(valid_value(&mut net, 0, 2, name).as_deref(), Some(&b"old"[..]));
}

#[test]
fn reclaim_that_arrives_after_the_fencing_does_not_restore_an_old_value() {
    for writer_fails in [false, true] {
        let (mut net, name, mut record) = prepare_reclaim(Mode::ProtectedRead);
        // The predecessor is fenced after all, so node 1 gets EX.
        (0..2).for_each(|node| net.input(node, Input::Recovered { victim: record.victims[0] }));
        net.request(1, 2, name, Mode::Exclusive, false);
        assert!(matches!(net.run(Some((2, 0)))[..], [(1, Output::Granted { .. })]));
        if writer_fails {
            let victim = record.members.remove(1);
            record.victims.push(victim);
            net.input(0, Input::Epoch(EpochRecord { epoch: Epoch(3), ..record }));
            net.input(0, Input::Recovered { victim });
        } else {
            set_value(&mut net, 1, 2, Mode::Null, b"new");
            net.run(Some((2, 0)));
        }
        net.run(None);
        assert_eq!(valid_value(&mut net, 0, 2, name), (!writer_fails).then(|| b"new".to_vec()));
    }
}
