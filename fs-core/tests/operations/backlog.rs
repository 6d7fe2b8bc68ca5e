//! Tests in simulated time that a bulk job does not prolong commits, replays and unmounts.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, IoBuf};
use fs_core::format::log::Writer;
use fs_core::fs::{Fs, MountOptions};
use fs_core::mount::dead::Journals;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{SetAttr, Timestamp};
use fs_core::types::env::Env;
use futures_util::future::{join, join_all, select};

use super::timed_disk::{Clock, TimedDisk};
use crate::common::{ForkDisk, ROOT, checker, write_all};

const FILES: usize = 4000;
const SECOND: Duration = Duration::from_secs(1);
const EPOCH: Timestamp = Timestamp { sec: 1_600_000_000, nsec: 0 };

struct Node {
    fs: Arc<Fs>,
    disk: Arc<TimedDisk>,
    clock: Arc<Clock>,
}

impl Node {
    /// Mounts a new volume with a journal of 64 MiB.
    async fn new(clock: Arc<Clock>, iops: u32) -> Self {
        let content = ForkDisk::new(512 << 20);
        let options = mkfs::options::Options { journals: Some(1), journal_bytes: Some(64 << 20), ..Default::default() };
        let plan = mkfs::plan::Plan::new(content.size_bytes(), &content.geometry(), &options).unwrap();
        let identity = mkfs::options::Identity { seed: 1, ..mkfs::options::Identity::new(None, EPOCH) };
        mkfs::format(&content, &plan, &identity, false, &|_| ()).await.unwrap();
        let disk = TimedDisk::new(content, &clock, iops);
        let fs = Fs::mount(disk.clone(), MountOptions::default(), clock.clone()).await.unwrap();
        tokio::spawn(Arc::clone(&fs).background());
        Self { fs, disk, clock }
    }

    async fn create(&self, name: &str, size: usize) -> InodeNo {
        let ino = self.fs.mknod(self.fs.root(), name.as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&self.fs, ino, 0, &vec![7; size]).await.unwrap();
        ino
    }

    async fn create_files(&self, count: usize, size: usize) -> Vec<InodeNo> {
        let mut files = Vec::new();
        for number in 0..count {
            files.push(self.create(&number.to_string(), size).await);
        }
        self.fs.sync().await.unwrap();
        files
    }

    /// Files of which no two have adjacent dinodes.
    async fn scattered_files(&self, count: usize) -> Vec<InodeNo> {
        self.create_files(2 * count, 0).await.into_iter().step_by(2).collect()
    }

    /// Empty files that are separated by single free blocks.
    async fn files_between_gaps(&self) -> Vec<InodeNo> {
        let files = self.create_files(FILES, 0).await;
        for (number, ino) in files.iter().enumerate().skip(1).step_by(2) {
            self.fs.unlink(self.fs.root(), number.to_string().as_bytes()).await.unwrap();
            self.fs.forget(*ino, 1);
        }
        self.clock.sleep(15 * SECOND).await;
        files.into_iter().step_by(2).collect()
    }

    async fn fill(&self, files: &[InodeNo]) {
        for ino in files {
            write_all(&self.fs, *ino, 0, &[7; 4000]).await.unwrap();
        }
    }

    async fn chmod(&self, files: &[InodeNo]) {
        for ino in files {
            self.fs.setattr(*ino, &SetAttr { permissions: Some(0o600), ..SetAttr::default() }, ROOT).await.unwrap();
        }
    }

    /// Runs `job` beside a program that creates and syncs a small file ten times a second. Returns the longest time
    /// that such a file has taken, and the states of the disk at intervals of two seconds or more.
    async fn beside_commits(&self, job: impl Future) -> (Duration, Vec<ForkDisk>) {
        let is_done = Cell::new(false);
        let commits = async {
            let mut slowest = Duration::ZERO;
            let mut states = Vec::new();
            for round in 0.. {
                let commit = async { self.fs.fsync(self.create(&format!("mail{round}"), 5000).await).await.unwrap() };
                slowest = slowest.max(self.clock.time_of(commit).await);
                if round % 20 == 5 || is_done.get() {
                    states.push(self.disk.content.fork());
                }
                if is_done.get() {
                    break;
                }
                self.clock.sleep(SECOND / 10).await;
            }
            (slowest, states)
        };
        let job = async {
            job.await;
            is_done.set(true);
        };
        join(commits, job).await.0
    }

    /// Runs `job` while a peer reads one block from the disk ten times a second.
    async fn median_read_of_a_peer(&self, job: impl Future) -> Duration {
        let mut times = Vec::new();
        let reads = async {
            loop {
                self.clock.sleep(SECOND / 10).await;
                times.push(self.clock.time_of(self.disk.read(0, IoBuf::zeroed(4096))).await);
            }
        };
        select(pin!(job), pin!(reads)).await;
        times.sort_unstable();
        times[times.len() / 2]
    }

