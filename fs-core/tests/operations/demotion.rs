//! Tests how much I/O a glock demotion and fdatasync take, and that a power cut during either is safe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture};
use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::service::{Mode, Name};
use fs_core::ops::data::PageUse;
use fs_core::types::InodeNo;
use fs_core::types::attr::{Capabilities, InodeFlags, WriteFlags};
use parking_lot::Mutex;

use super::fake_locks::FakeLocks;
use super::peers::Peers;
use crate::common::{
    ForkDisk, ROOT, Rng, Step, TickingEnv, checker, mount, new_volume_of, pattern, read_whole, write_all,
};

enum Event {
    Write(u64, IoBuf, Durability),
    Flush,
}

/// Writes, their bytes, and flushes. A durable write counts as a flush too.
#[derive(Debug, Default, PartialEq, Eq)]
struct Cost {
    writes: usize,
    bytes: usize,
    flushes: usize,
}

struct Recorder {
    disk: ForkDisk,
    is_on: AtomicBool,
    events: Mutex<Vec<Event>>,
}

impl Recorder {
    fn note(&self, event: impl FnOnce() -> Event) {
        if self.is_on.load(Ordering::Relaxed) {
            self.events.lock().push(event());
        }
    }

    async fn record(&self, work: impl Future<Output = ()>) -> Vec<Event> {
        self.is_on.store(true, Ordering::Relaxed);
        work.await;
        self.is_on.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.events.lock())
    }

    async fn cost(&self, work: impl Future<Output = ()>) -> Cost {
        let mut cost = Cost::default();
        for event in self.record(work).await {
            cost.flushes += usize::from(!matches!(event, Event::Write(_, _, Durability::Cached)));
            if let Event::Write(_, data, _) = event {
                (cost.writes, cost.bytes) = (cost.writes + 1, cost.bytes + data.len());
            }
        }
        cost
    }
}

impl BlockDevice for Recorder {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.disk.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        self.note(|| Event::Write(offset_bytes, data.clone(), durability));
        self.disk.write(offset_bytes, data, durability)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.note(|| Event::Flush);
        self.disk.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        self.disk.discard(offset_bytes, len_bytes)
    }
}

/// `base` after a power cut that follows `events`: each unflushed write keeps any subset of its 8-byte words.
fn after_power_cut(base: &ForkDisk, events: &[Event], rng: &mut Rng) -> Arc<ForkDisk> {
    let (disk, flushed) = (base.fork(), events.iter().rposition(|event| matches!(event, Event::Flush)).unwrap_or(0));
    for (index, event) in events.iter().enumerate() {
        let Event::Write(offset, data, durability) = event else { continue };
        let is_durable = index < flushed || *durability == Durability::Durable;
        let percent = if is_durable { 100 } else { *rng.pick(&[0, 50, 50, 100]) };
        for (at, word) in (*offset..).step_by(8).zip(data.chunks(8)).filter(|_| rng.chance(percent)) {
            disk.poke(at, word);
        }
    }
    Arc::new(disk)
}

/// A node among peers, without background work, so that changes stay pending.
struct Node {
    fs: Arc<Fs>,
    disk: Arc<Recorder>,
    peers: Arc<Peers>,
}

impl Node {
    async fn new(size_bytes: u64) -> Self {
        let disk = new_volume_of(size_bytes, BlockSize::MAX, 1).await;
        let disk = Arc::new(Recorder { disk, is_on: AtomicBool::new(false), events: Mutex::default() });
        let (peers, commit_interval) = (Peers::new(), std::time::Duration::from_millis(20));
        let options = MountOptions { cache_bytes: 512 << 20, commit_interval, ..MountOptions::default() };
        let env = Arc::new(TickingEnv::default());
        let fs = Fs::mount_with(disk.clone(), options, env, peers.service()).await.unwrap();
        tokio::spawn(Arc::clone(&fs).share());
        Self { fs, disk, peers }
    }

