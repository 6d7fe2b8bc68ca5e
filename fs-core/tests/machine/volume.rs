//! Formats small volumes for the simulation, and runs `fsck.gfs2` on them.

use block::device::{BlockDevice, Durability, IoBuf};
use fs_core::format::block_size::BlockSize;
use fs_core::format::log::{self, NewHeader, StatfsDelta, Writer, flags};
use fs_core::format::meta::{self, BlockKind};
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::Timestamp;

use super::disk::{Disk, Image};

const MIB: u64 = 1 << 20;
/// The smallest journal (8 MiB), and a little more than that for files.
const SIZE_BYTES: u64 = 20 * MIB;

/// Formats a volume with one journal, using the `mkfs` crate, on a disk full of filler bytes. The log continues
/// `before_end` blocks before the end of the journal, of which only the first `journal_blocks` are used.
pub(crate) async fn make(block_bytes: u32, seed: u64, before_end: u64, journal_blocks: Option<u32>) -> Image {
    let disk = format(SIZE_BYTES, 1, block_bytes, seed).await;
    rotate(&disk, BlockSize::new(block_bytes).unwrap(), before_end, journal_blocks).await;
    disk.image()
}

/// Formats a volume with `journals` journals and space for more.
pub(crate) async fn with_journals(journals: u32) -> Image {
    format((u64::from(journals) + 4) * 8 * MIB, journals, 4096, 1).await.image()
}

async fn format(size_bytes: u64, journals: u32, block_bytes: u32, seed: u64) -> Disk {
    let disk = Disk::plain(Image::new(size_bytes));
    let options = mkfs::options::Options {
        block_size: BlockSize::new(block_bytes).unwrap(),
        journals: Some(journals),
        journal_bytes: Some(8 * MIB),
        ..Default::default()
    };
    let plan = mkfs::plan::Plan::new(size_bytes, &disk.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity {
        uuid: uuid::Uuid::from_u64_pair(seed, seed),
        created: Timestamp { sec: 1_600_000_000, nsec: 0 },
        seed,
    };
    mkfs::format(&disk, &plan, &identity, false, &|_| ()).await.unwrap();
    disk
}

/// Formats a volume with `mkfs.gfs2`, which writes no lunfs checksums.
pub(crate) fn make_by_gfs2(block_bytes: u32) -> Image {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image");
    std::fs::File::create(&path).unwrap().set_len(SIZE_BYTES).unwrap();
    let made = crate::common::mkfs_gfs2()
        .args(["-O", "-q", "-K", "-p", "lock_nolock", "-j", "1", "-J", "8", "-b", &block_bytes.to_string()])
        .arg(&path)
        .output()
        .expect("mkfs.gfs2 (package gfs2-utils) is needed");
    assert!(made.status.success(), "{made:?}");
    let mut image = Image::new(SIZE_BYTES);
    image.write(0, &std::fs::read(&path).unwrap());
    image
}

/// Rewrites the headers of a new journal so that the log appears to have wrapped, with its head `before_end` blocks
/// before the end.
async fn rotate(disk: &Disk, size: BlockSize, before_end: u64, journal_blocks: Option<u32>) {
    let image = disk.image();
    let mut journal = Vec::new();
    let mut block = vec![0; size.bytes()];
    for addr in 0..image.size_bytes() >> size.shift() {
        image.read(addr << size.shift(), &mut block);
        if meta::header(&block).is_some_and(|header| header.kind.get() == BlockKind::LOG_HEADER.0) {
            journal.push(BlockAddr(addr));
        }
    }
    journal.truncate(journal_blocks.map_or(usize::MAX, |blocks| blocks as usize));
    let blocks = journal.len() as u64;
    let head = blocks - 1 - before_end % blocks;
    for (position, addr) in (0..).zip(&journal) {
        let header = NewHeader {
            writer: Writer::SINGLE_NODE,
            jid: 0,
            sequence: if position <= head { 2 * blocks + position } else { blocks + position },
            flags: flags::UNMOUNT,
            tail: 0,
            blkno: position as u32,
            addr: addr.0,
            time: Timestamp { sec: 1, nsec: 0 },
            jinode: 0,
            statfs_addr: 0,
            quota_addr: 0,
            local: StatfsDelta::default(),
        };
        let mut block = IoBuf::zeroed(size.bytes());
        log::write_header(&mut block, &header, true);
        disk.write(addr.0 << size.shift(), block, Durability::Cached).await.unwrap();
    }
}

/// The output of `fsck.gfs2 -n` if it rejects the image; `None` if the image is clean.
pub(crate) fn fsck(image: &Image) -> Option<String> {
    let memory = std::path::Path::new("/dev/shm");
    let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
    let path = dir.path().join("image");
    image.save(&path);
    let out = std::process::Command::new("fsck.gfs2").arg("-n").arg(&path).output().unwrap();
    let clean = out.status.success() && out.stderr.is_empty();
    let text = [out.stdout, out.stderr].concat();
    (!clean).then(|| String::from_utf8_lossy(&text).into_owned())
}

/// Whether `fsck.gfs2` is installed.
pub(crate) fn has_fsck() -> bool {
    std::process::Command::new("fsck.gfs2").arg("-V").output().is_ok()
}
