//! Tests the lookup of an inode by its number, as for an NFS file handle, with valid and invalid numbers.

use std::collections::BTreeSet;
use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, FileKind};

use crate::common::{ForkDisk, Maker, ROOT, mount, new_volume, read_whole, run, write_all};

const CACHE_BYTES: u64 = 16 << 20;

async fn mounted(disk: &Arc<ForkDisk>) -> Arc<Fs> {
    mount(Arc::clone(disk) as _, CACHE_BYTES, false).await.unwrap()
}

/// Looks an inode up by its number, and forgets the reference again.
async fn by_number(fs: &Fs, ino: InodeNo) -> Result<Attr, FsError> {
    let found = fs.lookup(ino, b".").await?;
    fs.forget(found.ino, 1);
    Ok(found)
}

async fn is_stale(fs: &Fs, ino: InodeNo) -> bool {
    matches!(by_number(fs, ino).await, Err(FsError::Stale))
}

#[test]
fn linked_inodes_are_found_and_every_other_number_is_stale() {
    run(async {
        for maker in [Maker::Lunfs, Maker::Gfs2] {
            let disk = Arc::new(new_volume(maker, BlockSize::MAX).await);
            let fs = mounted(&disk).await;
            let mut named = BTreeSet::from([fs.root()]);
            let dir = fs.mkdir(fs.root(), b"dir", 0o755, ROOT).await.unwrap().ino;
            let file = fs.mknod(dir, b"file", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
            write_all(&fs, file, 0, &[1; 100_000]).await.unwrap();
            named.extend([dir, file]);
            named.insert(fs.symlink(dir, b"link", b"target", ROOT).await.unwrap().ino);
            named.insert(fs.mknod(dir, b"pipe", 0o010_600, (0, 0), ROOT).await.unwrap().ino);
            let gone = fs.mknod(dir, b"gone", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
            fs.unlink(dir, b"gone").await.unwrap();
            assert!(is_stale(&fs, gone).await, "somebody has it open, and it has no name");
            fs.unmount().await.unwrap();

            let fs = mounted(&disk).await;
            let numbers = (1..disk.blocks(BlockSize::MAX) + 3).chain([1 << 32, 1 << 63, u64::MAX - 1, u64::MAX]);
            for number in numbers {
                let ino = InodeNo::new(number).unwrap();
                match by_number(&fs, ino).await {
                    Ok(found) => assert!(found.ino == ino && named.remove(&ino), "{number} is {found:?}"),
                    Err(error) => assert!(matches!(error, FsError::Stale), "{number}: {error}"),
                }
            }
            assert_eq!(named, BTreeSet::new(), "{maker:?}");
            assert!(fs.withdrawn().is_none());
            assert_eq!(read_whole(&fs, file).await.unwrap(), [1; 100_000]);
            fs.unmount().await.unwrap();
        }
    });
}

#[test]
fn reused_inode_number_has_a_new_generation() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let mut generations = BTreeSet::new();
        let mut reused = None;
        for round in 0..20 {
            let fs = mounted(&disk).await;
            let made = fs.mknod(fs.root(), b"file", 0o100_600, (0, 0), ROOT).await.unwrap();
            assert_eq!(*reused.get_or_insert(made.ino), made.ino, "the same block each time, or this proves nothing");
            assert!(generations.insert(made.generation), "{} in round {round}", made.generation);
            assert_eq!(by_number(&fs, made.ino).await.unwrap().generation, made.generation);
            fs.unlink(fs.root(), b"file").await.unwrap();
            fs.unmount().await.unwrap();
        }
        let fs = mounted(&disk).await;
        assert!(is_stale(&fs, reused.unwrap()).await);
    });
}

#[test]
fn inode_found_by_number_survives_unlink_while_referenced() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mounted(&disk).await;
        let ino = fs.mknod(fs.root(), b"file", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, ino, 0, b"content").await.unwrap();
        fs.unmount().await.unwrap();

        let fs = mounted(&disk).await;
        tokio::spawn(Arc::clone(&fs).background());
        assert_eq!(fs.lookup(ino, b".").await.unwrap().kind, FileKind::Regular);
        fs.unlink(fs.root(), b"file").await.unwrap();
        fs.sync().await.unwrap();
        assert_eq!(read_whole(&fs, ino).await.unwrap(), b"content");
        fs.forget(ino, 1);
        fs.unmount().await.unwrap();
        let fs = mounted(&disk).await;
        assert!(is_stale(&fs, ino).await);
    });
}

#[test]
fn dotdot_is_the_parent_until_the_directory_is_removed() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mounted(&disk).await;
        let root = fs.root();
        let upper = fs.mkdir(root, b"upper", 0o755, ROOT).await.unwrap().ino;
        let lower = fs.mkdir(upper, b"lower", 0o755, ROOT).await.unwrap().ino;
        let file = fs.mknod(upper, b"file", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
        for (child, parent) in [(lower, upper), (upper, root), (root, root)] {
            assert_eq!(fs.lookup(child, b"..").await.unwrap().ino, parent);
            fs.forget(parent, 1);
        }
        assert!(matches!(fs.lookup(file, b"..").await, Err(FsError::NotDirectory)));
        // `lower` is still referenced after both directories are removed.
        fs.rmdir(upper, b"lower").await.unwrap();
        fs.unlink(upper, b"file").await.unwrap();
        fs.rmdir(root, b"upper").await.unwrap();
        fs.forget(upper, 1);
        assert!(matches!(fs.lookup(lower, b"..").await, Err(FsError::Stale)));
        assert!(fs.withdrawn().is_none());
        fs.unmount().await.unwrap();
    });
}
