//! Scripted scenarios of two nodes without faults, in which one call must not depend on its peer's pausing or on a
//! timer. Each returns the simulated time that the call takes, or `None` if it has not ended within [`LIMIT`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::{MountOptions, Synchronous};
use fs_core::types::{Allocation, Caller, InodeNo, OpenFlags, RenameMode, WriteFlags};
use fuse::{DirectoryService, EntryService, FuseNodeId, Requester};
use fuse_mount::handlers::Handlers;
use futures_util::future::{Either, join, select};
use parking_lot::Mutex;

use super::contention::Node;
use super::executor::{MS, Micros, SECOND};
use super::simulation::Simulation;

const LIMIT: Micros = 30 * SECOND;
/// How long the peer works before the call begins.
const WARM_UP: Micros = SECOND;
/// The number of files that delay the freeing of a large one.
const SLOW_FILES: usize = 100;
const CALLER: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// The call that a scenario times, and its circumstances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// A listing of a directory that the peer fills.
    List,
    /// The same, with a lookup of the first 200 entries, as `ls -l` does.
    ListAndStat,
    /// A lookup of a name that the peer keeps replacing, on a disk so slow that a demotion takes more than 100 ms.
    LookupOfReplacedName,
    /// Ten opens with `O_CREAT` of a name that is created and removed in turns.
    CreateOfFlickeringName,
    /// The freeing of removed files that the peer has cached, behind one that it keeps open.
    FreeBehindOpenFile,
    /// The freeing of a removed file after the peer has closed it.
    FreeAfterClose,
    /// A write to a full volume, on which the peer has just removed a file that takes seconds to free.
    WriteAfterRemoval,
    /// The same with fallocate(2), which first consults the statfs counters.
    AllocateAfterRemoval,
    /// Writes that fail on a full volume, while the peer has a removed file open and the node removes another.
    FailOnFullVolume,
}

struct Pair {
    sim: Arc<Simulation>,
    own: Node,
    peer: Node,
}

impl Pair {
    async fn time(&self, call: impl Future<Output = ()>) -> Option<Duration> {
        let began = self.sim.now();
        match select(pin!(call), pin!(self.sim.sleep(LIMIT))).await {
            Either::Left(_) => Some(Duration::from_micros(self.sim.now() - began)),
            Either::Right(_) => None,
        }
    }

    /// Times `call` while `step` runs again and again, with its number.
    async fn time_beside<F: Future<Output = ()>>(
        &self,
        step: impl Fn(u64) -> F,
        call: impl Future<Output = ()>,
    ) -> Option<Duration> {
        let load = async {
            for number in 0..=u64::MAX {
                step(number).await;
            }
        };
        let timed = async {
            self.sim.sleep(WARM_UP).await;
            self.time(call).await
        };
        match select(pin!(timed), pin!(load)).await {
            Either::Left((time, _)) => time,
            Either::Right(_) => unreachable!(),
        }
    }

    async fn list(&self, stats: usize) -> Option<Duration> {
        let deliver = |number: u64| async move {
            let file = self.peer.create(number.to_string().as_bytes()).await;
            self.peer.write(file, None, vec![1; 100]).await;
            self.sim.sleep(2 * MS).await;
        };
        let handlers = Handlers::new(Arc::clone(&self.own.fs));
        let dir = FuseNodeId(self.own.directories[0].get());
        let list = async {
            // As the kernel does: one page with attributes, and then pages of names.
            let mut entries = Vec::new();
            let mut add = |entry: &fs_core::types::DirEntry, _: &_| {
                entries.push(entry.clone());
                true
            };
            handlers.readdirplus(Requester::none(), dir, 0, 25, &mut add).await.unwrap();
            let mut listed = 0;
            while listed < entries.len() {
                listed = entries.len();
                let after = entries[listed - 1].cookie;
                let mut add = |entry: &fs_core::types::DirEntry| {
                    let fits = entries.len() < listed + 100;
                    entries.extend(fits.then(|| entry.clone()));
                    fits
                };
                self.sim.sleep(100).await;
                handlers.readdir(Requester::none(), dir, after, &mut add).await.unwrap();
            }
            assert!((0..200).all(|number| entries.iter().any(|entry| entry.name == number.to_string().as_bytes())));
            entries.retain(|entry| !entry.is_special());
            for entry in entries.iter().take(stats) {
                self.sim.sleep(100).await;
                self.own.fs.lookup(self.own.directories[0], &entry.name).await.unwrap();
            }
        };
        self.time_beside(deliver, list).await
    }

