//! Encodes and decodes the calls about a watch, in the format of shipped operations.

use crate::fs::shipping::wire::{ENTRIES_MAX, Fields, decode, encode, is_ordinary};
use crate::types::InodeNo;
use crate::watch::changes::{Changes, Part};

/// The most inodes of a request, and the most changes of a reply.
pub(super) const ITEMS_MAX: usize = 1024;

const BEGIN: u8 = 32;
const ADD: u8 = 33;
const REMOVE: u8 = 34;
const PAUSE: u8 = 35;
const RESUME: u8 = 36;
const END: u8 = 37;
const DONE: u8 = 96;
const MORE: u8 = 97;
const ENDED: u8 = 98;

/// In place of a byte range: the change is that of the next name.
const ENTRY: [u64; 2] = [1, 0];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Begin,
    Add(Vec<InodeNo>),
    Remove(Vec<InodeNo>),
    /// Pauses the writers, and collects the changes.
    Pause,
    /// Ends a pause if there is one, and collects the changes.
    Resume,
    End,
}

impl Request {
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let (kind, inodes) = match self {
            Self::Begin => (BEGIN, &[][..]),
            Self::Add(inodes) => (ADD, &inodes[..]),
            Self::Remove(inodes) => (REMOVE, &inodes[..]),
            Self::Pause => (PAUSE, &[][..]),
            Self::Resume => (RESUME, &[][..]),
            Self::End => (END, &[][..]),
        };
        encode(kind, &Vec::from_iter([id].into_iter().chain(inodes.iter().map(|ino| ino.get()))), &[])
    }

    /// The watch and the request. `None` for a shipped operation too.
    pub(super) fn decode(bytes: &[u8]) -> Option<(u64, Self)> {
        let Fields { kind, numbers, .. } =
            bytes.first().filter(|kind| (BEGIN..=END).contains(kind)).and_then(|_| decode(bytes))?;
        let (&id, inodes) = numbers.split_first()?;
        let inodes = inodes.iter().map(|ino| InodeNo::new(*ino)).collect::<Option<_>>()?;
        let request = match kind {
            BEGIN => Self::Begin,
            ADD => Self::Add(inodes),
            REMOVE => Self::Remove(inodes),
            PAUSE => Self::Pause,
            RESUME => Self::Resume,
            _ => Self::End,
        };
        Some((id, request))
    }
}

/// The reply of a node that has the watch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) changes: Vec<(InodeNo, Part<Vec<u8>>)>,
    /// The record has more changes than fit into a reply.
    pub(super) has_more: bool,
}

impl Reply {
    pub(super) fn take_from(record: &mut Changes) -> Self {
        let mut changes = Vec::new();
        let mut names = 0;
        while changes.len() < ITEMS_MAX
            && names < ENTRIES_MAX
            && let Some(change) = record.pop()
        {
            names += usize::from(matches!(change.1, Part::Entry(_)));
            changes.push(change);
        }
        Self { changes, has_more: !record.0.is_empty() }
    }

    /// `None`: the watch has ended.
    pub(super) fn encode(reply: Option<&Self>) -> Vec<u8> {
        let Some(reply) = reply else { return encode(ENDED, &[], &[]) };
        let mut numbers = Vec::new();
        let mut names = Vec::new();
        for (ino, part) in &reply.changes {
            numbers.push(ino.get());
            match part {
                Part::Bytes(range) => numbers.extend([range.start, range.end]),
                Part::Entry(name) => {
                    numbers.extend(ENTRY);
                    names.push(&name[..]);
                }
            }
        }
        encode(if reply.has_more { MORE } else { DONE }, &numbers, &names)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let Fields { kind, numbers, strings } = decode(bytes).filter(|fields| [DONE, MORE].contains(&fields.kind))?;
        let mut names = strings.into_iter();
        let change = |&[ino, start, end]: &[u64; 3]| {
            let part = match [start, end] {
                ENTRY => Part::Entry(names.next().filter(|name| is_ordinary(name))?.to_vec()),
                _ => Part::Bytes(start..end),
            };
            Some((InodeNo::new(ino)?, part))
        };
        Some(Self { changes: numbers.as_chunks().0.iter().map(change).collect::<Option<_>>()?, has_more: kind == MORE })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::glock::calls::MESSAGE_BYTES_MAX;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(32) })]

        #[test]
        fn replies_fit_into_messages_and_carry_the_whole_record(names in 0..300_u64, ranges in 0..3000_u64) {
            let fill = || {
                let mut record = Changes::default();
                for number in 0..names {
                    record.add(InodeNo::new(9).unwrap(), &Part::Entry(format!("{number:255}")));
                }
                for number in 0..ranges {
                    record.add(InodeNo::new(number % 5 + 1).unwrap(), &Part::<&[u8]>::range(number << 13, 1));
                }
                record
            };
            let (mut record, mut expected) = (fill(), fill());
            loop {
                let bytes = Reply::encode(Some(&Reply::take_from(&mut record)));
                prop_assert!(bytes.len() <= MESSAGE_BYTES_MAX);
                let reply = Reply::decode(&bytes).unwrap();
                prop_assert!(reply.changes.into_iter().all(|change| Some(change) == expected.pop()));
                if !reply.has_more {
                    break;
                }
            }
            prop_assert_eq!(expected.pop(), None);
        }

        #[test]
        fn a_truncated_message_is_never_a_request(count in 0..20_u64, cut in 1..11_usize) {
            let request = Request::Add((1..=count).filter_map(InodeNo::new).collect());
            let bytes = request.encode(3);
            prop_assert_eq!(Request::decode(&bytes), Some((3, request)));
            prop_assert_eq!(Request::decode(&bytes[..bytes.len() - cut]), None);
            prop_assert_eq!(Reply::decode(&bytes), None);
        }
    }
}
