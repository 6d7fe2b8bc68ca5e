//! Subjects whose version is in directory entries.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Dir, RenameFlags};

use super::subject::{Observer, Subject, Version, Writer, version};
use crate::rng::Rng;

/// Creates a file whose length and content both give `version`.
fn write_versioned(path: &Path, version: Version) -> io::Result<()> {
    fs::write(path, vec![version; usize::from(version) + 1])
}

/// Gets the version of such a file with stat(2) or read(2).
fn read_versioned(path: &Path, style: u64) -> io::Result<Version> {
    if style.is_multiple_of(2) {
        return version(path.metadata()?.len().wrapping_sub(1));
    }
    match fs::read(path)?.as_slice() {
        content @ [first, ..] if content == vec![*first; usize::from(*first) + 1] => Ok(*first),
        content => Err(io::Error::other(format!("the content is no complete version: {content:?}"))),
    }
}

/// Each version is a new file, renamed over the previous one.
#[derive(Debug)]
pub(super) struct ReplacedFile;

impl Subject for ReplacedFile {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir(dir.join("staging"))?;
        write_versioned(&dir.join("current"), 0)
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let dir = dir.to_owned();
        Ok(Box::new(move |version| {
            // From another directory, the rename is the first change that the readers' directory sees.
            let new = dir.join(if version % 2 == 1 { "staging/new" } else { "new" });
            write_versioned(&new, version)?;
            fs::rename(new, dir.join("current"))
        }))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let path = dir.join("current");
        Ok(Box::new(move |_| read_versioned(&path, style)))
    }
}

/// Creates `releases/VERSION/inner/file`, and returns the path of `VERSION`.
fn write_release(dir: &Path, version: Version) -> io::Result<PathBuf> {
    let release = dir.join(format!("releases/{version}"));
    fs::create_dir_all(release.join("inner"))?;
    write_versioned(&release.join("inner/file"), version)?;
    Ok(release)
}

/// Each version is a new directory in the middle of the path. The old one and its file stay unchanged.
#[derive(Debug)]
pub(super) struct ReplacedDirectory {
    /// With `RENAME_EXCHANGE`; otherwise with two renames, between which the path does not exist.
    pub(super) exchanges: bool,
}

impl Subject for ReplacedDirectory {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        fs::rename(write_release(dir, 0)?, dir.join("current"))
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let (dir, exchanges) = (dir.to_owned(), self.exchanges);
        Ok(Box::new(move |version| {
            let (new, current) = (write_release(&dir, version)?, dir.join("current"));
            if exchanges {
                return Ok(rustix::fs::renameat_with(CWD, &new, CWD, &current, RenameFlags::EXCHANGE)?);
            }
            fs::rename(&current, dir.join(format!("old{version}")))?;
            fs::rename(new, current)
        }))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let (path, exchanges) = (dir.join("current/inner/file"), self.exchanges);
        Ok(Box::new(move |published| match read_versioned(&path, style) {
            Err(error) if error.kind() == ErrorKind::NotFound && !exchanges => Ok(published + 1),
            seen => seen,
        }))
    }
}

/// Each version is a new symbolic link to a directory, renamed over the previous one.
#[derive(Debug)]
pub(super) struct ReplacedSymlink;

impl Subject for ReplacedSymlink {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        write_release(dir, 0)?;
        symlink("releases/0", dir.join("current"))
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        let dir = dir.to_owned();
        Ok(Box::new(move |version| {
            write_release(&dir, version)?;
            symlink(format!("releases/{version}"), dir.join("new"))?;
            fs::rename(dir.join("new"), dir.join("current"))
        }))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let (link, file) = (dir.join("current"), dir.join("current/inner/file"));
        Ok(Box::new(move |_| {
            if style % 3 != 2 {
                return read_versioned(&file, style % 3);
            }
            let target = link.read_link()?;
            let seen = target.to_str().and_then(|target| target.strip_prefix("releases/")?.parse().ok());
            seen.ok_or_else(|| io::Error::other(format!("the link points to {}", target.display())))
        }))
    }
}

#[derive(Debug, Clone, Copy)]
enum EntryType {
    File,
    Directory,
    Symlink,
}

/// Change `n` creates or removes the entry `n`.
#[derive(Debug, Clone, Copy)]
struct Sequence {
    creates: bool,
    entry_type: EntryType,
    last: Version,
}

