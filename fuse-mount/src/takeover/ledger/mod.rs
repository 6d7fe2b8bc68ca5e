//! Implements the *ledger*: the state of a FUSE connection, in shared memory that outlives the daemon.
//!
//! It lists the inodes and open files that the kernel holds, and the requests that the kernel waits for. With these,
//! another process can continue the connection. The ledger of a `single` mount lists only the inodes.
//!
//! Invariants:
//! * One process at a time changes the ledger, and may be killed at any instruction. So a record's key is written last
//!   and cleared first.
//! * A record is written before the reply that it describes. A crash in between leaks a reference, and never loses one.
//! * The layout is an interface between releases, because `lunfs restart` passes the ledger to a newer daemon. A change
//!   needs a new [`VERSION`], unless the daemon of the previous release can ignore it.
//!
//! The file is a sequence of chunks of 64-bit words. The first chunk is the header; each other one holds records of one
//! [`LedgerTable`].

#![allow(unsafe_code)] // mmap(2)

mod dentries;
mod requests;

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use control::LEDGER_VERSION as VERSION;
use fs_core::glock::calls::MESSAGE_BYTES_MAX;
use node::runtime::Durable;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use rustix::mm::{MapFlags, ProtFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use crate::takeover::previous_release;

pub(crate) use dentries::{DentryStore, StoredDentry};
pub(super) use requests::{RequestSlot, state};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNK_WORDS: usize = CHUNK_BYTES / 8;
/// The offset of the mount's description in the header, and its maximum length.
const DESCRIPTION_AT: u64 = 4096;
const DESCRIPTION_MAX_BYTES: usize = 64 << 10;

/// The words of the header. Their order is part of the layout.
#[derive(Debug, Clone, Copy)]
pub enum HeaderField {
    Version,
    /// The PID of the daemon that serves the connection.
    Owner,
    /// The number of daemons before that one.
    Incarnation,
    /// Nonzero: a record could not be stored, so the connection cannot be continued.
    IsIncomplete,
    /// When the last short dentry or attribute timeout expires, on the clock of leases.
    CacheExpiry,
    /// Nonzero: changes were lost, and no SYNCFS has reported that yet.
    SyncErrorPending,
    /// The results of INIT; 0 before the handshake.
    Negotiated,
    /// The position and length of the restart note in the spill file; 0 unless the daemon has exited for a restart.
    NoteAt,
    NoteBytes,
    DescriptionBytes,
    /// The end of the spill file. The guardian appends requests while the exiting daemon appends its note.
    SpilledBytes,
    /// Only release 0.5.0 reads this; see [`previous_release::keep_tables`].
    ExtendedUntil,
    /// When the latest loss was found, in seconds since 1970; 0 if none is on record.
    LostAt,
    /// The incarnation that has found the latest loss.
    LossIncarnation,
    /// The number of lost files that are no longer listed.
    LostUnlisted,
    /// Nonzero while programs are refused after a loss; `tracker/losses.rs` defines the values.
    Refusal,
    /// Nonzero: the disk may have lost its cache, so even completed writes count as lost unless they were flushed.
    /// The word before this one is unused.
    DiskCacheMayBeLost = Self::Refusal as isize + 2,
    /// The last epoch in which the node certainly held its file locks; 0 while the next fields change.
    Epoch,
    /// The number of incarnations that the cluster had admitted by that epoch, and of its other members.
    Admissions,
    Peers,
    /// The PID of the last daemon that has ended by a fatal signal of its own.
    Crashed,
    /// Nonzero: the kernel sends no OPEN, so each file that it has cached may be open.
    OmitsOpens,
    /// The first of the five words of [`Ledger::durable`].
    Durable,
    /// The PID of a new daemon whose mount waits for a peer to replay a journal; otherwise 0.
    AwaitsReplay = Self::Durable as isize + 5,
    /// See [`Ledger::id`]; 0 before its first use.
    Id,
}

/// The kinds of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LedgerTable {
    Inodes,
    Handles,
    Requests,
    Locks,
    Subjects,
    Processes,
    Dentries,
    /// Dentries whose names do not fit into the previous table.
    WideDentries,
    /// Shipped changes.
    Calls,
}

impl LedgerTable {
    const ALL: [Self; 9] = [
        Self::Inodes,
        Self::Handles,
        Self::Requests,
        Self::Locks,
        Self::Subjects,
        Self::Processes,
        Self::Dentries,
        Self::WideDentries,
        Self::Calls,
    ];

