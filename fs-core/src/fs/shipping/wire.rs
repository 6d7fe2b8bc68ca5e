//! Encodes and decodes calls and their replies.
//!
//! Each message has a type (u8), a count (u16) of numbers (u64 each), and then byte strings, each after its length
//! (u16). Numbers are little-endian. A node refuses a request of an unknown type.

use std::fmt::{self, Display, Formatter};

use crate::dir::{self, Link};
use crate::format::dirent::NAME_BYTES_MAX;
use crate::format::receipt::{CallId, Outcome};
use crate::types::{Caller, DirEntry, FileKind, InodeNo};

/// The most data of a write, and the longest value of an attribute.
pub(super) const DATA_BYTES_MAX: usize = 60 << 10;
/// The most directory entries in a message.
pub(in crate::fs) const ENTRIES_MAX: usize = 128;

/// Whether `name` can be that of an entry which programs create and remove. Requests have no other names.
pub(in crate::fs) fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX && name != dir::DOT && name != dir::DOT_DOT
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Asks whether the receiver will serve calls for the inode.
    Offer {
        ino: InodeNo,
        semantics: u64,
    },
    Query {
        ino: InodeNo,
        query: Query<'a>,
    },
    Change {
        ino: InodeNo,
        id: CallId,
        caller: Caller,
        change: Change<'a>,
    },
    /// Asks the node that uses journal `jid` for a receipt.
    Receipt {
        jid: u32,
        id: CallId,
    },
    /// Asks the requester of the create `id` to take the iopen glock of the new file. `Exists` confirms that.
    Pin {
        ino: InodeNo,
        id: CallId,
    },
}

/// An operation that may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Query<'a> {
    Getattr,
    /// As `Getattr`, with a delegation.
    Delegate,
    Getxattr(&'a [u8]),
    Lookup(&'a [u8]),
    Links(Vec<&'a [u8]>),
    Readdir {
        after: u64,
    },
    Read {
        offset: u64,
        len: u32,
    },
    Sync,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change<'a> {
    /// An append has no offset.
    Write {
        offset: Option<u64>,
        data: &'a [u8],
    },
    Create {
        name: &'a [u8],
        permissions: u32,
    },
    Unlink {
        name: &'a [u8],
    },
    /// The call's inode is the new parent.
    Rename {
        from: InodeNo,
        name: &'a [u8],
        new_name: &'a [u8],
        replaces: bool,
        cached_source: Option<u64>,
    },
}

impl Request<'_> {
    pub(super) const fn inode(&self) -> Option<InodeNo> {
        match *self {
            Self::Offer { ino, .. } | Self::Query { ino, .. } | Self::Change { ino, .. } | Self::Pin { ino, .. } => {
                Some(ino)
            }
            Self::Receipt { .. } => None,
        }
    }
}

impl Change<'_> {
    /// The inodes that the change concerns: `ino`, which is that of its call, and a rename's other directory.
    pub(super) fn inodes(&self, ino: InodeNo) -> Vec<InodeNo> {
        match *self {
            Self::Rename { from, .. } if from != ino => vec![ino, from],
            _ => vec![ino],
        }
    }
}

/// A `stat` is the reply to a glimpse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    /// Nothing was done, because the receiver does not hold the glock.
    Moved,
    /// Nothing was done, for another reason. This is the empty message, which the channel also sends.
    Refused,
    /// This read needs the glock. Unlike after a refusal, the requester goes on shipping.
    Declined,
    /// The change may have taken effect.
    Unknown,
    NotFound,
    Exists,
    Done(Outcome),
    /// As `Done`, for a create whose requester has replied to [`Request::Pin`] in time.
    Created {
        outcome: Outcome,
        stat: Vec<u8>,
    },
    Accepted {
        jid: u32,
    },
    Bytes(Vec<u8>),
    /// `stat` is empty unless the server holds the inode's glock.
    Entry {
        link: Link,
        stat: Vec<u8>,
    },
    Links(Vec<Option<Link>>),
    Entries {
        stat: Vec<u8>,
        entries: Vec<DirEntry>,
    },
}

// For the log, which gets escaped names and no data.
impl Display for Request<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offer { .. } => f.write_str("offer"),
            Self::Query { query, .. } => query.fmt(f),
            Self::Change { change, .. } => change.fmt(f),
            Self::Receipt { .. } => f.write_str("receipt"),
            Self::Pin { .. } => f.write_str("pin"),
        }
    }
}

