//! Tests directory quotas: the usage equals the blocks of the tree, even if other operations run during a count or a
//! crash interrupts it.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use fs_core::check::rule::Rule;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota::{QuotaId, QuotaMode, SetQuota, request_recount};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, Attr, FileKind, RenameMode, SetAttr, WriteFlags};
use fs_core::volume::atime::Atime;

use crate::common::checker::{errors_with_quotas, findings};
use crate::common::{ForkDisk, Maker, ROOT, Rng, TickingEnv, assert_fsck_clean, new_volume, run};

async fn mount(disk: &Arc<ForkDisk>, quota: QuotaMode) -> Arc<Fs> {
    Fs::mount(disk.clone(), MountOptions { quota, ..MountOptions::default() }, Arc::new(TickingEnv::default()))
        .await
        .unwrap()
}

async fn new(block_bytes: u32, quota: QuotaMode) -> (Arc<ForkDisk>, Arc<Fs>, InodeNo) {
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::new(block_bytes).unwrap()).await);
    let fs = mount(&disk, quota).await;
    let top = mkdir(&fs, fs.root(), "top").await;
    (disk, fs, top)
}

async fn mkdir(fs: &Fs, parent: InodeNo, name: &str) -> InodeNo {
    fs.mkdir(parent, name.as_bytes(), 0o755, ROOT).await.unwrap().ino
}

