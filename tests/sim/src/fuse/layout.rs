//! The files that the programs use, and their content.
//!
//! A node stops caching the objects that it contends for. So the programs move from one *site* (a set of files and
//! directories) to the next, and return to a site only when the nodes no longer treat it as contended.

use std::ops::Range;
use std::sync::OnceLock;

use fs_core::fs::Fs;
use fs_core::types::attr::{Caller, NewTime, SetAttr, Timestamp, WriteFlags};
use test_kit::disk::ForkDisk;

use super::kernel::PAGE_BYTES;
use crate::history::Object;
use crate::volume;

pub(super) const SITES: usize = 10;
/// Each site has two directories and two files.
pub(super) const DIRECTORIES: usize = 2 * SITES;
pub(super) const FILES: usize = 2 * SITES;
/// The names that each directory starts with, and their stamps.
pub(super) const INITIAL_ENTRIES: [(usize, u32); 2] = [(2, 1 << 29), (3, (1 << 29) + 1)];
/// The directory with the second links of the files.
pub(super) const LINKS: &[u8] = b"links";
/// A file that takes and frees the last blocks of a full volume.
pub(super) const BALLAST: &[u8] = b"ballast";
/// A file that never changes. Each cell has its own stamp.
pub(super) const SOURCE: &[u8] = b"source";
pub(super) const SOURCE_CELLS: u64 = 256;

/// The unit of reads and writes. A cell repeats the stamp of its last write.
pub(super) const CELL_BYTES: u64 = 512;
/// The offsets of the cells that the oracle follows. The first four are always within the file.
pub(super) const CELLS: [u64; 7] = [0, 512, PAGE_BYTES, 2 * PAGE_BYTES, SIZE_MIN, SIZE_MIN + 512, 3 * PAGE_BYTES];
pub(super) const FIXED_CELLS: usize = 4;
/// The value of one of the other cells while it has zeroes. Beyond the end of the file it is 0.
pub(super) const HOLE: u32 = 1;
/// The initial size, which ends inside a page.
pub(super) const SIZE_MIN: u64 = 2 * PAGE_BYTES + CELL_BYTES;
/// The sizes that truncations set.
pub(super) const SIZES: [u64; 6] =
    [SIZE_MIN, SIZE_MIN, SIZE_MIN + 512, 3 * PAGE_BYTES, 3 * PAGE_BYTES + 512, 4 * PAGE_BYTES];
/// The change with which a program restores a directory's mtime.
pub(super) const OLD_MTIME: SetAttr = SetAttr { mtime: Some(NewTime::At(Timestamp { sec: 1, nsec: 0 })), ..UNCHANGED };
pub(super) const UNCHANGED: SetAttr = SetAttr {
    permissions: None,
    uid: None,
    gid: None,
    size_bytes: None,
    atime: None,
    mtime: None,
    drop_privileges: false,
    counts_as: None,
};

pub(super) fn directory_name(directory: usize) -> Vec<u8> {
    format!("d{directory}").into_bytes()
}

pub(super) fn file_name(file: usize) -> Vec<u8> {
    format!("f{file}").into_bytes()
}

pub(super) fn entry_name(index: usize) -> Vec<u8> {
    vec![b'a' + index as u8]
}

/// The second file of each site is only appended to and truncated, and the oracle follows only its size.
pub(super) const fn is_log(file: usize) -> bool {
    file % 2 == 1
}

pub(super) const fn cell(index: usize) -> Range<u64> {
    CELLS[index]..CELLS[index] + CELL_BYTES
}

/// The cells of `file` within `bytes`.
pub(super) fn cells(file: usize, bytes: Range<u64>) -> impl Iterator<Item = Object> {
    let is_within = move |index: &usize| !is_log(file) && bytes.contains(&CELLS[*index]);
    (0..CELLS.len()).filter(is_within).map(move |index| Object::Sector { file, index })
}

/// A size as the value of [`Object::Size`], which starts at 0.
pub(super) const fn size_value(size: u64) -> u32 {
    size.wrapping_sub(SIZE_MIN) as u32
}

/// The value of [`Object::Mode`]: whether other users are locked out.
pub(super) const fn mode_value(permissions: u32) -> u32 {
    (permissions & 0o4 == 0) as u32
}

pub(super) const fn source_stamp(cell: u64) -> u32 {
    (1 << 30) + cell as u32
}

pub(super) fn pattern(stamp: u32, len_bytes: u64) -> Vec<u8> {
    stamp.to_be_bytes().repeat(len_bytes as usize / 4)
}

pub(super) fn volume(has_small_blocks: bool, is_full: bool) -> &'static ForkDisk {
    static VOLUMES: [OnceLock<ForkDisk>; 4] = [const { OnceLock::new() }; 4];
    let prepare = async |fs: &Fs| {
        populate(fs).await;
        if is_full {
            fill(fs).await;
        } else {
            punch(fs).await;
        }
    };
    VOLUMES[usize::from(has_small_blocks) + 2 * usize::from(is_full)]
        .get_or_init(|| pollster::block_on(volume::format(has_small_blocks, prepare)))
}

/// Turns most files into holes, whose writeback needs the disk and a resource group's glock.
async fn punch(fs: &Fs) {
    for file in (0..FILES).filter(|file| file % 6 != 0) {
        let ino = fs.lookup(fs.root(), &file_name(file)).await.unwrap().ino;
        for size in [0, SIZE_MIN] {
            fs.setattr(ino, &SetAttr { size_bytes: Some(size), ..UNCHANGED }, Caller::default()).await.unwrap();
        }
    }
}

async fn fill(fs: &Fs) {
    let (root, mut size) = (Caller::default(), 0);
    let ino = fs.mknod(fs.root(), b"filling", 0o100_666, (0, 0), root).await.unwrap().ino;
    for len in [1 << 20, PAGE_BYTES as usize] {
        while let Ok(written) = fs.write(ino, size, vec![0; len], WriteFlags::default(), root).await {
            size += u64::from(written);
        }
    }
}

async fn populate(fs: &Fs) {
    let root = Caller::default();
    let create = async |parent, name: &[u8], data| {
        let ino = fs.mknod(parent, name, 0o100_666, (0, 0), root).await.unwrap().ino;
        fs.write(ino, 0, data, WriteFlags::default(), root).await.unwrap();
    };
    for directory in 0..DIRECTORIES {
        let ino = fs.mkdir(fs.root(), &directory_name(directory), 0o777, root).await.unwrap().ino;
        for (name, stamp) in INITIAL_ENTRIES {
            fs.mknod(ino, &entry_name(name), 0o100_666, (0, 0), Caller { uid: stamp, ..root }).await.unwrap();
        }
        fs.setattr(ino, &OLD_MTIME, root).await.unwrap();
    }
    for file in 0..FILES {
        create(fs.root(), &file_name(file), vec![0; SIZE_MIN as usize]).await;
    }
    create(fs.root(), BALLAST, vec![0; 24 * PAGE_BYTES as usize]).await;
    fs.mkdir(fs.root(), LINKS, 0o777, root).await.unwrap();
    create(fs.root(), SOURCE, (0..SOURCE_CELLS).flat_map(|cell| pattern(source_stamp(cell), CELL_BYTES)).collect())
        .await;
}
