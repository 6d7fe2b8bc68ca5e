//! Tests adding journals to a mounted volume.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;

use crate::common::{
    Maker, ROOT, assert_fsck_clean, checker, close, mount, new_volume_of, new_volume_with, run, write_all,
};

const MIB: u64 = 1 << 20;

#[test]
fn a_volume_gets_more_journals_while_it_is_used() {
    for bytes in [512, 4096] {
        run(async {
            let size = BlockSize::new(bytes).unwrap();
            let disk = Arc::new(new_volume_of(160 * MIB, size, 1).await);
            let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
            let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap();
            write_all(&fs, file.ino, 0, &[7; 100_000]).await.unwrap();
            // Adds more entries than the stuffed system directories hold.
            for count in 1..=6 {
                assert_eq!(fs.journals().await.unwrap().count, count);
                fs.add_journal().await.unwrap();
            }
            fs.sync().await.unwrap();
            // The new journals also survive a crash at this point.
            let crashed = Arc::new(disk.fork());
            close(fs, &disk, "with more journals").await;
            let again = mount(crashed.clone(), 8 << 20, false).await.unwrap();
            assert_eq!(again.journals().await.unwrap().count, 7);
            close(again, &crashed, "after a crash").await;
        });
    }
}

#[test]
fn adding_a_journal_fails_if_space_is_short_or_the_volume_is_frozen() {
    run(async {
        let disk = Arc::new(new_volume_with(Maker::Gfs2, BlockSize::MAX, 1).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        fs.add_journal().await.unwrap();
        let refused = fs.add_journal().await;
        assert!(matches!(refused, Err(FsError::NoSpace)), "{refused:?}");
        fs.freeze().await.unwrap();
        assert!(matches!(fs.add_journal().await, Err(FsError::Frozen)));
        fs.thaw();
        fs.unmount().await.unwrap();
        assert_eq!(checker::errors(disk.clone()).await, Vec::<String>::new());
        assert_fsck_clean(&disk, "after one more journal");
    });
}
