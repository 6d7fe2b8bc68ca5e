//! Tests mount options: the owner of new inodes (`suiddir`), synchronous changes (`sync`, `dirsync`), and mounts
//! without a replay (`norecovery`).

use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions, NewOwner, OpFuture, Replay, Synchronous};
use fs_core::quota::QuotaMode;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, Caller, RenameMode, SetAttr, SetXattr};
use fs_core::volume::atime::Atime;
use test_kit::disk::VolatileDisk;

use crate::common::{
    ForkDisk, Maker, ROOT, TickingEnv, assert_fsck_clean, mount, new_volume, read_whole, run, write_all,
};

const CACHE_BYTES: u64 = 16 << 20;

async fn mounted(disk: Arc<dyn BlockDevice>, options: MountOptions) -> Result<Arc<Fs>, FsError> {
    let options = MountOptions { cache_bytes: CACHE_BYTES, ..options };
    Fs::mount(disk, options, Arc::new(TickingEnv::default())).await
}

async fn fresh() -> Arc<ForkDisk> {
    Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await)
}

#[test]
fn with_suiddir_new_inodes_inherit_the_owner_of_a_setuid_directory() {
    const OWNER: Caller = Caller { uid: 2000, gid: 2000, umask: 0 };
    const OTHER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
    run(async {
        let options = MountOptions { new_owner: NewOwner::SetuidDirectory, ..MountOptions::default() };
        let fs = mounted(fresh().await, options).await.unwrap();
        let dir = |name: &'static str, mode: u32, uid: u32| {
            let fs = Arc::clone(&fs);
            async move {
                let made = fs.mkdir(fs.root(), name.as_bytes(), mode, ROOT).await.unwrap().ino;
                let change = SetAttr { uid: Some(uid), permissions: Some(mode), ..SetAttr::default() };
                fs.setattr(made, &change, ROOT).await.unwrap();
                made
            }
        };
        let shared = dir("shared", 0o4777, 2000).await;
        let of = |attr: fs_core::types::attr::Attr| (attr.uid, attr.gid, attr.permissions);
        let file = |dir: InodeNo, name: &'static str, mode: u32, caller: Caller| {
            let fs = Arc::clone(&fs);
            async move { of(fs.mknod(dir, name.as_bytes(), 0o100_000 | mode, (0, 0), caller).await.unwrap()) }
        };
        // No caller, not even root, can create an executable or setuid file that belongs to another user.
        assert_eq!(file(shared, "a", 0o7755, OTHER).await, (2000, 1000, 0o644));
        assert_eq!(file(shared, "b", 0o755, ROOT).await, (2000, 0, 0o644));
        assert_eq!(file(shared, "c", 0o6755, OWNER).await, (2000, 2000, 0o6755));
        assert_eq!(of(fs.mkdir(shared, b"sub", 0o755, OTHER).await.unwrap()), (2000, 1000, 0o4755));
        assert_eq!(of(fs.symlink(shared, b"link", b"a", OTHER).await.unwrap()), (2000, 1000, 0o777));
        let sub = fs.lookup(shared, b"sub").await.unwrap().ino;
        assert_eq!(file(sub, "below", 0o700, OTHER).await, (2000, 1000, 0o600), "and so on, further down");
        // The owner is not inherited from a directory of root, or from one without the setuid bit.
        for (name, mode, uid) in [("roots", 0o4777, 0), ("plain", 0o777, 2000)] {
            let dir = dir(name, mode, uid).await;
            assert_eq!(file(dir, "a", 0o755, OTHER).await, (1000, 1000, 0o755), "{name}");
        }
        // The setgid bit decides the group, as usual.
        let both = dir("both", 0o6777, 2000).await;
        assert_eq!(file(both, "a", 0o755, OTHER).await, (2000, 0, 0o644));
        fs.unmount().await.unwrap();

        let fs = mounted(fresh().await, MountOptions::default()).await.unwrap();
        let dir = fs.mkdir(fs.root(), b"d", 0o4777, OWNER).await.unwrap().ino;
        assert_eq!(of(fs.mknod(dir, b"f", 0o100_755, (0, 0), OTHER).await.unwrap()), (1000, 1000, 0o755));
    });
}