    /// Recovers `state` as a peer does, and checks it. Returns the time, the replayed blocks and the bytes read.
    async fn recover(&self, state: ForkDisk) -> (Duration, u64, usize) {
        let disk = TimedDisk::new(state, &self.clock, *self.disk.iops.lock());
        let began = self.clock.monotonic();
        let journals = Journals::find(disk.clone()).await.unwrap();
        let scan = journals.inspect(Writer::SINGLE_NODE).await.unwrap().unwrap().into_scan();
        let dirty = journals.inspect_again(Writer::SINGLE_NODE, Some(scan)).await.unwrap().unwrap();
        let blocks = journals.replay(&dirty, EPOCH).await.unwrap().blocks;
        let took = self.clock.monotonic() - began;
        let errors = checker::errors(Arc::new(disk.content.fork())).await;
        assert!(errors.is_empty(), "{errors:#?}");
        (took, blocks, *disk.bytes_read.lock())
    }
}

#[test]
fn bulk_change_delays_neither_commits_nor_a_replay() {
    for (iops, jobs) in [(500, 1), (500, 50), (3000, 1)] {
        Clock::run(async |clock| {
            let node = Node::new(clock, iops).await;
            let files = node.scattered_files(FILES).await;
            let chmod = join_all(files.chunks(FILES / jobs).map(|files| node.chmod(files)));
            let (slowest, states) = node.beside_commits(chmod).await;
            assert!(slowest < SECOND, "{iops} IOPS, {jobs} jobs: a commit took {slowest:?}");
            for state in states {
                let (took, ..) = node.recover(state).await;
                assert!(took < 2 * SECOND, "{iops} IOPS, {jobs} jobs: a replay took {took:?}");
            }
        });
    }
}

#[test]
fn bulk_change_keeps_the_disk_busy_with_little_else() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        let files = node.scattered_files(FILES).await;
        node.clock.sleep(15 * SECOND).await;
        let job = async {
            node.chmod(&files).await;
            node.fs.unmount().await.unwrap();
        };
        let took = node.clock.time_of(job).await;
        let one_write_each = SECOND * FILES as u32 / 500;
        assert!(took < one_write_each * 23 / 20, "{took:?}");
    });
}

#[test]
fn backlog_follows_a_disk_that_becomes_slow() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 5000).await;
        let files = node.scattered_files(2 * FILES).await;
        let (before, after) = files.split_at(FILES + FILES / 2);
        node.chmod(before).await;
        *node.disk.iops.lock() = 500;
        let (slowest, mut states) = node.beside_commits(node.chmod(after)).await;
        assert!(slowest < 2 * SECOND, "a commit took {slowest:?}");
        let (took, ..) = node.recover(states.pop().unwrap()).await;
        assert!(took < 2 * SECOND, "the replay took {took:?}");
    });
}

#[test]
fn idle_node_leaves_nothing_to_replay() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        node.create_files(50, 10).await;
        assert_ne!(node.recover(node.disk.content.fork()).await.1, 0);
        node.clock.sleep(11 * SECOND).await;
        assert_eq!(node.recover(node.disk.content.fork()).await.1, 0);
        let writes = node.fs.stats().io.writes.requests;
        node.clock.sleep(60 * SECOND).await;
        assert_eq!(node.fs.stats().io.writes.requests, writes, "the idle node keeps writing");
    });
}

#[test]
fn scattered_data_delays_neither_the_first_commit_nor_the_unmount() {
    for is_sparse in [true, false] {
        Clock::run(async |clock| {
            let node = Node::new(clock, 500).await;
            let image = node.create("image", if is_sparse { 0 } else { 2 * FILES * 4096 }).await;
            let size = SetAttr { size_bytes: Some(2 * FILES as u64 * 4096), ..SetAttr::default() };
            node.fs.setattr(image, &size, ROOT).await.unwrap();
            node.fs.sync().await.unwrap();
            let scatter = async || {
                for block in 0..FILES as u64 {
                    write_all(&node.fs, image, 2 * block * 4096, &[1; 4096]).await.unwrap();
                }
            };
            scatter().await;
            let commit = async { node.fs.fsync(node.create("mail", 5000).await).await.unwrap() };
            let took = node.clock.time_of(commit).await;
            assert!(took < SECOND, "sparse: {is_sparse}; the commit took {took:?}");
            scatter().await;
            let took = node.clock.time_of(async { node.fs.unmount().await.unwrap() }).await;
            assert!(took < 2 * SECOND, "sparse: {is_sparse}; the unmount took {took:?}");
        });
    }
}

