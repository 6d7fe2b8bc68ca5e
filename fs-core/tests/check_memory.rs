//! The checker's memory follows the space in use, not the size of the volume. That of a scrub does not follow the
//! number of files; `tests/bench-scrub` measures it at full size.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]
#![allow(unsafe_code)] // a global allocator

mod common;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use common::{ROOT, checker, mount, new_volume_of, run};
use fs_core::format::block_size::BlockSize;
use fs_core::scrub::Scrub;
use parking_lot::Mutex;

/// The tests share the counters.
static TURN: Mutex<()> = Mutex::new(());
static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

struct Counting;

// SAFETY: all requests go to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let live = LIVE_BYTES.fetch_add(layout.size(), Ordering::Relaxed) + layout.size();
        PEAK_BYTES.fetch_max(live, Ordering::Relaxed);
        // SAFETY: the caller's guarantees are those that the system allocator needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Peak heap use while an empty volume is checked, in bytes.
fn peak_bytes(size_bytes: u64) -> usize {
    let disk = Arc::new(run(new_volume_of(size_bytes, BlockSize::MAX, 1)));
    let before = LIVE_BYTES.load(Ordering::Relaxed);
    PEAK_BYTES.store(before, Ordering::Relaxed);
    let (report, findings) = run(checker::findings(disk.clone()));
    assert!(report.is_clean() && findings.is_empty(), "{findings:?}");
    PEAK_BYTES.load(Ordering::Relaxed) - before
}

#[test]
fn free_space_costs_almost_no_memory() {
    let _turn = TURN.lock();
    // One bit for each block of the larger volume would be 1 MiB.
    let (small, large) = (peak_bytes(1 << 30), peak_bytes(32 << 30));
    assert!(large < small + (256 << 10), "{small} bytes for 1 GiB, {large} bytes for 32 GiB");
}

/// Peak heap use of a scrub, in bytes. An earlier scrub fills the node's cache of glocks, which has its own limit.
async fn scrub_peak_bytes(files: u64) -> usize {
    let disk = Arc::new(new_volume_of(64 << 20, BlockSize::new(512).unwrap(), 1).await);
    let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
    for number in 0..files {
        fs.mknod(fs.root(), number.to_string().as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap();
    }
    fs.unmount().await.unwrap();
    let (fs, scrub) = (mount(disk, 8 << 20, true).await.unwrap(), Scrub::new(false, None));
    fs.scrub(&Scrub::new(false, None)).await.unwrap();
    let before = LIVE_BYTES.load(Ordering::Relaxed);
    PEAK_BYTES.store(before, Ordering::Relaxed);
    fs.scrub(&scrub).await.unwrap();
    assert!(scrub.progress().inodes > files && scrub.progress().findings.is_empty());
    PEAK_BYTES.load(Ordering::Relaxed) - before
}

#[test]
fn a_scrub_of_ten_times_the_files_takes_little_more_memory() {
    let _turn = TURN.lock();
    let (small, large) = (run(scrub_peak_bytes(1000)), run(scrub_peak_bytes(10_000)));
    println!("{small} bytes for 1,000 files, {large} bytes for 10,000");
    assert!(large < small + small / 2);
}
