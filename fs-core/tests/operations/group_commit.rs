//! Tests that concurrent fsyncs share commits.

use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::fake_locks::FakeLocks;
use super::peers::Peers;
use crate::common::{ForkDisk, ROOT, volume_of_groups, write_all};

/// A disk whose writes take 5 ms each, and a clock that only those writes advance.
struct SlowDisk(Arc<ForkDisk>, Mutex<Duration>);

impl BlockDevice for SlowDisk {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }
    fn read(&self, offset: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.0.read(offset, buf)
    }
    fn write(&self, offset: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            yield_times(20).await;
            *self.1.lock() += Duration::from_millis(5);
            self.0.write(offset, data, durability).await
        })
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        self.0.flush()
    }
    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.0.discard(offset, len)
    }
}

impl Env for SlowDisk {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000, nsec: 0 }
    }
    fn monotonic(&self) -> Duration {
        *self.1.lock()
    }
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(yield_times(4 * duration.as_millis()))
    }
}

async fn yield_times(steps: u128) {
    for _ in 0..steps {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn threads_that_sync_in_a_loop_need_one_commit_per_round() {
    let disk = Arc::new(SlowDisk(volume_of_groups(4).await, Mutex::default()));
    let fs = Fs::mount_with(disk.clone(), MountOptions::default(), disk, Peers::new().service()).await.unwrap();
    let append = async |thread: u8| {
        let ino = fs.mknod(fs.root(), &[b'a' + thread], 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        for round in 0..50 {
            yield_times((3 + thread).into()).await;
            write_all(&fs, ino, round * 4096, &[thread; 4096]).await.unwrap();
            fs.fdatasync(ino).await.unwrap();
        }
    };
    let before = fs.stats().io.flushes.requests;
    join_all((0..4).map(append)).await;
    let commits = fs.stats().io.flushes.requests - before;
    assert!((50..60).contains(&commits), "{commits} commits");
}
