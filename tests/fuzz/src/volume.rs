//! Generates small volumes that hold each kind of metadata.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use block::device::BlockDevice;
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::{Caller, Capabilities, InodeFlags, SetXattr, Timestamp, WriteFlags};
use fs_core::types::env::Env;
use mkfs::options::{BlockSize, Identity, Options};
use test_kit::disk::ForkDisk;

pub const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
pub const FILE_MODE: u32 = 0o100_644;
const SIZE_BYTES: u64 = 24 << 20;
const NOW: Timestamp = Timestamp { sec: 1_700_000_000, nsec: 0 };
/// All permissions for owner, user 5, group, mask and others.
const ACL: &[u8] = &[
    2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255, 2, 0, 7, 0, 5, 0, 0, 0, 4, 0, 7, 0, 255, 255, 255, 255, 16, 0, 7, 0,
    255, 255, 255, 255, 32, 0, 7, 0, 255, 255, 255, 255,
];

struct FixedClock;

impl Env for FixedClock {
    fn now(&self) -> Timestamp {
        NOW
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

pub async fn mount(device: Arc<dyn BlockDevice>, read_only: bool) -> Result<Arc<Fs>, FsError> {
    let options = MountOptions { cache_bytes: 1 << 20, read_only, ..MountOptions::default() };
    Fs::mount(device, options, Arc::new(FixedClock)).await
}

/// A clean volume, and a later state of it with a dirty journal and an orphan.
pub async fn clean_and_crashed(block_size: BlockSize) -> Result<[ForkDisk; 2], FsError> {
    let disk = Arc::new(ForkDisk::new(SIZE_BYTES));
    let options = Options { block_size, journals: Some(1), ..Options::default() };
    let plan = mkfs::plan::Plan::new(SIZE_BYTES, &disk.geometry(), &options).unwrap();
    let identity = Identity { uuid: uuid::Uuid::from_u128(1), created: NOW, seed: 1 };
    mkfs::format(&*disk, &plan, &identity, false, &|_| ()).await.unwrap();
    let fs = mount(disk.clone(), false).await?;
    populate(&fs, block_size.bytes()).await?;
    fs.unmount().await?;
    let clean = disk.fork();

    let fs = mount(disk.clone(), false).await?;
    let orphan = fs.mknod(fs.root(), b"orphan", FILE_MODE, (0, 0), ROOT).await?.ino;
    fs.set_flags(orphan, InodeFlags::JOURNALED, InodeFlags::JOURNALED, ROOT, Capabilities::ALL).await?;
    fs.write(orphan, 0, vec![1; block_size.bytes()], WriteFlags::default(), ROOT).await?;
    fs.unlink(fs.root(), b"orphan").await?;
    fs.sync().await?;
    Ok([clean, disk.fork()])
}

async fn populate(fs: &Fs, block_bytes: usize) -> Result<(), FsError> {
    let dir = fs.mkdir(fs.root(), b"hashed", 0o755, ROOT).await?.ino;
    fs.setxattr(dir, b"system.posix_acl_default", ACL, &SetXattr::default(), ROOT).await?;
    let link = fs.symlink(dir, b"symlink", b"target", ROOT).await?.ino;
    for number in 0..block_bytes / 200 + 1 {
        fs.link(link, dir, format!("{number:0200}").as_bytes(), ROOT).await?;
    }
    for (name, offset, attributes) in [("stuffed", 0, 1), ("flat", 9000, 3), ("tall", 1 << 31, 0)] {
        let file = fs.mknod(fs.root(), name.as_bytes(), FILE_MODE, (0, 0), ROOT).await?.ino;
        fs.write(file, offset, vec![1; 100], WriteFlags::default(), ROOT).await?;
        for (number, len) in [block_bytes / 2, block_bytes / 2, block_bytes].into_iter().enumerate().take(attributes) {
            fs.setxattr(file, format!("user.{number}").as_bytes(), &vec![2; len], &SetXattr::default(), ROOT).await?;
        }
    }
    Ok(())
}
