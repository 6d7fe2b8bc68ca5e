//! Fuzzes the decoders of area records. None may panic or return more than its limits allow.
//!
//! Records are corrupted and then sealed again, as a holder of the key could do, so every field gets every kind of
//! value. `LUNFS_CLUSTER_INPUTS` is the number of inputs, and `LUNFS_CLUSTER_INPUT` the first one.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation, unreachable_pub)] // a test

use cluster::area::descriptor::{ADDRESS_COUNT_MAX, Fences, HostProcess, NAME_BYTES_MAX, NodeDescriptor, Protocols};
use cluster::area::header::{DEVICE_BYTES_MAX, Header};
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::join_request::{DRAINED_COUNT_MAX, JoinRequest};
use cluster::area::register::RegisterRecord;
use cluster::area::ring::{Entry, TEXT_BYTES_MAX};
use cluster::area::seal::{Kind, SEAL_BYTES};
use cluster::area::{Extent, Layout, Seal, pointer};
use cluster::epoch::{Epoch, FencingConfirmation, MEMBER_COUNT_MAX, Victim};
use cluster::id::{Generation, NodeId, Nonce, SLOT_COUNT_MAX, SlotNo, SlotSet, Span};
use cluster::paxos::Register;
use cluster::times::Lease;
use test_kit::Rng;

const SEAL: Seal = Seal { cluster: [7; 16], key: [9; 32] };
const OFFSET: u64 = 4096;

fn node(slot: u8) -> NodeId {
    NodeId { slot: SlotNo(slot), generation: Generation(3), nonce: Nonce(u64::from(slot) + 100) }
}

fn descriptor() -> NodeDescriptor {
    NodeDescriptor {
        name: "büro-1".to_owned(),
        addresses: vec!["[::ffff:10.0.0.1]:7000".parse().unwrap()],
        host: HostProcess { machine: [1; 16], boot: [2; 16], namespaces: 3, start_time: 4, pid: 5 },
        fences: Fences::RESERVATION,
        watchdog: Span::ms(6000),
        is_single_node: false,
        has_private_layer: false,
        protocols: Protocols { oldest: 1, newest: 2 },
    }
}

/// One valid record of each kind.
fn records() -> [(Kind, Vec<u8>); 6] {
    let mut epoch = Epoch::none(Lease::DEFAULT);
    epoch.number = 41;
    epoch.members = (0..3).map(node).collect();
    epoch.victims =
        (5..8).map(|slot| Victim { node: node(slot), fenced: Some((FencingConfirmation::Agent, SlotNo(1))) }).collect();
    let accepted = Some((133, Epoch { number: 42, ..epoch.clone() }));
    let paxos = Register { instance: 42, promised: 300, accepted };
    let heartbeat = Heartbeat {
        nonce: Nonce(1),
        generation: Generation(9),
        sequence: 1000,
        state: State::Member,
        lease: Lease::DEFAULT,
        reachable: SlotSet(7),
        epoch: 77,
        latency: Span(1234),
        descriptor: descriptor(),
    };
    let request = JoinRequest {
        nonce: Nonce(5),
        sequence: 6,
        reachable: SlotSet(7),
        latency: Span(8),
        withdrawn: false,
        drained: vec![node(1), node(2)],
        in_doubt: vec![false, true],
        descriptor: descriptor(),
    };
    let header = Header { seal: SEAL, layout: Layout::SMALL, lease: Lease::DEFAULT, device: b"naa.5000".to_vec() };
    let text = "last words\n".to_owned();
    let entry = Entry { nonce: Nonce(1), slot: SlotNo(2), generation: Generation(3), sequence: 4, text };
    [
        (Kind::Header, header.encode(OFFSET)),
        (Kind::Claim, request.encode(&SEAL, OFFSET)),
        (Kind::Heartbeat, heartbeat.encode(&SEAL, OFFSET)),
        (
            Kind::Register,
            RegisterRecord { sequence: 11, nonce: Nonce(50), descriptor: descriptor(), paxos, decided: epoch }
                .encode(&SEAL, OFFSET),
        ),
        (Kind::Ring, entry.encode(&SEAL, OFFSET)),
        (Kind::Pointer, pointer::encode(Extent { offset_bytes: 1 << 30, len_bytes: 4 << 20 }, &SEAL)),
    ]
}

/// Writes extreme and random values at some offsets, mostly near the start, where the fields are.
fn corrupt(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..rng.within(1..6) {
        let end = if rng.permille(700) { 1100 } else { bytes.len() as u64 };
        let at = rng.within(SEAL_BYTES as u64..end.min(bytes.len() as u64)) as usize;
        let len = [1, 1, 2, 4, 8, 40][rng.index(6)];
        let value = [0, 0xff, 0x80, 0x7f, 1, rng.next_u64() as u8][rng.index(6)];
        for byte in bytes.iter_mut().skip(at).take(len) {
            *byte = value;
        }
    }
    if rng.permille(30) {
        bytes.truncate(rng.index(bytes.len()));
    }
}

