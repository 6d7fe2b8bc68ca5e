//! Fuzzes the frame decoder: it must decode or reject any bytes, with memory bounded by their length. Also fuzzes
//! the engine: no sequence of messages may break an invariant of its tables.
//!
//! `LUNFS_LOCK_FRAMES` sets the number of inputs, and `LUNFS_LOCK_SEED` the first seed.

// A failed check panics.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;

use dlm::wire::{FRAME_BYTES_MAX, Frames, Message, VERSION, decode};
use dlm::{
    ByteRange, Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RangeFlags, RangeId,
    RangeInput, RequestFlags, ResourceName,
};
use test_kit::{Rng, heap};

use crate::simulation::random_messages::{KINDS, MessageGenerator};

fn frame_of(messages: &[Message]) -> Vec<u8> {
    let mut frames = Frames::default();
    for message in messages {
        frames.push(message);
    }
    frames.pop().unwrap_or_else(|| vec![VERSION, 0, 0, 0])
}

fn below(rng: &mut Rng, limit: usize) -> usize {
    usize::try_from(rng.below(limit as u64)).unwrap()
}

fn byte(rng: &mut Rng) -> u8 {
    let any = rng.next_u64().to_le_bytes()[0];
    *rng.pick(&[0, 1, 2, 64, 65, 127, 128, 254, 255, any])
}

/// Generates random bytes, or a valid frame with up to three corruptions.
fn input(rng: &mut Rng) -> Vec<u8> {
    if rng.chance(20) {
        let length = if rng.chance(1) { below(rng, FRAME_BYTES_MAX + 10) } else { below(rng, 300) };
        let mut bytes: Vec<u8> = (0..length.div_ceil(8)).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        bytes.truncate(length);
        // Usually add a valid header, or the decoder would not reach the messages.
        if rng.chance(80) && length >= 4 {
            bytes.splice(..3, [VERSION, 0, byte(rng)]);
        }
        return bytes;
    }
    let generator = MessageGenerator { names: &[], nodes: &[], lock_first: 0 };
    let messages: Vec<Message> = (0..=rng.below(6))
        .map(|_| {
            let kind = u8::try_from(rng.below(u64::from(KINDS))).unwrap();
            generator.message(rng, kind)
        })
        .collect();
    let mut frame = frame_of(&messages);
    for _ in 0..rng.below(4) {
        let at = below(rng, frame.len().max(1));
        match rng.below(8) {
            0 => frame.truncate(at),
            1 => frame.extend([byte(rng), byte(rng)]),
            2 => frame.splice(at.min(frame.len())..(at + 3).min(frame.len()), []).for_each(drop),
            // The number of messages.
            3 if frame.len() >= 4 => frame[2..4].copy_from_slice(&[byte(rng), byte(rng)]),
            4 => {
                let other = frame.clone();
                frame.extend(other.get(at..).unwrap_or_default());
            }
            5..7 => frame.iter_mut().skip(at).take(1).for_each(|target| *target = byte(rng)),
            _ => frame.iter_mut().skip(at).take(1).for_each(|target| *target ^= 1_u8 << rng.below(8)),
        }
    }
    frame
}

#[test]
fn any_input_is_decoded_or_rejected() {
    let setting = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = setting("LUNFS_LOCK_SEED").unwrap_or_else(test_kit::seeds::first);
    let inputs = setting("LUNFS_LOCK_FRAMES").unwrap_or(300_000);
    let (mut read, mut kinds, before) = (0_u64, [0_u64; 256], heap::used());
    for seed in first..first + inputs {
        let frame = input(&mut Rng::new(seed));
        let peak = heap::watch_peak();
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| decode(&frame)));
        let needed = peak();
        let repeat = format!("repeat: LUNFS_LOCK_SEED={seed} LUNFS_LOCK_FRAMES=1 tests/run lock_fuzz");
        // Each byte may decode to a whole message, and an LVB needs some bytes beyond its encoded ones.
        let most = frame.len() * (size_of::<Message>() + 16) + 1024;
        assert!(needed <= most.cast_signed(), "{} bytes need {needed} bytes of memory\n{repeat}", frame.len());
        match result {
            Ok(Ok(messages)) => {
                read += 1;
                for message in &messages {
                    kinds[usize::from(frame_of(std::slice::from_ref(message))[4])] += 1;
                }
                // The decoded messages must encode to the same bytes.
                assert!(frame_of(&messages) == frame, "{messages:?} are not {frame:?}\n{repeat}");
            }
            Ok(Err(_)) => (),
            Err(_) => panic!("panic at {frame:?}\n{repeat}"),
        }
    }
    assert_eq!(heap::used(), before, "something is kept");
    if inputs >= 10_000 {
        let seen = kinds.iter().filter(|count| **count > 0).count();
        assert_eq!(seen, usize::from(KINDS), "some kinds of messages were never read: {kinds:?}");
        assert!(read > inputs / 10 && read < inputs / 10 * 9, "{read} of {inputs} were read");
    }
    println!("{inputs} inputs, {read} read");
}

