//! Images of consistent, dirty and corrupt volumes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use block::device::{BlockDevice, Durability, IoBuf};
use block::mem::MemDevice;
use fs_core::check::report::{Role, Watch};
use fs_core::check::rule::Finding;
use fs_core::check::{self, Options};
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::{Caller, Capabilities, InodeFlags, SetXattr, Timestamp, WriteFlags};
use node::linux::clock::Clock;
use test_kit::Rng;

use super::container::{Frame, ImageReader};
use super::{restore, save};

const SIZE_BYTES: u64 = 24 << 20;
const BLOCK_BYTES: usize = 1024;
const SECRET: &[u8] = b"SECRET!!";

type Device = Arc<dyn BlockDevice>;

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_time().build()
}

async fn mount(device: &Device) -> Arc<Fs> {
    Fs::mount(Arc::clone(device), MountOptions::default(), Arc::new(Clock)).await.unwrap()
}

/// Fills the new directory `name` with files that hold the secret in every place that can hold content.
async fn populate(fs: &Fs, name: &str) {
    let caller = Caller::default();
    let dir = fs.mkdir(fs.root(), name.as_bytes(), 0o755, caller).await.unwrap().ino;
    // Content that looks like a block which an image keeps whole.
    let mut nested = SECRET.repeat(BLOCK_BYTES / 4);
    meta::start(&mut nested, BlockKind::RGRP_BITMAP);
    let contents = [SECRET.repeat(2), SECRET.repeat(90), SECRET.repeat(20_000), nested];
    for (number, is_journaled) in (0..contents.len()).flat_map(|number| [(number, false), (number, true)]) {
        let name = format!("file {number} {is_journaled}");
        let file = fs.mknod(dir, name.as_bytes(), 0o100_644, (0, 0), caller).await.unwrap().ino;
        if is_journaled {
            fs.set_flags(file, InodeFlags::JOURNALED, InodeFlags::JOURNALED, caller, Capabilities::ALL).await.unwrap();
        }
        fs.write(file, 0, contents[number].clone(), WriteFlags::default(), caller).await.unwrap();
        for (name, count) in [("user.small", 4), ("user.removed", 30), ("trusted.large", 500), ("user.more", 100)] {
            fs.setxattr(file, name.as_bytes(), &SECRET.repeat(count), &SetXattr::default(), caller).await.unwrap();
        }
        fs.removexattr(file, b"user.removed").await.unwrap();
    }
    for number in 0..60 {
        let name = format!("a name that is long enough to fill several leaves {number}");
        fs.mknod(dir, name.as_bytes(), 0o100_644, (0, 0), caller).await.unwrap();
    }
    fs.symlink(dir, b"link", b"target", caller).await.unwrap();
}

async fn sample() -> Device {
    let device: Device = Arc::new(MemDevice::new(SIZE_BYTES));
    let block_size = BlockSize::new(1024).unwrap();
    let options = mkfs::options::Options { block_size, journals: Some(1), ..Default::default() };
    let plan = mkfs::plan::Plan::new(SIZE_BYTES, &device.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp::default());
    mkfs::format(&*device, &plan, &identity, false, &|_| ()).await.unwrap();
    let fs = mount(&device).await;
    populate(&fs, "first").await;
    fs.unmount().await.unwrap();
    device
}

/// Saves and restores `device`, and asserts that the image does not hold the secret.
async fn copy_of(device: &Device, case: &str) -> Device {
    let mut image = Vec::new();
    save(Arc::clone(device), &mut image, false).await.unwrap();
    let mut reader = ImageReader::new(image.as_slice()).unwrap();
    while let Some(Frame::Blocks(blocks)) = reader.next().unwrap() {
        for (addr, block) in blocks.iter().filter(|(_, block)| block.contains(&SECRET[0])) {
            assert!(!block.windows(SECRET.len()).any(|bytes| bytes == SECRET), "{case}: content in block {addr}");
        }
    }
    let copy = MemDevice::new(SIZE_BYTES);
    restore::write(image.as_slice(), &copy, true).await.unwrap();
    Arc::new(copy)
}

#[derive(Default)]
struct Checked {
    /// Block and rule.
    findings: Mutex<BTreeSet<(u64, String)>>,
    metadata: Mutex<BTreeSet<u64>>,
}

impl Watch for Checked {
    fn finding(&self, finding: &Finding) {
        self.findings.lock().unwrap().insert((finding.block.0, finding.rule.name()));
    }

    fn block(&self, addr: BlockAddr, _: InodeNo, role: Role) {
        if !matches!(role, Role::Data { .. }) {
            self.metadata.lock().unwrap().insert(addr.0);
        }
    }

    fn resource_group(&self, addr: BlockAddr, blocks: u32) {
        self.metadata.lock().unwrap().extend(addr.0..addr.0 + u64::from(blocks));
    }
}

