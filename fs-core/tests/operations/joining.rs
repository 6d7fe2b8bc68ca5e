//! Tests the quota accounting and the orphan scans of a shared volume when a peer joins or fails.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use fs_core::format::block_size::BlockSize;
use fs_core::format::log::Writer;
use fs_core::fs::{Fs, MountOptions};
use fs_core::glock::service::{AcquireFuture, Grant, JournalWriters, Kind, Mode, Name};
use fs_core::mount::dead::Journals;
use fs_core::mount::{self, counts};
use fs_core::ops::journals::{self, When};
use fs_core::quota::{self, QuotaId};
use fs_core::types::attr::{Caller, Timestamp};
use fs_core::volume::Volume;
use parking_lot::Mutex;

use super::fake_locks::FakeLocks;
use crate::common::{ForkDisk, Step, TickingEnv, checker, new_volume_of};

/// The lock manager of all nodes. It arbitrates only the glocks of journals, so one node at a time may write.
#[derive(Default)]
struct Cluster {
    members: BTreeSet<Writer>,
    journals: HashMap<Name, Writer>,
}

struct Locks {
    me: Writer,
    cluster: Arc<Mutex<Cluster>>,
    held: Mutex<BTreeSet<Name>>,
}

impl FakeLocks for Locks {
    fn journal_writers(&self) -> Option<JournalWriters> {
        let peers = self.cluster.lock().members.iter().copied().filter(|node| *node != self.me).collect();
        Some(JournalWriters { me: self.me, others: peers })
    }

    fn acquire(&self, name: Name, _: Mode, _: bool) -> AcquireFuture<'_> {
        let is_refused =
            name.kind == Kind::Journal && *self.cluster.lock().journals.entry(name).or_insert(self.me) != self.me;
        let grant = match is_refused {
            true => Grant::Refused,
            false if self.held.lock().insert(name) => Grant::Acquired,
            false => Grant::Converted,
        };
        Box::pin(std::future::ready(Ok(grant)))
    }

    fn demote(&self, name: Name, keep: Mode, _: Option<&[u8]>) {
        if keep == Mode::Unlocked && self.held.lock().remove(&name) {
            self.cluster.lock().journals.remove(&name);
        }
    }
}

struct Nodes {
    disk: Arc<ForkDisk>,
    cluster: Arc<Mutex<Cluster>>,
}

const fn writer(slot: u32) -> Writer {
    Writer { slot, generation: 1 }
}

fn options(read_only: bool) -> MountOptions {
    MountOptions { cache_bytes: 8 << 20, quota: quota::QuotaMode::Account, read_only, ..MountOptions::default() }
}

impl Nodes {
    async fn new() -> Self {
        Self { disk: Arc::new(new_volume_of(64 << 20, BlockSize::MAX, 4).await), cluster: Arc::default() }
    }

    fn admit(&self, slot: u32) -> Arc<Locks> {
        self.cluster.lock().members.insert(writer(slot));
        Arc::new(Locks { me: writer(slot), cluster: Arc::clone(&self.cluster), held: Mutex::default() })
    }

    async fn join(&self, slot: u32, read_only: bool) -> Volume {
        let env = Arc::new(TickingEnv::default());
        mount::mount(self.disk.clone(), options(read_only), env, self.admit(slot).service()).await.unwrap()
    }

    fn remove(&self, slot: u32) {
        let mut cluster = self.cluster.lock();
        cluster.members.remove(&writer(slot));
        cluster.journals.retain(|_, holder| *holder != writer(slot));
    }

