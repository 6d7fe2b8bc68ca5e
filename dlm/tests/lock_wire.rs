//! Tests the wire format: encoded messages decode again, and no input harms the receiver.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use dlm::wire::{DeadlockProbe, FRAME_BYTES_MAX, FrameError, Frames, LockRequest, Message, Refusal, VERSION, decode};
use dlm::{
    ByteRange, Class, Epoch, EpochRecord, GlimpseId, Input, LockId, LockValueBlock, Lockspace, Mode, NodeId, Output,
    RangeAnswer, RangeFlags, RangeId, RangeLock, RangeOwner, ResourceName,
};
use proptest::prelude::*;

fn mode() -> impl Strategy<Value = Mode> {
    (0..6_u8).prop_map(|number| Mode::from_number(number).unwrap())
}

fn node() -> impl Strategy<Value = NodeId> {
    (any::<u16>(), any::<u32>()).prop_map(|(slot, generation)| NodeId { slot, generation })
}

fn name() -> impl Strategy<Value = ResourceName> {
    (any::<u8>(), any::<u64>(), any::<u64>()).prop_map(|(class, number, generation)| ResourceName {
        class: Class(class),
        number,
        generation,
    })
}

fn request() -> impl Strategy<Value = LockRequest> {
    (any::<u64>(), any::<u32>(), mode(), proptest::option::of(mode()), any::<bool>()).prop_map(
        |(lock, op, mode, alternate, try_only)| LockRequest { lock: LockId(lock), op, mode, alternate, try_only },
    )
}

fn value() -> impl Strategy<Value = Option<LockValueBlock>> {
    let some = (any::<u64>(), any::<bool>(), proptest::collection::vec(any::<u8>(), 0..=64))
        .prop_map(|(sequence, valid, bytes)| LockValueBlock { sequence, valid, bytes: bytes.into() });
    proptest::option::of(some)
}

fn range() -> impl Strategy<Value = ByteRange> {
    (any::<u64>(), any::<u64>()).prop_map(|(a, b)| ByteRange::new(a.min(b), a.max(b)).unwrap())
}

fn range_lock() -> impl Strategy<Value = RangeLock> {
    (range(), node(), any::<u64>(), any::<bool>(), any::<u32>()).prop_map(|(range, node, owner, exclusive, process)| {
        RangeLock { range, owner: RangeOwner { node, owner }, exclusive, process }
    })
}