    const fn words(self) -> usize {
        match self {
            Self::Inodes | Self::Handles | Self::Processes => 4,
            Self::Locks => 8,
            Self::Subjects => 32,
            Self::Dentries => 10,
            Self::WideDentries => 36,
            Self::Calls => 8 + MESSAGE_BYTES_MAX / 8,
            Self::Requests => requests::SLOT_WORDS,
        }
    }

    /// The word that is nonzero in a record that is in use.
    const fn key(self) -> usize {
        match self {
            Self::Requests => requests::UNIQUE,
            _ => 0,
        }
    }

    /// The first word of the table's chunks.
    const fn tag(self) -> u64 {
        self as u64 + 1
    }
}

/// A range of words in shared memory. The mappings last as long as the process.
#[derive(Debug, Clone, Copy)]
pub(super) struct LedgerRecord(&'static [AtomicU64]);

impl LedgerRecord {
    pub(super) fn get(self, word: usize) -> u64 {
        self.0.get(word).map_or(0, |word| word.load(Ordering::Acquire))
    }

    pub(super) fn set(self, word: usize, value: u64) {
        if let Some(word) = self.0.get(word) {
            word.store(value, Ordering::Release);
        }
    }

    /// Adds to a word, and returns its previous value.
    fn add(self, word: usize, value: u64) -> u64 {
        self.0.get(word).map_or(0, |word| word.fetch_add(value, Ordering::AcqRel))
    }

    /// Sets or clears `bits` of a word.
    pub(super) fn mark(self, word: usize, bits: u64, is_set: bool) {
        match self.0.get(word) {
            Some(word) if is_set => word.fetch_or(bits, Ordering::AcqRel),
            Some(word) => word.fetch_and(!bits, Ordering::AcqRel),
            None => 0,
        };
    }

    /// Stores a length in `word`, and `bytes` in the rest of the record. If they do not fit, `...` replaces their
    /// start.
    pub(super) fn set_bytes(self, word: usize, bytes: &[u8]) {
        let capacity = self.0.len().saturating_sub(word + 1) * 8;
        if bytes.len() > capacity {
            return self.set_bytes(word, &[b"...", &bytes[bytes.len() - capacity + 3..]].concat());
        }
        for (index, chunk) in bytes.chunks(8).enumerate() {
            let mut value = [0; 8];
            value[..chunk.len()].copy_from_slice(chunk);
            self.set(word + 1 + index, u64::from_ne_bytes(value));
        }
        self.set(word, bytes.len() as u64);
    }

    pub(super) fn bytes(self, word: usize) -> Vec<u8> {
        let bytes = (word + 1..self.0.len()).flat_map(|word| self.get(word).to_ne_bytes());
        bytes.take(usize::try_from(self.get(word)).unwrap_or(0)).collect()
    }

    /// Splits a chunk into records. The first record's space holds the table's tag instead.
    fn split(self, table: LedgerTable) -> impl DoubleEndedIterator<Item = Self> {
        self.0.chunks_exact(table.words()).skip(1).map(Self)
    }
}

/// One process's view of a ledger.
#[derive(Debug)]
pub struct Ledger {
    file: File,
    /// Requests that do not fit into a slot, and the restart note.
    spill: File,
    header: LedgerRecord,
    pools: Mutex<Pools>,
}

#[derive(Debug, Default)]
struct Pools {
    /// All chunks except the header.
    chunks: Vec<LedgerRecord>,
    free: [Vec<LedgerRecord>; LedgerTable::ALL.len()],
}

impl Ledger {
    /// An empty ledger, owned by this process.
    ///
    /// # Errors
    /// Those of memfd_create(2) and mmap(2).
    pub(crate) fn create() -> io::Result<Self> {
        let create = |name| memfd_create(name, MemfdFlags::CLOEXEC).map(File::from);
        Self::create_in([create("lunfs-ledger")?, create("lunfs-spill")?])
    }

    /// As [`Ledger::create`], in memory that the kernel never writes to swap, because requests contain file content.
    /// mlockall(2) would not do: no process maps the spill file, and a daemon's locks end with it.
    ///
    /// # Errors
    /// As [`Ledger::create`].
    pub fn create_unswappable() -> io::Result<Self> {
        files_in_ramfs().and_then(Self::create_in).or_else(|error| {
            tracing::warn!(%error, "cannot mount a ramfs; the data of requests that wait for a new daemon can reach swap");
            Self::create()
        })
    }

    fn create_in([file, spill]: [File; 2]) -> io::Result<Self> {
        let ledger = Self { header: append_chunk(&file, 0)?, file, spill, pools: Mutex::default() };
        ledger.set(HeaderField::Version, VERSION);
        previous_release::keep_tables(&ledger, 0);
        ledger.set(HeaderField::Owner, std::process::id().into());
        Ok(ledger)
    }

    /// Maps the ledger of another process. Call [`Ledger::reload`] before using its records.
    ///
    /// # Errors
    /// Those of mmap(2); `Unsupported` for another version.
    pub fn open([file, spill]: [File; 2]) -> io::Result<Self> {
        let ledger = Self { header: map_chunk(&file, 0)?, file, spill, pools: Mutex::default() };
        match ledger.get(HeaderField::Version) {
            VERSION => Ok(ledger),
            other => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                format!("the connection's state has version {other}, and this program supports {VERSION}"),
            )),
        }
    }

    /// Maps the chunks that another process has appended, so that all records are readable.
    ///
    /// # Errors
    /// Those of mmap(2).
    pub fn map_new_chunks(&self) -> io::Result<()> {
        let mut pools = self.pools.lock();
        let count = usize::try_from(self.file.metadata()?.len()).map_err(io::Error::other)? / CHUNK_BYTES;
        for index in pools.chunks.len() + 1..count {
            pools.chunks.push(map_chunk(&self.file, index)?);
        }
        Ok(())
    }

    /// Takes over from the previous process, and rebuilds the free lists. No thread may hold a record whose key is not
    /// written yet.
    ///
    /// # Errors
    /// Those of mmap(2).
    pub fn reload(&self) -> io::Result<()> {
        self.map_new_chunks()?;
        let mut pools = self.pools.lock();
        pools.free = LedgerTable::ALL.map(|table| {
            let mut free: Vec<LedgerRecord> =
                pools.records(table).filter(|record| record.get(table.key()) == 0).collect();
            free.reverse();
            free
        });
        Ok(())
    }

    /// Empties a ledger that is no longer in use.
    pub(super) fn reset(&self) {
        for table in LedgerTable::ALL {
            for record in self.records(table) {
                record.set(table.key(), 0);
            }
        }
        for field in HeaderField::Incarnation as usize..=HeaderField::Durable as usize {
            self.header.set(field, 0);
        }
        previous_release::keep_tables(self, 0);
    }

    /// Makes this process the next daemon.
    pub fn begin_incarnation(&self) {
        let incarnation = self.get(HeaderField::Incarnation) + 1;
        previous_release::keep_tables(self, incarnation);
        self.set(HeaderField::Incarnation, incarnation);
    }

    /// Descriptors for [`Ledger::open`] that the next child process inherits.
    ///
    /// # Errors
    /// Those of open(2).
    pub fn for_child(&self) -> io::Result<[OwnedFd; 2]> {
        let reopen =
            |file: &File| rustix::fs::open(format!("/proc/self/fd/{}", file.as_raw_fd()), OFlags::RDWR, Mode::empty());
        Ok([reopen(&self.file)?, reopen(&self.spill)?])
    }

    pub fn get(&self, field: HeaderField) -> u64 {
        self.header.get(field as usize)
    }

    pub fn set(&self, field: HeaderField, value: u64) {
        self.header.set(field as usize, value);
    }

    /// A random number that identifies the ledger, and thus one mount with all its daemons, in the fault table.
    pub fn id(&self) -> u64 {
        if self.get(HeaderField::Id) == 0 {
            self.set(HeaderField::Id, RandomState::new().hash_one(()).max(1));
        }
        self.get(HeaderField::Id)
    }

    /// Whether every record is in shared memory, so that another process can continue the connection.
    pub fn is_complete(&self) -> bool {
        self.get(HeaderField::IsIncomplete) == 0
    }

    /// The mount's record of its durable state, by which the next daemon checks the continuity of the disk.
    pub fn durable(&self) -> Option<Durable> {
        Durable::from_words(std::array::from_fn(|word| self.header.get(HeaderField::Durable as usize + word)))
    }

    pub(crate) fn set_durable(&self, durable: Durable) {
        let words = durable.to_words();
        let first = HeaderField::Durable as usize;
        // Words 0 and 3 are the keys of two groups, and word 0 covers both. A key is cleared before its group is
        // replaced, and written last. Word 2, the heartbeat's sequence number, advances in place.
        for (key, fixed) in [(0, 0..2), (3, 3..5)] {
            if fixed.into_iter().any(|word| self.header.get(first + word) != words[word]) {
                self.header.set(first + key, 0);
            }
        }
        for (word, value) in words.into_iter().enumerate().rev() {
            self.header.set(first + word, value);
        }
    }

    /// Raises a field to at least `value`.
    pub(crate) fn raise(&self, field: HeaderField, value: u64) {
        if let Some(word) = self.header.0.get(field as usize) {
            word.fetch_max(value, Ordering::AcqRel);
        }
    }

    /// Stores the description of the mount, which every later daemon needs.
    ///
    /// # Errors
    /// Those of write(2); `InvalidInput` for more than 64 KiB.
    pub fn set_description(&self, description: &[u8]) -> io::Result<()> {
        if description.len() > DESCRIPTION_MAX_BYTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.file.write_all_at(description, DESCRIPTION_AT)?;
        self.set(HeaderField::DescriptionBytes, description.len() as u64);
        Ok(())
    }

    /// # Errors
    /// Those of read(2).
    pub fn description(&self) -> io::Result<Vec<u8>> {
        read(&self.file, DESCRIPTION_AT, self.get(HeaderField::DescriptionBytes))
    }

    /// Leaves the restart note for the next daemon. Its presence also states that every change is on the disk.
    ///
    /// # Errors
    /// Those of write(2).
    pub fn leave_note(&self, note: &[u8]) -> io::Result<()> {
        self.set(HeaderField::NoteAt, self.spill(note)?);
        self.set(HeaderField::NoteBytes, note.len() as u64);
        Ok(())
    }

    /// The note of the previous daemon, if it has exited for a restart.
    pub fn note(&self) -> Option<Vec<u8>> {
        read(&self.spill, self.get(HeaderField::NoteAt), self.get(HeaderField::NoteBytes))
            .ok()
            .filter(|note| !note.is_empty())
    }

    /// Appends to the spill file, and returns the position.
    fn spill(&self, bytes: &[u8]) -> io::Result<u64> {
        let at = self.header.add(HeaderField::SpilledBytes as usize, bytes.len() as u64);
        self.spill.write_all_at(bytes, at)?;
        Ok(at)
    }

    /// Empties the spill file, once no request is deferred.
    pub(super) fn clear_spill(&self) {
        self.set(HeaderField::NoteBytes, 0);
        if self.spill.set_len(0).is_ok() {
            self.set(HeaderField::SpilledBytes, 0);
        }
    }

    /// Returns an unused record, whose key is 0. If no shared memory is available, the record is in private memory and
    /// the ledger becomes incomplete.
    pub(super) fn allocate(&self, table: LedgerTable) -> LedgerRecord {
        let mut pools = self.pools.lock();
        loop {
            if let Some(record) = pools.free[table as usize].pop() {
                return record;
            }
            let chunk = append_chunk(&self.file, pools.chunks.len() + 1).inspect(|chunk| pools.chunks.push(*chunk));
            let chunk = chunk.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot record the state of the mount; if the daemon exits, open files will fail");
                self.set(HeaderField::IsIncomplete, 1);
                LedgerRecord(Vec::leak((0..CHUNK_WORDS).map(|_| AtomicU64::new(0)).collect()))
            });
            chunk.set(0, table.tag());
            pools.free[table as usize].extend(chunk.split(table).rev());
        }
    }

    /// Adds a record to a table whose key is the first of `words`.
    pub(super) fn insert(&self, table: LedgerTable, words: &[u64]) -> LedgerRecord {
        let record = self.allocate(table);
        for (word, value) in words.iter().enumerate().rev() {
            record.set(word, *value);
        }
        record
    }

    pub(super) fn free(&self, table: LedgerTable, record: LedgerRecord) {
        record.set(table.key(), 0);
        self.pools.lock().free[table as usize].push(record);
    }

    pub(super) fn free_all(&self, table: LedgerTable, records: impl IntoIterator<Item = LedgerRecord>) {
        for record in records {
            self.free(table, record);
        }
    }

    /// The number of allocated records of a [complete](Ledger::is_complete) ledger, without reading them.
    pub(super) fn count(&self, table: LedgerTable) -> usize {
        let pools = self.pools.lock();
        let chunks = pools.chunks.iter().filter(|chunk| chunk.get(0) == table.tag()).count();
        (chunks * (CHUNK_WORDS / table.words() - 1)).saturating_sub(pools.free[table as usize].len())
    }

    /// The records that are in use.
    pub(super) fn records(&self, table: LedgerTable) -> Vec<LedgerRecord> {
        self.pools.lock().records(table).filter(|record| record.get(table.key()) != 0).collect()
    }
}