impl Sequence {
    fn new(last: Version, rng: &mut Rng) -> Self {
        let entry_type =
            *rng.pick(&[EntryType::File, EntryType::File, EntryType::Directory, EntryType::Symlink]).unwrap();
        Self { creates: rng.chance(50), entry_type, last }
    }

    fn set(self, dir: &Path, entry: Version, exists: bool) -> io::Result<()> {
        let path = dir.join(entry.to_string());
        match (exists, self.entry_type) {
            (true, EntryType::File) => File::create_new(path).map(drop),
            (true, EntryType::Directory) => fs::create_dir(path),
            (true, EntryType::Symlink) => symlink(".", path),
            (false, EntryType::Directory) => fs::remove_dir(path),
            (false, _) => fs::remove_file(path),
        }
    }

    fn prepare(self, dir: &Path) -> io::Result<()> {
        (1..=self.last + 1).filter(|_| !self.creates).try_for_each(|entry| self.set(dir, entry, true))
    }

    fn writer(self, dir: &Path) -> Writer {
        let dir = dir.to_owned();
        Box::new(move |version| self.set(&dir, version, self.creates))
    }
}

/// Entries that appear or disappear, looked up by name.
#[derive(Debug)]
pub(super) struct Entries {
    sequence: Sequence,
    /// Entry 1 is created and removed in turn instead.
    toggles: bool,
}

impl Entries {
    pub(super) fn new(last: Version, rng: &mut Rng) -> Self {
        Self { sequence: Sequence::new(last, rng), toggles: rng.chance(40) }
    }
}

impl Subject for Entries {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        self.sequence.prepare(dir)
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        if !self.toggles {
            return Ok(self.sequence.writer(dir));
        }
        let (dir, sequence) = (dir.to_owned(), self.sequence);
        Ok(Box::new(move |version| sequence.set(&dir, 1, sequence.creates == (version % 2 == 1))))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let (dir, creates, toggles) = (dir.to_owned(), self.sequence.creates, self.toggles);
        let is_changed = move |entry: Version| {
            let path = dir.join(entry.to_string());
            match if style.is_multiple_of(2) { path.symlink_metadata().map(drop) } else { File::open(path).map(drop) } {
                Ok(()) => Ok(creates),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(!creates),
                Err(error) => Err(error),
            }
        };
        Ok(Box::new(move |published| {
            if toggles {
                return Ok(published + Version::from(is_changed(1)? != (published % 2 == 1)));
            }
            if published > 0 && !is_changed(published)? {
                return Ok(published - 1);
            }
            // This also caches the entry that changes next.
            Ok(published + Version::from(is_changed(published + 1)?))
        }))
    }
}

/// Entries that appear or disappear, found by readdir.
#[derive(Debug)]
pub(super) struct Listing {
    sequence: Sequence,
    /// Entries that never change. The larger number makes a hashed directory, read with several requests.
    bystanders: usize,
}

impl Listing {
    pub(super) fn new(last: Version, rng: &mut Rng) -> Self {
        Self { sequence: Sequence::new(last, rng), bystanders: if rng.chance(15) { 40 } else { 2 } }
    }
}

impl Subject for Listing {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        (0..self.bystanders).try_for_each(|number| File::create_new(dir.join(format!("b{number:0100}"))).map(drop))?;
        self.sequence.prepare(dir)
    }

    fn writer(&self, dir: &Path) -> io::Result<Writer> {
        Ok(self.sequence.writer(dir))
    }

    fn observer(&self, dir: &Path, style: u64) -> io::Result<Observer> {
        let (dir, sequence, bystanders) = (dir.to_owned(), self.sequence, self.bystanders);
        let mut stream = Dir::new(File::open(&dir)?)?;
        Ok(Box::new(move |_| {
            match style % 3 {
                0 => stream.rewind(),
                _ => stream = Dir::new(File::open(&dir)?)?,
            }
            let (mut entries, mut unchanged) = (BTreeSet::new(), 0);
            for entry in &mut stream {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if style % 3 == 2 {
                    // As `ls -l` does, which makes the kernel use READDIRPLUS. The entry may be gone by now.
                    let _ = dir.join(&name).symlink_metadata();
                }
                unchanged += usize::from(name.starts_with('b'));
                entries.extend(name.parse::<Version>());
            }
            if unchanged != bystanders {
                return Err(io::Error::other(format!("{unchanged} of {bystanders} unchanged entries are listed")));
            }
            version((1..=sequence.last).take_while(|entry| entries.contains(entry) == sequence.creates).count() as u64)
        }))
    }
}