/// A sequence of changes, each with its name and whether it changes directory entries. Each alters the result of
/// `state`.
fn changes(fs: &Fs, file: InodeNo) -> Vec<(&'static str, bool, OpFuture<'_, ()>)> {
    let root = fs.root();
    let shorter = SetAttr { size_bytes: Some(2), ..SetAttr::default() };
    let closed = SetAttr { permissions: Some(0o600), ..SetAttr::default() };
    vec![
        ("create", true, Box::pin(async move { fs.mknod(root, b"new", 0o100_644, (0, 0), ROOT).await.map(drop) })),
        ("mkdir", true, Box::pin(async move { fs.mkdir(root, b"dir", 0o755, ROOT).await.map(drop) })),
        ("rename", true, fs.rename(root, b"new", root, b"renamed", RenameMode::Replace, ROOT)),
        ("link", true, Box::pin(async move { fs.link(file, root, b"hard", ROOT).await.map(drop) })),
        ("unlink", true, fs.unlink(root, b"hard")),
        ("rmdir", true, fs.rmdir(root, b"dir")),
        ("write", false, Box::pin(async move { write_all(fs, file, 0, b"written").await })),
        ("truncate", false, Box::pin(async move { fs.setattr(file, &shorter, ROOT).await.map(drop) })),
        ("chmod", false, Box::pin(async move { fs.setattr(file, &closed, ROOT).await.map(drop) })),
        (
            "setxattr",
            false,
            Box::pin(async move { fs.setxattr(file, b"user.a", b"b", &SetXattr::default(), ROOT).await }),
        ),
        ("fallocate", false, fs.fallocate(file, 0, 100_000, Allocation::Allocate { keep_size: false }, ROOT, &|| true)),
    ]
}

/// Describes everything on a volume that `changes` affects.
async fn state(device: Arc<dyn BlockDevice>) -> Vec<String> {
    let fs = mounted(device, MountOptions { read_only: true, ..MountOptions::default() }).await.unwrap();
    let mut found = Vec::new();
    let mut entries = Vec::new();
    fs.readdir(fs.root(), 0, Atime::Update, &mut |entry| {
        entries.push((String::from_utf8_lossy(&entry.name).into_owned(), entry.ino));
        true
    })
    .await
    .unwrap();
    entries.sort();
    for (name, ino) in entries.into_iter().filter(|(name, _)| !name.starts_with('.')) {
        let attr = fs.getattr(ino).await.unwrap();
        let content = if attr.kind == fs_core::types::attr::FileKind::Regular {
            read_whole(&fs, ino).await.unwrap()
        } else {
            vec![]
        };
        let xattr = fs.getxattr(ino, b"user.a").await.is_ok();
        found.push(format!("{name} {:o} {} {} {xattr}", attr.permissions, attr.nlink, content.len()));
    }
    found
}

#[test]
fn sync_and_dirsync_decide_which_changes_are_durable_on_return() {
    run(async {
        for synchronous in [Synchronous::Asked, Synchronous::Names, Synchronous::Everything] {
            let disk = Arc::new(VolatileDisk::new(&*fresh().await));
            let fs =
                mounted(Arc::clone(&disk) as _, MountOptions { synchronous, ..MountOptions::default() }).await.unwrap();
            let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            fs.sync().await.unwrap();
            let mut before = state(Arc::new(disk.after_power_cut())).await;
            for (change, changes_entries, done) in changes(&fs, file) {
                done.await.unwrap();
                let after = state(Arc::new(disk.after_power_cut())).await;
                let durable = match synchronous {
                    Synchronous::Asked => false,
                    Synchronous::Names => changes_entries,
                    Synchronous::Everything => true,
                };
                assert_eq!(after != before, durable, "{synchronous:?}, {change}: {after:?}");
                before = after;
            }
            fs.unmount().await.unwrap();
            assert_fsck_clean(&disk.after_power_cut(), "unmounted");
        }
    });
}

/// A crashed volume, whose journal needs a replay.
async fn crashed_volume() -> ForkDisk {
    let disk = fresh().await;
    let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
    let file = fs.mknod(fs.root(), b"settled", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, file, 0, &[1; 20_000]).await.unwrap();
    fs.unmount().await.unwrap();
    let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
    let file = fs.mknod(fs.root(), b"logged", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, file, 0, &[2; 20_000]).await.unwrap();
    fs.sync().await.unwrap();
    disk.fork()
}