impl Display for Query<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Getattr => f.write_str("getattr"),
            Self::Delegate => f.write_str("delegate"),
            Self::Getxattr(name) => write!(f, r#"getxattr("{}")"#, name.escape_ascii()),
            Self::Lookup(name) => write!(f, r#"lookup("{}")"#, name.escape_ascii()),
            Self::Links(names) => write!(f, "compare({} dentries)", names.len()),
            Self::Readdir { .. } => f.write_str("readdir"),
            Self::Read { len, .. } => write!(f, "read({len} bytes)"),
            Self::Sync => f.write_str("fsync"),
        }
    }
}

impl Display for Change<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { data, .. } => write!(f, "write({} bytes)", data.len()),
            Self::Create { name, .. } => write!(f, r#"create("{}")"#, name.escape_ascii()),
            Self::Unlink { name } => write!(f, r#"unlink("{}")"#, name.escape_ascii()),
            Self::Rename { name, new_name, .. } => {
                write!(f, r#"rename("{}", "{}")"#, name.escape_ascii(), new_name.escape_ascii())
            }
        }
    }
}

impl Display for Reply {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Moved => "moved",
            Self::Refused => "refused",
            Self::Declined => "declined",
            Self::Unknown => "unknown",
            Self::NotFound => "not-found",
            Self::Exists => "exists",
            Self::Accepted { .. } => "accepted",
            Self::Created { .. } => "created",
            Self::Done(_) | Self::Bytes(_) | Self::Entry { .. } | Self::Links(_) | Self::Entries { .. } => "done",
        })
    }
}

/// The types 32 to 63, and from 96 on, are those of `tree_copy`. Type 31 is the frontend's.
mod kind {
    pub(super) const OFFER: u8 = 1;
    pub(super) const RECEIPT: u8 = 2;
    pub(super) const GETATTR: u8 = 3;
    pub(super) const GETXATTR: u8 = 4;
    pub(super) const LOOKUP: u8 = 5;
    pub(super) const LINKS: u8 = 6;
    pub(super) const READDIR: u8 = 7;
    pub(super) const SYNC: u8 = 8;
    pub(super) const WRITE: u8 = 9;
    pub(super) const CREATE: u8 = 10;
    pub(super) const UNLINK: u8 = 11;
    pub(super) const RENAME: u8 = 12;
    pub(super) const DELEGATE: u8 = 13;
    pub(super) const PIN: u8 = 14;
    pub(super) const READ: u8 = 15;

    pub(super) const MOVED: u8 = 64;
    pub(super) const UNKNOWN: u8 = 66;
    pub(super) const NOT_FOUND: u8 = 67;
    pub(super) const EXISTS: u8 = 68;
    pub(super) const DONE: u8 = 69;
    pub(super) const ACCEPTED: u8 = 70;
    pub(super) const BYTES: u8 = 71;
    pub(super) const ENTRY: u8 = 72;
    pub(super) const TARGETS: u8 = 73;
    pub(super) const ENTRIES: u8 = 74;
    pub(super) const CREATED: u8 = 75;
    pub(super) const DECLINED: u8 = 76;
}

/// Stands for a number that is absent.
const NONE: u64 = u64::MAX;

fn optional(number: u64) -> Option<u64> {
    (number != NONE).then_some(number)
}

pub(in crate::fs) fn encode(kind: u8, numbers: &[u64], strings: &[&[u8]]) -> Vec<u8> {
    let length = |count: usize| u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes();
    let mut bytes = vec![kind];
    bytes.extend(length(numbers.len()));
    bytes.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    for string in strings {
        bytes.extend(length(string.len()));
        bytes.extend_from_slice(string);
    }
    bytes
}

pub(in crate::fs) struct Fields<'a> {
    pub(in crate::fs) kind: u8,
    pub(in crate::fs) numbers: Vec<u64>,
    pub(in crate::fs) strings: Vec<&'a [u8]>,
}

