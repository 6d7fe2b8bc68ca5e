//! Tests operations beside peers that take every resource group and the quota glock back at once, and operations whose
//! node loses its lease.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::Glocks;
use fs_core::glock::service::{AcquireFuture, DemoteQueue, Grant, JournalWriters, Kind, Mode, Name};
use fs_core::ops::handle::Orphan;
use fs_core::quota::QuotaMode;
use fs_core::types::attr::{Allocation, SetAttr};
use futures_util::poll;

use super::fake_locks::FakeLocks;
use super::peers::Peers;
use crate::common::{ForkDisk, ROOT, Step, TickingEnv, close, volume_of_groups};

/// Long enough for the node to demote the glocks that it has been asked for and does not use.
const GRANT_DELAY: Duration = Duration::from_millis(10);
/// Several times the lock requests that a test needs.
const REQUESTS_MAX: usize = 300;

struct BusyPeers {
    rest: Arc<Peers>,
    are_busy: AtomicBool,
    has_lease: AtomicBool,
    requests: AtomicUsize,
}

impl BusyPeers {
    fn begin_work(&self) {
        self.are_busy.store(true, Ordering::SeqCst);
        self.rest.request_all(Kind::Rgrp);
        self.rest.request_all(Kind::Quota);
    }
}

impl FakeLocks for BusyPeers {
    fn journal_writers(&self) -> Option<JournalWriters> {
        self.rest.journal_writers()
    }

    fn set_demote_queue(&self, demote_queue: Arc<DemoteQueue>) {
        self.rest.set_demote_queue(demote_queue);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        Box::pin(async move {
            if !self.are_busy.load(Ordering::SeqCst) || !matches!(name.kind, Kind::Rgrp | Kind::Quota) {
                return self.rest.acquire(name, mode, waits).await;
            }
            if !waits {
                return Ok(Grant::Refused);
            }
            assert!(self.requests.fetch_add(1, Ordering::SeqCst) < REQUESTS_MAX, "an operation restarts without end");
            tokio::time::sleep(GRANT_DELAY).await;
            let grant = self.rest.acquire(name, mode, waits).await;
            self.rest.request_all(name.kind);
            grant
        })
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        FakeLocks::demote(&*self.rest, name, keep, payload);
    }

    fn is_lease_valid(&self) -> bool {
        self.has_lease.load(Ordering::SeqCst)
    }
}

async fn mount(quota: QuotaMode) -> (Arc<Fs>, Arc<BusyPeers>, Arc<ForkDisk>) {
    let disk = volume_of_groups(3).await;
    let peers = Arc::new(BusyPeers {
        rest: Peers::new(),
        are_busy: AtomicBool::new(false),
        has_lease: AtomicBool::new(true),
        requests: AtomicUsize::new(0),
    });
    let options = MountOptions { quota, ..MountOptions::default() };
    let fs = Fs::mount_with(disk.clone(), options, Arc::new(TickingEnv::default()), peers.service()).await.unwrap();
    tokio::spawn(Arc::clone(&fs).share());
    tokio::spawn(Arc::clone(&fs).background());
    (fs, peers, disk)
}

#[tokio::test]
async fn files_in_two_contended_resource_groups_are_truncated_and_freed() {
    let _step = Step::new("freeing in contended groups".to_owned());
    for is_removed in [false, true] {
        let (fs, peers, disk) = mount(QuotaMode::Off).await;
        let before = fs.statfs().await.unwrap().blocks_free;
        let file = fs.mknod(fs.root(), b"file", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        fs.fallocate(file, 0, 35 << 20, Allocation::Allocate { keep_size: false }, ROOT, &|| true).await.unwrap();
        peers.begin_work();
        if is_removed {
            fs.unlink(fs.root(), b"file").await.unwrap();
            fs.forget(file, 1);
        } else {
            fs.setattr(file, &SetAttr { size_bytes: Some(0), ..SetAttr::default() }, ROOT).await.unwrap();
        }
        while fs.statfs().await.unwrap().blocks_free + 1 < before {
            tokio::time::sleep(GRANT_DELAY).await;
        }
        close(fs, &disk, "freed in contended groups").await;
    }
}

#[tokio::test]
async fn a_create_gets_both_a_contended_resource_group_and_the_contended_quota_glock() {
    let _step = Step::new("creating beside a contended quota glock".to_owned());
    let (fs, peers, disk) = mount(QuotaMode::On).await;
    peers.begin_work();
    for name in [b"a", b"b", b"c"] {
        fs.mknod(fs.root(), name, 0o100_644, (0, 0), ROOT).await.unwrap();
    }
    assert!(peers.requests.load(Ordering::SeqCst) >= 2, "both glocks are requested");
    close(fs, &disk, "created beside a contended quota glock").await;
}

/// A peer that always converts a shared lock to exclusive before this node does.
#[derive(Default)]
struct ConvertingPeer {
    is_held: AtomicBool,
}

impl FakeLocks for ConvertingPeer {
    fn journal_writers(&self) -> Option<JournalWriters> {
        Peers::new().journal_writers()
    }

    fn acquire(&self, _: Name, _: Mode, _: bool) -> AcquireFuture<'_> {
        let is_conversion = self.is_held.swap(true, Ordering::SeqCst);
        Box::pin(std::future::ready(Ok(if is_conversion { Grant::Refused } else { Grant::Acquired })))
    }

    fn demote(&self, _: Name, keep: Mode, _: Option<&[u8]>) {
        self.is_held.store(keep != Mode::Unlocked, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn a_reader_that_overtakes_a_refused_writer_does_not_get_it_refused_again() {
    let glocks = Glocks::new(Arc::new(ConvertingPeer::default()).service(), Arc::default());
    let name = Name { kind: Kind::Inode, number: 7 };
    drop(glocks.lock(name, Mode::Shared).await.unwrap());
    let mut writer = pin!(glocks.lock(name, Mode::Exclusive));
    assert!(poll!(&mut writer).is_pending());

    let request = glocks.demote_queue().next().await;
    let demotion = glocks.lock_locally(name).await.unwrap();
    let mut reader = pin!(glocks.lock(name, Mode::Shared));
    assert!(poll!(&mut reader).is_pending());
    demotion.demote(Mode::Unlocked);
    request.done();
    drop(reader.await.unwrap());
    assert!(poll!(&mut writer).is_ready());
}

/// The caller gets an error, and so will never drop the reference.
#[tokio::test]
async fn an_operation_that_fails_for_lack_of_a_lease_keeps_no_reference() {
    let (fs, peers, _) = mount(QuotaMode::Off).await;
    let root = fs.root();
    let file = fs.mknod(root, b"file", 0o100_644, (0, 0), ROOT).await.unwrap();
    peers.has_lease.store(false, Ordering::SeqCst);
    fs.mkdir(root, b"directory", 0o755, ROOT).await.unwrap_err();
    fs.tmpfile(root, 0o644, ROOT).await.unwrap_err();
    fs.link(file.ino, root, b"link", ROOT).await.unwrap_err();
    fs.reopen(file.ino, file.generation, Orphan::Stale).await.unwrap_err();
    fs.forget(file.ino, 1);
    assert_eq!(fs.known_inodes(), []);
}