    /// A node joins, creates three files of user 7, fails and is recovered.
    async fn fail_one(&self) {
        let env = Arc::new(TickingEnv::default());
        let fs = Fs::mount_with(self.disk.clone(), options(false), env, self.admit(9).service()).await.unwrap();
        for name in [b"a", b"b", b"c"] {
            let file = fs.mknod(fs.root(), name, 0o100_644, (0, 0), Caller { uid: 7, gid: 7, umask: 0 }).await.unwrap();
            fs.fsync(file.ino).await.unwrap();
        }
        drop(fs);
        let journals = Journals::find(self.disk.clone()).await.unwrap();
        let dead = journals.inspect(writer(9)).await.unwrap().unwrap();
        journals.replay(&dead, Timestamp { sec: 1_700_000_000, nsec: 0 }).await.unwrap();
        self.remove(9);
    }
}

#[tokio::test]
async fn a_survivor_counts_the_quota_usage_of_a_failed_node_once() {
    let _step = Step::new("quota changes of a failed node".to_owned());
    let nodes = Nodes::new().await;
    let used = async |node: &Volume| quota::account(node, QuotaId::user(7), true).await.unwrap().used_blocks;
    // As the first node, it caches all change files.
    let survivor = nodes.join(1, false).await;
    nodes.fail_one().await;
    for _ in 0..2 {
        counts::clean_up_after_peers(&survivor).await.unwrap();
        assert_eq!(used(&survivor).await, 3);
    }
    let successor = nodes.join(2, true).await;
    assert_eq!((successor.journal.jid(), used(&successor).await), (1, 0), "the change file is empty on the disk");
    nodes.remove(2);
    mount::unmount(&survivor).await.unwrap();
    assert_eq!(checker::errors_with_quotas(nodes.disk.clone()).await, [""; 0]);
}

/// Runs a node's reaction to a membership change. Returns whether an orphan scan was due, and marks it as complete.
async fn scans(node: &Volume) -> bool {
    counts::clean_up_after_peers(node).await.unwrap();
    let Some(scan) = node.orphan_scan_due.lock().await.take() else { return false };
    scan.finish(node).await.unwrap();
    true
}

#[tokio::test]
async fn a_join_starts_no_scan_for_a_recovered_journal_that_an_idle_peer_uses() {
    let _step = Step::new("joins after a recovery".to_owned());
    let nodes = Nodes::new().await;
    nodes.fail_one().await;
    // The first mount after this one has nothing to write.
    let first = nodes.join(1, false).await;
    first.journal.leave_orphans(true);
    first.journal.close().await.unwrap();
    nodes.remove(1);

    let successor = nodes.join(2, false).await;
    assert!(scans(&successor).await);
    let peer = nodes.join(3, false).await;
    assert!(!scans(&peer).await, "the joining node");
    let _last = nodes.join(4, false).await;
    assert!(!scans(&peer).await && !scans(&successor).await, "the mounted nodes");

    // The journal's request for a scan takes effect again once the node that uses the journal is gone.
    nodes.remove(2);
    assert!(scans(&peer).await);
}

#[tokio::test]
async fn a_node_scans_once_for_a_recovered_journal_that_a_read_only_peer_uses() {
    let _step = Step::new("joins beside a read-only node".to_owned());
    let nodes = Nodes::new().await;
    let survivor = nodes.join(1, false).await;
    nodes.fail_one().await;
    let _reader = nodes.join(2, true).await;
    assert!(scans(&survivor).await);
    let _last = nodes.join(3, true).await;
    assert!(!scans(&survivor).await);
}

#[tokio::test]
async fn requests_of_one_joining_node_add_one_journal() {
    let _step = Step::new("a journal for a joining node".to_owned());
    let nodes = Nodes { disk: Arc::new(new_volume_of(160 << 20, BlockSize::MAX, 1).await), cluster: Arc::default() };
    let first = nodes.join(1, false).await;
    nodes.admit(2);
    // The joining node asks every peer, and has the new journal before the second request is served.
    for jid in 1..3 {
        journals::add(&first, When::NoneIsFree).await.unwrap();
        nodes.cluster.lock().journals.insert(Name::journal(jid), writer(2));
    }
    assert_eq!(journals::count(&first).await.unwrap(), 2);
}
