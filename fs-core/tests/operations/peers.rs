//! Tests a shared mount whose peers request its glocks, or hold the glocks that it needs and do not reply. `Peers`
//! simulates them, also for other modules.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fs_core::format::block_size::BlockSize;
use fs_core::format::log::Writer;
use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::interrupt;
use fs_core::glock::service::{AcquireFuture, DemoteQueue, Done, Grant, JournalWriters, Kind, Mode, Name};
use fs_core::quota::{QuotaId, QuotaMode, SetQuota};
use fs_core::types::attr::{Capabilities, RenameMode, WriteFlags};
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fake_locks::FakeLocks;
use crate::common::{
    ForkDisk, Maker, ROOT, Step, TickingEnv, close, mount, new_volume, pattern, read_whole, write_all,
};

/// A lock service that simulates the peers of one node.
pub(crate) struct Peers {
    held: Mutex<HashMap<Name, Mode>>,
    demote_queue: OnceLock<Arc<DemoteQueue>>,
    /// While set, the peers hold every glock that this node lacks, and do not demote it.
    are_unresponsive: watch::Sender<bool>,
    /// While set, the send queue to the peers is congested.
    is_congested: watch::Sender<bool>,
    /// The number of blocking lock requests of the test's own calls. Those of a background task delay no program.
    pub(crate) waits: Mutex<usize>,
    /// If set, the peers change nothing and return each payload with the next grant.
    pub(crate) payloads: OnceLock<Mutex<HashMap<Name, Arc<[u8]>>>>,
}

impl Peers {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            held: Mutex::default(),
            demote_queue: OnceLock::new(),
            are_unresponsive: watch::Sender::new(false),
            is_congested: watch::Sender::new(false),
            waits: Mutex::default(),
            payloads: OnceLock::new(),
        })
    }

    /// Requests the demotion of a glock to unlocked, and waits for it.
    pub(crate) async fn take(&self, name: Name) {
        self.demote(name, Mode::Unlocked).await;
    }

    pub(crate) async fn demote(&self, name: Name, keep: Mode) {
        self.demote_queue.get().unwrap().add(name, keep);
        while self.held.lock().get(&name).is_some_and(|held| *held != keep) {
            tokio::task::yield_now().await;
        }
    }

    /// Requests the demotion of all glocks of one kind that this node holds, without waiting.
    pub(crate) fn request_all(&self, kind: Kind) {
        let names: Vec<Name> = self.held.lock().keys().filter(|name| name.kind == kind).copied().collect();
        let demote_queue = self.demote_queue.get().unwrap();
        names.into_iter().for_each(|name| demote_queue.add(name, Mode::Unlocked));
    }
}

impl FakeLocks for Peers {
    fn journal_writers(&self) -> Option<JournalWriters> {
        Some(JournalWriters { me: Writer { slot: 0, generation: 1 }, others: [].into() })
    }

    fn set_demote_queue(&self, demote_queue: Arc<DemoteQueue>) {
        self.demote_queue.set(demote_queue).unwrap();
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        Box::pin(async move {
            *self.waits.lock() += usize::from(waits && tokio::task::try_id().is_none());
            let mut are_unresponsive = self.are_unresponsive.subscribe();
            if *are_unresponsive.borrow() && !waits {
                return Ok(Grant::Refused);
            }
            let answered = pin!(are_unresponsive.wait_for(|are_unresponsive| !are_unresponsive));
            if let Either::Right(_) = select(answered, pin!(interrupt::wait_for_interrupt())).await {
                return Err(fs_core::error::FsError::Interrupted);
            }
            let before = self.held.lock().insert(name, mode);
            Ok(if before.is_some() { Grant::Converted } else { Grant::Acquired })
        })
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        if let Some(payload) = payload {
            self.payloads.get().unwrap().lock().insert(name, payload.into());
        }
        let mut held = self.held.lock();
        if keep == Mode::Unlocked {
            held.remove(&name);
        } else {
            held.insert(name, keep);
        }
    }

    fn carries_payloads(&self) -> bool {
        self.payloads.get().is_some()
    }

