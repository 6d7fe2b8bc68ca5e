//! Reads the flock(2) locks of a process from `/proc/PID/fdinfo`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;

use mounts::mountinfo::FsId;
use support::proc;
use tokio::sync::{Semaphore, SemaphorePermit};

/// A file that stays open is read four times as fast. A quarter of the usual limit of open files may stay so.
static KEPT_FILES: Semaphore = Semaphore::const_new(256);
/// A process can duplicate a descriptor any number of times, and each request waits for all that are watched.
const WATCHED_MAX: usize = 128;
/// Enough for the text of a directory with a lock.
const TEXT_MAX: usize = 512;

/// A flock(2) lock that the kernel has granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KernelLock {
    pub(super) inode: u64,
    pub(super) pid: u32,
    pub(super) is_exclusive: bool,
}

/// The granted flock(2) locks on `fs` in the text of `/proc/locks` or of an `fdinfo` file.
pub(super) fn parse_locks(text: &str, fs: FsId) -> impl Iterator<Item = KernelLock> {
    text.lines().filter_map(move |line| {
        // A waiting request has `->` before its type.
        let mut words = line.strip_prefix("lock:").unwrap_or(line).split_ascii_whitespace().skip(1);
        let (Some("FLOCK"), Some(mode)) = (words.next(), words.nth(1)) else { return None };
        let pid = words.next()?.parse().unwrap_or(0);
        let inode = words.next()?.strip_prefix(&format!("{:02x}:{:02x}:", fs.major, fs.minor))?.parse().ok()?;
        Some(KernelLock { inode, pid, is_exclusive: mode == "WRITE" })
    })
}

/// The inode in the text of an `fdinfo` file, and whether it is locked. `None`: the descriptor cannot be locked.
fn parse_inode(text: &str, fs: FsId) -> Option<(u64, bool)> {
    if let Some(lock) = parse_locks(text, fs).next() {
        return Some((lock.inode, true));
    }
    let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
    let flags = i32::from_str_radix(field("flags:\t")?, 8).ok()?;
    Some((field("ino:\t").filter(|_| flags & libc::O_PATH == 0)?.parse().ok()?, false))
}

/// All locks of a process on `fs`.
pub(super) fn locked_by(process: u32, fs: FsId) -> Vec<KernelLock> {
    let locks = texts(process).flat_map(|text| Vec::from_iter(parse_locks(&text, fs)));
    locks.map(|lock| KernelLock { pid: process, ..lock }).collect()
}

/// The inode numbers in the descriptors of all processes that could lock them. They may be of any filesystem.
pub(super) fn open_inodes(fs: FsId) -> BTreeSet<u64> {
    let texts = proc::pids().into_iter().flatten().flat_map(texts);
    texts.filter_map(|text| Some(parse_inode(&text, fs)?.0)).collect()
}

fn texts(process: u32) -> impl Iterator<Item = String> {
    numbers(process).filter_map(move |number| read(&open(process, number)?))
}

/// The descriptors of a process. The kernel takes milliseconds to list thousands, so it lists them only on demand.
pub(super) fn numbers(process: u32) -> impl Iterator<Item = u32> {
    let entries = proc::path(process, "fdinfo").read_dir().into_iter().flatten();
    entries.map_while(Result::ok).filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn open(process: u32, number: u32) -> Option<File> {
    File::open(proc::path(process, &format!("fdinfo/{number}"))).ok()
}

/// The kernel generates the text again for each read at offset 0, for the file that has the number by then.
fn read(file: &File) -> Option<String> {
    let mut buffer = [0; TEXT_MAX];
    let length = file.read_at(&mut buffer, 0).ok()?;
    Some(String::from_utf8_lossy(buffer.get(..length)?).into_owned())
}

/// The descriptor numbers at which a process has had the watched directories. A tree walk reuses them.
pub(super) struct Watched {
    process: u32,
    fs: FsId,
    descriptors: Vec<(u32, Option<(File, SemaphorePermit<'static>)>)>,
}

/// The directories to watch in a process.
pub(super) struct Wanted {
    pub(super) inodes: BTreeSet<u64>,
    /// The process has several descriptions of one inode. They look like duplicates, so a search cannot end early.
    pub(super) is_ambiguous: bool,
}

impl Watched {
    pub(super) fn find(process: u32, fs: FsId, numbers: impl Iterator<Item = u32>, wanted: &Wanted) -> Self {
        let (mut descriptors, mut missing) = (Vec::new(), wanted.inodes.clone());
        for (number, file) in numbers.filter_map(|number| Some((number, open(process, number)?))) {
            let Some((inode, _)) = read(&file).and_then(|text| parse_inode(&text, fs)) else { continue };
            let may_be_another = wanted.is_ambiguous && wanted.inodes.contains(&inode);
            if missing.remove(&inode) || may_be_another && descriptors.len() < WATCHED_MAX {
                descriptors.push((number, KEPT_FILES.try_acquire().ok().map(|permit| (file, permit))));
            }
            if missing.is_empty() && !wanted.is_ambiguous {
                break;
            }
        }
        Self { process, fs, descriptors }
    }

    /// The inodes that the descriptors have now, each with whether it is locked.
    pub(super) fn inodes(&self) -> BTreeMap<u64, bool> {
        let mut inodes = BTreeMap::new();
        for (number, kept) in &self.descriptors {
            let text = match kept {
                Some((file, _)) => read(file),
                None => open(self.process, *number).and_then(|file| read(&file)),
            };
            if let Some((inode, is_locked)) = text.and_then(|text| parse_inode(&text, self.fs)) {
                *inodes.entry(inode).or_default() |= is_locked;
            }
        }
        inodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_granted_flocks_of_the_mount_are_parsed() {
        let text = "1: FLOCK  ADVISORY  WRITE 12 00:2d:70 0 EOF\n\
                    1: -> FLOCK  ADVISORY  WRITE 13 00:2d:70 0 EOF\n\
                    2: POSIX  ADVISORY  READ 14 00:2d:71 0 EOF\n\
                    3: FLOCK  ADVISORY  WRITE 15 103:2d:72 0 EOF\n\
                    pos:\t0\nlock:\t1: FLOCK  ADVISORY  READ 0 00:2d:73 0 EOF\n";
        let found = Vec::from_iter(parse_locks(text, FsId { major: 0, minor: 45 }));
        let expected = [(70, 12, true), (73, 0, false)];
        assert_eq!(found, expected.map(|(inode, pid, is_exclusive)| KernelLock { inode, pid, is_exclusive }));
    }
}
