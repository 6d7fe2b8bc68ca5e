//! Tests page invalidations and write-throughs against a pipe that stands in for the kernel.

use std::io::{PipeReader, Read};
use std::pin::pin;

use fuse::{Notifier, Requester};
use futures_util::poll;

use super::*;
use crate::coherence::file::{CallKind, SizeEffect};
use crate::coherence::{CacheMode, Linux, Uptime};

const PAGE: u64 = 1 << 16;
const FILE: FuseNodeId = FuseNodeId(7);

fn pages() -> Arc<KernelCache> {
    Arc::new(KernelCache::new(Arc::new(Uptime(tokio::runtime::Handle::current(), std::time::Instant::now()))))
}

fn connect_to(cache: &KernelCache, kernel: std::io::PipeWriter) {
    cache.connect(Arc::new(Linux::new(Notifier::from_fd(kernel.into()), Arc::default())), 2, CacheMode::Cached);
}

/// Connects a kernel whose notifications succeed at once, and can be read from the result.
fn connect(cache: &KernelCache) -> PipeReader {
    let (reader, kernel) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&reader, true).unwrap();
    connect_to(cache, kernel);
    reader
}

/// The ranges of the INVAL_INODE notifications since the last call.
fn invalidated(kernel: &mut PipeReader) -> Vec<(u64, u64)> {
    let next = || {
        let mut message = [0; 40];
        kernel.read_exact(&mut message).ok()?;
        let [offset, len] = [24, 32].map(|at| u64::from_ne_bytes(message[at..at + 8].try_into().unwrap()));
        Some((offset, offset + len))
    };
    std::iter::from_fn(next).collect()
}

