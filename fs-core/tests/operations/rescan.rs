//! Tests repeated scans of a shared volume that has more files than the queue of idle glocks, or the block cache,
//! holds.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fs_core::format::block_size::BlockSize;
use fs_core::format::log::Writer;
use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::service::{AcquireFuture, Grant, JournalWriters, Kind, Mode, Name};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, DirEntry, SetAttr};
use fs_core::volume::atime::Atime;
use parking_lot::Mutex;

use super::fake_locks::FakeLocks;
use crate::common::{ForkDisk, ROOT, Step, TickingEnv, mount, new_volume_of};

const FILES: u64 = 20_000;
/// The length of the queue of idle glocks, and a margin for the root directory and the system files.
const QUEUED_MAX: usize = 16_384 + 16;

/// Grants every request, and counts those for inode glocks.
#[derive(Default)]
struct CountingLocks {
    requests: AtomicU64,
    held: Mutex<HashSet<Name>>,
}

impl FakeLocks for CountingLocks {
    fn journal_writers(&self) -> Option<JournalWriters> {
        Some(JournalWriters { me: Writer { slot: 0, generation: 1 }, others: [].into() })
    }

    fn acquire(&self, name: Name, _: Mode, _: bool) -> AcquireFuture<'_> {
        self.requests.fetch_add(u64::from(name.kind == Kind::Inode), Ordering::Relaxed);
        let is_new = self.held.lock().insert(name);
        Box::pin(std::future::ready(Ok(if is_new { Grant::Acquired } else { Grant::Converted })))
    }

    fn demote(&self, name: Name, keep: Mode, _: Option<&[u8]>) {
        if keep == Mode::Unlocked {
            self.held.lock().remove(&name);
        }
    }
}

/// A shared mount of a volume with [`FILES`] files in its root directory.
struct Node {
    fs: Arc<Fs>,
    disk: Arc<ForkDisk>,
    locks: Arc<CountingLocks>,
}

impl Node {
    async fn new(cache_bytes: u64) -> Self {
        let disk = Arc::new(new_volume_of(128 << 20, BlockSize::MAX, 1).await);
        let fs = mount(disk.clone(), 64 << 20, false).await.unwrap();
        for number in 0..FILES {
            fs.mknod(fs.root(), number.to_string().as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap();
        }
        fs.unmount().await.unwrap();
        let (options, locks) =
            (MountOptions { cache_bytes, ..MountOptions::default() }, Arc::<CountingLocks>::default());
        let env = Arc::new(TickingEnv::default());
        let fs = Fs::mount_with(disk.clone(), options, env, locks.service()).await.unwrap();
        tokio::spawn(Arc::clone(&fs).share());
        Self { fs, disk, locks }
    }

    /// Takes a reference to each file.
    async fn look_up_all(&self) -> Vec<Attr> {
        let mut files = Vec::new();
        for number in 0..FILES {
            files.push(self.fs.lookup(self.fs.root(), number.to_string().as_bytes()).await.unwrap());
            // Demotions run in another task.
            tokio::task::yield_now().await;
        }
        files
    }

    /// Takes a reference to each file with readdirplus.
    async fn list_all(&self) {
        self.fs.readdirplus(self.fs.root(), 0, Atime::Update, &mut |_: &DirEntry, _: &Attr, _| true).await.unwrap();
    }

    /// The inode glock requests and the disk reads of `work`.
    async fn cost_of<T>(&self, work: impl Future<Output = T>) -> (u64, u64) {
        let counts = || (self.locks.requests.load(Ordering::Relaxed), self.disk.reads());
        let before = counts();
        work.await;
        (counts().0 - before.0, counts().1 - before.1)
    }

    fn inode_glocks(&self) -> usize {
        self.locks.held.lock().iter().filter(|name| name.kind == Kind::Inode).count()
    }

    async fn wait_for_inode_glocks(&self, count_max: usize) {
        let started = Instant::now();
        while self.inode_glocks() > count_max {
            assert!(started.elapsed() < Duration::from_secs(60), "{} glocks are still held", self.inode_glocks());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn second_scan_finds_the_glocks_and_dinodes_of_all_files_cached() {
    let _step = Step::new("a second scan".to_owned());
    // 6,000 blocks, and a budget of 24,576 inodes.
    let node = Node::new(24 << 20).await;
    let files: Vec<InodeNo> = node.look_up_all().await.iter().map(|attr| attr.ino).collect();
    let costs = [node.cost_of(node.look_up_all()).await, node.cost_of(node.list_all()).await];
    for (requests, reads) in costs {
        // The glocks of system files, which the kernel does not reference, still drop out of the idle queue, and the
        // first scan may have evicted directory leaves.
        assert!(requests < 10 && reads < FILES / 20, "lock requests and reads of two scans: {costs:?}");
    }

    // A change replaces the cached header of an evicted dinode.
    let change = SetAttr { permissions: Some(0o600), ..SetAttr::default() };
    for ino in &files {
        node.fs.setattr(*ino, &change, ROOT).await.unwrap();
    }
    assert!(node.look_up_all().await.iter().all(|attr| attr.permissions == 0o600));

    files.iter().for_each(|ino| node.fs.forget(*ino, 4));
    node.wait_for_inode_glocks(QUEUED_MAX).await;
}

#[tokio::test]
async fn glocks_beyond_the_budget_are_demoted_but_not_all_in_turn() {
    const BUDGET: usize = 3072;
    let _step = Step::new("scans beyond the budget".to_owned());
    let node = Node::new(BUDGET as u64 * 1024).await;
    node.look_up_all().await;
    node.wait_for_inode_glocks(QUEUED_MAX + BUDGET).await;
    // First in, first out would lose each glock just before the scan returns to it.
    let (requests, _) = node.cost_of(node.look_up_all()).await;
    assert!(requests < FILES / 2, "the second scan made {requests} lock requests");
    node.wait_for_inode_glocks(QUEUED_MAX + BUDGET).await;
}