async fn create(fs: &Fs, parent: InodeNo, name: &str) -> Result<InodeNo, FsError> {
    Ok(fs.mknod(parent, name.as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino)
}

async fn limit(fs: &Fs, dir: InodeNo, blocks: u64) -> Result<(), FsError> {
    fs.set_directory_quota(dir, &SetQuota { limit_blocks: Some(blocks), ..SetQuota::default() }).await
}

async fn used(fs: &Fs, dir: InodeNo) -> u64 {
    let quota = fs.directory_quota(dir).await.unwrap().unwrap();
    assert!(quota.is_counted);
    quota.account.used_blocks
}

/// The blocks of each inode of a tree.
async fn du(fs: &Fs, top: InodeNo) -> BTreeMap<InodeNo, u64> {
    let (mut found, mut stack) = (BTreeMap::new(), vec![fs.getattr(top).await.unwrap()]);
    while let Some(attr) = stack.pop() {
        found.insert(attr.ino, attr.sectors * 512 / u64::from(attr.block_size_bytes));
        if attr.kind == FileKind::Directory {
            let mut push = |entry: &fs_core::types::attr::DirEntry, attr: &Attr, _| {
                stack.extend((!entry.is_special()).then_some(*attr));
                true
            };
            fs.readdirplus(attr.ino, 0, Atime::Update, &mut push).await.unwrap();
        }
    }
    found
}

async fn assert_consistent(fs: &Fs, disk: &Arc<ForkDisk>) {
    fs.unmount().await.unwrap();
    let found = findings(disk.clone()).await.1;
    assert!(!found.iter().any(|it| matches!(it.rule, Rule::QuotaUsage { .. })), "{found:?}");
}

#[test]
fn the_limit_is_exact_and_applies_to_root_in_every_mode() {
    run(async {
        for (block_bytes, mode) in [(4096, QuotaMode::Off), (512, QuotaMode::Account), (1024, QuotaMode::On)] {
            let (disk, fs, top) = new(block_bytes, mode).await;
            limit(&fs, top, 30).await.unwrap();
            let file = create(&fs, mkdir(&fs, top, "sub").await, "file").await.unwrap();
            let refused =
                fs.fallocate(file, 0, 1 << 20, Allocation::Allocate { keep_size: false }, ROOT, &|| true).await;
            assert!(matches!(refused, Err(FsError::QuotaExceeded { .. })));
            assert_eq!(used(&fs, top).await, 3);
            let write = || fs.write(file, 0, vec![1; 32 * block_bytes as usize], WriteFlags::default(), ROOT);
            assert_eq!(write().await.unwrap(), 27 * block_bytes);
            assert!(matches!(create(&fs, top, "more").await, Err(FsError::QuotaExceeded { .. })));

            // A file outside cannot charge the account through its group.
            let id = fs.directory_account(file).await.unwrap().unwrap().id;
            let outside = create(&fs, fs.root(), "outside").await.unwrap();
            fs.setattr(outside, &SetAttr { gid: Some(id.id), ..SetAttr::default() }, ROOT).await.unwrap();
            assert_eq!(used(&fs, top).await, 30);
            assert_eq!(fs.quota_next(QuotaId::group(1)).await.unwrap(), None);

            limit(&fs, top, 40).await.unwrap();
            assert_eq!(write().await.unwrap(), 32 * block_bytes);
            assert_consistent(&fs, &disk).await;
            assert!(mode == QuotaMode::Off || errors_with_quotas(disk.clone()).await.is_empty());
            assert_fsck_clean(&disk, "a directory quota");
        }
    });
}

#[test]
fn nothing_enters_or_leaves_a_quota_uncharged() {
    run(async {
        let (disk, fs, top) = new(4096, QuotaMode::Off).await;
        let (root, other) = (fs.root(), mkdir(&fs, fs.root(), "other").await);
        let (outside, unnamed) = (create(&fs, root, "out").await.unwrap(), fs.tmpfile(top, 0o600, ROOT).await.unwrap());
        limit(&fs, top, 100).await.unwrap();
        let sub = mkdir(&fs, top, "sub").await;
        let rename = async |from, name: &str, to| {
            fs.rename(from, name.as_bytes(), to, name.as_bytes(), RenameMode::Replace, ROOT).await
        };
        assert_matches!(rename(root, "out", sub).await, Err(FsError::CrossesQuota));
        assert_matches!(rename(top, "sub", other).await, Err(FsError::CrossesQuota));
        assert_matches!(fs.link(outside, sub, b"link", ROOT).await, Err(FsError::CrossesQuota));
        fs.link(unnamed.ino, sub, b"named", ROOT).await.unwrap();
        fs.link(fs.tmpfile(sub, 0o600, ROOT).await.unwrap().ino, other, b"leaves", ROOT).await.unwrap();
        rename(sub, "named", top).await.unwrap();
        rename(root, "top", other).await.unwrap();
        assert_eq!(used(&fs, top).await, 3);
        assert_eq!(fs.next_directory_quota(0).await.unwrap().unwrap().1, b"/other/top");
        for dir in [root, other, sub] {
            assert!(matches!(limit(&fs, dir, 100).await, Err(FsError::Invalid(_))));
        }
        assert!(matches!(limit(&fs, outside, 100).await, Err(FsError::NotDirectory)));

        limit(&fs, top, 0).await.unwrap();
        assert!(fs.next_directory_quota(0).await.unwrap().is_none());
        fs.link(outside, sub, b"link", ROOT).await.unwrap();
        assert_consistent(&fs, &disk).await;
    });
}

#[test]
fn the_first_quota_finds_space_that_was_just_freed() {
    run(async {
        let (_disk, fs, top) = new(4096, QuotaMode::Off).await;
        let file = create(&fs, fs.root(), "fill").await.unwrap();
        let mut size = 0;
        while let Ok(len) = fs.write(file, size, vec![1; 1 << 20], WriteFlags::default(), ROOT).await {
            size += u64::from(len);
        }
        fs.sync().await.unwrap();
        fs.setattr(file, &SetAttr { size_bytes: Some(size - (1 << 20)), ..SetAttr::default() }, ROOT).await.unwrap();
        limit(&fs, top, 100).await.unwrap();
    });
}

/// Makes random changes to a tree, none of which frees an inode.
struct Tree {
    rng: Rng,
    directories: Vec<InodeNo>,
    names: Vec<(InodeNo, String, InodeNo)>,
}

impl Tree {
    async fn change(&mut self, fs: &Fs) {
        let (dir, name) = (*self.rng.pick(&self.directories), self.rng.next_u64().to_string());
        let choice = self.rng.below(if self.names.len() < 40 { 3 } else { 12 });
        if choice < 3 {
            let ino = if choice == 0 { mkdir(fs, dir, &name).await } else { create(fs, dir, &name).await.unwrap() };
            self.directories.extend((choice == 0).then_some(ino));
            return self.names.push((dir, name, ino));
        }
        let index = self.rng.below(self.names.len() as u64) as usize;
        let (old_dir, old_name, ino) = self.names[index].clone();
        let is_file = !self.directories.contains(&ino);
        if choice == 3 && is_file {
            fs.write(ino, self.rng.below(1 << 20), vec![1; 3000], WriteFlags::default(), ROOT).await.unwrap();
        } else if choice == 4 && is_file {
            match fs.link(ino, dir, name.as_bytes(), ROOT).await {
                Ok(_) => self.names.push((dir, name, ino)),
                Err(error) => assert_matches!(error, FsError::CrossesQuota),
            }
        } else {
            match fs.rename(old_dir, old_name.as_bytes(), dir, name.as_bytes(), RenameMode::Replace, ROOT).await {
                Ok(()) => self.names[index] = (dir, name, ino),
                Err(error) => assert!(!is_file && matches!(error, FsError::CrossesQuota | FsError::Invalid(_))),
            }
        }
    }
}

#[test]
fn count_is_exact_with_concurrent_renames_and_after_a_crash() {
    run(async {
        let mut resumed = 0;
        for seed in 1..=20 {
            let (disk, fs, top) = new(1024, QuotaMode::Off).await;
            let mut tree = Tree { rng: Rng::from_state(seed), directories: vec![top], names: Vec::new() };
            for _ in 0..100 {
                tree.change(&fs).await;
            }
            // The walk yields once in each directory.
            let change = async {
                let mut crashed = None;
                for step in 0..200 {
                    tree.change(&fs).await;
                    if step == seed {
                        fs.sync().await.unwrap();
                        crashed = Some(Arc::new(disk.fork()));
                    }
                }
                crashed.unwrap()
            };
            let (set, crashed) = futures_util::future::join(limit(&fs, top, 1 << 20), change).await;
            set.unwrap();
            assert_eq!(used(&fs, top).await, du(&fs, top).await.values().sum::<u64>(), "seed {seed}");
            assert_consistent(&fs, &disk).await;

            if seed % 2 == 0 {
                request_recount(&*crashed).await.unwrap();
            }
            let fs = mount(&crashed, QuotaMode::Off).await;
            resumed += seed % 2 * u64::from(!fs.directory_quota(top).await.unwrap().unwrap().is_counted);
            fs.count_directory_quotas().await.unwrap();
            assert_eq!(used(&fs, top).await, du(&fs, top).await.values().sum::<u64>(), "seed {seed}, crashed");
            let id = fs.directory_account(top).await.unwrap().unwrap().id;
            limit(&fs, top, 0).await.unwrap();
            assert_eq!(fs.quota(id).await.unwrap().used_blocks, 0, "seed {seed}, removed");
            assert_consistent(&fs, &crashed).await;
        }
        assert!(resumed > 0, "no crash interrupted a count");
    });
}

#[test]
fn a_second_quota_cannot_take_a_linked_file_from_the_first() {
    run(async {
        let (disk, fs, top) = new(4096, QuotaMode::Off).await;
        let (other, file) = (mkdir(&fs, fs.root(), "other").await, create(&fs, top, "file").await.unwrap());
        fs.link(file, other, b"link", ROOT).await.unwrap();
        limit(&fs, top, 30).await.unwrap();
        assert!(limit(&fs, other, 1000).await.unwrap_err().to_string().contains("hard links"));
        assert!(fs.directory_quota(other).await.unwrap().is_none());
        assert_eq!(used(&fs, top).await, 2);

        fs.unlink(top, b"file").await.unwrap();
        limit(&fs, other, 1000).await.unwrap();
        assert_eq!((used(&fs, top).await, used(&fs, other).await), (1, 2));
        assert_consistent(&fs, &disk).await;
    });
}
