//! Tests `data=writeback`: a crash may leave a file's new size without its new data, but never loses data that fsync
//! has acknowledged, even if that data moves to another block.

use std::sync::Arc;

use fs_core::format::block_size::BlockSize;
use fs_core::fs::{DataOrder, Fs, MountOptions};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::SetAttr;
use test_kit::disk::VolatileDisk;

use crate::common::{
    ForkDisk, Maker, ROOT, Rng, TickingEnv, assert_fsck_clean, checker, mount, new_volume, pattern, read_whole, run,
    write_all,
};

const CACHE_BYTES: u64 = 16 << 20;

async fn mounted(disk: &Arc<VolatileDisk>, data: DataOrder) -> Arc<Fs> {
    let options = MountOptions { cache_bytes: CACHE_BYTES, data, ..MountOptions::default() };
    Fs::mount(Arc::clone(disk) as _, options, Arc::new(TickingEnv::default())).await.unwrap()
}

async fn new_file(fs: &Fs, name: &str) -> InodeNo {
    fs.mknod(fs.root(), name.as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino
}

/// Recovers a crashed volume, asserts that it is consistent, and returns the contents of the files `names`.
async fn contents(after: ForkDisk, names: &[&str]) -> Vec<Vec<u8>> {
    let disk = Arc::new(after);
    let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
    let mut found = Vec::new();
    for name in names {
        let ino = fs.lookup(fs.root(), name.as_bytes()).await.unwrap().ino;
        found.push(read_whole(&fs, ino).await.unwrap());
    }
    fs.unmount().await.unwrap();
    let errors = checker::errors(disk).await;
    assert!(errors.is_empty(), "{errors:#?}");
    found
}

/// A volume whose free blocks hold the data of a deleted file.
async fn used_volume() -> ForkDisk {
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
    let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
    let old = new_file(&fs, "old").await;
    write_all(&fs, old, 0, &[b'S'; 8 << 20]).await.unwrap();
    fs.unlink(fs.root(), b"old").await.unwrap();
    fs.unmount().await.unwrap();
    disk.fork()
}

#[test]
fn crash_exposes_stale_data_only_with_writeback() {
    run(async {
        for (data, is_whole) in [(DataOrder::Ordered, true), (DataOrder::Writeback, false)] {
            let disk = Arc::new(VolatileDisk::new(&used_volume().await));
            let fs = mounted(&disk, data).await;
            let written = vec![b'n'; 100_000];
            let (big, small) = (new_file(&fs, "big").await, new_file(&fs, "small").await);
            write_all(&fs, big, 0, &written).await.unwrap();
            write_all(&fs, small, 0, &[b'x'; 50_000]).await.unwrap();
            fs.fsync(small).await.unwrap();
            let found = contents(disk.after_power_cut(), &["big", "small"]).await;
            assert_eq!(found[1], [b'x'; 50_000], "{data:?}: what fsync has promised");
            assert_eq!(found[0].len(), written.len(), "{data:?}: the file is as long as it was made");
            assert_eq!(found[0] == written, is_whole, "{data:?}");
            // After an fsync, the data survives in both modes.
            fs.fsync(big).await.unwrap();
            assert_eq!(contents(disk.after_power_cut(), &["big"]).await[0], written, "{data:?}");
        }
    });
}

#[test]
fn synced_data_survives_a_crash_after_unstuffing() {
    run(async {
        let extend = SetAttr { size_bytes: Some(1 << 20), ..SetAttr::default() };
        for by_write in [true, false] {
            let disk = Arc::new(VolatileDisk::new(&used_volume().await));
            let fs = mounted(&disk, DataOrder::Writeback).await;
            let (file, other) = (new_file(&fs, "file").await, new_file(&fs, "other").await);
            write_all(&fs, file, 0, b"promised").await.unwrap();
            fs.fsync(file).await.unwrap();
            if by_write {
                write_all(&fs, file, 8, &[b'l'; 50_000]).await.unwrap();
            } else {
                fs.setattr(file, &extend, ROOT).await.unwrap();
            }
            write_all(&fs, other, 0, b"x").await.unwrap();
            fs.fsync(other).await.unwrap();
            let found = contents(disk.after_power_cut(), &["file"]).await;
            assert!(found[0].len() > 8, "the longer file is committed, or this proves nothing");
            assert_eq!(found[0][..8], *b"promised", "by a write: {by_write}");
        }
    });
}

/// The model of one file in the random test: the content that fsync has acknowledged, and the parts that have changed
/// since.
struct FileModel {
    name: String,
    ino: InodeNo,
    now: Vec<u8>,
    acknowledged: Vec<u8>,
    /// For each acknowledged byte, whether it was overwritten since. Bytes from `cut_to` on may have any value.
    touched: Vec<bool>,
    cut_to: usize,
}

impl FileModel {
    fn touch(&mut self, from: usize, to: usize) {
        for flag in self.touched.iter_mut().take(to).skip(from) {
            *flag = true;
        }
    }

    fn check(&self, found: &[u8], context: &str) {
        for (at, byte) in self.acknowledged.iter().enumerate().take(self.cut_to) {
            if !self.touched[at] {
                let (name, len, was) = (&self.name, found.len(), self.acknowledged.len());
                assert_eq!(found.get(at), Some(byte), "{context}: byte {at} of {name}, {len} bytes long, once {was}");
            }
        }
    }
}

#[test]
fn fsynced_data_survives_random_power_cuts() {
    run(async {
        for seed in 0..40 {
            let mut rng = Rng::from_state(seed);
            let disk = Arc::new(VolatileDisk::new(&used_volume().await));
            let fs = mounted(&disk, DataOrder::Writeback).await;
            let mut files = Vec::new();
            for number in 0..6 {
                let name = format!("file{number}");
                let ino = new_file(&fs, &name).await;
                files.push(FileModel { name, ino, now: vec![], acknowledged: vec![], touched: vec![], cut_to: 0 });
            }
            fs.sync().await.unwrap();
            for step in 0..120 {
                let file = &mut files[rng.below(6) as usize];
                let len = file.now.len() as u64;
                match rng.below(10) {
                    0..=4 => {
                        // Files start small, so that some stay stuffed for a while.
                        let from = rng.below(len + 3) as usize;
                        let size = *rng.pick(&[1, 20, 500, 4000, 9000, 40_000]);
                        let data = pattern(seed << 20 | step, 1 + rng.below(size) as usize);
                        write_all(&fs, file.ino, from as u64, &data).await.unwrap();
                        file.now.resize(file.now.len().max(from + data.len()), 0);
                        file.now[from..from + data.len()].copy_from_slice(&data);
                        file.touch(from, from + data.len());
                    }
                    5 => {
                        let to = rng.below(len * 2 + 10);
                        let change = SetAttr { size_bytes: Some(to), ..SetAttr::default() };
                        fs.setattr(file.ino, &change, ROOT).await.unwrap();
                        file.now.resize(to as usize, 0);
                        file.cut_to = file.cut_to.min(to as usize);
                    }
                    6..=8 => {
                        fs.fsync(file.ino).await.unwrap();
                        file.acknowledged.clone_from(&file.now);
                        file.touched = vec![false; file.now.len()];
                        file.cut_to = file.now.len();
                    }
                    _ => {
                        let after =
                            if rng.one_in(3) { disk.after_power_cut() } else { disk.after_some_power_cut(&mut rng) };
                        let names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
                        let found = contents(after, &names).await;
                        for (file, found) in files.iter().zip(&found) {
                            file.check(found, &format!("seed {seed}, step {step}"));
                        }
                    }
                }
            }
            fs.unmount().await.unwrap();
            let found = contents(disk.after_power_cut(), &["file0"]).await;
            assert_eq!(found[0], files[0].now, "seed {seed}");
            assert_fsck_clean(&disk.after_power_cut(), &format!("seed {seed}"));
        }
    });
}
