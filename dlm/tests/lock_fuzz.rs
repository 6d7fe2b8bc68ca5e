//! Fuzzes the frame decoder: it must decode or reject any bytes, with memory bounded by their length.
//!
//! `LUNFS_LOCK_FRAMES` sets the number of inputs, and `LUNFS_LOCK_SEED` the first seed.

// A failed check panics.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]

use std::panic::AssertUnwindSafe;

use dlm::wire::{AnyMessage, FRAME_BYTES_MAX, Frames, VERSION, decode_any};
use test_kit::{Rng, heap};

use crate::simulation::random_messages::{EXTENSION_KINDS, KINDS, MessageGenerator};

fn frame_of(messages: &[AnyMessage]) -> Vec<u8> {
    let mut frames = Frames::default();
    for message in messages {
        frames.push_any(message);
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
    let messages: Vec<AnyMessage> = (0..=rng.below(6))
        .map(|_| {
            let kind = u8::try_from(rng.below(u64::from(KINDS + EXTENSION_KINDS))).unwrap();
            if kind < KINDS {
                AnyMessage::Base(generator.message(rng, kind))
            } else {
                AnyMessage::Extension(generator.extension(rng, kind - KINDS))
            }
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
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| decode_any(&frame)));
        let needed = peak();
        let repeat = format!("repeat: LUNFS_LOCK_SEED={seed} LUNFS_LOCK_FRAMES=1 tests/run lock_fuzz");
        // Each byte may decode to a whole message, and an LVB needs some bytes beyond its encoded ones.
        let most = frame.len() * (size_of::<AnyMessage>() + 16) + 1024;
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
        assert_eq!(seen, usize::from(KINDS + EXTENSION_KINDS), "some kinds of messages were never read: {kinds:?}");
        assert!(read > inputs / 10 && read < inputs / 10 * 9, "{read} of {inputs} were read");
    }
    println!("{inputs} inputs, {read} read");
}
