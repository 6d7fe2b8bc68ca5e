//! The wire format: packs messages into frames and decodes them.
//!
//! ```text
//! frame    version u8 · 0 u8 · number of messages u16 · messages
//! message  kind u8 · fields, as `codec.rs` lists them
//! ```
//! All numbers are little-endian. The layout of the header is fixed, and the rest depends on the version. A node is
//! admitted only if its [`VERSIONS`] overlap with those of all members. Members do not negotiate the version of
//! their frames: each sends [`VERSION`], and treats any other as a protocol violation.
//!
//! Invariants
//! * A frame is decoded whole or not at all: no message of a malformed frame is handled.
//! * Allocation is bounded by the length of the frame: a count is trusted only as far as the bytes go.

mod codec;
mod message;

pub use message::{DeadlockProbe, LockRequest, Message, Payload, Refusal};

use std::ops::RangeInclusive;

/// The version in each frame. 0.5.0 rejects any other.
pub const VERSION: u8 = 1;
/// The protocol versions that a node announces. Version 2 has the frames of version 1, and marks the releases from 0.6.0
/// on: a later release refuses older nodes by dropping version 1.
pub const VERSIONS: RangeInclusive<u8> = 1..=2;
/// The largest frame, in bytes. It fits into a record of 64 KiB together with the transport's overhead.
pub const FRAME_BYTES_MAX: usize = 64_000;
/// The largest message, in bytes, without its payload.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256;

const HEADER_BYTES: usize = 4;

/// The reason why a frame cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is truncated.
    #[error("truncated frame")]
    Short,
    /// The frame has bytes after its last message, or exceeds [`FRAME_BYTES_MAX`].
    #[error("trailing bytes in frame")]
    Long,
    /// This release does not support the frame's version.
    #[error("unsupported frame version {0}")]
    Version(u8),
    /// The message type is unknown.
    #[error("unknown message type {0}")]
    Kind(u8),
    /// A field has an invalid value.
    #[error("message type {kind}: invalid value {found} for {field}")]
    Field {
        /// The message type.
        kind: u8,
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        found: u64,
    },
}

/// Decodes a frame.
///
/// # Errors
/// [`FrameError`]: the first defect of the frame.
pub fn decode(frame: &[u8]) -> Result<Vec<Message>, FrameError> {
    let Some((header, body)) = frame.split_first_chunk::<HEADER_BYTES>() else { return Err(FrameError::Short) };
    let [version, zero, low, high] = *header;
    if version != VERSION {
        return Err(FrameError::Version(version));
    }
    if zero != 0 {
        return Err(FrameError::Field { kind: 0, field: "the second byte", found: zero.into() });
    }
    if frame.len() > FRAME_BYTES_MAX {
        return Err(FrameError::Long);
    }
    let count = usize::from(u16::from_le_bytes([low, high]));
    // Each message takes at least one byte.
    let mut messages = Vec::with_capacity(count.min(body.len()));
    let mut reader = codec::FrameReader::new(body);
    for _ in 0..count {
        messages.push(reader.message()?);
    }
    if reader.is_empty() { Ok(messages) } else { Err(FrameError::Long) }
}

/// Gathers messages into as few frames as possible.
#[derive(Debug, Default)]
pub struct Frames {
    closed: std::collections::VecDeque<Vec<u8>>,
    open: Vec<u8>,
    count: u16,
}

impl Frames {
    /// Appends a message.
    pub fn push(&mut self, message: &Message) {
        if self.count == u16::MAX || self.open.len() + MESSAGE_BYTES_MAX > FRAME_BYTES_MAX {
            self.close();
        }
        if self.count == 0 {
            self.open.extend_from_slice(&[VERSION, 0, 0, 0]);
        }
        let start = self.open.len();
        message.encode(&mut self.open);
        if self.open.len() > FRAME_BYTES_MAX && self.count > 0 {
            self.open.truncate(start);
            self.close();
            return self.push(message);
        }
        self.count += 1;
    }

    fn close(&mut self) {
        if self.count > 0 {
            let mut frame = std::mem::take(&mut self.open);
            for (target, byte) in frame.iter_mut().skip(2).zip(self.count.to_le_bytes()) {
                *target = byte;
            }
            self.closed.push_back(frame);
            self.count = 0;
        }
    }

    /// Removes and returns the next frame.
    pub fn pop(&mut self) -> Option<Vec<u8>> {
        if self.closed.is_empty() {
            self.close();
        }
        self.closed.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_version_or_length_is_rejected() {
        assert_eq!(decode(&[9, 0, 0, 0]), Err(FrameError::Version(9)));
        assert_eq!(decode(&[VERSION, 0, 1, 0]), Err(FrameError::Short));
        assert_eq!(decode(&[VERSION, 0, 0, 0, 0]), Err(FrameError::Long));
        assert_eq!(decode(&[VERSION, 0, 0, 0]), Ok(Vec::new()));
    }

    #[test]
    fn payloads_never_overfill_a_frame() {
        assert_eq!(Payload::new(&vec![7; Payload::BYTES_MAX + 1]), None);
        let payload = Payload::new(&vec![7; Payload::BYTES_MAX]).unwrap();
        let sent = vec![Message::WithPayload { message: Box::new(Message::Reported), payload }; 10];
        let mut frames = Frames::default();
        sent.iter().for_each(|message| frames.push(message));
        let received = std::iter::from_fn(|| frames.pop()).flat_map(|frame| decode(&frame).unwrap());
        assert!(received.eq(sent));
    }

    #[test]
    fn nested_payloads_are_rejected() {
        let frame = [vec![VERSION, 0, 1, 0], vec![43; FRAME_BYTES_MAX - HEADER_BYTES]].concat();
        assert_eq!(decode(&frame), Err(FrameError::Field { kind: 43, field: "message", found: 43 }));
    }

    #[test]
    fn many_messages_share_few_frames() {
        let mut frames = Frames::default();
        for _ in 0..100_000 {
            frames.push(&Message::Reported);
        }
        let mut total = 0;
        let mut count = 0;
        while let Some(frame) = frames.pop() {
            assert!(frame.len() <= FRAME_BYTES_MAX);
            total += decode(&frame).unwrap().len();
            count += 1;
        }
        assert_eq!((total, count), (100_000, 2));
        assert!(frames.pop().is_none());
    }
}
