//! Requests and replies as `/dev/fuse` carries them. The model shares no declaration of them with the daemon.

use std::ops::Range;
use std::time::Duration;

use bytes::Buf;
use fs_core::types::attr::{Caller, NewTime, SetAttr, Timestamp};
use fuse::{FuseNodeId, LockKind, Opened};

/// Flags of a WRITE: it is a writeback; of a READ or WRITE: it bypasses the page cache.
pub(super) const FROM_CACHE: u32 = 1;
pub(super) const DIRECT: u32 = 2;

const OPCODES: [(&str, u32); 21] = [
    ("LOOKUP", 1),
    ("FORGET", 2),
    ("GETATTR", 3),
    ("SETATTR", 4),
    ("UNLINK", 10),
    ("RENAME", 12),
    ("LINK", 13),
    ("OPEN", 14),
    ("READ", 15),
    ("WRITE", 16),
    ("RELEASE", 18),
    ("FSYNC", 20),
    ("REMOVEXATTR", 24),
    ("FLUSH", 25),
    ("OPENDIR", 27),
    ("READDIR", 28),
    ("RELEASEDIR", 29),
    ("SETLK", 32),
    ("SETLKW", 33),
    ("CREATE", 35),
    ("READDIRPLUS", 44),
];

type Source = Box<dyn FnOnce() -> Vec<u8> + Send>;
pub(super) type Sink = Box<dyn FnOnce(&[u8]) + Send>;

pub(super) struct Request {
    pub(super) opcode: &'static str,
    pub(super) node: FuseNodeId,
    body: Vec<u8>,
    /// Yields the data of a WRITE when the daemon reads the request.
    pub(super) source: Option<Source>,
    /// Gets a successful reply when the daemon writes it. Dropped with any reply.
    pub(super) sink: Option<Sink>,
}

impl Request {
    pub(super) fn new(opcode: &'static str, node: FuseNodeId) -> Self {
        Self { opcode, node, body: Vec::new(), source: None, sink: None }
    }

    pub(super) fn longs(mut self, values: &[u64]) -> Self {
        self.body.extend(values.iter().flat_map(|value| value.to_ne_bytes()));
        self
    }

    pub(super) fn words(mut self, values: &[u32]) -> Self {
        self.body.extend(values.iter().flat_map(|value| value.to_ne_bytes()));
        self
    }

    pub(super) fn name(mut self, name: &[u8]) -> Self {
        self.body.extend(name.iter().chain(&[0]));
        self
    }

    /// The arguments of READ, WRITE and READDIR.
    pub(super) fn io(self, handle: u64, bytes: Range<u64>, io_flags: u32, open_flags: i32) -> Self {
        let start = self.longs(&[handle, bytes.start]).words(&[(bytes.end - bytes.start) as u32, io_flags]);
        start.longs(&[0]).words(&[open_flags.cast_unsigned(), 0])
    }

    pub(super) fn setattr(node: FuseNodeId, change: &SetAttr) -> Self {
        let mtime = if let Some(NewTime::At(time)) = change.mtime { Some(time.sec.cast_unsigned()) } else { None };
        let atime_nsec = if let Some(NewTime::At(time)) = change.atime { time.nsec } else { 0 };
        let fields = [
            change.atime.map(|_| 16),
            change.permissions.map(|_| 1),
            change.uid.map(|_| 2),
            change.size_bytes.map(|_| 8),
            change.mtime.map(|_| if mtime.is_some() { 32 } else { 32 | 256 }),
        ];
        Self::new("SETATTR", node)
            .words(&[fields.into_iter().flatten().sum(), 0])
            .longs(&[0, change.size_bytes.unwrap_or(0), 0, 0, mtime.unwrap_or(0), 0])
            .words(&[atime_nsec, 0, 0, change.permissions.unwrap_or(0), 0, change.uid.unwrap_or(0), 0, 0])
    }

    /// The arguments of SETLK for a whole file.
    pub(super) fn lock(self, handle: u64, owner: u64, kind: LockKind, is_flock: bool) -> Self {
        let kind = match kind {
            LockKind::Shared => 0,
            LockKind::Exclusive => 1,
            LockKind::Unlock => 2,
        };
        self.longs(&[handle, owner, 0, i64::MAX.unsigned_abs()]).words(&[kind, 1, is_flock.into(), 0])
    }

