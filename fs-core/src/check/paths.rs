//! Finds the paths of inodes by a depth-first search of the directory trees.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;

use block::device::BlockDevice;

use super::entries::UncheckedDirent;
use super::read::{BATCH_BLOCKS, Image};
use super::report::{Tally, Watch};
use super::rule::Finding;
use super::walk::InodeWalk;
use super::{Options, VolumeChecker, directory, superblock};
use crate::format::dinode::Dinode;
use crate::types::{BlockAddr, FileKind, InodeNo};

/// Paths returned for one inode.
const PATHS_MAX: usize = 4;
/// Longest path, in bytes.
const PATH_BYTES_MAX: usize = 4096;
/// Directories searched. Each takes about 16 bytes.
const DIRECTORIES_MAX: usize = 1 << 24;
/// Memory for directories that wait to be read, in bytes.
const PENDING_BYTES_MAX: usize = 256 << 20;

type PathsByInode = BTreeMap<InodeNo, Vec<Vec<u8>>>;

/// Returns up to four paths for each of `inodes`: `/a/b` below the root, `<system>/jindex/journal0` below the master
/// directory. The top directories are `/` and `<system>`.
///
/// The search skips corrupt entries and directories, and ends once every inode has as many paths as links. An inode is
/// absent from the result if it is unreachable, or if its path is longer than 4096 bytes. Memory is bounded: the search
/// omits directories beyond 16 million in total, or beyond 256 MiB of paths that wait to be read.
pub fn paths(
    device: Arc<dyn BlockDevice>,
    inodes: &BTreeSet<InodeNo>,
) -> Pin<Box<dyn Future<Output = PathsByInode> + '_>> {
    Box::pin(find(device, inodes))
}

struct Silent;

impl Watch for Silent {
    fn finding(&self, _: &Finding) {}
}

async fn find(device: Arc<dyn BlockDevice>, inodes: &BTreeSet<InodeNo>) -> PathsByInode {
    let tally = Tally::new(&Silent, 0);
    let Some(superblock) = superblock::read(&*device, &tally).await else { return PathsByInode::new() };
    let checker = VolumeChecker::new(device, superblock, tally, Options::default());
    let mut search = PathSearch { missing: expected(&checker, inodes).await, ..PathSearch::default() };
    for (ino, path) in [(checker.superblock.root, &b"/"[..]), (checker.superblock.master, b"<system>")] {
        search.record(ino, path);
        search.enqueue(ino, path.to_vec());
    }
    while !search.missing.is_empty() && !search.pending.is_empty() {
        let batch = search.pending.split_off(search.pending.len().saturating_sub(BATCH_BLOCKS));
        let addrs: Vec<BlockAddr> = batch.iter().map(|(ino, _)| ino.addr()).collect();
        for ((ino, path), image) in batch.into_iter().zip(checker.reader.many(&addrs).await).rev() {
            search.pending_bytes -= pending_bytes(&path);
            if let Some(image) = image.filter(|_| !search.missing.is_empty()) {
                search.search_directory(&checker, ino, &path, &image).await;
            }
        }
    }
    search.found
}

/// How many paths to look for, by inode.
async fn expected(checker: &VolumeChecker<'_>, inodes: &BTreeSet<InodeNo>) -> BTreeMap<InodeNo, usize> {
    let mut counts = BTreeMap::new();
    let inodes: Vec<InodeNo> = inodes.iter().copied().filter(|ino| checker.reader.is_inside(ino.addr())).collect();
    for batch in inodes.chunks(BATCH_BLOCKS) {
        let addrs: Vec<BlockAddr> = batch.iter().map(|ino| ino.addr()).collect();
        for (ino, image) in batch.iter().zip(checker.reader.many(&addrs).await) {
            let count = match image.and_then(|image| Dinode::decode(*ino, &image).ok()) {
                Some(dinode) if dinode.kind == FileKind::Directory => 1,
                Some(dinode) => (dinode.nlink as usize).clamp(1, PATHS_MAX),
                None => PATHS_MAX,
            };
            counts.insert(*ino, count);
        }
    }
    counts
}

#[derive(Default)]
struct PathSearch {
    found: PathsByInode,
    /// Inodes that lack paths, and how many each lacks.
    missing: BTreeMap<InodeNo, usize>,
    /// Directories that were enqueued once.
    seen: BTreeSet<InodeNo>,
    pending: Vec<(InodeNo, Vec<u8>)>,
    pending_bytes: usize,
}

fn pending_bytes(path: &[u8]) -> usize {
    size_of::<(InodeNo, Vec<u8>)>() + path.len()
}

impl PathSearch {
    async fn search_directory(&mut self, checker: &VolumeChecker<'_>, ino: InodeNo, path: &[u8], image: &Image) {
        let Ok(dinode) = Dinode::decode(ino, image) else { return };
        if dinode.kind == FileKind::Directory && dinode.height <= checker.reader.size().height_max() {
            let mut walk = InodeWalk::new(checker, &dinode, image, true);
            directory::check(&mut walk, &mut |entry| self.entry(path, entry)).await;
        }
    }

    fn entry(&mut self, parent: &[u8], entry: &UncheckedDirent<'_>) {
        let Some(ino) = InodeNo::new(entry.target).filter(|_| !entry.is_dot() && !entry.is_dot_dot()) else { return };
        if !entry.is_directory() && !self.missing.contains_key(&ino) {
            return;
        }
        let path = [parent.strip_suffix(b"/").unwrap_or(parent), b"/", entry.name].concat();
        if path.len() > PATH_BYTES_MAX {
            return;
        }
        self.record(ino, &path);
        if entry.is_directory() {
            self.enqueue(ino, path);
        }
    }

    fn record(&mut self, ino: InodeNo, path: &[u8]) {
        let Some(missing) = self.missing.get_mut(&ino) else { return };
        let paths = self.found.entry(ino).or_default();
        // A corrupt hash table can lead to one leaf twice.
        if paths.iter().any(|known| known == path) {
            return;
        }
        paths.push(path.to_vec());
        *missing -= 1;
        if *missing == 0 {
            self.missing.remove(&ino);
        }
    }

    fn enqueue(&mut self, ino: InodeNo, path: Vec<u8>) {
        if self.seen.len() < DIRECTORIES_MAX && self.pending_bytes < PENDING_BYTES_MAX && self.seen.insert(ino) {
            self.pending_bytes += pending_bytes(&path);
            self.pending.push((ino, path));
        }
    }
}
