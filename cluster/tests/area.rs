//! Tests the records of the cluster area: their encoding is stable, every modification is detected, and no input causes
//! a panic.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation)] // a test

use cluster::area::descriptor::{Fences, HostProcess, NodeDescriptor, Protocols};
use cluster::area::header::Header;
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::join_request::JoinRequest;
use cluster::area::register::RegisterRecord;
use cluster::area::ring::Entry;
use cluster::area::{Flaw, Layout, Seal};
use cluster::epoch::{Epoch, FencingConfirmation, Victim};
use cluster::id::{Generation, NodeId, Nonce, SlotNo, SlotSet, Span};
use cluster::paxos::Register;
use cluster::times::Lease;
use proptest::prelude::*;

fn seal() -> Seal {
    Seal { cluster: *b"0123456789abcdef", key: *b"the key of a cluster, 32 bytes!!" }
}

fn node(slot: u8, generation: u32, nonce: u64) -> NodeId {
    NodeId { slot: SlotNo(slot), generation: Generation(generation), nonce: Nonce(nonce) }
}

fn descriptor() -> NodeDescriptor {
    NodeDescriptor {
        name: "büro-1".to_owned(),
        addresses: vec!["[::ffff:10.0.0.1]:7000".parse().unwrap(), "[fe80::1]:7001".parse().unwrap()],
        host: HostProcess { machine: [1; 16], boot: [2; 16], namespaces: 3, start_time: 4, pid: 5 },
        fences: Fences::RESERVATION.with(Fences::SAME_HOST),
        watchdog: Span::ms(6000),
        is_single_node: false,
        has_private_layer: false,
        protocols: Protocols::default(),
    }
}

fn heartbeat() -> Heartbeat {
    Heartbeat {
        nonce: Nonce(0x1122_3344_5566_7788),
        generation: Generation(9),
        sequence: 1000,
        state: State::Member,
        lease: Lease::DEFAULT,
        reachable: [SlotNo(0), SlotNo(127)].into_iter().collect(),
        epoch: 77,
        latency: Span(1234),
        descriptor: descriptor(),
    }
}

fn join_request() -> JoinRequest {
    JoinRequest {
        nonce: Nonce(5),
        sequence: 6,
        reachable: SlotSet(7),
        latency: Span(8),
        withdrawn: true,
        drained: vec![node(1, 2, 3), node(4, 5, 6)],
        in_doubt: vec![true, false],
        descriptor: descriptor(),
    }
}

fn epoch() -> Epoch {
    let mut epoch = Epoch::none(Lease::DEFAULT);
    epoch.number = 41;
    epoch.members = vec![node(0, 3, 30), node(5, 1, 50)];
    epoch.victims = vec![
        Victim { node: node(2, 7, 20), fenced: Some((FencingConfirmation::Reservation, SlotNo(5))) },
        Victim { node: node(3, 1, 33), fenced: None },
    ];
    epoch.generations[127] = Generation(8);
    epoch.vacant = SlotSet(1 << 127);
    epoch
}

fn record() -> RegisterRecord {
    let paxos = Register { instance: 42, promised: 300, accepted: Some((133, Epoch { number: 42, ..epoch() })) };
    RegisterRecord { sequence: 11, nonce: Nonce(50), descriptor: descriptor(), paxos, decided: epoch() }
}

fn header() -> Header {
    Header { seal: seal(), layout: Layout::SMALL, lease: Lease::DEFAULT, device: b"naa.5000c500a1b2c3d4".to_vec() }
}

fn entry() -> Entry {
    Entry { nonce: Nonce(1), slot: SlotNo(2), generation: Generation(3), sequence: 4, text: "last words\n".to_owned() }
}

#[test]
fn records_round_trip() {
    let seal = seal();
    assert_eq!(Heartbeat::decode(&seal, 8192, &heartbeat().encode(&seal, 8192)), Ok(heartbeat()));
    assert_eq!(JoinRequest::decode(&seal, 8192, &join_request().encode(&seal, 8192)), Ok(join_request()));
    assert_eq!(RegisterRecord::decode(&seal, 8192, &record().encode(&seal, 8192)), Ok(record()));
    assert_eq!(Header::decode(0, &header().encode(0)), Ok(header()));
    assert_eq!(Entry::decode(&seal, 8192, &entry().encode(&seal, 8192)), Ok(entry()));
}