impl Pools {
    fn records(&self, table: LedgerTable) -> impl Iterator<Item = LedgerRecord> {
        self.chunks.iter().filter(move |chunk| chunk.get(0) == table.tag()).flat_map(move |chunk| chunk.split(table))
    }
}

/// Two empty files on a ramfs that is attached to no directory, and ends with their last descriptor.
fn files_in_ramfs() -> io::Result<[File; 2]> {
    let context = fsopen("ramfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    let create = |name| rustix::fs::openat(&root, name, flags, Mode::RUSR | Mode::WUSR).map(File::from);
    Ok([create("lunfs-ledger")?, create("lunfs-spill")?])
}

/// Reads `len` bytes, and allocates no more than the file has.
fn read(file: &File, at: u64, len: u64) -> io::Result<Vec<u8>> {
    if at.saturating_add(len) > file.metadata()?.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, at).map(|()| bytes)
}

fn append_chunk(file: &File, index: usize) -> io::Result<LedgerRecord> {
    let end = ((index + 1) * CHUNK_BYTES) as u64;
    // Exceeding the limit would raise SIGXFSZ.
    if rustix::process::getrlimit(rustix::process::Resource::Fsize).current.is_some_and(|limit| limit < end) {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    file.set_len(end)?;
    map_chunk(file, index)
}

fn map_chunk(file: &File, index: usize) -> io::Result<LedgerRecord> {
    let offset = (index * CHUNK_BYTES) as u64;
    if file.metadata()?.len() < offset + CHUNK_BYTES as u64 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: a new, page-aligned mapping of a file that never shrinks. It is never unmapped, and its words are
    // accessed only atomically or by the kernel.
    unsafe {
        let start = rustix::mm::mmap(std::ptr::null_mut(), CHUNK_BYTES, protection, MapFlags::SHARED, file, offset)?;
        Ok(LedgerRecord(std::slice::from_raw_parts(start.cast(), CHUNK_WORDS)))
    }
}

#[cfg(test)]
impl Ledger {
    /// Opens the ledger again, as the next process would.
    pub(super) fn inherited(&self) -> Self {
        let next = Self::open(self.for_child().unwrap().map(File::from)).unwrap();
        next.reload().unwrap();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_finds_the_records_in_use_and_reuses_the_others() {
        let first = Ledger::create().unwrap();
        let records: Vec<LedgerRecord> = (1..=20_000).map(|_| first.allocate(LedgerTable::Inodes)).collect();
        records.iter().zip(1..).for_each(|(record, key)| record.set(0, key));
        records.iter().step_by(2).for_each(|record| first.free(LedgerTable::Inodes, *record));
        first.allocate(LedgerTable::Handles).set(0, 7);
        first.set_description(b"mount").unwrap();

        let next = first.inherited();
        let keys = |table| next.records(table).iter().map(|record| record.get(0)).collect::<Vec<_>>();
        assert_eq!(keys(LedgerTable::Inodes), (2..=20_000).step_by(2).collect::<Vec<_>>());
        assert_eq!(keys(LedgerTable::Handles), [7]);
        assert_eq!((next.description().unwrap(), next.note()), (b"mount".to_vec(), None));
        let size = next.file.metadata().unwrap().len();
        assert!((0..10_000).all(|_| next.allocate(LedgerTable::Inodes).get(0) == 0));
        assert_eq!(next.file.metadata().unwrap().len(), size);
    }

    #[test]
    fn the_note_of_an_exiting_daemon_overwrites_no_request_of_its_guardian() {
        let daemon = Ledger::create().unwrap();
        let guardian = daemon.inherited();
        let first = guardian.spill(b"first").unwrap();
        daemon.leave_note(b"note").unwrap();
        let second = guardian.spill(b"second").unwrap();
        assert_eq!(read(&daemon.spill, first, 5).unwrap(), b"first");
        assert_eq!(read(&daemon.spill, second, 6).unwrap(), b"second");
        assert_eq!(guardian.note().unwrap(), b"note");
    }

    #[test]
    fn the_words_of_the_header_keep_their_positions() {
        use HeaderField::{AwaitsReplay, DiskCacheMayBeLost, Durable, ExtendedUntil, Refusal};
        let positions = [ExtendedUntil, Refusal, DiskCacheMayBeLost, Durable, AwaitsReplay].map(|field| field as usize);
        assert_eq!(positions, [11, 15, 17, 23, 28]);
    }

    #[test]
    fn another_version_or_a_short_file_is_refused() {
        let ledger = Ledger::create().unwrap();
        ledger.set(HeaderField::Version, VERSION + 1);
        let opened = Ledger::open(ledger.for_child().unwrap().map(File::from));
        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::Unsupported);
        assert!(Ledger::open([tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap()]).is_err());
        ledger.set(HeaderField::NoteBytes, u64::MAX);
        assert_eq!(ledger.note(), None);
    }
}
