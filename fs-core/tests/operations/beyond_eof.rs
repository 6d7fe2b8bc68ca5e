//! Tests that stale data beyond EOF, left by a crash, never becomes part of the file. That must hold even if the data
//! is zeroed only in memory just before the file grows, and the power then fails again.

use std::sync::Arc;

use fs_core::format::block_size::BlockSize;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Allocation, SetAttr, WriteFlags};
use test_kit::disk::VolatileDisk;

use crate::common::{ForkDisk, Maker, ROOT, close, mount, new_volume, read_whole, run, write_all};

const CACHE_BYTES: u64 = 16 << 20;
const BLOCK: u64 = 4096;
/// The file ends inside its second block, and has preallocated blocks up to `ALLOCATED`.
const SIZE: u64 = BLOCK + 1000;
const ALLOCATED: u64 = 16 * BLOCK;

fn always() -> bool {
    true
}

/// A volume with such a file and stale data beyond its EOF: the power failed after the data of an append was written,
/// and before the log header that commits it.
async fn after_a_crash() -> ForkDisk {
    let disk = Arc::new(VolatileDisk::new(&new_volume(Maker::Lunfs, BlockSize::MAX).await));
    let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
    let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, file, 0, &[b'A'; SIZE as usize]).await.unwrap();
    fs.fallocate(file, 0, ALLOCATED, Allocation::Allocate { keep_size: true }, ROOT, &always).await.unwrap();
    fs.fsync(file).await.unwrap();
    write_all(&fs, file, SIZE, &[b'G'; (ALLOCATED - SIZE) as usize]).await.unwrap();
    fs.fsync(file).await.unwrap();
    let crashed = disk.at_last_flush();
    let is_stale = |addr: &u64| crashed.block(*addr, BlockSize::MAX).iter().all(|byte| *byte == b'G');
    assert!(
        (0..crashed.blocks(BlockSize::MAX)).any(|addr| is_stale(&addr)),
        "nothing is behind the end: this proves nothing"
    );
    crashed
}

async fn overwrite(fs: &Fs, file: InodeNo) {
    write_all(fs, file, SIZE - 10, &[b'n'; 10]).await.unwrap();
}

async fn zero_beyond_eof(fs: &Fs, file: InodeNo) {
    let how = Allocation::Zero { keep_size: true };
    fs.fallocate(file, SIZE, ALLOCATED - SIZE, how, ROOT, &always).await.unwrap();
}

async fn punch_beyond_eof(fs: &Fs, file: InodeNo) {
    fs.fallocate(file, SIZE, 100, Allocation::Punch, ROOT, &always).await.unwrap();
}

#[test]
fn no_stale_data_appears_beyond_the_old_eof_after_a_second_crash() {
    run(async {
        let crashed = after_a_crash().await;
        for first in ["overwrite", "zero", "punch", "nothing"] {
            for by_write in [true, false] {
                let disk = Arc::new(VolatileDisk::new(&crashed));
                let fs = mount(Arc::clone(&disk) as _, CACHE_BYTES, false).await.unwrap();
                let file = fs.lookup(fs.root(), b"file").await.unwrap().ino;
                // These operations zero bytes beyond EOF in memory only. No commit waits for those zeroes.
                match first {
                    "overwrite" => overwrite(&fs, file).await,
                    "zero" => zero_beyond_eof(&fs, file).await,
                    "punch" => punch_beyond_eof(&fs, file).await,
                    _ => {}
                }
                if by_write {
                    write_all(&fs, file, ALLOCATED, b"end").await.unwrap();
                } else {
                    let longer = SetAttr { size_bytes: Some(ALLOCATED), ..SetAttr::default() };
                    fs.setattr(file, &longer, ROOT).await.unwrap();
                }
                // This fsync also commits the new size of `file`.
                let other = fs.mknod(fs.root(), b"other", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
                fs.fsync(other).await.unwrap();

                let after = Arc::new(disk.after_power_cut());
                let fs = mount(after as _, CACHE_BYTES, false).await.unwrap();
                let file = fs.lookup(fs.root(), b"file").await.unwrap().ino;
                let found = read_whole(&fs, file).await.unwrap();
                assert!(found.len() as u64 >= ALLOCATED, "the larger size is committed, or this proves nothing");
                let first_stale = found[SIZE as usize..ALLOCATED as usize].iter().position(|byte| *byte != 0);
                assert_eq!(first_stale, None, "after {first}, by a write: {by_write}: byte behind the old end");
            }
        }
    });
}

/// Writeback of a mapping never extends a file (mmap(2)): the page may predate a truncation by a peer.
#[test]
fn page_cache_writeback_does_not_extend_the_file() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
        let ino = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&fs, ino, 0, &[1; 100]).await.unwrap();
        for (offset, size) in [(0, 100), (4096, 100)] {
            let written = fs.write_back(ino, offset, vec![2; 4096], WriteFlags::default()).await.unwrap();
            assert_eq!((written.len, written.size_bytes), (4096, size));
        }
        assert_eq!(read_whole(&fs, ino).await.unwrap(), [2; 100]);
        close(fs, &disk, "what comes from a page cache").await;
    });
}