/// Compares each record's MAC, which is at byte 40 and covers all of its bytes.
#[test]
fn record_encoding_is_stable() {
    let hex = |record: &[u8]| record[40..56].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let seal = seal();
    let found = [
        hex(&header().encode(0)),
        hex(&join_request().encode(&seal, 4096)),
        hex(&heartbeat().encode(&seal, 65536)),
        hex(&record().encode(&seal, 65536 + 4096)),
        hex(&entry().encode(&seal, 557_056)),
    ];
    assert_eq!(found, GOLDEN, "a change of the format needs another version");
    let bytes = heartbeat().encode(&seal, 65536);
    assert_eq!(&bytes[..8], &[0x4c, 0x55, 0x4e, 0x43, 0, 3, 0, 2], "magic, kind, version");
    assert_eq!(&bytes[8..24], b"0123456789abcdef", "cluster");
    assert_eq!(&bytes[24..32], &[0, 0, 0, 0, 0, 1, 0, 0], "place");
    assert_eq!(&bytes[56..64], &[0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88], "nonce");
    assert_eq!(&bytes[80..96], &[0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], "hears");
    assert_eq!(&bytes[96..108], &[0, 0, 0, 9, 0, 0, 0x09, 0xc4, 0, 0, 0x04, 0xd2], "generation, lease, latency");
    assert_eq!(bytes[108], 2, "state");
}

const GOLDEN: [&str; 5] = [
    "5984ed86dd12b8022d1246f04580f2f6",
    "fc1124b1a6bbcd6069350662e3ac4d10",
    "1a947771bb02884f342111dc7fbd07d9",
    "cf4c8260bd6dd421c36c581e9f15ec5d",
    "a163e4180ba2c5f669487727bee5a4ed",
];

#[test]
fn leaving_slots_round_trip_and_must_be_members() {
    let leaving =
        RegisterRecord { decided: Epoch { leaving: [SlotNo(5)].into_iter().collect(), ..epoch() }, ..record() };
    assert_eq!(RegisterRecord::decode(&seal(), 8192, &leaving.encode(&seal(), 8192)), Ok(leaving));
    assert!(!Epoch { leaving: [SlotNo(6)].into_iter().collect(), ..epoch() }.is_consistent(), "it is no member");
}

#[test]
fn record_is_valid_only_at_its_offset_and_with_its_key() {
    let (own_seal, bytes) = (seal(), heartbeat().encode(&seal(), 8192));
    let decode = |seal: &Seal, offset, bytes: &[u8]| Heartbeat::decode(seal, offset, bytes).unwrap_err();
    assert_eq!(decode(&own_seal, 4096, &bytes), Flaw::Misplaced);
    assert_eq!(decode(&Seal { key: [0; 32], ..own_seal.clone() }, 8192, &bytes), Flaw::Forged);
    assert_eq!(decode(&Seal { cluster: [0; 16], ..own_seal.clone() }, 8192, &bytes), Flaw::Cluster);
    assert_eq!(decode(&own_seal, 8192, &[0; 4096]), Flaw::Empty);
    assert_eq!(decode(&own_seal, 8192, &[1; 4096]), Flaw::Foreign);
    assert_eq!(decode(&own_seal, 8192, &bytes[..40]), Flaw::Short);
    assert_eq!(decode(&own_seal, 8192, &join_request().encode(&own_seal, 8192)), Flaw::Kind);
    let mut later = bytes;
    later[7] = 9;
    assert_eq!(decode(&own_seal, 8192, &later), Flaw::Version(9));
}

#[test]
fn another_device_is_noticed() {
    let header = header();
    assert!(!header.is_on_another_device(b"naa.5000c500a1b2c3d4"));
    assert!(header.is_on_another_device(b"naa.5000c500a1b2c3d5"));
    assert!(header.is_on_another_device(b""));
    assert!(!Header { device: Vec::new(), ..header }.is_on_another_device(b"anything"));
}