pub(in crate::fs) fn decode(bytes: &[u8]) -> Option<Fields<'_>> {
    let (&kind, rest) = bytes.split_first()?;
    let (count, rest) = rest.split_first_chunk()?;
    let (numbers, mut rest) = rest.split_at_checked(8 * usize::from(u16::from_le_bytes(*count)))?;
    let numbers = numbers.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    let mut strings = Vec::new();
    while !rest.is_empty() && strings.len() <= ENTRIES_MAX {
        let (length, tail) = rest.split_first_chunk()?;
        let (string, tail) = tail.split_at_checked(u16::from_le_bytes(*length).into())?;
        strings.push(string);
        rest = tail;
    }
    rest.is_empty().then_some(Fields { kind, numbers, strings })
}

pub(super) fn id_numbers(id: CallId) -> [u64; 3] {
    [id.slot as u64, id.requester, id.number]
}

pub(super) fn id_from([slot, requester, number]: [u64; 3]) -> Option<CallId> {
    Some(CallId { slot: slot.try_into().ok()?, requester, number })
}

fn link_numbers(link: Option<Link>) -> [u64; 3] {
    link.map_or([0; 3], |link| [link.ino.get(), link.formal, link.kind.dirent_number().into()])
}

fn link_from([ino, formal, kind]: [u64; 3]) -> Option<Link> {
    Some(Link { ino: InodeNo::new(ino)?, formal, kind: FileKind::from_dirent(kind.try_into().ok()?)? })
}

impl Request<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        match *self {
            Self::Offer { ino, semantics } => encode(kind::OFFER, &[ino.get(), semantics], &[]),
            Self::Receipt { jid, id } => encode(kind::RECEIPT, &[&[jid.into()][..], &id_numbers(id)].concat(), &[]),
            Self::Pin { ino, id } => encode(kind::PIN, &[&[ino.get()][..], &id_numbers(id)].concat(), &[]),
            Self::Query { ino, ref query } => match query {
                Query::Delegate => encode(kind::DELEGATE, &[ino.get()], &[]),
                Query::Getattr => encode(kind::GETATTR, &[ino.get()], &[]),
                Query::Getxattr(name) => encode(kind::GETXATTR, &[ino.get()], &[name]),
                Query::Lookup(name) => encode(kind::LOOKUP, &[ino.get()], &[name]),
                Query::Links(names) => encode(kind::LINKS, &[ino.get()], names),
                Query::Readdir { after } => encode(kind::READDIR, &[ino.get(), *after], &[]),
                Query::Read { offset, len } => encode(kind::READ, &[ino.get(), *offset, (*len).into()], &[]),
                Query::Sync => encode(kind::SYNC, &[ino.get()], &[]),
            },
            Self::Change { ino, id, caller, change } => {
                let caller = [caller.uid, caller.gid, caller.umask].map(u64::from);
                let with = |numbers: &[u64]| [&[ino.get()][..], &id_numbers(id), &caller, numbers].concat();
                match change {
                    Change::Write { offset, data } => encode(kind::WRITE, &with(&[offset.unwrap_or(NONE)]), &[data]),
                    Change::Create { name, permissions } => encode(kind::CREATE, &with(&[permissions.into()]), &[name]),
                    Change::Unlink { name } => encode(kind::UNLINK, &with(&[]), &[name]),
                    Change::Rename { from, name, new_name, replaces, cached_source } => {
                        let numbers = [from.get(), replaces.into(), cached_source.unwrap_or(NONE)];
                        encode(kind::RENAME, &with(&numbers), &[name, new_name])
                    }
                }
            }
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Request<'_>> {
        let Fields { kind, numbers, strings } = decode(bytes)?;
        if kind != kind::WRITE && !strings.iter().all(|name| is_ordinary(name)) {
            return None;
        }
        let (&first, numbers) = numbers.split_first()?;
        let query = |query| Some(Request::Query { ino: InodeNo::new(first)?, query });
        match (kind, numbers, strings.as_slice()) {
            (kind::OFFER, &[semantics], []) => Some(Request::Offer { ino: InodeNo::new(first)?, semantics }),
            (kind::RECEIPT, id, []) => {
                Some(Request::Receipt { jid: first.try_into().ok()?, id: id_from(id.try_into().ok()?)? })
            }
            (kind::PIN, id, []) => Some(Request::Pin { ino: InodeNo::new(first)?, id: id_from(id.try_into().ok()?)? }),
            (kind::GETATTR, [], []) => query(Query::Getattr),
            (kind::DELEGATE, [], []) => query(Query::Delegate),
            (kind::GETXATTR, [], &[name]) => query(Query::Getxattr(name)),
            (kind::LOOKUP, [], &[name]) => query(Query::Lookup(name)),
            (kind::LINKS, [], names) => query(Query::Links(names.to_vec())),
            (kind::READDIR, &[after], []) => query(Query::Readdir { after }),
            (kind::READ, &[offset, len], []) => query(Query::Read { offset, len: len.try_into().ok()? }),
            (kind::SYNC, [], []) => query(Query::Sync),
            (_, &[slot, requester, number, uid, gid, umask, ref numbers @ ..], strings) => Some(Request::Change {
                ino: InodeNo::new(first)?,
                id: id_from([slot, requester, number])?,
                caller: Caller { uid: uid.try_into().ok()?, gid: gid.try_into().ok()?, umask: umask.try_into().ok()? },
                change: decode_change(kind, numbers, strings)?,
            }),
            _ => None,
        }
    }
}