    pub(super) fn is_change(&self) -> bool {
        matches!(self.opcode, "SETATTR" | "UNLINK" | "RENAME" | "LINK" | "WRITE" | "CREATE")
    }

    pub(super) fn encode(&mut self, unique: u64, thread: u32, caller: Caller) -> Vec<u8> {
        let data = self.source.take().map_or(Vec::new(), |source| source());
        let (_, code) = OPCODES.into_iter().find(|(name, _)| *name == self.opcode).unwrap();
        let header = Self::new(self.opcode, self.node)
            .words(&[(40 + self.body.len() + data.len()) as u32, code])
            .longs(&[unique, self.node.0])
            .words(&[caller.uid, caller.gid, thread, 0]);
        [&header.body[..], &self.body, &data].concat()
    }
}

#[derive(Debug, Clone, Copy)]
pub(in super::super) struct Attr {
    pub(in super::super) size_bytes: u64,
    pub(in super::super) permissions: u32,
    pub(in super::super) uid: u32,
    pub(super) gid: u32,
    pub(super) ino: u64,
    pub(in super::super) mtime: Timestamp,
    pub(super) ctime: Timestamp,
    pub(super) is_regular: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Attributes {
    pub(super) attr: Attr,
    pub(super) valid: Duration,
}

/// The reply for a directory entry. The name does not exist if `node` is 0.
pub(super) struct Entry {
    pub(super) node: FuseNodeId,
    pub(super) generation: u64,
    pub(super) valid: Duration,
    pub(super) attributes: Attributes,
}

#[derive(Clone)]
pub(super) struct DirEntry {
    pub(super) name: Vec<u8>,
    pub(super) cookie: u64,
}

/// The unread part of a reply.
pub(super) struct Reply(pub(super) bytes::Bytes);

impl Reply {
    fn longs<const N: usize>(&mut self) -> [u64; N] {
        std::array::from_fn(|_| self.0.get_u64_ne())
    }

    pub(super) fn words<const N: usize>(&mut self) -> [u32; N] {
        std::array::from_fn(|_| self.0.get_u32_ne())
    }

    fn attr(&mut self) -> Attr {
        let [ino, size_bytes, _, _, mtime, ctime] = self.longs();
        let [_, mtime_ns, ctime_ns, mode, _, uid, gid, _, _, _] = self.words();
        let time = |sec: u64, nsec| Timestamp { sec: sec.cast_signed(), nsec };
        let (permissions, is_regular) = (mode & 0o7777, mode & libc::S_IFMT == libc::S_IFREG);
        Attr {
            size_bytes,
            permissions,
            uid,
            gid,
            ino,
            mtime: time(mtime, mtime_ns),
            ctime: time(ctime, ctime_ns),
            is_regular,
        }
    }

    pub(super) fn attributes(mut self) -> Attributes {
        let ([seconds], [nanos, _]) = (self.longs(), self.words());
        Attributes { attr: self.attr(), valid: Duration::new(seconds, nanos) }
    }

    pub(super) fn entry(&mut self) -> Entry {
        let ([node, generation, seconds, attr_seconds], [nanos, attr_nanos]) = (self.longs(), self.words());
        let attributes = Attributes { attr: self.attr(), valid: Duration::new(attr_seconds, attr_nanos) };
        Entry { node: FuseNodeId(node), generation, valid: Duration::new(seconds, nanos), attributes }
    }

    pub(super) fn opened(mut self) -> Opened {
        let ([handle], [flags]) = (self.longs(), self.words());
        Opened { handle, direct: flags & 1 != 0, keep_cache: flags & 2 != 0 }
    }

    pub(super) fn listing(mut self, has_entries: bool) -> Vec<(DirEntry, Option<Entry>)> {
        let mut listing = Vec::new();
        while !self.0.is_empty() {
            let (entry, [_, cookie], [len, _]) = (has_entries.then(|| self.entry()), self.longs(), self.words());
            let name = self.0.split_to(len.next_multiple_of(8) as usize)[..len as usize].to_vec();
            listing.push((DirEntry { name, cookie }, entry));
        }
        listing
    }
}