fn is_within_limits(descriptor: &NodeDescriptor) -> bool {
    descriptor.name.len() <= NAME_BYTES_MAX && descriptor.addresses.len() <= ADDRESS_COUNT_MAX
}

fn is_consistent(epoch: &Epoch) -> bool {
    epoch.is_consistent() && epoch.members.len() <= MEMBER_COUNT_MAX && epoch.victims.len() <= SLOT_COUNT_MAX
}

/// Returns whether the decoder accepts `bytes`. Asserts that an accepted record is within its limits and round-trips.
fn decode(kind: Kind, bytes: &[u8]) -> bool {
    match kind {
        Kind::Header => Header::decode(OFFSET, bytes).is_ok_and(|header| {
            assert!(header.device.len() <= DEVICE_BYTES_MAX);
            assert_eq!(Header::decode(OFFSET, &header.encode(OFFSET)), Ok(header));
            true
        }),
        Kind::Claim => JoinRequest::decode(&SEAL, OFFSET, bytes).is_ok_and(|request| {
            assert!(is_within_limits(&request.descriptor) && request.drained.len() <= DRAINED_COUNT_MAX);
            assert_eq!(JoinRequest::decode(&SEAL, OFFSET, &request.encode(&SEAL, OFFSET)), Ok(request));
            true
        }),
        Kind::Heartbeat => Heartbeat::decode(&SEAL, OFFSET, bytes).is_ok_and(|heartbeat| {
            assert!(is_within_limits(&heartbeat.descriptor));
            assert_eq!(Heartbeat::decode(&SEAL, OFFSET, &heartbeat.encode(&SEAL, OFFSET)), Ok(heartbeat));
            true
        }),
        Kind::Register => RegisterRecord::decode(&SEAL, OFFSET, bytes).is_ok_and(|record| {
            assert!(is_consistent(&record.decided));
            assert!(record.paxos.accepted.as_ref().is_none_or(|(_, epoch)| is_consistent(epoch)));
            assert_eq!(RegisterRecord::decode(&SEAL, OFFSET, &record.encode(&SEAL, OFFSET)), Ok(record));
            true
        }),
        Kind::Ring => Entry::decode(&SEAL, OFFSET, bytes).is_ok_and(|entry| {
            assert!(entry.text.len() <= TEXT_BYTES_MAX);
            assert_eq!(Entry::decode(&SEAL, OFFSET, &entry.encode(&SEAL, OFFSET)), Ok(entry));
            true
        }),
        Kind::Pointer => pointer::decode(bytes).is_ok_and(|extent| {
            let layout = extent.layout(1 << 40);
            assert!(
                layout.is_none_or(|layout| extent.part(0, layout.len).is_some_and(|at| at + layout.len <= 1 << 40))
            );
            true
        }),
        Kind::Policy | Kind::FenceTest | Kind::Fault | Kind::Roster => unreachable!("no such record is sealed here"),
    }
}

#[test]
fn no_input_causes_a_panic_or_exceeds_limits() {
    let setting = |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) =
        (setting("LUNFS_CLUSTER_INPUT", test_kit::seeds::first()), setting("LUNFS_CLUSTER_INPUTS", 20_000_u64));
    let (records, mut accepted) = (records(), [0_u64; 6]);
    for input in first..first + count {
        let mut rng = Rng::from_state(input);
        let choice = input as usize % accepted.len();
        let is_accepted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let (kind, valid) = &records[choice];
            let mut bytes = valid.clone();
            corrupt(&mut bytes, &mut rng);
            // The header contains the key that seals it.
            let key = bytes.get(SEAL_BYTES..SEAL_BYTES + 32).filter(|_| *kind == Kind::Header);
            let key = key.map_or(SEAL.key, |key| key.try_into().unwrap());
            Seal { key, ..SEAL }.close(*kind, OFFSET, &mut bytes);
            decode(*kind, &bytes)
        }));
        let again = format!("repeat: LUNFS_CLUSTER_INPUT={input} LUNFS_CLUSTER_INPUTS=1");
        accepted[choice] += u64::from(is_accepted.unwrap_or_else(|_| panic!("{again}")));
    }
    println!("{count} inputs, accepted of each kind: {accepted:?}");
    // The test would prove little if the decoders rejected nearly all inputs.
    assert!(count < 8000 || accepted.iter().all(|accepted| *accepted > count / 1000), "{accepted:?}");
}
