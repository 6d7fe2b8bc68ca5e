//! Operations on a file that all nodes have open. Its content, size, mtime and attributes are registers that any worker
//! may read or set.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, Timespec, Timestamps, XattrFlags};

use super::eof::SizeUser;
use super::linearize::Operation;
use crate::mapping::Mapping;
use crate::need;
use crate::rng::Rng;

/// Offset and length of each record: stuffed, within one block, or across several.
const RECORDS: [(u64, usize); 4] = [(0, 24), (100, 3000), (4096, 4096), (3000, 50_000)];

/// The property of a file that serves as a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// A byte range that one call writes or reads whole. The value is an index into `RECORDS`.
    Record(usize),
    /// The size.
    Size,
    /// The mtime.
    Time,
    /// An extended attribute.
    Attribute,
    /// The number of appends, as the size shows it.
    Appended,
    /// A number at a fixed offset, accessed by read(2) and write(2) or through a mapping.
    Mapped,
    /// The size in pages, which is set and measured under a file lock.
    LockedEnd,
}

/// All registers. Each has a file of its own.
pub(super) const PARTS: [Part; 10] = [
    Part::Record(0),
    Part::Record(1),
    Part::Record(2),
    Part::Record(3),
    Part::Size,
    Part::Time,
    Part::Attribute,
    Part::Appended,
    Part::Mapped,
    Part::LockedEnd,
];

/// An operation on a register, with its result.
#[derive(Debug, Clone, Copy)]
pub enum FileOp {
    /// The register was set to this value.
    Set(u64),
    /// A read returned this value.
    Seen(u64),
    /// An append added one.
    Added,
    /// A read found a value with this remainder modulo [`LENGTHS`]. The search needs each value to be set only once.
    SeenRemainder(u64),
}

/// How many lengths [`Part::LockedEnd`] can have.
const LENGTHS: u64 = 13;

impl Operation for FileOp {
    type State = u64;

    fn after(&self, state: &u64) -> Option<u64> {
        match *self {
            Self::Set(value) => Some(value),
            Self::Seen(value) => (value == *state).then_some(value),
            Self::Added => Some(state + 1),
            Self::SeenRemainder(remainder) => (remainder == state % LENGTHS).then_some(*state),
        }
    }
}

const ATTRIBUTE: &str = "user.register";
/// The length of each append, in bytes.
const APPENDED_BYTES: usize = 700;

/// The length of the mapping and the offset of the number, in bytes.
const MAPPED: (usize, usize) = (10_000, 4104);

/// Creates the file of a register, with the value 0.
pub(super) fn create(part: Part, path: &Path) -> io::Result<()> {
    let file = File::create_new(path)?;
    match part {
        Part::Record(record) => file.write_all_at(&bytes(0, RECORDS[record].1), RECORDS[record].0),
        Part::Time => Ok(rustix::fs::futimens(&file, &times(0))?),
        Part::Attribute => Ok(rustix::fs::fsetxattr(&file, ATTRIBUTE, b"0", XattrFlags::empty())?),
        Part::Mapped => {
            if need::linux() < (5, 14) {
                println!("not checked: shared mappings need Linux 5.14");
            }
            file.set_len(MAPPED.0 as u64)
        }
        Part::Size | Part::Appended | Part::LockedEnd => Ok(()),
    }
}

/// One worker's open file.
#[derive(Debug)]
pub(super) struct OpenRegister {
    file: File,
    mapping: Option<Mapping>,
    path: PathBuf,
}