/// An input of the local user, who has used the IDs up to `highest`. It may be a misuse.
fn user_input(rng: &mut Rng, name: ResourceName, highest: &mut u64) -> Input {
    let (lock, mode) = (LockId(highest.saturating_sub(rng.below(4))), *rng.pick(&Mode::ALL));
    let flags = RequestFlags { try_only: rng.chance(30), alternate: None };
    match rng.below(8) {
        0..3 => {
            *highest += 1;
            Input::Request { lock: LockId(*highest), name, mode, flags }
        }
        3 => Input::Convert { lock, mode, flags, value: None, payload: None },
        4 => Input::Unlock { lock, value: None, payload: None },
        5 => Input::Cancel { lock },
        6 => Input::Range(RangeInput::Cancel { range_id: RangeId(lock.0) }),
        _ => {
            let (range_id, owner, range, flags) = (RangeId(*highest), rng.below(2), ByteRange::WHOLE, RangeFlags::Wait);
            Input::Range(RangeInput::Lock { range_id, name, owner, process: 1, range, exclusive: true, flags })
        }
    }
}

/// Three members lock two resources across epochs. Their streams also carry repeated frames and arbitrary messages,
/// which, unlike those of the simulation's faulty member, refer to locks that exist.
fn run_with_arbitrary_messages(rng: &mut Rng) {
    let nodes = [0, 1, 2].map(|slot| NodeId { slot, generation: 1 });
    let names = [1, 2].map(|number| ResourceName { class: Class(2), number, generation: 0 });
    let generator = MessageGenerator { names: &names, nodes: &nodes, lock_first: 1 };
    let mut spaces = nodes.map(|node| Lockspace::new(node).moving_after(1));
    let mut streams: [[VecDeque<Vec<u8>>; 3]; 3] = Default::default();
    let mut record = EpochRecord { epoch: Epoch(1), members: nodes.to_vec(), ..EpochRecord::default() };
    let mut highest = [0; 3];
    for _ in 0..1000 {
        let (at, from) = (rng.index(3), rng.index(3));
        let input = match rng.below(200) {
            0 => {
                record.epoch.0 += 1;
                record.leaving = Vec::from_iter(rng.chance(50).then_some(nodes[from]));
                if rng.chance(15) {
                    (record.members, record.victims) = (nodes[..2].to_vec(), vec![nodes[2]]);
                }
                continue;
            }
            1 => Input::Recovered { victim: nodes[2] },
            2..20 if spaces[at].epoch() < record.epoch => Input::Epoch(record.clone()),
            2..50 => {
                let name = *rng.pick(&names);
                user_input(rng, name, &mut highest[at])
            }
            50..65 => {
                // Kind 0, a marker, would usually end the stream.
                let kind = rng.between(1, u64::from(KINDS) - 1) as u8;
                let message = generator.message(rng, kind);
                Input::Frame { from: nodes[from], bytes: frame_of(&[message]) }
            }
            _ => {
                let Some(bytes) = streams[from][at].pop_front() else { continue };
                streams[from][at].extend(rng.chance(10).then(|| bytes.clone()));
                Input::Frame { from: nodes[from], bytes }
            }
        };
        spaces[at].handle(input).ok();
        while let Some(output) = spaces[at].poll_output() {
            if let Output::Send { to, frame } = output {
                streams[at][usize::from(to.slot)].push_back(frame);
            }
        }
    }
}

#[test]
fn arbitrary_and_repeated_messages_break_no_invariant() {
    for seed in test_kit::seeds::from_env("LUNFS_LOCK", 300) {
        let result = std::panic::catch_unwind(|| run_with_arbitrary_messages(&mut Rng::new(seed)));
        assert!(result.is_ok(), "repeat: LUNFS_LOCK_SEED={seed} LUNFS_LOCK_SEEDS=1 tests/run lock_fuzz::arbitrary");
    }
}
