//! Subjects whose version is in the data or the attributes of one inode.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::subject::{Observer, Subject, Version, Writer, version};
use crate::mapping::Mapping;
use crate::rng::Rng;

const NAME: &str = "subject";

/// How a thread opens the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Once, with the least access that it needs.
    Held,
    /// Once, with `O_RDWR`.
    ReadWrite,
    /// For each operation.
    Reopened,
}

impl Access {
    fn any(rng: &mut Rng) -> Self {
        *rng.pick(&[Self::Held, Self::ReadWrite, Self::Reopened]).unwrap()
    }
}

/// A file that is open for the whole round, or opened for each use.
struct Handle {
    path: PathBuf,
    options: std::fs::OpenOptions,
    held: Option<File>,
}

impl Handle {
    fn reading(dir: &Path, access: Access) -> io::Result<Self> {
        Self::new(dir, access, File::options().read(true).write(access == Access::ReadWrite))
    }

    fn writing(dir: &Path, access: Access, appends: bool) -> io::Result<Self> {
        Self::new(dir, access, File::options().read(access == Access::ReadWrite).write(true).append(appends))
    }

    fn new(dir: &Path, access: Access, options: &std::fs::OpenOptions) -> io::Result<Self> {
        let path = dir.join(NAME);
        let held = (access != Access::Reopened).then(|| options.open(&path)).transpose()?;
        Ok(Self { path, options: options.clone(), held })
    }

    fn with<T>(&self, action: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match &self.held {
            Some(file) => action(file),
            None => action(&self.options.open(&self.path)?),
        }
    }

    /// fstat(2) if the file is open, otherwise stat(2).
    fn metadata(&self) -> io::Result<Metadata> {
        self.held.as_ref().map_or_else(|| self.path.metadata(), File::metadata)
    }
}

/// Every byte of a range holds the version.
#[derive(Debug)]
pub(super) struct Overwrite {
    offset: u64,
    len: usize,
    readers: &'static [Access],
    writer: Access,
}

impl Overwrite {
    pub(super) fn new(readers: &'static [Access], rng: &mut Rng) -> Self {
        // Stuffed, one whole page, and partial pages at both ends.
        let (offset, len) = *rng.pick(&[(0, 24), (4096, 4096), (3000, 10_000)]).unwrap();
        Self { offset, len, readers, writer: Access::any(rng) }
    }
}

impl Subject for Overwrite {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        std::fs::write(dir.join(NAME), vec![0; self.offset as usize + self.len + 100])
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let (handle, offset, len) = (Handle::writing(dir, self.writer, false)?, self.offset, self.len);
        Ok(Box::new(move |version| handle.with(|file| file.write_all_at(&vec![version; len], offset))))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let handle = Handle::reading(dir, self.readers[style as usize % self.readers.len()])?;
        let (offset, mut buffer) = (self.offset, vec![0; self.len]);
        Ok(Box::new(move |_| {
            handle.with(|file| file.read_exact_at(&mut buffer, offset))?;
            // A read that overlaps a write may mix versions, but none may be old. The first test is the fast one.
            let is_uniform = buffer[1..] == buffer[..buffer.len() - 1];
            Ok(if is_uniform { buffer[0] } else { *buffer.iter().min().unwrap() })
        }))
    }
}

/// Each change appends or cuts off one record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resize {
    grows: bool,
    record: u64,
    initial_len: u64,
    writer: Access,
}

impl Resize {
    const FILL: u8 = b'x';

    pub(super) fn new(grows: bool, last: Version, rng: &mut Rng) -> Self {
        let record = *rng.pick(&[10, 700, 4096, 5000]).unwrap();
        let records = rng.below(3) + if grows { 0 } else { u64::from(last) };
        Self { grows, record, initial_len: records * record, writer: Access::any(rng) }
    }

    fn len_of(self, version: Version) -> u64 {
        let difference = u64::from(version) * self.record;
        if self.grows { self.initial_len + difference } else { self.initial_len.saturating_sub(difference) }
    }

    fn version_of(self, len: u64) -> io::Result<Version> {
        let difference = if self.grows { len.checked_sub(self.initial_len) } else { self.initial_len.checked_sub(len) };
        version(difference.ok_or_else(|| io::Error::other(format!("the file never had {len} bytes")))? / self.record)
    }