impl OpenRegister {
    pub(super) fn new(part: Part, path: &Path, reads_only: bool) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.read(true).write(!reads_only).append(part == Part::Appended && !reads_only);
        let file = options.open(path)?;
        // Older kernels do not map files of shared mounts.
        let mapping = (part == Part::Mapped && need::linux() >= (5, 14)).then(|| match reads_only {
            true => Mapping::to_read(&file, MAPPED.0),
            false => Mapping::shared(&file, MAPPED.0),
        });
        Ok(Self { file, mapping, path: path.to_owned() })
    }

    /// Either sets the register to the unique value `id` or reads it. `scratch` is the worker's own file.
    pub(super) fn act(
        &self,
        part: Part,
        rng: &mut Rng,
        id: u64,
        may_write: bool,
        scratch: &File,
    ) -> io::Result<FileOp> {
        let call = SizeUser::ALL[rng.below(SizeUser::ALL.len() as u64) as usize];
        if part == Part::LockedEnd {
            return self.act_locked((may_write && rng.chance(40)).then_some(id), call, scratch);
        }
        // Use the mapping, if there is one, or else system calls.
        let mapping = self.mapping.as_ref().filter(|_| rng.chance(60));
        match (may_write && rng.chance(40), mapping) {
            (true, Some(mapping)) => {
                mapping.store(MAPPED.1, id);
                Ok(FileOp::Set(id))
            }
            (false, Some(mapping)) => Ok(FileOp::Seen(mapping.load(MAPPED.1))),
            (true, None) => self.set(part, id),
            (false, None) if part == Part::Appended && rng.chance(60) => {
                self.count_appends(call, rng.chance(50), scratch).map(FileOp::Seen)
            }
            (false, None) if part == Part::Size && rng.chance(30) => {
                SizeUser::SeekEnd.end_of(&self.file, 0, scratch).map(FileOp::Seen)
            }
            (false, None) => self.get(part).map(FileOp::Seen),
        }
    }

    /// Under a lock: sets the length by `id`, or measures it with `call`.
    fn act_locked(&self, id: Option<u64>, call: SizeUser, scratch: &File) -> io::Result<FileOp> {
        let page_bytes = rustix::param::page_size() as u64;
        let mode = if id.is_some() { FlockOperation::LockExclusive } else { FlockOperation::LockShared };
        rustix::fs::flock(&self.file, mode)?;
        let done = match id {
            Some(id) => self.file.set_len(id % LENGTHS * page_bytes).map(|()| FileOp::Set(id)),
            None => call.end_of(&self.file, 0, scratch).map(|end| FileOp::SeenRemainder(end / page_bytes)),
        };
        rustix::fs::flock(&self.file, FlockOperation::Unlock)?;
        done
    }

    /// Counts the appends with `call`, after fstat(2) or on a new descriptor.
    fn count_appends(&self, call: SizeUser, reopens: bool, scratch: &File) -> io::Result<u64> {
        let page_bytes = rustix::param::page_size() as u64;
        let len = if reopens { self.path.metadata()?.len() } else { self.file.metadata()?.len() };
        let reopened = reopens.then(|| File::open(&self.path)).transpose()?;
        let from = len.saturating_sub(1) / page_bytes * page_bytes;
        let end = call.end_of(reopened.as_ref().unwrap_or(&self.file), from, scratch)?;
        assert!(end >= len, "{call:?} ends at {end} after a size of {len}");
        let end = if call == SizeUser::Fault { len } else { end };
        assert_eq!(end % APPENDED_BYTES as u64, 0, "{call:?} ends inside an append");
        Ok(end / APPENDED_BYTES as u64)
    }

    fn set(&self, part: Part, id: u64) -> io::Result<FileOp> {
        match part {
            Part::Record(record) => {
                let (at, len) = RECORDS[record];
                let count = self.file.write_at(&bytes(id, len), at)?;
                assert_eq!(count, len, "written at once");
            }
            Part::Mapped => self.file.write_all_at(&id.to_le_bytes(), MAPPED.1 as u64)?,
            Part::Size | Part::LockedEnd => self.file.set_len(id)?,
            Part::Time => rustix::fs::futimens(&self.file, &times(id))?,
            Part::Attribute => {
                rustix::fs::fsetxattr(&self.file, ATTRIBUTE, id.to_string().as_bytes(), XattrFlags::empty())?;
            }
            Part::Appended => {
                io::Write::write_all(&mut &self.file, &[b'x'; APPENDED_BYTES])?;
                return Ok(FileOp::Added);
            }
        }
        Ok(FileOp::Set(id))
    }

    fn get(&self, part: Part) -> io::Result<u64> {
        Ok(match part {
            Part::Record(record) => {
                let (at, len) = RECORDS[record];
                let mut found = vec![0; len];
                let count = self.file.read_at(&mut found, at)?;
                assert_eq!(count, len, "a record is read at once");
                let id = u64::from_le_bytes(found[..8].try_into().unwrap());
                let differs = bytes(id, len).iter().zip(&found).position(|(a, b)| a != b);
                assert!(differs.is_none(), "a torn record: {id} at its beginning, something else from {differs:?} on");
                id
            }
            Part::Mapped => {
                let mut number = [0; 8];
                self.file.read_exact_at(&mut number, MAPPED.1 as u64)?;
                u64::from_le_bytes(number)
            }
            Part::Size | Part::LockedEnd => self.file.metadata()?.len(),
            Part::Time => self.file.metadata()?.mtime() as u64,
            Part::Attribute => {
                let mut text = [0; 32];
                let len = rustix::fs::fgetxattr(&self.file, ATTRIBUTE, &mut text)?;
                std::str::from_utf8(&text[..len]).unwrap().parse().expect("a number")
            }
            Part::Appended => {
                let len = self.file.metadata()?.len();
                assert_eq!(len % APPENDED_BYTES as u64, 0, "a torn append");
                len / APPENDED_BYTES as u64
            }
        })
    }
}

/// `len` bytes that repeat `id`.
fn bytes(id: u64, len: usize) -> Vec<u8> {
    id.to_le_bytes().into_iter().cycle().take(len).collect()
}

fn times(id: u64) -> Timestamps {
    let time = Timespec { tv_sec: id as i64, tv_nsec: 0 };
    Timestamps { last_access: time, last_modification: time }
}