    async fn look_up_replaced_name(&self) -> Option<Duration> {
        let dir = self.peer.directories[0];
        let replace = |_: u64| async move {
            let file = self.peer.create(b"new").await;
            self.peer.write(file, None, vec![1; 5000]).await;
            self.peer.fs.rename(dir, b"new", dir, b"state", RenameMode::Replace, CALLER).await.unwrap();
            self.sim.sleep(5 * MS).await;
            // This makes the file's demotion slow, even after that of the directory has committed the log.
            for _ in 0..10 {
                self.peer.write(file, None, vec![1; 600]).await;
                self.sim.sleep(20 * MS).await;
            }
        };
        replace(0).await;
        self.time_beside(replace, async { _ = self.own.fs.lookup(dir, b"state").await.unwrap() }).await
    }

    /// A local process stands in for a peer that makes one change in each turn: the glock's local queue alternates
    /// between the two, because with `dirsync` each change holds the directory during a commit.
    async fn create_flickering_name(&self) -> Option<Duration> {
        let fs = &self.own.fs;
        let dir = self.own.directories[0];
        let flicker = |number: u64| async move {
            if number.is_multiple_of(2) {
                drop(fs.mknod(dir, b"lock", 0o100_644, (0, 0), CALLER).await);
            } else {
                drop(fs.unlink(dir, b"lock").await);
            }
        };
        let handlers = Handlers::new(Arc::clone(fs));
        let open = async {
            for _ in 0..10 {
                let flags = OpenFlags { write: false, truncate: false, append: false };
                handlers
                    .create(Requester::none(), FuseNodeId(dir.get()), b"lock", 0o644, false, flags, CALLER)
                    .await
                    .unwrap();
            }
        };
        self.time_beside(flicker, open).await
    }

    /// Creates and removes `count` files, to each of which the peer keeps a reference.
    async fn remove_files_in_use(&self, count: usize) -> Vec<InodeNo> {
        let dir = self.own.directories[0];
        let mut files = Vec::new();
        for number in 0..count {
            let name = number.to_string().into_bytes();
            let file = self.own.create(&name).await;
            // A block this far out makes the tree too high for the file to be freed in bulk.
            self.own.write(file, Some(8 << 20), vec![1]).await;
            self.peer.fs.lookup(dir, &name).await.unwrap();
            self.own.fs.unlink(dir, &name).await.unwrap();
            self.own.fs.forget(file, 1);
            files.push(file);
        }
        self.sim.sleep(SECOND).await;
        files
    }

    /// The peer drops its references to all but the first `kept` of `count` removed files.
    async fn free(&self, count: usize, kept: usize) -> Option<Duration> {
        let inodes = || async move { self.own.fs.statfs().await.unwrap().inodes_used };
        let before = inodes().await;
        let files = self.remove_files_in_use(count).await;
        assert_eq!(inodes().await, before + count as u64);
        for file in &files[kept..] {
            self.peer.fs.forget(*file, 1);
        }
        let freed = async {
            while inodes().await > before + kept as u64 {
                self.sim.sleep(10 * MS).await;
            }
        };
        self.time(freed).await
    }

    /// Gives nearly all free space to the peer's new file `large`.
    async fn fill(&self) -> InodeNo {
        let (large, how) = (self.peer.create(b"large").await, Allocation::Allocate { keep_size: false });
        let mut size = 0;
        for piece in [4 << 20, 64 << 10] {
            while self.peer.fs.fallocate(large, size, piece, how, CALLER, &|| true).await.is_ok() {
                size += piece;
            }
        }
        large
    }