    /// Reads until read(2) returns 0, from a point that is before the EOF of all versions that can follow soon.
    fn read_to_end(self, file: &File, published: Version, buffer: &mut [u8]) -> io::Result<u64> {
        let mut offset = if self.grows { self.len_of(published.saturating_sub(2)) } else { 0 };
        loop {
            let count = file.read_at(buffer, offset)?;
            if count == 0 {
                return Ok(offset);
            }
            // A cached read that overlaps a truncation may return zeroes for the part that is being cut off.
            if self.grows && buffer[..count].contains(&0) {
                return Err(io::Error::other(format!("zeroes among {count} bytes at offset {offset}")));
            }
            offset += count as u64;
        }
    }
}

impl Subject for Resize {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        std::fs::write(dir.join(NAME), vec![Self::FILL; self.initial_len as usize])
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let (handle, this) = (Handle::writing(dir, self.writer, self.grows)?, *self);
        Ok(Box::new(move |version| {
            handle.with(|mut file| match this.grows {
                true => file.write_all(&vec![Self::FILL; this.record as usize]),
                false => file.set_len(this.len_of(version)),
            })
        }))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let handle = Handle::reading(dir, if style.is_multiple_of(2) { Access::Held } else { Access::Reopened })?;
        let (this, mut buffer) = (*self, vec![0; 1 << 16]);
        Ok(Box::new(move |published| {
            this.version_of(match style % 4 {
                0 | 1 => handle.metadata()?.len(),
                _ => handle.with(|file| this.read_to_end(file, published, &mut buffer))?,
            })
        }))
    }
}

/// The mode or the modification time of a file or directory holds the version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attributes {
    in_mode: bool,
    is_directory: bool,
}

impl Attributes {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self { in_mode: rng.chance(50), is_directory: rng.chance(30) }
    }

    fn set(self, path: &Path, version: Version) -> io::Result<()> {
        match self.in_mode {
            true => std::fs::set_permissions(path, Permissions::from_mode(0o400 | u32::from(version))),
            false => File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_secs(version.into())),
        }
    }
}

impl Subject for Attributes {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(NAME);
        if self.is_directory { std::fs::create_dir(&path) } else { std::fs::write(&path, "data") }?;
        self.set(&path, 0)
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let (path, this) = (dir.join(NAME), *self);
        Ok(Box::new(move |version| this.set(&path, version)))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let handle = Handle::reading(dir, if style.is_multiple_of(2) { Access::Held } else { Access::Reopened })?;
        let in_mode = self.in_mode;
        Ok(Box::new(move |_| {
            let found = handle.metadata()?;
            version(if in_mode { u64::from(found.mode() & 0o377) } else { found.mtime() as u64 })
        }))
    }
}

/// A word in a shared mapping, incremented under flock(2).
#[derive(Debug)]
pub(super) struct MappedCounter {
    /// Some readers dirty the same page, so that writeback of an old copy would undo an increment.
    pub(super) readers_store: bool,
}

impl MappedCounter {
    const LEN: usize = 10_000;
    const COUNTER: usize = 4104;
    const READERS_COUNTER: usize = 4112;
}

impl Subject for MappedCounter {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        std::fs::write(dir.join(NAME), [0; Self::LEN])
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let file = File::options().read(true).write(true).open(dir.join(NAME))?;
        let mapping = Mapping::shared(&file, Self::LEN);
        Ok(Box::new(move |_| {
            file.lock()?;
            mapping.store(Self::COUNTER, mapping.load(Self::COUNTER) + 1);
            file.unlock()
        }))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let (stores, maps) = (self.readers_store && style.is_multiple_of(3), style % 3 != 2);
        let file = File::options().read(true).write(stores).open(dir.join(NAME))?;
        let map = if stores { Mapping::shared } else { Mapping::to_read };
        let mapping = maps.then(|| map(&file, Self::LEN));
        Ok(Box::new(move |_| {
            // Exclusive also for readers: overlapping shared locks could starve the writer.
            file.lock()?;
            let mut word = [0; 8];
            let seen = match &mapping {
                Some(mapping) => {
                    if stores {
                        mapping.store(Self::READERS_COUNTER, mapping.load(Self::READERS_COUNTER) + 1);
                    }
                    Ok(mapping.load(Self::COUNTER))
                }
                None => file.read_exact_at(&mut word, Self::COUNTER as u64).map(|()| u64::from_ne_bytes(word)),
            };
            file.unlock()?;
            version(seen?)
        }))
    }
}