/// A cache whose notifications block until the reader is dropped.
fn blocked() -> (Arc<KernelCache>, PipeReader) {
    let (pages, (reader, kernel)) = (pages(), std::io::pipe().unwrap());
    rustix::io::ioctl_fionbio(&kernel, true).unwrap();
    while rustix::io::write(&kernel, &[0; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&kernel, false).unwrap();
    connect_to(&pages, kernel);
    pages.cache_pages(FILE, 0..10, false);
    (pages, reader)
}

#[tokio::test]
async fn a_daemon_handover_ends_the_wait_for_the_kernel() {
    let (pages, _reader) = blocked();
    let mut excluded = pin!(pages.exclude(FILE, ALL));
    assert!(poll!(&mut excluded).is_pending());
    pages.is_handed_over.send_replace(true);
    assert!(poll!(&mut excluded).is_ready());
}

#[tokio::test]
async fn a_cancelled_invalidation_leaves_the_pages_to_the_next_one() {
    let (pages, reader) = blocked();
    let invalidation = pages.begin_invalidation(FILE, ALL, false);
    assert!(poll!(pin!(invalidation.invalidate())).is_pending());
    assert!(!invalidation.is_complete());
    drop(reader);
    invalidation.invalidate().await;
    assert!(invalidation.is_complete());
}

#[tokio::test]
async fn an_invalidation_parks_new_reads_and_notices_earlier_ones() {
    let pages = pages();
    let reading = pages.begin_read(Requester::none(), FILE, 0..10).await.unwrap();
    let invalidation = pages.begin_invalidation(FILE, ALL, false);
    invalidation.invalidate().await;
    pages.cache_pages(FILE, 0..10, false);
    drop(reading);
    assert!(!invalidation.is_complete());
    invalidation.invalidate().await;
    assert!(invalidation.is_complete());
    let mut next = pin!(pages.begin_read(Requester::none(), FILE, 5..15));
    assert!(poll!(&mut next).is_pending());
    pages.admit_parked(FILE, &(20..30));
    assert!(poll!(&mut next).is_pending());
    pages.admit_parked(FILE, &(14..30));
    drop(next.await.unwrap());
    let mut next = pin!(pages.begin_read(Requester::none(), FILE, 5..15));
    assert!(poll!(&mut next).is_pending());
    drop(invalidation);
    drop(next.await.unwrap());
    assert_eq!(pages.table.lock().inodes.len(), 1, "only the root is left");
}

#[tokio::test]
async fn overlapping_writes_let_a_parked_read_pass() {
    let pages = pages();
    let first = pages.exclude(FILE, 0..PAGE).await;
    let mut read = pin!(pages.begin_read(Requester::none(), FILE, 0..PAGE));
    assert!(poll!(&mut read).is_pending());
    let mut second = pin!(async {
        pages.yield_to_reads(FILE).await;
        pages.exclude(FILE, 0..PAGE).await
    });
    assert!(poll!(&mut second).is_pending());
    drop(first);
    assert!(poll!(&mut second).is_pending(), "the read is admitted before its task has run");
    drop(read.await.unwrap());
    second.await;
}

#[tokio::test]
async fn a_blocked_invalidation_admits_no_read_of_pages_that_a_write_has_excluded() {
    let (pages, reader) = blocked();
    let excluded = pages.exclude(FILE, PAGE..2 * PAGE).await;
    let demotion = pages.begin_invalidation(FILE, ALL, false);
    let mut invalidated = pin!(demotion.invalidate());
    assert!(poll!(&mut invalidated).is_pending());
    let mut read = pin!(pages.begin_read(Requester::none(), FILE, 0..2 * PAGE));
    assert!(poll!(&mut read).is_pending());
    pages.admit_parked(FILE, &ALL);
    assert!(poll!(&mut read).is_pending(), "the read would cache the data from before the write");
    // The notification waits for the read, so the demotion must not wait for the notification.
    invalidated.await;
    drop((excluded, reader));
    pages.admit_parked(FILE, &ALL);
    drop(read.await.unwrap());
}

#[tokio::test]
async fn the_pages_of_a_parked_read_need_no_invalidation() {
    let pages = pages();
    pages.cache_pages(FILE, 0..10, false);
    let invalidation = pages.begin_invalidation(FILE, ALL, false);
    assert!(poll!(pin!(pages.begin_read(Requester::none(), FILE, 0..10))).is_pending());
    assert!(invalidation.is_complete());
}

#[tokio::test]
async fn a_frozen_volume_caches_no_writable_pages() {
    let pages = pages();
    pages.open(Requester::none(), FILE);
    pages.add_writer(FILE, true).await;
    let reading = pages.begin_read(Requester::none(), FILE, 0..10).await.unwrap();
    let mut frozen = pin!(pages.freeze());
    assert!(poll!(&mut frozen).is_pending());
    pages.cache_pages(FILE, 0..10, false);
    drop(reading);
    frozen.await;
    assert!(!pages.has_cached(FILE, &ALL));
    let mut writable = pin!(pages.begin_read(Requester::none(), FILE, 0..10));
    assert!(poll!(&mut writable).is_pending());
    pages.add_writer(FuseNodeId(8), false).await;
    drop(pages.begin_read(Requester::none(), FuseNodeId(8), 0..10).await.unwrap());
    pages.thaw();
    assert!(writable.await.unwrap().is_writable);
}

#[tokio::test]
async fn the_first_writer_invalidates_the_read_only_pages() {
    let pages = pages();
    let reading = pages.begin_read(Requester::none(), FILE, 0..10).await.unwrap();
    assert!(!reading.is_writable);
    let mut opened = pin!(pages.add_writer(FILE, true));
    assert!(poll!(&mut opened).is_pending());
    pages.cache_pages(FILE, 0..10, false);
    drop(reading);
    opened.await;
    assert!(!pages.has_cached(FILE, &ALL));
    assert!(pages.begin_read(Requester::none(), FILE, 0..10).await.unwrap().is_writable);
    pages.cache_pages(FILE, 0..10, false);
    let sharing = pages.begin_invalidation(FILE, ALL, true);
    assert!(!sharing.is_complete());
    sharing.invalidate().await;
    drop(sharing);
    pages.close(FILE, true, true);
    pages.cache_pages(FILE, 0..10, false);
    assert!(pages.begin_invalidation(FILE, ALL, true).is_complete(), "read-only pages survive a demotion to shared");
    assert!(!pages.begin_invalidation(FILE, ALL, false).is_complete());
}

#[tokio::test]
async fn a_write_through_invalidates_the_pages_that_were_refilled_before_it() {
    let (pages, data) = (pages(), vec![1; 2 << 16]);
    let mut kernel = connect(&pages);
    pages.add_writer(FILE, true).await;
    let refill = pages.begin_read(Requester::none(), FILE, PAGE..3 * PAGE).await.unwrap();
    let mut write = pin!(pages.begin_write_through(Requester::none(), FILE, 0, &data, None));
    assert!(poll!(&mut write).is_pending(), "the READ may return the old data");
    drop(refill);
    // Polling here keeps the runtime from firing timers. The write would otherwise wait for a page from the pipe.
    while poll!(&mut write).is_pending() {
        std::thread::yield_now();
    }
    let ranges = invalidated(&mut kernel);
    assert_eq!((ranges[0].0, ranges[ranges.len() - 1].1), (PAGE, 2 * PAGE));
    drop(pages.begin_write_through(Requester::none(), FILE, 0, &data, None).await);
    assert_eq!(invalidated(&mut kernel), [], "nothing was read since");
}

#[tokio::test]
async fn writeback_waits_for_the_glock_of_a_write_through() {
    let pages = pages();
    let write = pages.begin_write_through(Requester::none(), FILE, 0, &[1; 10], None).await;
    let mut is_covered = pin!(pages.covers_writeback(FILE, &(0..10)));
    assert!(poll!(&mut is_covered).is_pending());
    pages.cache_pages(FILE, 0..10, false);
    drop(write);
    assert!(is_covered.await && !pages.covers_writeback(FILE, &(PAGE..2 * PAGE)).await);
}

#[tokio::test]
async fn a_demotion_admits_no_read_into_a_write_through() {
    let pages = pages();
    pages.add_writer(FILE, true).await;
    let write = pages.begin_write_through(Requester::none(), FILE, 0, &[1; 10], None).await;
    let mut read = pin!(pages.begin_read(Requester::none(), FILE, 0..PAGE));
    assert!(poll!(&mut read).is_pending());
    pages.admit_parked(FILE, &ALL);
    assert!(poll!(&mut read).is_pending());
    drop(write);
    read.await.unwrap();
}

#[tokio::test]
async fn a_raise_for_a_peer_does_not_wait_for_a_probe_that_a_withheld_read_blocks() {
    let pages = pages();
    pages.open(Requester::none(), FILE);
    let _excluded = pages.exclude(FILE, 0..PAGE).await;
    let mut read = pin!(pages.begin_read(Requester::none(), FILE, 0..PAGE));
    assert!(poll!(&mut read).is_pending());
    let _probe = pages.begin(FILE, Task::ApplyingProbe);
    pages.with_file(FILE, |file| {
        file.size.begin(1, CallKind::Probe);
        file.size.reply(Some(SizeEffect::Exactly(0)));
        file.grow(PAGE);
    });
    // The exclusion may be waiting for the glock of that peer.
    assert!(poll!(pin!(pages.raise(Requester::none(), FILE))).is_ready());
}