const NO_RECOVERY: fn() -> MountOptions =
    || MountOptions { replay: Replay::Never, quota: QuotaMode::On, ..MountOptions::default() };

#[test]
fn norecovery_mount_writes_nothing() {
    run(async {
        let crashed = crashed_volume().await;
        for protected in [false, true] {
            let disk = Arc::new(if protected { crashed.write_protected() } else { crashed.fork() });
            let fs = mounted(Arc::clone(&disk) as _, NO_RECOVERY()).await.unwrap();
            tokio::spawn(Arc::clone(&fs).background());
            assert!(fs.is_read_only() && fs.quota_mode() == QuotaMode::Off);
            let settled = fs.lookup(fs.root(), b"settled").await.unwrap().ino;
            assert_eq!(read_whole(&fs, settled).await.unwrap(), [1; 20_000]);
            assert!(matches!(fs.lookup(fs.root(), b"logged").await, Err(FsError::NotFound)), "only the log has it");
            assert!(matches!(fs.unlink(fs.root(), b"settled").await, Err(FsError::ReadOnly)));
            assert!(matches!(fs.set_read_only(false).await, Err(FsError::ReadOnly)));
            fs.sync().await.unwrap();
            fs.freeze().await.unwrap();
            assert!(fs.thaw());
            fs.unmount().await.unwrap();
            assert_eq!(disk.differing(&crashed), [], "written to, although nothing was to be");
        }
        let refused =
            mounted(Arc::new(crashed.write_protected()), MountOptions { read_only: true, ..MountOptions::default() });
        let Err(FsError::NotMountable(line)) = refused.await else { panic!("replayed on a disk that takes no write") };
        assert!(line.contains("-o norecovery"), "{line}");
        // A later mount that replays the journal finds the logged file.
        let fs = mount(Arc::new(crashed.fork()), CACHE_BYTES, false).await.unwrap();
        let logged = fs.lookup(fs.root(), b"logged").await.unwrap().ino;
        assert_eq!(read_whole(&fs, logged).await.unwrap(), [2; 20_000]);
    });
}

#[test]
fn corrupt_journal_does_not_prevent_a_norecovery_mount() {
    const LOG_HEADER: [u8; 8] = [1, 0x16, 0x19, 0x70, 0, 0, 0, 8];
    run(async {
        let disk = crashed_volume().await;
        for addr in 0..disk.blocks(BlockSize::MAX) {
            if disk.block(addr, BlockSize::MAX).starts_with(&LOG_HEADER) {
                disk.poke(addr << BlockSize::MAX.shift(), &[0; 4096]);
            }
        }
        let refused = mount(Arc::new(disk.fork()), CACHE_BYTES, false).await;
        assert!(matches!(refused, Err(FsError::Corrupt { .. })));
        let fs = mounted(Arc::new(disk.fork()), NO_RECOVERY()).await.unwrap();
        let settled = fs.lookup(fs.root(), b"settled").await.unwrap().ino;
        assert_eq!(read_whole(&fs, settled).await.unwrap(), [1; 20_000]);
    });
}

#[test]
fn with_norecovery_corruption_fails_only_the_operation() {
    run(async {
        let disk = crashed_volume().await;
        let fs = mounted(Arc::new(disk.fork()), NO_RECOVERY()).await.unwrap();
        let ino = fs.mknod(fs.root(), b"x", 0o100_644, (0, 0), ROOT).await;
        assert!(matches!(ino, Err(FsError::ReadOnly)));
        let settled = fs.lookup(fs.root(), b"settled").await.unwrap().ino;
        disk.poke(settled.get() << BlockSize::MAX.shift(), &[0xff; 4096]);
        for (options, withdraws) in [(NO_RECOVERY(), false), (MountOptions::default(), true)] {
            let fs = mounted(Arc::new(disk.fork()), options).await.unwrap();
            assert!(matches!(fs.lookup(fs.root(), b"settled").await, Err(FsError::Corrupt { .. })));
            assert_eq!(fs.withdrawn().is_some(), withdraws);
            assert_eq!(fs.getattr(fs.root()).await.is_err(), withdraws);
        }
    });
}