fn decode_change<'a>(kind: u8, numbers: &[u64], strings: &[&'a [u8]]) -> Option<Change<'a>> {
    Some(match (kind, numbers, strings) {
        (kind::WRITE, &[offset], &[data]) if data.len() <= DATA_BYTES_MAX => {
            Change::Write { offset: optional(offset), data }
        }
        (kind::CREATE, &[permissions @ ..=0o7777], &[name]) => {
            Change::Create { name, permissions: permissions.try_into().ok()? }
        }
        (kind::UNLINK, [], &[name]) => Change::Unlink { name },
        (kind::RENAME, &[from, replaces @ ..=1, source], &[name, new_name]) => Change::Rename {
            from: InodeNo::new(from)?,
            name,
            new_name,
            replaces: replaces == 1,
            cached_source: optional(source),
        },
        _ => return None,
    })
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Declined => encode(kind::DECLINED, &[], &[]),
            Self::Moved => encode(kind::MOVED, &[], &[]),
            Self::Refused => Vec::new(),
            Self::Unknown => encode(kind::UNKNOWN, &[], &[]),
            Self::NotFound => encode(kind::NOT_FOUND, &[], &[]),
            Self::Exists => encode(kind::EXISTS, &[], &[]),
            Self::Done(outcome) => encode(kind::DONE, &[outcome.ino, outcome.formal], &[]),
            Self::Created { outcome, stat } => encode(kind::CREATED, &[outcome.ino, outcome.formal], &[stat]),
            Self::Accepted { jid } => encode(kind::ACCEPTED, &[u64::from(*jid)], &[]),
            Self::Bytes(bytes) => encode(kind::BYTES, &[], &[bytes]),
            Self::Entry { link, stat } => encode(kind::ENTRY, &link_numbers(Some(*link)), &[stat]),
            Self::Links(links) => {
                encode(kind::TARGETS, &links.iter().copied().flat_map(link_numbers).collect::<Vec<_>>(), &[])
            }
            Self::Entries { stat, entries } => {
                let numbers = |entry: &DirEntry| [entry.ino.get(), entry.cookie, entry.kind.dirent_number().into()];
                let names = entries.iter().map(|entry| entry.name.as_slice());
                let strings: Vec<_> = [stat.as_slice()].into_iter().chain(names).collect();
                encode(kind::ENTRIES, &entries.iter().flat_map(numbers).collect::<Vec<_>>(), &strings)
            }
        }
    }

    /// An invalid reply is `Unknown`.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        if bytes.is_empty() { Self::Refused } else { Self::try_decode(bytes).unwrap_or(Self::Unknown) }
    }

    fn try_decode(bytes: &[u8]) -> Option<Self> {
        let Fields { kind, numbers, strings } = decode(bytes)?;
        let (triples, rest) = numbers.as_chunks::<3>();
        Some(match (kind, numbers.as_slice(), strings.as_slice()) {
            (kind::MOVED, [], []) => Self::Moved,
            (kind::DECLINED, [], []) => Self::Declined,
            (kind::NOT_FOUND, [], []) => Self::NotFound,
            (kind::EXISTS, [], []) => Self::Exists,
            (kind::DONE, &[ino, formal], []) => Self::Done(Outcome { ino, formal }),
            (kind::CREATED, &[ino, formal], [stat]) => {
                Self::Created { outcome: Outcome { ino, formal }, stat: stat.to_vec() }
            }
            (kind::ACCEPTED, &[jid], []) => Self::Accepted { jid: jid.try_into().ok()? },
            (kind::BYTES, [], [bytes]) => Self::Bytes(bytes.to_vec()),
            (kind::ENTRY, link, [stat]) => Self::Entry { link: link_from(link.try_into().ok()?)?, stat: stat.to_vec() },
            (kind::TARGETS, _, []) if rest.is_empty() => Self::Links(triples.iter().copied().map(link_from).collect()),
            (kind::ENTRIES, _, [stat, names @ ..]) if rest.is_empty() && triples.len() == names.len() => {
                let entry = |(&numbers, name): (&[u64; 3], &&[u8])| {
                    let Link { ino, formal: cookie, kind } = link_from(numbers)?;
                    Some(DirEntry { ino, kind, name: name.to_vec(), cookie })
                };
                Self::Entries {
                    stat: stat.to_vec(),
                    entries: triples.iter().zip(names).map(entry).collect::<Option<_>>()?,
                }
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::glock::calls::MESSAGE_BYTES_MAX;

    #[test]
    fn longest_messages_round_trip_and_fit() {
        let (ino, caller, name) = (InodeNo::FIRST, Caller { uid: 1, gid: u32::MAX, umask: 0o22 }, &[b'n'; 255][..]);
        let (id, data) = (CallId { slot: 7, requester: 1 << 40, number: u64::MAX }, vec![1; DATA_BYTES_MAX]);
        let changes = [
            Change::Write { offset: None, data: &data },
            Change::Write { offset: Some(0), data: b"x" },
            Change::Create { name, permissions: 0o7777 },
            Change::Unlink { name },
            Change::Rename { from: ino, name, new_name: b"x", replaces: true, cached_source: Some(0) },
        ];
        let queries = [
            Query::Getattr,
            Query::Delegate,
            Query::Getxattr(name),
            Query::Lookup(name),
            Query::Links(vec![name; ENTRIES_MAX]),
            Query::Readdir { after: 9 },
            Query::Read { offset: u64::MAX, len: u32::MAX },
            Query::Sync,
        ];
        let requests =
            [Request::Offer { ino, semantics: 5 }, Request::Receipt { jid: 3, id }, Request::Pin { ino, id }]
                .into_iter()
                .chain(changes.map(|change| Request::Change { ino, id, caller, change }))
                .chain(queries.map(|query| Request::Query { ino, query }));
        for request in requests {
            let bytes = request.encode();
            assert!(bytes.len() <= MESSAGE_BYTES_MAX);
            assert_eq!(Request::decode(&bytes), Some(request));
        }
        let link = Link { ino, formal: 4, kind: FileKind::Symlink };
        let entry = DirEntry { ino, kind: FileKind::Regular, name: name.to_vec(), cookie: 8 };
        for reply in [
            Reply::Moved,
            Reply::Refused,
            Reply::Declined,
            Reply::Unknown,
            Reply::NotFound,
            Reply::Exists,
            Reply::Done(Outcome { ino: 1, formal: 2 }),
            Reply::Created { outcome: Outcome { ino: 1, formal: 2 }, stat: vec![1; 96] },
            Reply::Accepted { jid: 3 },
            Reply::Bytes(data),
            Reply::Entry { link, stat: Vec::new() },
            Reply::Links(vec![None, Some(link)]),
            Reply::Entries { stat: vec![1; 96], entries: vec![entry; ENTRIES_MAX] },
        ] {
            let bytes = reply.encode();
            assert!(bytes.len() <= MESSAGE_BYTES_MAX);
            assert_eq!(Reply::decode(&bytes), reply);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_messages_are_rejected_or_round_trip(
            kind in prop_oneof![0..16_u8, 63..77_u8],
            numbers in prop::collection::vec(prop_oneof![0..20_u64, any::<u64>(), Just(NONE)], 0..11),
            strings in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..4), 0..3),
            cut in 0..3_usize,
        ) {
            let mut bytes = encode(kind, &numbers, &strings.iter().map(Vec::as_slice).collect::<Vec<_>>());
            bytes.truncate(bytes.len() - cut);
            if let Some(request) = Request::decode(&bytes) {
                prop_assert_eq!(&request.encode(), &bytes);
            }
            let reply = Reply::decode(&bytes);
            prop_assert_eq!(Reply::decode(&reply.encode()), reply);
        }
    }
}