#[test]
fn small_files_in_fragmented_space_delay_no_commit() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        let files = node.files_between_gaps().await;
        let (slowest, _) = node.beside_commits(node.fill(&files)).await;
        assert!(slowest < SECOND / 2, "a commit took {slowest:?}");
    });
}

#[test]
fn bulk_job_keeps_the_queue_of_a_slow_disk_short() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        let files = node.files_between_gaps().await;
        let idle = node.median_read_of_a_peer(node.clock.sleep(SECOND)).await;
        let data = node.median_read_of_a_peer(node.fill(&files)).await;
        node.fs.sync().await.unwrap();
        let metadata = node.median_read_of_a_peer(node.chmod(&files)).await;
        // The queue holds four latencies of requests, and the read itself takes one.
        assert!(
            data.max(metadata) <= 5 * idle,
            "{idle:?} when idle, {data:?} beside data, {metadata:?} beside metadata"
        );
    });
}

#[test]
fn drain_leaves_little_for_the_unmount_although_the_job_continues() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        let files = node.scattered_files(FILES).await;
        node.chmod(&files[..FILES / 2]).await;
        let (drained, ()) = join(node.fs.drain(), node.chmod(&files[FILES / 2..])).await;
        drained.unwrap();
        let took = node.clock.time_of(async { node.fs.unmount().await.unwrap() }).await;
        assert!(took < SECOND / 3, "the unmount took {took:?}");
    });
}

#[test]
fn limit_does_not_hold_new_files_to_one_request_each() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        let files = node.create_files(FILES, 4000).await;
        node.recover(node.disk.content.fork()).await;
        node.fs.unmount().await.unwrap();
        let writes = node.fs.stats().io.writes.requests;
        assert!(writes < files.len() as u64 / 8, "{writes} writes");
    });
}

#[test]
fn recovery_reads_the_log_once() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 5000).await;
        let files = node.create_files(2000, 10).await;
        for file in files.chunks(20) {
            node.chmod(file).await;
            node.fs.sync().await.unwrap();
        }
        let (_, blocks, bytes_read) = node.recover(node.disk.content.fork()).await;
        assert!(blocks >= 2000 && (bytes_read as u64) < 2 * blocks * 4096, "{blocks} blocks, {bytes_read} bytes");
    });
}

#[test]
fn journals_are_found_with_few_reads() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        node.fs.add_journal().await.unwrap();
        node.fs.unmount().await.unwrap();
        let disk = Arc::new(node.disk.content.fork());
        let before = disk.reads();
        Journals::find(disk.clone()).await.unwrap();
        assert!(disk.reads() - before < 16, "{} reads", disk.reads() - before);
    });
}

#[test]
fn scan_is_not_replayed_after_another_node_has_replayed_the_journal() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 500).await;
        node.create_files(5, 10).await;
        let journals = Journals::find(Arc::new(node.disk.content.fork())).await.unwrap();
        let inspect = async || journals.inspect(Writer::SINGLE_NODE).await.unwrap().unwrap();
        let scan = inspect().await.into_scan();
        journals.replay(&inspect().await, EPOCH).await.unwrap();
        assert!(journals.inspect_again(Writer::SINGLE_NODE, Some(scan)).await.unwrap().is_none());
    });
}

/// The kernel sends the pages of an msync(2) as concurrent writes, and a new one whenever one has ended.
#[test]
fn concurrent_scattered_writes_keep_the_disk_busy() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 5000).await;
        let ino = node.create("mapped", 16 << 20).await;
        node.fs.sync().await.unwrap();
        let write = async |page: u64| write_all(&node.fs, ino, page * 8192, &[1; 4096]).await.unwrap();
        let pages = futures_util::StreamExt::for_each_concurrent(futures_util::stream::iter(0..2000), 64, write);
        let took = node.clock.time_of(pages).await + node.clock.time_of(node.fs.fsync(ino)).await;
        // The disk needs 0.4 s for these requests, and 4.4 s if they follow each other.
        assert!(took < SECOND, "{took:?}");
    });
}

/// A request takes 2.2 ms. The second commit's blocks are written beside the first one's header.
#[test]
fn two_overlapping_commits_take_three_serial_writes() {
    Clock::run(async |clock| {
        let node = Node::new(clock, 5000).await;
        node.create_files(1, 0).await;
        let commit = async |name, delay| {
            node.clock.sleep(delay).await;
            node.create(name, 0).await;
            node.fs.commit().await.unwrap();
        };
        let took = node.clock.time_of(join(commit("a", Duration::ZERO), commit("b", SECOND / 1000))).await;
        assert!((7..9).contains(&took.as_millis()), "{took:?}");
    });
}
