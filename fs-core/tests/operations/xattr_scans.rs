//! Tests the prefetch of ACLs and extended attributes: the device reads of scans, a peer's changes, and corrupt
//! pointers.

use std::mem::offset_of;
use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::{Dinode, RawDinode};
use fs_core::fs::Fs;
use fs_core::glock::service::Name;
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::{DirEntry, SetAttr, SetXattr};
use fs_core::volume::atime::Atime;

use super::acls::acl;
use super::corruption::corrupt;
use super::requests::{children, create, reads, remount};
use crate::common::{ACCESS, DEFAULT, ForkDisk, ROOT, mount, names, pattern, volume_of_groups};

const FILES: usize = 1000;
/// Sizes of values that give one block of records, an indirect block with two, and a value with its own blocks.
const ONE_BLOCK: &[usize] = &[60];
const INDIRECT: &[usize] = &[3000, 3000];
const LONG_VALUE: &[usize] = &[6000];

fn name(index: usize) -> Vec<u8> {
    format!("user.{index}").into_bytes()
}

fn value(ino: InodeNo, index: usize, size: usize) -> Vec<u8> {
    pattern(ino.get() * 8 + index as u64, size)
}

async fn set_values(fs: &Fs, ino: InodeNo, sizes: &[usize]) {
    for (index, size) in sizes.iter().enumerate() {
        fs.setxattr(ino, &name(index), &value(ino, index, *size), &SetXattr::default(), ROOT).await.unwrap();
    }
}

async fn check_values(fs: &Fs, files: &[InodeNo], sizes: &[usize]) {
    for ino in files {
        for (index, size) in sizes.iter().enumerate() {
            assert!(fs.getxattr(*ino, &name(index)).await.unwrap() == value(*ino, index, *size), "inode {ino}");
        }
    }
}

/// A mount of a new volume whose root directory has `count` files, each with values of `sizes`.
async fn populate(count: usize, sizes: &[usize]) -> (Arc<Fs>, Arc<ForkDisk>) {
    let disk = volume_of_groups(4).await;
    let fs = mount(disk.clone(), 256 << 20, false).await.unwrap();
    for number in 0..count {
        set_values(&fs, create(&fs, number, &[1; 5000]).await, sizes).await;
    }
    (fs, disk)
}

fn eattr(disk: &ForkDisk, ino: InodeNo) -> BlockAddr {
    Dinode::parse(ino, &disk.block(ino.get(), BlockSize::MAX), BlockSize::MAX).unwrap().eattr.unwrap()
}

#[tokio::test]
async fn scan_reads_attributes_in_bulk_and_only_if_it_needs_them() {
    for sizes in [ONE_BLOCK, INDIRECT, LONG_VALUE] {
        let (fs, disk) = populate(FILES, sizes).await;
        let (fs, ..) = remount(fs, disk).await;
        let mut files = Vec::new();
        let stat = async {
            let mut entries = Vec::new();
            let mut note = |entry: &DirEntry| {
                entries.push(entry.clone());
                true
            };
            fs.readdir(fs.root(), 0, Atime::Update, &mut note).await.unwrap();
            for entry in entries.iter().filter(|entry| !entry.is_special()) {
                files.push(fs.lookup(fs.root(), &entry.name).await.unwrap().ino);
            }
        };
        let (_, stat_bytes) = reads(&fs, stat).await;
        let (first, _) = reads(&fs, check_values(&fs, &files[..1], sizes)).await;
        let (others, _) = reads(&fs, check_values(&fs, &files, sizes)).await;
        assert!(files.len() == FILES && first < 6 && others < FILES / 10, "{sizes:?}: {first} and {others} reads");
        assert!(stat_bytes < FILES * 5000, "{sizes:?}: stat has read {stat_bytes} bytes");
    }
}

/// As after `setfacl -R`, the attribute blocks lie in readdir order, which is not that of the dinodes.
#[tokio::test]
async fn attributes_that_were_added_later_are_read_in_bulk_on_a_single_node() {
    let (fs, disk) = populate(4 * FILES, &[]).await;
    for ino in children(&fs, fs.root()).await {
        set_values(&fs, ino, ONE_BLOCK).await;
    }
    fs.unmount().await.unwrap();
    let fs = mount(disk, 256 << 20, false).await.unwrap();
    let files = children(&fs, fs.root()).await;
    let list = async {
        for ino in files {
            assert_eq!(names(&fs, ino, ROOT).await, [name(0)]);
        }
    };
    let (requests, _) = reads(&fs, list).await;
    assert!(requests < FILES / 10, "{requests} reads");
}