#[test]
fn a_torn_write_of_a_register_loses_nothing_that_was_acknowledged() {
    let (seal, offset) = (seal(), 65536);
    let mut slot = vec![0; 20480];
    let put = |slot: &mut Vec<u8>, record: &RegisterRecord, len: usize| {
        let at = 4096 + 8192 * u64::from(record.copy());
        slot[at as usize..at as usize + len].copy_from_slice(&record.encode(&seal, offset + at)[..len]);
    };
    assert_eq!(RegisterRecord::of_slot(&seal, offset, &slot), Ok(RegisterRecord::empty()));
    put(&mut slot, &RegisterRecord { sequence: 1, ..record() }, 4096);
    assert_eq!(RegisterRecord::of_slot(&seal, offset, &slot), Ok(RegisterRecord::empty()), "the first write was torn");
    put(&mut slot, &RegisterRecord { sequence: 1, ..record() }, 8192);
    for sequence in 2..10 {
        for torn in (0..8192).step_by(512) {
            let mut torn_slot = slot.clone();
            put(&mut torn_slot, &RegisterRecord { sequence, nonce: Nonce(99), ..record() }, torn);
            let read = RegisterRecord::of_slot(&seal, offset, &torn_slot).unwrap();
            // Both records end with the same bytes, so a partial write may equal a complete one.
            assert!([sequence - 1, sequence].contains(&read.sequence), "{sequence} {torn}: {}", read.sequence);
        }
        put(&mut slot, &RegisterRecord { sequence, nonce: Nonce(99), ..record() }, 8192);
        assert_eq!(RegisterRecord::of_slot(&seal, offset, &slot).unwrap().sequence, sequence);
    }
    slot[4096..20480].fill(1);
    assert!(RegisterRecord::of_slot(&seal, offset, &slot).is_err(), "not the same as one that was never written");
}

#[test]
fn descriptor_round_trips_and_long_name_is_truncated() {
    let long = NodeDescriptor { name: "ä".repeat(40), ..descriptor() };
    let read =
        Heartbeat::decode(&seal(), 0, &Heartbeat { descriptor: long, ..heartbeat() }.encode(&seal(), 0)).unwrap();
    assert_eq!(read.descriptor.name, "ä".repeat(32));
    let single = NodeDescriptor { is_single_node: true, protocols: Protocols { oldest: 1, newest: 2 }, ..descriptor() };
    let read =
        Heartbeat::decode(&seal(), 0, &Heartbeat { descriptor: single.clone(), ..heartbeat() }.encode(&seal(), 0))
            .unwrap();
    assert_eq!(read.descriptor, single);
}

proptest! {
    #[test]
    fn arbitrary_bytes_cause_no_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..9000), kind in 1_u16..6) {
        let seal = seal();
        let _ = Heartbeat::decode(&seal, 0, &bytes);
        let _ = RegisterRecord::of_slot(&seal, 0, &bytes);
        let _ = Header::decode(0, &bytes);
        // Repeat with a valid seal, as a peer that has the key could write it.
        let kinds = [
            cluster::area::seal::Kind::Header,
            cluster::area::seal::Kind::Claim,
            cluster::area::seal::Kind::Heartbeat,
            cluster::area::seal::Kind::Register,
            cluster::area::seal::Kind::Ring,
        ];
        seal.close(kinds[usize::from(kind) - 1], 0, &mut bytes);
        let _ = Heartbeat::decode(&seal, 0, &bytes);
        let _ = JoinRequest::decode(&seal, 0, &bytes);
        let _ = Header::decode(0, &bytes);
        let _ = Entry::decode(&seal, 0, &bytes);
        if let Ok(record) = RegisterRecord::decode(&seal, 0, &bytes) {
            prop_assert!(record.decided.is_consistent());
        }
    }

    #[test]
    fn every_changed_byte_is_noticed(at in 0_usize..8192, change in 1_u8..) {
        let mut bytes = record().encode(&seal(), 4096);
        bytes[at] ^= change;
        prop_assert!(RegisterRecord::decode(&seal(), 4096, &bytes).is_err());
    }
}
