//! Tests growing a mounted volume after its device was enlarged.

use std::sync::Arc;

use block::device::Operation;
use block::faulty::FaultyDevice;
use fs_core::error::FsError;
use fs_core::format::block_size::BlockSize;
use fs_core::ops::device_size::Unreported;
use fs_core::types::attr::WriteFlags;
use test_kit::disk::VolatileDisk;

use crate::common::{
    ForkDisk, Maker, ROOT, Rng, assert_fsck_clean, checker, close, mount, new_volume, new_volume_of, pattern,
    read_whole, run, write_all,
};

const MIB: u64 = 1 << 20;
const CACHE_BYTES: u64 = 8 << 20;

#[test]
fn full_volume_grows_into_the_added_space() {
    for (maker, bytes) in [(Maker::Lunfs, 512), (Maker::Lunfs, 4096), (Maker::Gfs2, 1024), (Maker::Gfs2, 4096)] {
        run(async {
            let context = format!("{maker:?}, blocks of {bytes} bytes");
            let small = new_volume(maker, BlockSize::new(bytes).unwrap()).await;
            let disk = Arc::new(small.enlarged(150 * MIB));
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            let before = fs.statfs().await.unwrap();
            let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
            let (content, mut end) = (pattern(1, 1 << 20), 0);
            let fill = async |at| fs.write(file, at, content.clone(), WriteFlags::default(), ROOT).await;
            while matches!(fill(end).await, Ok(written) if written as usize == content.len()) {
                end += MIB;
            }
            assert_eq!(fs.statfs().await.unwrap().blocks_free, 0, "{context}");
            let added = fs.grow(Unreported::Refuse).await.unwrap();
            assert!(added > 110 * MIB, "{context}: {added}");
            assert_eq!(fs.grow(Unreported::Refuse).await.unwrap(), 0, "{context}: there is nothing more");
            let after = fs.statfs().await.unwrap();
            assert_eq!((after.blocks_total - before.blocks_total) * u64::from(bytes), added, "{context}");
            for _ in 0..100 {
                write_all(&fs, file, end, &content).await.unwrap();
                end += MIB;
            }
            fs.sync().await.unwrap();
            let crashed = Arc::new(disk.fork());
            close(fs, &disk, &context).await;

            let again = mount(crashed.clone(), CACHE_BYTES, false).await.unwrap();
            assert_eq!(again.statfs().await.unwrap().blocks_total, after.blocks_total, "{context}");
            let found = read_whole(&again, file).await.unwrap();
            assert!(found.chunks(1 << 20).take(end as usize >> 20).all(|part| part == content), "{context}");
            close(again, &crashed, &format!("{context}, after a crash")).await;
        });
    }
}

/// Adds more resource groups than the volume had, and more than one block of the resource index holds.
#[test]
fn a_volume_becomes_many_times_as_large() {
    run(async {
        let size = BlockSize::new(512).unwrap();
        let disk = Arc::new(new_volume_of(32 * MIB, size, 1).await.enlarged(24 << 30));
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        let added = fs.grow(Unreported::Refuse).await.unwrap();
        assert!(added > 23 << 30, "{added}");
        fs.unmount().await.unwrap();
        let errors = checker::errors(disk.clone()).await;
        assert!(errors.is_empty(), "{errors:#?}");
        let again = mount(disk, CACHE_BYTES, false).await.unwrap();
        assert!(again.statfs().await.unwrap().blocks_free > (23 << 30) / 512);
        again.unmount().await.unwrap();
    });
}

#[test]
fn power_cut_during_grow_leaves_the_old_or_the_new_size() {
    run(async {
        let small = new_volume(Maker::Lunfs, BlockSize::MAX).await;
        let old = mount(Arc::new(small.fork()), CACHE_BYTES, false).await.unwrap().statfs().await.unwrap().blocks_total;
        let (mut sizes, mut rng) = (Vec::new(), Rng::from_state(1));
        for writes in 0.. {
            let volatile = Arc::new(VolatileDisk::new(&small.enlarged(100 * MIB)));
            let device = FaultyDevice::new(volatile.clone());
            let fs = mount(Arc::new(device.clone()), CACHE_BYTES, false).await.unwrap();
            device.fail_from(Operation::Write, writes);
            let is_done = fs.grow(Unreported::Refuse).await.is_ok();
            let disk: Arc<ForkDisk> = Arc::new(volatile.after_some_power_cut(&mut rng));
            let context = format!("{writes} writes");
            let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
            sizes.push(fs.statfs().await.unwrap().blocks_total);
            close(fs, &disk, &context).await;
            if is_done {
                break;
            }
        }
        let new = *sizes.last().unwrap();
        assert!(new > old && sizes.first() == Some(&old), "{sizes:?}");
        assert!(sizes.iter().all(|size| [old, new].contains(size)), "{sizes:?}");
    });
}

#[test]
fn read_only_or_frozen_volume_refuses_to_grow() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await.enlarged(100 * MIB));
        let fs = mount(disk.clone(), CACHE_BYTES, true).await.unwrap();
        assert!(matches!(fs.grow(Unreported::Refuse).await, Err(FsError::ReadOnly)));
        fs.unmount().await.unwrap();
        let fs = mount(disk.clone(), CACHE_BYTES, false).await.unwrap();
        fs.freeze().await.unwrap();
        assert!(matches!(fs.grow(Unreported::Refuse).await, Err(FsError::Frozen)));
        fs.thaw();
        fs.unmount().await.unwrap();
        assert_fsck_clean(&disk, "as it was");
    });
}