#[tokio::test]
async fn changes_of_all_files_read_their_acls_in_bulk() {
    let team = acl(&[(1, 7, u32::MAX), (4, 5, u32::MAX), (8, 7, 100), (16, 7, u32::MAX), (32, 0, u32::MAX)]);
    let (fs, disk) = populate(0, &[]).await;
    fs.setxattr(fs.root(), DEFAULT, &team, &SetXattr::default(), ROOT).await.unwrap();
    for number in 0..FILES {
        create(&fs, number, &[1; 5000]).await;
    }
    fs.unmount().await.unwrap();
    for change in ["chmod", "chown", "setfacl", "setfacl -b", "rm"] {
        let fs = mount(Arc::new(disk.fork()), 256 << 20, false).await.unwrap();
        let files = children(&fs, fs.root()).await;
        let change_all = async {
            for ino in files {
                let set = async |change| _ = fs.setattr(ino, &change, ROOT).await.unwrap();
                match change {
                    "chmod" => set(SetAttr { permissions: Some(0o600), ..SetAttr::default() }).await,
                    "chown" => set(SetAttr { uid: Some(7), ..SetAttr::default() }).await,
                    "setfacl" => fs.setxattr(ino, ACCESS, &team, &SetXattr::default(), ROOT).await.unwrap(),
                    "setfacl -b" => fs.removexattr(ino, ACCESS).await.unwrap(),
                    _ => fs.forget(ino, 1),
                }
            }
            if change == "rm" {
                for number in 0..FILES {
                    fs.unlink(fs.root(), number.to_string().as_bytes()).await.unwrap();
                }
                fs.unmount().await.unwrap();
            }
        };
        let (requests, bytes) = reads(&fs, change_all).await;
        assert!(requests < FILES / 10 && bytes >= FILES * 4096, "{change}: {requests} reads of {bytes} bytes");
    }
}

#[tokio::test]
async fn prefetched_attribute_hides_no_change_of_a_peer() {
    let (fs, disk) = populate(50, ONE_BLOCK).await;
    let (fs, disk, peers) = remount(fs, disk).await;
    let files = children(&fs, fs.root()).await;
    let write_as_peer = |ino| {
        let old = value(ino, 0, ONE_BLOCK[0]);
        corrupt(&disk, eattr(&disk, ino), |block| {
            let at = block.windows(old.len()).position(|bytes| bytes == old).unwrap();
            block[at..][..old.len()].fill(b'p');
        });
    };
    // The peer takes one glock before the prefetch, and one after it.
    let [first, early, late, unchanged, ..] = files[..] else { panic!("too few files") };
    peers.take(Name::inode(early)).await;
    check_values(&fs, &[first], ONE_BLOCK).await;
    assert_eq!(reads(&fs, check_values(&fs, &[late, unchanged], ONE_BLOCK)).await.0, 0);
    peers.take(Name::inode(late)).await;
    for ino in [early, late] {
        write_as_peer(ino);
        assert_eq!(fs.getxattr(ino, &name(0)).await.unwrap(), [b'p'; ONE_BLOCK[0]]);
    }
}

#[tokio::test]
async fn corrupt_attribute_pointer_fails_only_its_own_inode() {
    for sizes in [ONE_BLOCK, INDIRECT, LONG_VALUE] {
        let (fs, disk) = populate(50, sizes).await;
        let files = children(&fs, fs.root()).await;
        fs.unmount().await.unwrap();
        let (consistent, corrupted) = files.split_at(45);
        let targets = [1, u64::MAX, disk.size_bytes() / 4096 - 1, files[0].get(), corrupted[4].get()];
        for (ino, target) in corrupted.iter().zip(targets) {
            let at = offset_of!(RawDinode, eattr);
            corrupt(&disk, ino.addr(), |block| block[at..at + 8].copy_from_slice(&target.to_be_bytes()));
        }
        for ino in corrupted {
            let fs = mount(Arc::new(disk.fork()), 256 << 20, false).await.unwrap();
            children(&fs, fs.root()).await;
            check_values(&fs, consistent, sizes).await;
            assert!(fs.withdrawn().is_none());
            assert!(matches!(fs.getxattr(*ino, &name(0)).await, Err(FsError::Corrupt { .. })));
        }
    }
}
