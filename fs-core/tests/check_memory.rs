//! Tests that the checker's memory use follows the space in use, not the size of the volume, and that a scrub's does
//! not follow the number of files. `tests/bench/scrub` measures the scrub at full size.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

use std::sync::Arc;

use fs_core::check::scrub::Scrub;
use fs_core::format::block_size::BlockSize;
use test_kit::heap;

use crate::common::{ROOT, checker, mount, new_volume_of, run};

/// Peak heap use while an empty volume is checked, in bytes.
fn peak_bytes(size_bytes: u64) -> isize {
    let disk = Arc::new(run(new_volume_of(size_bytes, BlockSize::MAX, 1)));
    let peak = heap::watch_peak();
    let (report, findings) = run(checker::findings(disk.clone()));
    assert!(report.is_clean() && findings.is_empty(), "{findings:?}");
    peak()
}

#[test]
fn free_space_costs_almost_no_memory() {
    // One bit for each block of the larger volume would be 1 MiB.
    let (small, large) = (peak_bytes(1 << 30), peak_bytes(32 << 30));
    assert!(large < small + (256 << 10), "{small} bytes for 1 GiB, {large} bytes for 32 GiB");
}

/// Peak heap use of a scrub, in bytes. An earlier scrub fills the node's cache of glocks, which has its own limit.
async fn scrub_peak_bytes(files: u64) -> isize {
    let disk = Arc::new(new_volume_of(64 << 20, BlockSize::new(512).unwrap(), 1).await);
    let fs = mount(disk.clone(), 8 << 20, false).await.unwrap();
    for number in 0..files {
        fs.mknod(fs.root(), number.to_string().as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap();
    }
    fs.unmount().await.unwrap();
    let (fs, scrub) = (mount(disk, 8 << 20, true).await.unwrap(), Scrub::new(false, None));
    fs.scrub(&Scrub::new(false, None)).await.unwrap();
    let peak = heap::watch_peak();
    fs.scrub(&scrub).await.unwrap();
    assert!(scrub.progress().inodes > files && scrub.progress().findings.is_empty());
    peak()
}

#[test]
fn a_scrub_of_ten_times_the_files_takes_little_more_memory() {
    let (small, large) = (run(scrub_peak_bytes(1000)), run(scrub_peak_bytes(10_000)));
    println!("{small} bytes for 1,000 files, {large} bytes for 10,000");
    assert!(large < small + small / 2);
}