    fn take_payload(&self, name: Name) -> Option<Arc<[u8]>> {
        self.payloads.get()?.lock().remove(&name)
    }

    fn wait_for_send_backlog(&self) -> Done<'_> {
        Box::pin(async { drop(self.is_congested.subscribe().wait_for(|is_congested| !is_congested).await) })
    }
}

async fn mount_shared(peers: &Arc<Peers>, disk: &Arc<ForkDisk>, commit_interval: Duration) -> Arc<Fs> {
    let options = MountOptions { cache_bytes: 4 << 20, commit_interval, ..MountOptions::default() };
    let fs = Fs::mount_with(disk.clone(), options, Arc::new(TickingEnv::default()), peers.service()).await.unwrap();
    tokio::spawn(Arc::clone(&fs).share());
    tokio::spawn(Arc::clone(&fs).background());
    fs
}

async fn free_blocks(fs: &Fs) -> u64 {
    fs.statfs().await.unwrap().blocks_free
}

/// While the peers do not reply, earlier writes still become durable and the volume can be unmounted. A file that was
/// deleted meanwhile is freed once they reply.
#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_peers_block_neither_commits_nor_unmount() {
    let _step = Step::new("others do not answer".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
    let peers = Peers::new();
    let fs = mount_shared(&peers, &disk, Duration::from_millis(20)).await;
    let before = free_blocks(&fs).await;
    let removed = fs.mknod(fs.root(), b"removed", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, removed, 0, &pattern(1, 2 << 20)).await.unwrap();
    let kept = fs.mknod(fs.root(), b"kept", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    write_all(&fs, kept, 0, &pattern(2, 100_000)).await.unwrap();

    peers.are_unresponsive.send_replace(true);
    write_all(&fs, kept, 0, &pattern(3, 100_000)).await.unwrap();
    fs.unlink(fs.root(), b"removed").await.unwrap();
    fs.forget(removed, 1);
    loop {
        let after_a_crash = mount(Arc::new(disk.fork()), 4 << 20, false).await.unwrap();
        let found = after_a_crash.lookup(after_a_crash.root(), b"kept").await;
        if let Ok(found) = found
            && read_whole(&after_a_crash, found.ino).await.unwrap() == pattern(3, 100_000)
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    peers.are_unresponsive.send_replace(false);
    let taken = 100_000_u64.div_ceil(4096) + 1;
    while free_blocks(&fs).await + taken < before {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    // Without this glock, the unmount leaves the node's statfs changes to the next mount, which fsck.gfs2 reports.
    while peers.held.lock().get(&fs.statfs_lock()) != Some(&Mode::Exclusive) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    write_all(&fs, kept, 0, &pattern(4, 100_000)).await.unwrap();
    peers.are_unresponsive.send_replace(true);
    close(fs, &disk, "unmounted while others do not answer").await;
    let fs = mount(disk, 4 << 20, false).await.unwrap();
    let kept = fs.lookup(fs.root(), b"kept").await.unwrap().ino;
    assert!(read_whole(&fs, kept).await.unwrap() == pattern(4, 100_000));
}

/// Other operations can change the quota file during such a demotion, so it cannot empty the log of that file.
#[tokio::test]
async fn the_glocks_that_serialize_changes_of_directory_quotas_are_demoted_without_a_commit() {
    let _step = Step::new("demoting the glocks of a directory quota".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
    let peers = Peers::new();
    let options = MountOptions { quota: QuotaMode::On, ..MountOptions::default() };
    let fs = Fs::mount_with(disk.clone(), options, Arc::new(TickingEnv::default()), peers.service()).await.unwrap();
    tokio::spawn(Arc::clone(&fs).share());
    let top = fs.mkdir(fs.root(), b"top", 0o755, ROOT).await.unwrap().ino;
    let limit = SetQuota { limit_blocks: Some(100), ..SetQuota::default() };
    fs.set_directory_quota(top, &limit).await.unwrap();
    fs.set_quota(QuotaId::user(1000), &limit).await.unwrap();

    let writes = || fs.stats().io.writes.requests;
    let before = writes();
    for number in [0, top.get()] {
        let name = Name { kind: Kind::Quota, number };
        assert!(peers.held.lock().contains_key(&name));
        peers.take(name).await;
    }
    assert_eq!(writes(), before);
    peers.take(Name::QUOTAS).await;
    assert!(writes() > before);
}

/// Under memory pressure the kernel forgets a million inodes at once. Their unlock messages must not delay a peer that
/// waits for a glock.
#[tokio::test(flavor = "multi_thread")]
async fn unrequested_glocks_are_demoted_only_when_the_send_queue_has_space() {
    let _step = Step::new("room to give locks back".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
    let peers = Peers::new();
    let fs = mount_shared(&peers, &disk, Duration::from_millis(20)).await;
    let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    let has = |name| peers.held.lock().contains_key(&name);
    let until = async |is_done: &dyn Fn() -> bool| {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    peers.request_all(Kind::Inode);
    until(&|| !has(Name::inode(file)) && has(Name::iopen(file))).await;

    peers.is_congested.send_replace(true);
    let demote_root = async || {
        fs.getattr(fs.root()).await.unwrap();
        peers.request_all(Kind::Inode);
        until(&|| !has(Name::inode(fs.root()))).await;
    };
    // The demotion task has already passed its congestion check, and waits for the next forgotten inode. Serving this
    // request makes it check again.
    demote_root().await;
    fs.forget(file, 1);
    demote_root().await;
    assert!(has(Name::iopen(file)), "others get what they want, and no more");
    peers.is_congested.send_replace(false);
    until(&|| !has(Name::iopen(file))).await;
    close(fs, &disk, "unmounted with room").await;
}

/// The lock service of a node that mounts while a peer unmounts. The peer finishes when this node requests a journal
/// glock.
struct LeavingPeer {
    rest: Arc<Peers>,
    node: Mutex<Option<Arc<Fs>>>,
}

impl FakeLocks for LeavingPeer {
    fn journal_writers(&self) -> Option<JournalWriters> {
        let other = Writer { slot: 1, generation: 1 };
        Some(JournalWriters { me: Writer { slot: 0, generation: 1 }, others: [other].into() })
    }

    fn set_demote_queue(&self, demote_queue: Arc<DemoteQueue>) {
        self.rest.set_demote_queue(demote_queue);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        Box::pin(async move {
            let leaves = if name.kind == Kind::Journal { self.node.lock().take() } else { None };
            if let Some(fs) = leaves {
                for number in 0..20 {
                    fs.mkdir(fs.root(), format!("late{number}").as_bytes(), 0o755, ROOT).await?;
                    fs.sync().await?;
                }
                fs.unmount().await?;
            }
            self.rest.acquire(name, mode, waits).await
        })
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        FakeLocks::demote(&*self.rest, name, keep, payload);
    }
}

/// The log must continue where the previous owner of the journal ended it, not where it ended when the next node began
/// to mount.
#[tokio::test(flavor = "multi_thread")]
async fn mount_that_takes_a_just_closed_journal_loses_nothing() {
    let _step = Step::new("a journal that was just closed".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
    let leaves = mount(disk.clone(), 4 << 20, false).await.unwrap();
    let locks = Arc::new(LeavingPeer { rest: Peers::new(), node: Mutex::new(Some(leaves)) });
    let options = MountOptions { cache_bytes: 4 << 20, ..MountOptions::default() };
    let fs = Fs::mount_with(disk.clone(), options, Arc::new(TickingEnv::default()), locks.service()).await.unwrap();
    let kept = fs.mknod(fs.root(), b"kept", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
    fs.fsync(kept).await.unwrap();

    let after_a_crash = mount(Arc::new(disk.fork()), 4 << 20, false).await.unwrap();
    for name in ["late0", "late19", "kept"] {
        after_a_crash.lookup(after_a_crash.root(), name.as_bytes()).await.expect(name);
    }
}

/// A writer that retries after ENOSPC pauses the trim. The paused trim must not keep its resource group's glock,
/// because the writer may need that group, and a peer may be waiting for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn trims_writers_and_demote_requests_do_not_deadlock() {
    let _step = Step::new("trims among others".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MIN).await);
    let peers = Peers::new();
    let fs = mount_shared(&peers, &disk, Duration::from_millis(20)).await;
    let len = free_blocks(&fs).await as usize * 512 / 10 * 8;
    let trims = tokio::spawn({
        let fs = Arc::clone(&fs);
        async move {
            loop {
                // With a minimum length above one block, no group is marked as trimmed, so each pass covers all groups.
                fs.trim(0, u64::MAX, 1024, Capabilities::ALL, &|| true).await.unwrap();
                tokio::task::yield_now().await;
            }
        }
    });
    let requester = tokio::spawn({
        let peers = Arc::clone(&peers);
        async move {
            loop {
                peers.request_all(Kind::Rgrp);
                tokio::time::sleep(Duration::from_micros(200)).await;
            }
        }
    });
    for round in 0..20 {
        let ino = fs.mknod(fs.root(), b"large", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        for at in (0..len).step_by(1 << 18) {
            let size = (len - at).min(1 << 18);
            let data = pattern(round + at as u64, size);
            let done = fs.write(ino, at as u64, data, WriteFlags::default(), ROOT).await.unwrap();
            assert_eq!(done as usize, size, "round {round}");
        }
        fs.unlink(fs.root(), b"large").await.unwrap();
        fs.forget(ino, 1);
    }
    trims.abort();
    requester.abort();
}

/// A trim that a command started is no FUSE request, so the unmount itself must wait for it. Otherwise the trim could
/// discard blocks that a peer has allocated since the unmount.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_trim_ends_before_the_volume_is_unmounted() {
    let _step = Step::new("unmounting during a trim".to_owned());
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MIN).await);
    let fs = mount_shared(&Peers::new(), &disk, Duration::from_millis(20)).await;
    let (begins, mut begun) = tokio::sync::mpsc::unbounded_channel();
    let (go, goes) = std::sync::mpsc::channel::<()>();
    let trim = tokio::spawn({
        let (fs, goes) = (Arc::clone(&fs), Mutex::new(goes));
        async move {
            // The trim calls this before each piece, while it holds the resource group's glock.
            let should_continue = || begins.send(()).is_ok() && goes.lock().recv().is_ok();
            fs.trim(0, u64::MAX, 1, Capabilities::ALL, &should_continue).await
        }
    });
    begun.recv().await.unwrap();
    fs.end_freezing();
    let mut unmounted = pin!(fs.unmount());
    assert!(futures_util::poll!(&mut unmounted).is_pending(), "it does not wait for the trim");
    go.send(()).unwrap();
    assert!(matches!(trim.await.unwrap(), Err(fs_core::error::FsError::Unmounting)));
    unmounted.await.unwrap();
}

#[tokio::test]
async fn only_a_directory_takes_the_rename_glock_to_its_new_parent() {
    let (peers, disk) = (Peers::new(), Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await));
    let fs = mount_shared(&peers, &disk, Duration::from_secs(3600)).await;
    let mkdir = async |parent, name: &[u8]| fs.mkdir(parent, name, 0o755, ROOT).await.unwrap().ino;
    let rename =
        async |from, name: &[u8], to| fs.rename(from, name, to, name, RenameMode::Replace, ROOT).await.unwrap();
    let (first, second) = (mkdir(fs.root(), b"first").await, mkdir(fs.root(), b"second").await);
    let (low, high, low_name) = if first < second { (first, second, "first") } else { (second, first, "second") };
    fs.mknod(low, b"file", 0o100_644, (0, 0), ROOT).await.unwrap();
    rename(low, b"file", high).await;
    assert!(!peers.held.lock().contains_key(&Name::RENAME));
    rename(fs.root(), low_name.as_bytes(), high).await;
    assert!(peers.held.lock().contains_key(&Name::RENAME));

    // A child with a lower number than its parent.
    peers.take(Name::RENAME).await;
    rename(high, b"file", low).await;
    rename(low, b"file", high).await;
    assert!(!peers.held.lock().contains_key(&Name::RENAME));
    close(fs, &disk, "after renames").await;
}