    async fn create(&self, dir: InodeNo, name: &str, content: &[u8]) -> InodeNo {
        let ino = self.fs.mknod(dir, name.as_bytes(), 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        write_all(&self.fs, ino, 0, content).await.unwrap();
        ino
    }

    async fn demote(&self, ino: InodeNo) {
        self.peers.take(Name::inode(ino)).await;
    }

    fn has_checksum(&self, ino: InodeNo) -> bool {
        let dinode = self.disk.disk.block(ino.get(), 4096_usize);
        fs_core::format::meta::verify(ino.addr(), &dinode).unwrap();
        fs_core::format::meta::header(&dinode).unwrap().version.get() != 0
    }

    async fn write_and_demote(&self, ino: InodeNo, offset: u64, data: &[u8]) {
        write_all(&self.fs, ino, offset, data).await.unwrap();
        self.demote(ino).await;
    }

    async fn write_and_fdatasync(&self, ino: InodeNo, offset: u64, data: &[u8]) {
        write_all(&self.fs, ino, offset, data).await.unwrap();
        self.fs.fdatasync(ino).await.unwrap();
    }
}

/// The content of the file `name` after a recovery of `disk`, which must be consistent then.
async fn recovered(disk: Arc<ForkDisk>, name: &str) -> Vec<u8> {
    let fs = mount(disk.clone(), 4 << 20, false).await.unwrap();
    let content = read_whole(&fs, fs.lookup(fs.root(), name.as_bytes()).await.unwrap().ino).await.unwrap();
    fs.unmount().await.unwrap();
    assert_eq!(checker::errors(disk).await.len(), 0);
    content
}

#[tokio::test]
async fn fdatasync_takes_one_flush_for_an_overwrite_and_two_for_an_append() {
    let node = Node::new(32 << 20).await;
    let mut content = pattern(1, 10_000);
    let file = node.create(node.fs.root(), "file", &content).await;
    node.fs.sync().await.unwrap();
    // An overwrite, then appends within a block and into a new one.
    for (offset, len, flushes) in [(4096, 4096, 1), (10_000, 200, 2), (10_200, 4096, 2), (0, 100, 1)] {
        let (base, data) = (node.disk.disk.fork(), pattern(offset as u64, len));
        let events = node.disk.record(node.write_and_fdatasync(file, offset as u64, &data)).await;
        let count = events.iter().filter(|event| !matches!(event, Event::Write(_, _, Durability::Cached))).count();
        assert_eq!(count, flushes, "{len} bytes at {offset}");
        content.splice(offset..content.len().min(offset + len), data);
        assert!(recovered(after_power_cut(&base, &events, &mut Rng::new(1)), "file").await == content);
    }
    assert_eq!(node.fs.unsynced(file).transaction, 0, "the timestamps are no loss");
    assert_eq!(node.disk.cost(async { node.fs.fsync(file).await.unwrap() }).await.flushes, 2, "fsync commits them");
}

#[tokio::test]
async fn dinode_written_in_place_survives_torn_sectors() {
    cut_demotions(5000, &[(5000, 300), (0, 100)], false).await;
}

#[tokio::test]
async fn dinode_passed_on_without_a_checksum_survives_torn_sectors() {
    cut_demotions(5000, &[(0, 100), (5000, 300), (200, 100)], true).await;
}

#[tokio::test]
async fn append_to_a_stuffed_file_survives_torn_sectors() {
    cut_demotions(101, &[(101, 700), (801, 300)], true).await;
}

#[tokio::test]
async fn overwrite_of_a_stuffed_file_survives_torn_sectors() {
    for has_payloads in [false, true] {
        cut_demotions(700, &[(50, 230), (3, 8)], has_payloads).await;
    }
}

#[tokio::test]
async fn overwrite_of_a_stuffed_file_is_atomic_if_it_spans_sectors_or_grows_the_file() {
    let spanning: &[(usize, usize)] = &[(0, 512)];
    for (size, writes) in [(700, spanning), (700, &[(0, 100), (200, 81)]), (2, &[(0, 3)]), (2, &[(0, 2), (2, 1)])] {
        let node = Node::new(32 << 20).await;
        let old = pattern(1, size);
        let file = node.create(node.fs.root(), "file", &old).await;
        node.demote(file).await;
        let (base, mut new) = (node.disk.disk.fork(), old.clone());
        for &(offset, len) in writes {
            let data = pattern(2, len);
            new.splice(offset..new.len().min(offset + len), data.clone());
            node.fs.write(file, offset as u64, data, WriteFlags::default(), ROOT).await.unwrap();
        }
        let events = node.disk.record(node.demote(file)).await;
        for (cut, seed) in (1..=events.len()).flat_map(|cut| (0..8).map(move |seed| (cut, seed))) {
            let found = recovered(after_power_cut(&base, &events[..cut], &mut Rng::new(seed)), "file").await;
            assert!(found == new || found == old && cut < events.len(), "{writes:?}: cut {cut}, seed {seed}");
        }
    }
}

#[tokio::test]
async fn overwrite_of_a_stuffed_file_takes_one_flush_in_turns_unless_it_is_journaled() {
    let node = Node::new(32 << 20).await;
    node.peers.payloads.get_or_init(Mutex::default);
    let file = node.create(node.fs.root(), "file", b"0").await;
    node.demote(file).await;
    let flushes = async |data: &[u8]| node.disk.cost(node.write_and_demote(file, 0, data)).await.flushes;
    assert_eq!([flushes(b"1").await, flushes(b"2").await], [2, 1]);
    let flag = InodeFlags::JOURNALED;
    node.fs.set_flags(file, flag, flag, ROOT, Capabilities::ALL).await.unwrap();
    node.demote(file).await;
    assert_eq!(flushes(b"3").await, 4);
}

#[tokio::test]
async fn omitted_checksum_is_restored_in_time_and_at_unmount() {
    for occasion in ["timer", "timer beside a reader", "unmount"] {
        let node = Node::new(32 << 20).await;
        node.peers.payloads.get_or_init(Mutex::default);
        let file = node.create(node.fs.root(), "file", &pattern(1, 5000)).await;
        node.demote(file).await;
        node.write_and_demote(file, 0, b"new").await;
        assert_eq!(*node.fs.read_pages(file, 0, 3, PageUse::Change).await.unwrap(), *b"new");
        if occasion == "timer beside a reader" {
            node.peers.demote(Name::inode(file), Mode::Shared).await;
        }
        assert!(!node.has_checksum(file));
        match occasion {
            "unmount" => node.fs.unmount().await.unwrap(),
            _ => {
                let _step = Step::new("the timer restores a checksum".to_owned());
                tokio::spawn(Arc::clone(&node.fs).background());
                while !node.has_checksum(file) {
                    tokio::task::yield_now().await;
                }
            }
        }
        assert!(node.has_checksum(file), "{occasion}");
    }
}

/// Cuts the power at each point of the demotions that follow `writes`, as offset and length, to a file of `size` bytes.
async fn cut_demotions(size: usize, writes: &[(usize, usize)], has_payloads: bool) {
    let node = Node::new(32 << 20).await;
    if has_payloads {
        node.peers.payloads.get_or_init(Mutex::default);
    }
    let mut old = pattern(1, size);
    let file = node.create(node.fs.root(), "file", &old).await;
    node.demote(file).await;
    for &(offset, len) in writes {
        let (base, data) = (node.disk.disk.fork(), pattern(2 + offset as u64, len));
        let events = node.disk.record(node.write_and_demote(file, offset as u64, &data)).await;
        assert!(events.iter().all(|event| !matches!(event, Event::Write(_, _, Durability::Durable))), "no log header");
        let mut new = old.clone();
        new.splice(offset..old.len().min(offset + len), data);
        for (cut, seed) in (1..=events.len()).flat_map(|cut| (0..8).map(move |seed| (cut, seed))) {
            let found = recovered(after_power_cut(&base, &events[..cut], &mut Rng::new(seed)), "file").await;
            let is_mixture = found.iter().enumerate().all(|(at, byte)| *byte == new[at] || old.get(at) == Some(byte));
            assert!(is_mixture && [old.len(), new.len()].contains(&found.len()), "cut {cut}, seed {seed}");
            assert!(cut < events.len() || found == new, "a demotion is durable");
        }
        assert_eq!(node.has_checksum(file), !has_payloads);
        old = new;
    }
}

#[tokio::test]
async fn recovery_does_not_replay_over_a_demoted_inode() {
    let node = Node::new(32 << 20).await;
    let root = node.fs.root();
    let (file, other) = (node.create(root, "file", b"ours").await, node.create(root, "other", b"other").await);
    node.demote(file).await;
    let disk = Arc::new(node.disk.disk.fork());
    assert!(disk.block(other.get(), 4096_usize).iter().all(|byte| *byte == 0), "only the log has the other inode");

    // A peer changes the file in place.
    let mut dinode = disk.block(file.get(), 4096_usize);
    dinode[fs_core::format::dinode::HEADER_BYTES..][..4].copy_from_slice(b"peer");
    fs_core::format::meta::seal(file.addr(), &mut dinode, 1, 0);
    disk.poke(file.get() * 4096, &dinode);
    assert_eq!(recovered(disk.clone(), "file").await, b"peer");
    assert_eq!(recovered(disk, "other").await, b"other");
}

#[tokio::test]
async fn demotion_costs_the_same_with_100_mib_of_unrelated_changes() {
    let node = Node::new(512 << 20).await;
    let root = node.fs.root();
    let file = node.create(root, "file", &pattern(1, 8192)).await;
    let dir = node.fs.mkdir(root, b"dir", 0o755, ROOT).await.unwrap().ino;
    let overwrite = async || node.disk.cost(node.write_and_demote(file, 0, &[7; 4096])).await;
    let create = async |name: &str| {
        node.create(dir, name, b"new").await;
        node.disk.cost(node.demote(dir)).await
    };
    node.demote(file).await;
    create("first").await;
    let quiet = (overwrite().await, create("quiet").await);
    assert_eq!((quiet.0.flushes, quiet.1.flushes), (2, 4));

    // Adds committed blocks that are not checkpointed, and dirty data with new timestamps.
    let large = node.create(root, "large", &vec![1; 100 << 20]).await;
    for number in 0..500 {
        node.create(root, &format!("small{number}"), b"small").await;
    }
    node.fs.sync().await.unwrap();
    write_all(&node.fs, large, 0, &vec![2; 100 << 20]).await.unwrap();
    assert_eq!(overwrite().await, quiet.0);
    // The commit also includes the large file's dinode, and a bitmap block that follows the resource group's header.
    let busy = create("busy").await;
    assert!(busy.flushes == 4 && busy.bytes <= quiet.1.bytes + 2 * 4096, "{busy:?}");

    // Uncommitted allocations are no part of an overwrite's demotion either.
    node.create(root, "allocated", &vec![3; 100 << 20]).await;
    assert_eq!(overwrite().await, quiet.0);
}

#[tokio::test]
async fn peer_that_reads_many_new_files_pays_for_few_demotions() {
    let node = Node::new(64 << 20).await;
    let mut files = Vec::new();
    for number in 0..500 {
        files.push(node.create(node.fs.root(), &number.to_string(), b"content").await);
    }
    let demote_all = async {
        for file in files {
            node.demote(file).await;
        }
    };
    let cost = node.disk.cost(demote_all).await;
    assert!(cost.flushes <= 12, "{cost:?}");
}
