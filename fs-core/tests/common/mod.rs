//! Shared by the tests on corrupt volumes and failing devices: a deterministic clock, volumes and a watchdog.

#![allow(dead_code)] // each test uses a part of it

pub(crate) mod checker;
pub(crate) mod damage;
pub(crate) mod differences;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use block::device::BlockDevice;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, Timestamp, WriteFlags};
use fs_core::types::env::Env;
use parking_lot::Mutex;
pub(crate) use test_kit::Rng;
pub(crate) use test_kit::disk::ForkDisk;

pub(crate) const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// A clock that advances by one second each time it is read.
#[derive(Default)]
pub(crate) struct TickingEnv(AtomicI64);

impl Env for TickingEnv {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000 + self.0.fetch_add(1, Ordering::Relaxed), nsec: 1 }
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// Pseudorandom bytes that depend only on `seed`.
pub(crate) fn pattern(seed: u64, len: usize) -> Vec<u8> {
    Rng::from_state(seed).bytes(len)
}

/// The program that formats a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Maker {
    /// The `mkfs` crate, which writes checksums.
    Lunfs,
    /// `mkfs.gfs2`, which writes no lunfs checksums.
    Gfs2,
}

/// An empty volume with one journal.
pub(crate) async fn new_volume(maker: Maker, size: BlockSize) -> ForkDisk {
    new_volume_with(maker, size, 1).await
}

/// An empty volume, formatted by the `mkfs` crate.
pub(crate) async fn new_volume_of(size_bytes: u64, size: BlockSize, journals: u32) -> ForkDisk {
    let disk = ForkDisk::new(size_bytes);
    let options = mkfs::options::Options {
        block_size: size,
        journals: Some(journals),
        journal_bytes: Some(8 << 20),
        ..Default::default()
    };
    let plan = mkfs::plan::Plan::new(size_bytes, &disk.geometry(), &options).unwrap();
    let created = Timestamp { sec: 1_600_000_000, nsec: 0 };
    // A fixed identity gives the same volume each time, so that a seed always yields the same corrupt variant.
    let identity = mkfs::options::Identity { uuid: uuid::Uuid::from_u128(0x1f5), created, seed: 5 };
    mkfs::format(&disk, &plan, &identity, false, &|_| ()).await.unwrap();
    disk
}

/// An empty volume.
pub(crate) async fn new_volume_with(maker: Maker, size: BlockSize, journals: u32) -> ForkDisk {
    const SIZE_BYTES: u64 = 32 << 20;
    match maker {
        Maker::Lunfs => new_volume_of(SIZE_BYTES, size, journals).await,
        Maker::Gfs2 => {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("image");
            std::fs::File::create(&path).unwrap().set_len(SIZE_BYTES).unwrap();
            let made = mkfs_gfs2()
                .args(["-O", "-q", "-K", "-p", "lock_nolock", "-J", "8", "-b"])
                .args([&size.bytes().to_string(), "-j", &journals.to_string()])
                .arg(&path)
                .status()
                .expect("mkfs.gfs2 (package gfs2-utils) is needed");
            assert!(made.success());
            ForkDisk::from_bytes(&std::fs::read(&path).unwrap())
        }
    }
}

/// A `mkfs.gfs2` command that makes the same volume each time. Its PID and the time seed the journals; only root can
/// fix the PID.
pub(crate) fn mkfs_gfs2() -> std::process::Command {
    const SCRIPT: &str = r#"alone='unshare --pid --fork'
        $alone true 2>/dev/null || alone=
        exec $alone env -i 'LD_PRELOAD=/usr/$LIB/faketime/libfaketime.so.1' FAKETIME_DISABLE_SHM=1 \
            'FAKETIME=2020-09-13 12:00:00' "$(command -v mkfs.gfs2 || echo mkfs.gfs2)" "$@""#;
    let mut command = std::process::Command::new("sh");
    command.args(["-c", SCRIPT, "sh", "-U", "00000000-0000-4000-8000-000000000001"]);
    command
}

/// A volume that the Linux kernel wrote: from the folder `LUNFS_FIXTURES`, or from the repository.
pub(crate) fn fixture(name: &str) -> ForkDisk {
    let own = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures");
    let packed = std::env::var_os("LUNFS_FIXTURES").map_or_else(own, Into::into).join(format!("{name}.img.zst"));
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    let mut zstd = std::process::Command::new("zstd");
    let unpacked = zstd.args(["-q", "-d", "--long=27"]).arg(packed).arg("-o").arg(&image).status();
    assert!(unpacked.expect("zstd is needed").success());
    ForkDisk::from_bytes(&std::fs::read(&image).unwrap())
}