    /// The write holds its file while it waits for space. The periodic work waits for that file, to restore its checksum,
    /// and so cannot free the file that is removed meanwhile.
    async fn fail_on_full_volume(&self) -> Option<Duration> {
        let (Node { fs, file, .. }, dir) = (&self.own, self.own.directories[0]);
        let (open, closed) = (self.own.create(b"open").await, self.own.create(b"closed").await);
        self.peer.fs.lookup(dir, b"open").await.unwrap();
        self.own.write(*file, Some(0), vec![1; 8192]).await;
        self.fill().await;
        for node in [&self.own, &self.peer].repeat(4) {
            node.write(*file, Some(0), vec![2; 4096]).await;
        }
        let remove = async |name: &[u8], ino| {
            fs.unlink(dir, name).await.unwrap();
            fs.forget(ino, 1);
        };
        remove(b"open", open).await;
        let append = WriteFlags { append: true, ..WriteFlags::default() };
        let write = async { while fs.write(*file, 0, vec![1; 1 << 20], append, CALLER).await.is_ok() {} };
        let remove_later = async {
            self.sim.sleep(1500 * MS).await;
            remove(b"closed", closed).await;
        };
        self.time(async { _ = join(write, remove_later).await }).await
    }

    /// Fills the volume with files of the peer, and has the peer remove them.
    async fn fill_and_remove(&self) {
        let fs = &self.peer.fs;
        let dir = self.peer.directories[0];
        let mut files = Vec::new();
        // The first files take time to free, and yield little space.
        for number in 0..SLOW_FILES {
            let name = format!("small{number}").into_bytes();
            let file = self.peer.create(&name).await;
            files.push((name, file));
        }
        files.push((b"large".to_vec(), self.fill().await));
        for (name, _) in &files {
            fs.unlink(dir, name).await.unwrap();
        }
        fs.sync().await.unwrap();
        // The peer must then read each dinode again.
        for (_, file) in &files {
            self.own.write(*file, Some(0), vec![1]).await;
        }
        self.own.fs.sync().await.unwrap();
        for (_, file) in &files {
            fs.forget(*file, 1);
        }
    }

    async fn use_freed_space(&self, is_write: bool) -> Option<Duration> {
        const LEN_BYTES: usize = 1 << 20;
        self.fill_and_remove().await;
        let Node { fs, file, .. } = &self.own;
        let call = async {
            let result: Result<(), FsError> = if is_write {
                let written = fs.write(*file, 0, vec![1; LEN_BYTES], WriteFlags::default(), CALLER).await;
                written.map(|len| assert_eq!(len as usize, LEN_BYTES))
            } else {
                fs.fallocate(*file, 0, LEN_BYTES as u64, Allocation::Allocate { keep_size: false }, CALLER, &|| true)
                    .await
            };
            result.unwrap();
        };
        self.time(call).await
    }
}

/// Runs a scenario.
#[must_use]
pub fn time(call: Call) -> Option<Duration> {
    let disk_latency = match call {
        Call::LookupOfReplacedName => 60 * MS,
        Call::WriteAfterRemoval | Call::AllocateAfterRemoval => 20 * MS,
        _ => MS,
    };
    // The timer retries whatever an event has missed. Only two scenarios let it expire.
    let commit_interval = Duration::from_secs(match call {
        Call::FreeBehindOpenFile => 5,
        Call::FailOnFullVolume => 1,
        _ => 3600,
    });
    let synchronous =
        if call == Call::CreateOfFlickeringName { Synchronous::Names } else { MountOptions::default().synchronous };
    let options = MountOptions { commit_interval, synchronous, ..MountOptions::default() };
    let sim = Simulation::calm(disk_latency);
    let outcome = Arc::new(Mutex::new(None));
    let result = Arc::clone(&outcome);
    let inner = Arc::clone(&sim);
    sim.spawn(async move {
        let own = Node::mount_with(&inner, 0, options.clone()).await;
        let peer = Node::mount_with(&inner, 1, options).await;
        let pair = Pair { sim: inner, own, peer };
        *result.lock() = match call {
            Call::List => pair.list(0).await,
            Call::ListAndStat => pair.list(200).await,
            Call::LookupOfReplacedName => pair.look_up_replaced_name().await,
            Call::CreateOfFlickeringName => pair.create_flickering_name().await,
            Call::FreeBehindOpenFile => pair.free(8, 1).await,
            Call::FreeAfterClose => pair.free(1, 0).await,
            Call::WriteAfterRemoval => pair.use_freed_space(true).await,
            Call::AllocateAfterRemoval => pair.use_freed_space(false).await,
            Call::FailOnFullVolume => pair.fail_on_full_volume().await,
        };
        pair.sim.finish();
    });
    sim.executor.run(|| sim.is_over()).unwrap();
    assert_eq!(sim.violation(), None);
    sim.dismantle();
    *outcome.lock()
}
