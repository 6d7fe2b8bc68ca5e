//! Encodes and decodes the messages that members send over their streams. The type is the last byte, so that the
//! longest messages, those of the lock manager, need not be moved in memory:
//!
//! | last byte | before it |
//! | --- | --- |
//! | 1 | a frame of the lock manager |
//! | 2 | one fragment of a journal scan: victim; index of this fragment and of the last one, from 0 (u16 each); then class (u8) and number (u64) of each subject |
//! | 3 | the journal may touch any lock: victim |
//! | 4 | the journal is replayed: victim |
//! | 5, 6 | a call of the filesystem, or its reply. These bypass the state machine: see `runtime/calls.rs` |
//!
//! A victim is its slot (u16) and generation (u32). A subject identifies a lock that covers blocks in the victim's
//! journal. Numbers are little-endian.

use dlm::{Class, NodeId, Subject};

use crate::engine::io::InvalidMessage;

const LOCKS: u8 = 1;
const SCANNED: u8 = 2;
const ALL: u8 = 3;
const REPLAYED: u8 = 4;
pub(crate) const CALL: u8 = 5;
pub(crate) const REPLY: u8 = 6;

const SUBJECT_BYTES: usize = 9;
/// The most subjects in one message.
pub(crate) const SUBJECTS_MAX: usize = 7000;

/// A recoverer's message to the other members about a victim's journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryMessage {
    /// One fragment of the list of locks that the journal touches.
    Scanned {
        /// The failed node that wrote the journal.
        victim: NodeId,
        /// The index of this fragment, from 0.
        part: u16,
        /// The index of the last fragment.
        last: u16,
        /// The locks in this fragment.
        subjects: Vec<Subject>,
    },
    /// The journal may touch any lock.
    All {
        /// The failed node that wrote the journal.
        victim: NodeId,
    },
    /// The journal is replayed.
    Replayed {
        /// The failed node that wrote the journal.
        victim: NodeId,
    },
}

/// A decoded message from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A frame for the lock manager.
    Locks(Vec<u8>),
    /// The progress of a journal recovery.
    Journal(RecoveryMessage),
}

/// Encodes the message that carries a frame of the lock manager.
#[must_use]
pub(crate) fn encode_locks(mut frame: Vec<u8>) -> Vec<u8> {
    frame.push(LOCKS);
    frame
}

/// Encodes a recovery message.
#[must_use]
pub fn encode_recovery(part: &RecoveryMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    let put_victim = |bytes: &mut Vec<u8>, victim: &NodeId| {
        bytes.extend(victim.slot.to_le_bytes());
        bytes.extend(victim.generation.to_le_bytes());
    };
    match part {
        RecoveryMessage::Scanned { victim, part, last, subjects } => {
            put_victim(&mut bytes, victim);
            bytes.extend(part.to_le_bytes());
            bytes.extend(last.to_le_bytes());
            for subject in subjects {
                bytes.push(subject.class.0);
                bytes.extend(subject.number.to_le_bytes());
            }
            bytes.push(SCANNED);
        }
        RecoveryMessage::All { victim } => {
            put_victim(&mut bytes, victim);
            bytes.push(ALL);
        }
        RecoveryMessage::Replayed { victim } => {
            put_victim(&mut bytes, victim);
            bytes.push(REPLAYED);
        }
    }
    bytes
}

/// Takes the next `N` bytes.
fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], InvalidMessage> {
    let (head, tail) = rest.split_first_chunk::<N>().ok_or(InvalidMessage::Form)?;
    *rest = tail;
    Ok(*head)
}

/// Decodes a message.
///
/// # Errors
/// `Form` if the message is malformed or of an unknown type.
pub fn decode(mut bytes: Vec<u8>) -> Result<Frame, InvalidMessage> {
    let kind = bytes.pop().ok_or(InvalidMessage::Form)?;
    if kind == LOCKS {
        return Ok(Frame::Locks(bytes));
    }
    let mut rest = bytes.as_slice();
    let slot = u16::from_le_bytes(take(&mut rest)?);
    let victim = NodeId { slot, generation: u32::from_le_bytes(take(&mut rest)?) };
    let part = match kind {
        SCANNED => {
            let part = u16::from_le_bytes(take(&mut rest)?);
            let last = u16::from_le_bytes(take(&mut rest)?);
            if !rest.len().is_multiple_of(SUBJECT_BYTES) || part > last {
                return Err(InvalidMessage::Form);
            }
            let mut subjects = Vec::with_capacity(rest.len() / SUBJECT_BYTES);
            while !rest.is_empty() {
                let [class] = take(&mut rest)?;
                subjects.push(Subject { class: Class(class), number: u64::from_le_bytes(take(&mut rest)?) });
            }
            RecoveryMessage::Scanned { victim, part, last, subjects }
        }
        ALL => RecoveryMessage::All { victim },
        REPLAYED => RecoveryMessage::Replayed { victim },
        _ => return Err(InvalidMessage::Form),
    };
    if rest.is_empty() { Ok(Frame::Journal(part)) } else { Err(InvalidMessage::Form) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let victim = NodeId { slot: 300, generation: 70_000 };
        let subjects = vec![Subject { class: Class(2), number: 1 << 40 }, Subject { class: Class(3), number: 7 }];
        for part in [
            RecoveryMessage::Scanned { victim, part: 1, last: 2, subjects },
            RecoveryMessage::Scanned { victim, part: 0, last: 0, subjects: Vec::new() },
            RecoveryMessage::All { victim },
            RecoveryMessage::Replayed { victim },
        ] {
            assert_eq!(decode(encode_recovery(&part)), Ok(Frame::Journal(part)));
        }
        assert_eq!(decode(encode_locks(vec![1, 2, 3])), Ok(Frame::Locks(vec![1, 2, 3])));
        assert_eq!(decode(Vec::new()), Err(InvalidMessage::Form));
    }

    #[test]
    fn longest_messages_fit_the_transport_limit() {
        let subjects = vec![Subject { class: Class(2), number: 1 }; SUBJECTS_MAX];
        let part = RecoveryMessage::Scanned { victim: NodeId { slot: 1, generation: 1 }, part: 0, last: 0, subjects };
        assert!(encode_recovery(&part).len() <= transport::link::MESSAGE_BYTES_MAX);
        assert!(encode_locks(vec![0; dlm::wire::FRAME_BYTES_MAX]).len() <= transport::link::MESSAGE_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(
            mut bytes in prop::collection::vec(any::<u8>(), 0..60),
            kind in 0..=REPLAYED + 1,
        ) {
            bytes.push(kind);
            if let Ok(Frame::Journal(part)) = decode(bytes.clone()) {
                prop_assert_eq!(encode_recovery(&part), bytes);
            }
        }
    }
}
