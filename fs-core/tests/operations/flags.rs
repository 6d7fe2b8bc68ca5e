//! Tests inode flags: where several rules forbid an operation, they take precedence as on ext4.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::types::attr::{Capabilities, InodeFlags, RenameMode};

use crate::common::{Maker, ROOT, mount, new_volume, run};

#[test]
fn immutable_inode_refuses_changes_of_other_flags() {
    run(async {
        let fs = mount(Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await), 16 << 20, false).await.unwrap();
        let ino = fs.mknod(fs.root(), b"f", 0o100_600, (0, 0), ROOT).await.unwrap().ino;
        let all = [InodeFlags::IMMUTABLE, InodeFlags::APPEND_ONLY, InodeFlags::NO_ATIME, InodeFlags::JOURNALED];
        let within = all.into_iter().fold(InodeFlags::SYNC, InodeFlags::union);
        let set = async |wanted: InodeFlags| fs.set_flags(ino, wanted, within, ROOT, Capabilities::ALL).await;
        set(InodeFlags::IMMUTABLE.union(InodeFlags::SYNC)).await.unwrap();
        for other in [InodeFlags::APPEND_ONLY, InodeFlags::NO_ATIME, InodeFlags::JOURNALED] {
            let refused = set(InodeFlags::IMMUTABLE.union(InodeFlags::SYNC).union(other)).await;
            assert!(matches!(refused, Err(FsError::NotPermitted(_))), "{refused:?}");
        }
        set(InodeFlags::IMMUTABLE.union(InodeFlags::SYNC)).await.unwrap();
        assert_eq!(fs.flags(ino).await.unwrap(), InodeFlags::IMMUTABLE.union(InodeFlags::SYNC));
        set(InodeFlags::NO_ATIME).await.unwrap();
        assert_eq!(fs.flags(ino).await.unwrap(), InodeFlags::NO_ATIME);
        fs.unmount().await.unwrap();
    });
}

#[test]
fn rename_reports_eperm_for_flags_before_enotempty() {
    run(async {
        let fs = mount(Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await), 16 << 20, false).await.unwrap();
        let dir = async |parent, name: &'static [u8]| fs.mkdir(parent, name, 0o755, ROOT).await.unwrap().ino;
        let (from, to) = (dir(fs.root(), b"from").await, dir(fs.root(), b"to").await);
        dir(from, b"moved").await;
        let full = dir(to, b"full").await;
        dir(full, b"entry").await;
        let rename = async || fs.rename(from, b"moved", to, b"full", RenameMode::Replace, ROOT).await;
        assert!(matches!(rename().await, Err(FsError::NotEmpty)));
        let flag = InodeFlags::APPEND_ONLY;
        fs.set_flags(to, flag, flag, ROOT, Capabilities::ALL).await.unwrap();
        let refused = rename().await;
        assert!(matches!(refused, Err(FsError::NotPermitted(_))), "{refused:?}");
        fs.unmount().await.unwrap();
    });
}
