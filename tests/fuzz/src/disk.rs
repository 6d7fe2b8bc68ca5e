//! A corrupt volume is checked, saved as a metadata image, or mounted, read, changed and emptied.

use std::sync::{Arc, LazyLock};

use block::device::BlockDevice;
use fs_core::check::report::Watch;
use fs_core::check::rule::Finding;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::rgrp;
use fs_core::fs::Fs;
use fs_core::types::attr::{
    Allocation, Attr, DirEntry, FileKind, RenameMode, SeekTarget, SetAttr, SetXattr, WriteFlags,
};
use fs_core::volume::atime::Atime;
use test_kit::disk::ForkDisk;

use crate::common::block_on;
use crate::edits::{self, Blocks};
use crate::volume::{self, FILE_MODE, ROOT};

pub const TARGET: crate::Target = crate::Target { seeds: edits::seeds, run };

/// A corrupt tree can have cycles.
const ENTRIES_MAX: usize = 60;
const LOG_HASH: std::ops::Range<usize> = 44..48;

static BASES: LazyLock<Vec<(Blocks, ForkDisk)>> = LazyLock::new(|| {
    let of_size = |size| block_on(volume::clean_and_crashed(size)).unwrap().map(|disk| (metadata(&disk, size), disk));
    [1024, 4096].into_iter().filter_map(BlockSize::new).flat_map(of_size).collect()
});

fn kind(block: &[u8]) -> Option<BlockKind> {
    meta::header(block).map(|header| BlockKind(header.kind.get()))
}

/// The blocks in use. Of a run of log headers, quota changes or indirect blocks, only the first two.
fn metadata(disk: &ForkDisk, size: BlockSize) -> Blocks {
    let all = (0..disk.blocks(size)).map(|addr| (addr * size.bytes_u64(), disk.block(addr, size)));
    let zeroes = vec![0; size.bytes()];
    let used: Blocks = all.filter(|(_, block)| *block != zeroes).collect();
    let is_repeated =
        |kind| matches!(kind, Some(BlockKind::LOG_HEADER | BlockKind::QUOTA_CHANGE | BlockKind::INDIRECT));
    let runs = used.chunk_by(|(_, one), (_, next)| kind(one) == kind(next) && is_repeated(kind(one)));
    runs.flat_map(|run| run.iter().take(2).cloned()).collect()
}

/// Corrects the checksums that are not CRC-32C.
fn reseal(block: &mut [u8]) {
    match kind(block) {
        Some(BlockKind::RGRP) => rgrp::set_crc(block),
        Some(BlockKind::LOG_HEADER) => {
            block[LOG_HASH].fill(0);
            let hash = crc32fast::hash(&block[..LOG_HASH.end]);
            block[LOG_HASH].copy_from_slice(&hash.to_be_bytes());
        }
        _ => {}
    }
}

fn run(input: &[u8]) {
    let [base, mode, edits @ ..] = input else { return };
    let (blocks, disk) = &BASES[usize::from(*base) % BASES.len()];
    let disk = Arc::new(disk.fork());
    for (offset, mut block) in edits::apply(blocks, edits) {
        reseal(&mut block);
        disk.poke(offset, &block);
    }
    match mode {
        // These read the whole journal, so they get few of the inputs.
        100 => drop(block_on(inspect::image::save(disk, std::io::sink(), false))),
        101..120 => drop(block_on(fs_core::check::check(disk, Default::default(), &FindingFormatter))),
        120..130 => block_on(read_cluster_area(disk)),
        _ => drop(expect_no_device_error(block_on(use_volume(disk, mode % 8 == 1)))),
    }
}

struct FindingFormatter;

impl Watch for FindingFormatter {
    fn finding(&self, finding: &Finding) {
        assert!(!finding.rule.to_string().is_empty());
    }
}

async fn read_cluster_area(device: Arc<dyn BlockDevice>) {
    if let Ok(area) = inspect::cluster_area::find(&device).await {
        area.survey().await.unwrap();
        area.policy().await.unwrap();
        area.roster().await.unwrap();
    }
}

/// Panics on a device error. The disk fails only a request beyond its end, which no corruption may cause.
#[track_caller]
fn expect_no_device_error<T>(result: Result<T, FsError>) -> Option<T> {
    if let Err(error @ FsError::Device(_)) = &result {
        panic!("{error:?}");
    }
    result.ok()
}

async fn use_volume(device: Arc<dyn BlockDevice>, read_only: bool) -> Result<(), FsError> {
    let fs = volume::mount(device, read_only).await?;
    expect_no_device_error(fs.statfs().await);
    let (mut dirs, mut entries) = (vec![fs.root()], Vec::new());
    while let Some(dir) = dirs.pop().filter(|_| entries.len() < ENTRIES_MAX) {
        let mut names = Vec::new();
        let mut emit = |entry: &DirEntry| {
            names.push(entry.name.clone());
            names.len() < ENTRIES_MAX
        };
        expect_no_device_error(fs.readdir(dir, 0, Atime::Update, &mut emit).await);
        for name in names.into_iter().filter(|name| name != b"." && name != b"..") {
            let Some(attr) = expect_no_device_error(fs.lookup(dir, &name).await) else { continue };
            if entries.iter().all(|(_, _, ino)| *ino != attr.ino) {
                use_inode(&fs, attr).await;
            }
            dirs.extend((attr.kind == FileKind::Directory).then_some(attr.ino));
            entries.push((dir, name, attr.ino));
        }
    }
    for (dir, name, ino) in entries.into_iter().rev() {
        if expect_no_device_error(fs.unlink(dir, &name).await).is_none() {
            expect_no_device_error(fs.rmdir(dir, &name).await);
        }
        fs.forget(ino, 1);
    }
    fs.unmount().await
}

async fn use_inode(fs: &Fs, Attr { ino, kind, size_bytes, .. }: Attr) {
    let names = expect_no_device_error(fs.listxattr(ino, ROOT).await).unwrap_or_default();
    for name in names.split(|byte| *byte == 0) {
        expect_no_device_error(fs.getxattr(ino, name).await);
    }
    expect_no_device_error(fs.setxattr(ino, b"user.1", b"value", &SetXattr::default(), ROOT).await);
    match kind {
        FileKind::Directory => {
            expect_no_device_error(fs.mknod(ino, b"new", FILE_MODE, (0, 0), ROOT).await);
            expect_no_device_error(fs.rename(ino, b"new", ino, b"symlink", RenameMode::Exchange, ROOT).await);
        }
        FileKind::Regular => {
            expect_no_device_error(fs.read(ino, size_bytes.saturating_sub(5000), 8192).await);
            expect_no_device_error(fs.seek(ino, 0, SeekTarget::Data).await);
            expect_no_device_error(fs.write(ino, size_bytes, vec![3; 5000], WriteFlags::default(), ROOT).await);
            expect_no_device_error(fs.fallocate(ino, 50, size_bytes, Allocation::Punch, ROOT, &|| true).await);
            expect_no_device_error(
                fs.setattr(ino, &SetAttr { size_bytes: Some(10), ..SetAttr::default() }, ROOT).await,
            );
        }
        _ => drop(expect_no_device_error(fs.readlink(ino).await)),
    }
}