async fn checked(device: &Device) -> Checked {
    let checked = Checked::default();
    check::check(Arc::clone(device), Options { findings_max: u64::MAX, ..Options::default() }, &checked).await;
    checked
}

async fn findings(device: &Device) -> BTreeSet<(u64, String)> {
    checked(device).await.findings.into_inner().unwrap()
}

async fn read(device: &Device, block: u64) -> IoBuf {
    device.read(block * BLOCK_BYTES as u64, IoBuf::zeroed(BLOCK_BYTES)).await.unwrap()
}

async fn write(device: &Device, block: u64, bytes: IoBuf) {
    device.write(block * BLOCK_BYTES as u64, bytes, Durability::Cached).await.unwrap();
}

/// Asserts that the directory `name` is as `populate` left it, except that the content is zero.
async fn assert_populated(fs: &Fs, name: &str) {
    let dir = fs.lookup(fs.root(), name.as_bytes()).await.unwrap().ino;
    let link = fs.lookup(dir, b"link").await.unwrap().ino;
    assert_eq!(fs.readlink(link).await.unwrap(), b"target");
    let file = fs.lookup(dir, b"file 1 true").await.unwrap().ino;
    assert_eq!(*fs.read(file, 0, 4096).await.unwrap(), [0; 720]);
    assert_eq!(fs.getxattr(file, b"trusted.large").await.unwrap(), [0; 4000]);
}

#[test]
fn a_restored_dirty_volume_replays_and_has_no_content() {
    runtime().unwrap().block_on(async {
        let device = sample().await;
        assert_eq!(findings(&copy_of(&device, "clean").await).await, BTreeSet::new());
        let fs = mount(&device).await;
        populate(&fs, "logged").await;
        let file = fs.mknod(fs.root(), b"last", 0o100_644, (0, 0), Caller::default()).await.unwrap().ino;
        fs.fsync(file).await.unwrap();
        let before = findings(&device).await;
        assert!(before.iter().any(|(_, rule)| rule == "journal-dirty"), "{before:?}");

        let copy = copy_of(&device, "dirty").await;
        assert_eq!(findings(&copy).await, before);
        let restored = mount(&copy).await;
        assert_populated(&restored, "first").await;
        assert_populated(&restored, "logged").await;
        restored.unmount().await.unwrap();
        assert_eq!(findings(&copy).await, BTreeSet::new());
    });
}

#[test]
fn inodes_that_a_corrupt_bitmap_omits_are_saved() {
    runtime().unwrap().block_on(async {
        let device = sample().await;
        let mut headers = Vec::new();
        for block in checked(&device).await.metadata.into_inner().unwrap() {
            let bytes = read(&device, block).await;
            if matches!(BlockKind(meta::header(&bytes).unwrap().kind.get()), BlockKind::RGRP | BlockKind::RGRP_BITMAP) {
                write(&device, block, IoBuf::zeroed(BLOCK_BYTES)).await;
                headers.push((block, bytes));
            }
        }
        let copy = copy_of(&device, "no bitmaps").await;
        assert_eq!(findings(&copy).await, findings(&device).await);
        for (block, bytes) in headers {
            write(&copy, block, bytes).await;
        }
        assert_eq!(findings(&copy).await, BTreeSet::new());
    });
}

#[test]
fn a_restored_corrupt_volume_has_the_same_findings_and_no_content() {
    let rounds = std::env::var("LUNFS_IMAGE_ROUNDS").map_or(16, |rounds| rounds.parse().unwrap());
    runtime().unwrap().block_on(async {
        let device = sample().await;
        let metadata: Vec<u64> = checked(&device).await.metadata.into_inner().unwrap().into_iter().collect();
        let mut failures = Vec::new();
        for seed in 0..rounds {
            let mut random = Rng::new(seed);
            let block = metadata[random.index(metadata.len())];
            let other = metadata[random.index(metadata.len())];
            let original = read(&device, block).await;
            let mut bytes = original.clone();
            match random.index(6) {
                0 => bytes.fill(0),
                1 => bytes = read(&device, other).await,
                2 => bytes[24 + 8 * random.index(30)..][..8].copy_from_slice(&other.to_be_bytes()),
                3 => bytes[random.index(BLOCK_BYTES)] ^= 1 << random.index(8),
                _ => bytes[random.index(300)] ^= 1 << random.index(8),
            }
            write(&device, block, bytes).await;
            let case = format!("seed {seed}, block {block}");
            let (before, after) = (findings(&device).await, findings(&copy_of(&device, &case).await).await);
            if before != after {
                failures.push(format!("{case}: {:?}", before.symmetric_difference(&after).take(4).collect::<Vec<_>>()));
            }
            write(&device, block, original).await;
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}