fn range_message() -> impl Strategy<Value = Message> {
    let id = || any::<u64>().prop_map(RangeId);
    let flags = prop_oneof![Just(RangeFlags::Test), Just(RangeFlags::Try), Just(RangeFlags::Wait)];
    let answer = prop_oneof![
        Just(RangeAnswer::Granted),
        Just(RangeAnswer::Refused(Refusal::Deadlock)),
        Just(RangeAnswer::Free),
        range_lock().prop_map(RangeAnswer::Conflict)
    ];
    let probe = || {
        (any::<u64>(), node(), id()).prop_map(|(since, node, request)| DeadlockProbe { since, node, range_id: request })
    };
    prop_oneof![
        (name(), id(), range_lock(), flags, any::<(u64, u64)>()).prop_map(
            |(name, request, lock, flags, (round, clock))| Message::RangeRequest {
                name,
                range_id: request,
                lock,
                flags,
                round,
                clock
            }
        ),
        (id(), answer, any::<u64>(), any::<u64>()).prop_map(|(request, answer, round, clock)| Message::RangeAnswered {
            range_id: request,
            answer,
            round,
            clock
        }),
        (name(), any::<u64>(), range(), any::<bool>()).prop_map(|(name, owner, range, shared)| Message::RangeRelease {
            name,
            owner,
            range,
            shared
        }),
        (name(), id()).prop_map(|(name, request)| Message::RangeCancel { name, range_id: request }),
        (name(), range_lock()).prop_map(|(name, lock)| Message::HoldsRange { name, lock }),
        (probe(), name(), id()).prop_map(|(probe, name, request)| Message::ProbeRequest {
            probe,
            name,
            range_id: request
        }),
        (probe(), name(), range_lock()).prop_map(|(probe, name, wanted)| Message::ProbeHolders { probe, name, wanted }),
        (name(), id(), any::<u64>()).prop_map(|(name, request, clock)| Message::ProbeAgain {
            name,
            range_id: request,
            clock
        }),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    let lock = || any::<u64>().prop_map(LockId);
    let op = any::<u32>;
    prop_oneof![
        any::<u64>().prop_map(|epoch| Message::Marker { epoch: Epoch(epoch) }),
        (name(), request()).prop_map(|(name, request)| Message::Request { name, request }),
        (node(), op(), name(), request()).prop_map(|(requester, term, name, request)| Message::Forward {
            requester,
            term,
            name,
            request
        }),
        (node(), op(), name(), request()).prop_map(|(requester, term, name, request)| Message::Bounce {
            requester,
            term,
            name,
            request
        }),
        (lock(), op(), name()).prop_map(|(lock, term, name)| Message::BeMaster { lock, term, name }),
        (lock(), op(), mode(), value()).prop_map(|(lock, op, mode, value)| Message::Granted { lock, op, mode, value }),
        (lock(), op()).prop_map(|(lock, op)| Message::Queued { lock, op }),
        (lock(), op()).prop_map(|(lock, op)| Message::Refused { lock, op, reason: Refusal::Deadlock }),
        (lock(), mode()).prop_map(|(lock, mode)| Message::Blocking { lock, mode }),
        request().prop_map(|request| Message::Convert { request }),
        (lock(), op(), mode(), value()).prop_map(|(lock, op, mode, value)| Message::Down { lock, op, mode, value }),
        (lock(), value()).prop_map(|(lock, value)| Message::Unlock { lock, value }),
        (lock(), op()).prop_map(|(lock, op)| Message::Cancel { lock, op }),
        name().prop_map(|name| Message::Register { name }),
        name().prop_map(|name| Message::Registered { name }),
        (name(), op()).prop_map(|(name, term)| Message::Unregister { name, term }),
        name().prop_map(|name| Message::HoldsMaster { name }),
        (name(), lock(), op(), mode(), value()).prop_map(|(name, lock, op, mode, value)| Message::HoldsLock {
            name,
            lock,
            op,
            mode,
            value
        }),
        (name(), value()).prop_map(|(name, value)| Message::HoldsValue { name, value }),
        (node(), any::<u64>(), name(), any::<bool>()).prop_map(|(requester, glimpse, name, holders)| {
            Message::Glimpse { requester, glimpse: GlimpseId(glimpse), name, holders }
        }),
        (node(), any::<u64>(), lock()).prop_map(|(requester, glimpse, lock)| Message::GlimpseCallback {
            requester,
            glimpse: GlimpseId(glimpse),
            lock
        }),
        (any::<u64>(), value()).prop_map(|(glimpse, value)| Message::GlimpseReply {
            glimpse: GlimpseId(glimpse),
            value: value.map(|value| value.bytes)
        }),
        (name(), op()).prop_map(|(name, locks)| Message::Offer { name, locks }),
        (name(), any::<bool>()).prop_map(|(name, taken)| Message::Taken { name, taken }),
        (name(), node()).prop_map(|(name, new)| Message::Moved { name, new }),
        Just(Message::Reported),
        Just(Message::Complete),
        range_message(),
    ]
}

fn frame_of(messages: &[Message]) -> Vec<u8> {
    let mut frames = Frames::default();
    for message in messages {
        frames.push(message);
    }
    let frame = frames.pop().unwrap_or_else(|| vec![VERSION, 0, 0, 0]);
    assert!(frames.pop().is_none());
    frame
}

/// A member that has just entered an epoch with one peer, and has one granted lock and one pending request.
fn member() -> Lockspace {
    let ids = [0, 1].map(|slot| NodeId { slot, generation: 1 });
    let mut space = Lockspace::new(ids[0]);
    let record = EpochRecord { epoch: Epoch(1), members: ids.to_vec(), ..EpochRecord::default() };
    space.handle(Input::Epoch(record)).unwrap();
    let name = ResourceName { class: Class(1), number: 1, generation: 1 };
    space.handle(Input::Create { lock: LockId(1), name, mode: Mode::Exclusive }).unwrap();
    let other = ResourceName { number: 2, ..name };
    space
        .handle(Input::Request {
            lock: LockId(2),
            name: other,
            mode: Mode::Exclusive,
            flags: dlm::RequestFlags::default(),
        })
        .unwrap();
    while space.poll_output().is_some() {}
    space
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn messages_round_trip(messages in proptest::collection::vec(message(), 0..40)) {
        prop_assert_eq!(decode(&frame_of(&messages)), Ok(messages));
    }

    #[test]
    fn any_bytes_are_decoded_or_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..400), count in any::<u16>()) {
        let _ = decode(&bytes);
        let [low, high] = count.to_le_bytes();
        let mut frame = vec![VERSION, 0, low, high];
        frame.extend(&bytes);
        if let Ok(messages) = decode(&frame) {
            prop_assert_eq!(messages.len(), usize::from(count));
            prop_assert_eq!(frame_of(&messages), frame);
        }
    }

    /// A truncated frame is rejected. A frame with a changed byte is rejected or decodes to different messages.
    #[test]
    fn corrupt_frame_never_decodes_to_original_messages(
        messages in proptest::collection::vec(message(), 1..10), at in any::<prop::sample::Index>(), byte in any::<u8>()
    ) {
        let frame = frame_of(&messages);
        let cut = at.index(frame.len());
        prop_assert!(decode(&frame[..cut]).is_err());
        let mut other = frame.clone();
        other[cut] = byte;
        match decode(&other) {
            Ok(read) => prop_assert!(read == messages && other == frame || other != frame && read != messages),
            Err(_) => prop_assert!(other != frame),
        }
    }

    /// Arbitrary messages from a member cause no panic, no endless loop and no unbounded growth of the lock table.
    #[test]
    fn arbitrary_messages_from_a_member_are_harmless(messages in proptest::collection::vec(message(), 0..60), epoch in 0..3_u64) {
        let mut space = member();
        let from = NodeId { slot: 1, generation: 1 };
        let mut all = vec![Message::Marker { epoch: Epoch(epoch) }];
        all.extend(messages);
        space.handle(Input::Frame { from, bytes: frame_of(&all) }).unwrap();
        let mut outputs = 0;
        while space.poll_output().is_some() {
            outputs += 1;
        }
        prop_assert!(outputs < 1000);
        prop_assert!(space.counts().locks < 100);
    }
}

