//! The messages with which nodes keep each other's kernels current.
//!
//! A message is [`FRONTEND_CALL`] and then little-endian words of 64 bits, the first of which is its type. Only the
//! replies to `List` and `Hold` have content. A member without a mount, or of the previous release, replies with no
//! bytes.

use fs_core::glock::calls::MESSAGE_BYTES_MAX;
use node::runtime::FRONTEND_CALL;

/// The most files in one message.
pub(super) const FILES_MAX: usize = 2048;
const _: () = assert!(8 * (1 + 2 * FILES_MAX) < MESSAGE_BYTES_MAX);

const WATCH: u64 = 1;
const LIST: u64 = 2;
const RAISE: u64 = 3;
const LOWER: u64 = 4;
const LIFT: u64 = 5;
const MOVED: u64 = 6;
const HOLD: u64 = 7;
const SETTLE: u64 = 8;

/// The largest size of a file.
const SIZE_MAX: u64 = i64::MAX.unsigned_abs();

/// A file is named by its inode number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Message {
    /// The files that the sender has begun (true) or ceased to watch.
    Watch(Vec<(u64, bool)>),
    /// Asks for the receiver's watches after a file, in ascending order. An empty reply ends the list.
    List { after: u64 },
    /// The file has at least this size.
    Raise { file: u64, size: u64 },
    /// The sender wants to truncate the file. The reply is empty if the receiver can lower its size at once.
    /// `waits`: the sender does not hold the glock, so the receiver may wait for its inode lock.
    Hold { file: u64, waits: bool },
    /// Sets a floor.
    Lower { file: u64, size: u64 },
    /// The truncation has ended with this size, or has failed.
    Lift { file: u64, size: Option<u64> },
    /// The reply waits for the end of the probe that has lowered the size.
    Settle { file: u64 },
    /// The sender has renamed a directory. Each byte of its new name takes a word.
    Moved { directory: u64, parent: u64, generation: u64, name: Vec<u8> },
}

pub(super) fn encode_words(words: impl IntoIterator<Item = u64>) -> Vec<u8> {
    words.into_iter().flat_map(u64::to_le_bytes).collect()
}

pub(super) fn decode_words(bytes: &[u8]) -> Option<Vec<u64>> {
    let (words, []) = bytes.as_chunks() else { return None };
    Some(words.iter().copied().map(u64::from_le_bytes).collect())
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        let words = match *self {
            Self::Watch(ref changes) => {
                [WATCH].into_iter().chain(changes.iter().flat_map(|&(file, begins)| [file, begins.into()])).collect()
            }
            Self::List { after } => vec![LIST, after],
            Self::Raise { file, size } => vec![RAISE, file, size],
            Self::Hold { file, waits } => vec![HOLD, file, waits.into()],
            Self::Settle { file } => vec![SETTLE, file],
            Self::Lower { file, size } => vec![LOWER, file, size],
            Self::Lift { file, size } => [LIFT, file].into_iter().chain(size).collect(),
            Self::Moved { directory, parent, generation, ref name } => [MOVED, directory, parent, generation]
                .into_iter()
                .chain(name.iter().map(|byte| u64::from(*byte)))
                .collect(),
        };
        [vec![FRONTEND_CALL], encode_words(words)].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(match *decode_words(bytes.strip_prefix(&[FRONTEND_CALL])?)? {
            [WATCH, ref words @ ..] => {
                let (pairs, []) = words.as_chunks() else { return None };
                let change = |&[file, begins]: &[u64; 2]| (begins <= 1).then_some((file, begins == 1));
                Self::Watch(pairs.iter().map(change).collect::<Option<_>>()?)
            }
            [LIST, after] => Self::List { after },
            [RAISE, file, size @ ..=SIZE_MAX] => Self::Raise { file, size },
            [HOLD, file, waits @ ..=1] => Self::Hold { file, waits: waits == 1 },
            [SETTLE, file] => Self::Settle { file },
            [LOWER, file, size @ ..=SIZE_MAX] => Self::Lower { file, size },
            [LIFT, file, size @ ..=SIZE_MAX] => Self::Lift { file, size: Some(size) },
            [LIFT, file] => Self::Lift { file, size: None },
            [MOVED, directory, parent, generation, ref name @ ..] => {
                let byte = |word: &u64| u8::try_from(*word).ok().filter(|byte| *byte != b'/');
                Self::Moved { directory, parent, generation, name: name.iter().map(byte).collect::<Option<_>>()? }
            }
            _ => return None,
        })
    }

    /// The file that `lunfs locks` shows while the sender waits for the reply.
    pub(super) fn file(&self) -> u64 {
        match *self {
            Self::Watch(ref changes) => changes.first().map_or(0, |(file, _)| *file),
            Self::Moved { directory: file, .. }
            | Self::List { after: file }
            | Self::Raise { file, .. }
            | Self::Hold { file, .. }
            | Self::Settle { file }
            | Self::Lower { file, .. }
            | Self::Lift { file, .. } => file,
        }
    }
}

#[cfg(test)]
mod tests {
    use test_kit::Rng;

    use super::*;

    #[test]
    fn arbitrary_messages_are_rejected_or_round_trip() {
        let (mut rng, mut decoded) = (Rng::new(1), 0);
        for _ in 0..40_000 {
            let words: Vec<u64> =
                (0..rng.index(6)).map(|_| *rng.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, SIZE_MAX, u64::MAX])).collect();
            let mut bytes = [vec![FRONTEND_CALL], encode_words(words)].concat();
            bytes.truncate(bytes.len() - rng.index(2));
            if let Some(message) = Message::decode(&bytes) {
                assert_eq!(message.encode(), bytes);
                decoded += 1;
            }
        }
        assert!(decoded > 500, "only {decoded} messages were valid");
    }
}
