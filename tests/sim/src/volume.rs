//! The volume at the start of a run, and its check at the end.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::device::BlockDevice;
use cluster::area::{Area, Seal};
use cluster::times::Lease;
use fs_core::check::report::Watch;
use fs_core::check::rule::{Finding, Rule, Severity};
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota::SetQuota;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, Timestamp, WriteFlags};
use fs_core::types::env::Env;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use test_kit::disk::ForkDisk;

const VOLUME_BYTES: u64 = 128 << 20;

pub(super) const DIRECTORIES: [&[u8]; 2] = [b"d0", b"d1"];
pub(super) const FILES: [&[u8]; 2] = [b"f0", b"f1"];
/// A file that is only accessed through a shared mapping.
pub(super) const MAPPED: &[u8] = b"mapped";
pub(super) const MAPPED_BYTES: usize = 8192;
/// A file to which programs only append.
pub(super) const LOG: &[u8] = b"log";
/// A file for direct I/O, and its blocks that are used.
pub(super) const IMAGE: &[u8] = b"image";
pub(super) const IMAGE_OFFSETS: [u64; 5] = [0, 4096, 8192, 12_288, 3 << 20];

/// Formats the volumes, once per process. Call it before enabling a mutant.
pub fn prepare() {
    template(false);
    template(true);
}

pub(super) fn template(has_small_blocks: bool) -> &'static ForkDisk {
    static TEMPLATES: [OnceLock<ForkDisk>; 2] = [const { OnceLock::new() }; 2];
    TEMPLATES[usize::from(has_small_blocks)].get_or_init(|| pollster::block_on(format(has_small_blocks, populate)))
}

struct Stopped;

impl Env for Stopped {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_600_000_000, nsec: 0 }
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

pub(super) async fn format(has_small_blocks: bool, populate: impl AsyncFnOnce(&Fs)) -> ForkDisk {
    let disk = Arc::new(ForkDisk::new(VOLUME_BYTES));
    let device = || -> Arc<dyn BlockDevice> { Arc::<ForkDisk>::clone(&disk) };
    let options = mkfs::options::Options {
        block_size: mkfs::options::BlockSize::new(if has_small_blocks { 1024 } else { 4096 }).unwrap(),
        // A journal stays taken until its node is recovered.
        journals: Some(7),
        journal_bytes: Some(mkfs::options::JOURNAL_BYTES_MIN),
        rgrp_bytes: Some(mkfs::options::RGRP_BYTES_MIN),
        ..Default::default()
    };
    let plan = mkfs::plan::Plan::new(VOLUME_BYTES, &disk.geometry(), &options).unwrap();
    let created = Stopped.now();
    let identity = mkfs::options::Identity { uuid: uuid::Uuid::from_bytes([7; 16]), created, seed: 1 };
    mkfs::format(&*disk, &plan, &identity, false, &|_| ()).await.unwrap();
    Area::create(device(), Seal { cluster: [7; 16], key: [9; 32] }, Lease::MIN, &[]).await.unwrap();

    let fs = Fs::mount(device(), MountOptions::default(), Arc::new(Stopped)).await.unwrap();
    populate(&fs).await;
    fs.unmount().await.unwrap();
    disk.fork()
}

/// The directory of the workload.
pub(super) async fn top(fs: &Fs) -> Result<InodeNo, FsError> {
    Ok(if has_quota(fs) { fs.lookup(fs.root(), b"quota").await?.ino } else { fs.root() })
}

fn has_quota(fs: &Fs) -> bool {
    fs.block_size_bytes() < 4096
}

async fn populate(fs: &Fs) {
    let root = Caller::default();
    if has_quota(fs) {
        let dir = fs.mkdir(fs.root(), b"quota", 0o777, root).await.unwrap().ino;
        fs.set_directory_quota(dir, &SetQuota { limit_blocks: Some(1 << 20), ..SetQuota::default() }).await.unwrap();
    }
    let top = top(fs).await.unwrap();
    for name in DIRECTORIES {
        fs.mkdir(top, name, 0o777, root).await.unwrap();
    }
    for name in FILES {
        fs.mknod(top, name, 0o100_666, (0, 0), root).await.unwrap();
    }
    let image = fs.mknod(top, IMAGE, 0o100_666, (0, 0), root).await.unwrap().ino;
    for offset in IMAGE_OFFSETS {
        fs.write(image, offset, vec![0; 4096], WriteFlags::default(), root).await.unwrap();
    }
    let mapped = fs.mknod(top, MAPPED, 0o100_666, (0, 0), root).await.unwrap().ino;
    fs.write(mapped, 0, vec![0; MAPPED_BYTES], WriteFlags::default(), root).await.unwrap();
    fs.mknod(top, LOG, 0o100_666, (0, 0), root).await.unwrap();
}

#[derive(Default)]
struct FirstFinding(Mutex<Option<String>>);

impl Watch for FirstFinding {
    fn finding(&self, finding: &Finding) {
        // Notes are states that a crash may leave, such as orphans for the next mount to free.
        if finding.rule.severity() == Severity::Error || matches!(finding.rule, Rule::QuotaUsage { .. }) {
            self.0.lock().get_or_insert_with(|| format!("the volume is not clean: {finding:?}"));
        }
    }
}

pub(super) fn check(disk: ForkDisk) -> Result<(), String> {
    let first = FirstFinding::default();
    let report = pollster::block_on(fs_core::check::check(Arc::new(disk), Default::default(), &first));
    assert!(report.complete || first.0.lock().is_some(), "the check is incomplete");
    first.0.into_inner().map_or(Ok(()), Err)
}