/// The output of `fsck.gfs2 -n` if it rejects the volume; `None` for a clean volume.
pub(crate) fn fsck_objects(disk: &ForkDisk) -> Option<String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image");
    disk.save(&path);
    let (status, text) = fsck(&path);
    (status != Some(0)).then_some(text)
}

/// Runs `fsck.gfs2 -n` on an image. Returns its exit status (`None` if it crashed or timed out) and its output.
pub(crate) fn fsck(image: &Path) -> (Option<i32>, String) {
    // fsck.gfs2 loops on some corrupt volumes. The limit is CPU time, so that a busy machine does not reach it.
    let out =
        std::process::Command::new("prlimit").args(["--cpu=10", "--core=0", "fsck.gfs2", "-n"]).arg(image).output();
    let out = out.expect("fsck.gfs2 (package gfs2-utils) is needed");
    let text = [out.stdout, out.stderr].concat();
    (out.status.code().filter(|code| *code < 100), String::from_utf8_lossy(&text).into_owned())
}

pub(crate) async fn mount(device: Arc<dyn BlockDevice>, cache_bytes: u64, read_only: bool) -> Result<Arc<Fs>, FsError> {
    let options = MountOptions { cache_bytes, read_only, ..MountOptions::default() };
    Fs::mount(device, options, Arc::new(TickingEnv::default())).await
}

pub(crate) async fn write_all(fs: &Fs, ino: InodeNo, offset: u64, data: &[u8]) -> Result<(), FsError> {
    let written = fs.write(ino, offset, data.to_vec(), WriteFlags::default(), ROOT).await?;
    assert_eq!(written as usize, data.len());
    Ok(())
}

pub(crate) async fn read_whole(fs: &Fs, ino: InodeNo) -> Result<Vec<u8>, FsError> {
    let mut content = Vec::new();
    loop {
        let piece = fs.read(ino, content.len() as u64, 1 << 20).await?;
        if piece.is_empty() {
            return Ok(content);
        }
        content.extend_from_slice(&piece);
    }
}

/// The names of the extended attributes that `caller` sees.
pub(crate) async fn names(fs: &Fs, ino: InodeNo, caller: Caller) -> Vec<Vec<u8>> {
    let list = fs.listxattr(ino, caller).await.unwrap();
    list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect()
}

pub(crate) fn assert_fsck_clean(disk: &ForkDisk, context: &str) {
    if let Some(complaint) = fsck_objects(disk) {
        panic!("{context}:\n{complaint}");
    }
}

/// The attribute names of the access ACL and the default ACL.
pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";

/// Runs a future to completion on the current thread.
pub(crate) fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

static STEPS: Mutex<BTreeMap<u64, (String, Instant)>> = Mutex::new(BTreeMap::new());

/// A watchdog guard: the test program exits unless it is dropped within [`STEP_MAX`].
pub(crate) struct Step(u64);

/// Many times what a step takes on a busy machine.
const STEP_MAX: Duration = Duration::from_secs(60);

impl Step {
    pub(crate) fn new(what: String) -> Self {
        static WATCHDOG: std::sync::Once = std::sync::Once::new();
        WATCHDOG.call_once(|| drop(std::thread::spawn(watch)));
        let mut steps = STEPS.lock();
        let key = steps.last_key_value().map_or(0, |(key, _)| key + 1);
        steps.insert(key, (what, Instant::now()));
        Self(key)
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        STEPS.lock().remove(&self.0);
    }
}

fn watch() {
    loop {
        std::thread::sleep(Duration::from_millis(500));
        if let Some((what, _)) = STEPS.lock().values().find(|(_, since)| since.elapsed() > STEP_MAX) {
            eprintln!("hangs: {what}");
            std::process::exit(101);
        }
    }
}

/// Unmounts, and asserts that neither the checker nor `fsck.gfs2` finds an error.
pub(crate) async fn close(fs: Arc<Fs>, disk: &Arc<ForkDisk>, context: &str) {
    fs.unmount().await.unwrap();
    drop(fs);
    let errors = checker::errors(disk.clone()).await;
    assert!(errors.is_empty(), "{context}: {errors:#?}");
    assert_fsck_clean(disk, context);
}

/// A new volume with about `groups` resource groups of 32 MiB.
pub(crate) async fn volume_of_groups(groups: u64) -> Arc<ForkDisk> {
    let (group_bytes, disk) = (32 << 20, Arc::new(ForkDisk::new(groups * (32 << 20))));
    let options = mkfs::options::Options {
        journals: Some(1),
        journal_bytes: Some(8 << 20),
        rgrp_bytes: Some(group_bytes),
        ..Default::default()
    };
    let plan = mkfs::plan::Plan::new(disk.size_bytes(), &disk.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp { sec: 1_600_000_000, nsec: 0 });
    mkfs::format(&*disk, &plan, &identity, false, &|_| ()).await.unwrap();
    disk
}