#[test]
fn a_frame_that_is_too_long_is_refused() {
    let mut frame = vec![VERSION, 0, 0, 0];
    frame.resize(FRAME_BYTES_MAX + 1, 0);
    assert_eq!(decode(&frame), Err(FrameError::Long));
}

#[test]
fn undecodable_frame_is_reported_with_its_sender() {
    let mut space = member();
    let from = NodeId { slot: 1, generation: 1 };
    space.handle(Input::Frame { from, bytes: vec![9, 0, 0, 0] }).unwrap();
    let fault = dlm::Fault::Frame(FrameError::Version(9));
    assert_eq!(space.poll_output(), Some(Output::Fault { peer: from, fault }));
}

/// Pins the encoding of three representative messages. Changing these bytes requires a new protocol version.
#[test]
fn encoding_matches_version_1() {
    let name = ResourceName { class: Class(2), number: 0x0102, generation: 3 };
    let request = LockRequest { lock: LockId(7), op: 1, mode: Mode::ProtectedRead, alternate: None, try_only: true };
    let value = Some(LockValueBlock { sequence: 5, valid: true, bytes: b"ab".as_slice().into() });
    let messages = [
        Message::Request { name, request },
        Message::Unlock { lock: LockId(7), value },
        Message::Marker { epoch: Epoch(9) },
    ];
    let expected: Vec<u8> = [
        &[1, 0, 3, 0][..],
        &[2, 2, 2, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 3, 255, 1],
        &[12, 7, 0, 0, 0, 0, 0, 0, 0, 2, 5, 0, 0, 0, 0, 0, 0, 0, 2, 97, 98],
        &[1, 9, 0, 0, 0, 0, 0, 0, 0],
    ]
    .concat();
    assert_eq!(frame_of(&messages), expected);
}
