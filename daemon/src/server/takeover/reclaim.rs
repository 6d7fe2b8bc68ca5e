//! Reclaims the file locks of the previous daemon, and keeps those for which no peer can have used a conflicting lock
//! in between.
//!
//! The new daemon first requests all locks again. If a grace period has covered the gap, that suffices. Otherwise it
//! asks the peers which locks they have used (`file_locks::witness`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::id::{Span, Tick};
use fs_core::fs::Fs;
use fs_core::ops::handle::Orphan;
use fs_core::types::addr::InodeNo;
use fuse::FuseNodeId;
use fuse_mount::file_locks::{FileLocks, MembershipSnapshot, Protection, Witness};
use fuse_mount::takeover::{GrantedLock, HeaderField, Ledger, Tracker};
use futures_util::{StreamExt, TryStreamExt};
use node::linux::clock::now;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::super::restart::RestartNote;

/// How long a reclaim may go without progress. Programs wait meanwhile. Only a peer that fails at the same time makes
/// it take this long.
const RECLAIM_MAX: Span = Span::ms(8000);
const FILES_AT_ONCE: usize = 64;
const LOCKS_AT_ONCE: usize = 128;
/// How often the membership snapshot is refreshed. An outdated one can only make a reclaim fail.
const SNAPSHOT_EVERY: Duration = Duration::from_millis(100);

/// The locks that this node holds again.
#[derive(Debug)]
pub(crate) struct Reclaimed {
    pub(crate) locks: Vec<GrantedLock>,
    /// The files of those locks, each with a reference that keeps it from being deallocated before its adoption.
    pub(crate) pinned: HashSet<InodeNo>,
    /// Present if all nodes have observed the grace period of a restart.
    pub(super) protection: Option<Protection>,
}

/// Keeps the membership snapshot in the ledger up to date, until the daemon leaves the connection. The first one is
/// recorded at once.
pub(in super::super) fn record_membership(tracker: Arc<Tracker>, witness: Arc<Witness>) -> impl Future<Output = ()> {
    let clock = Arc::clone(&tracker.host.clock);
    let record = move || {
        let ledger = tracker.ledger();
        let snapshot = witness.membership_snapshot();
        // The lease ends during an outage of the disk, and the daemon may be killed before the disk returns.
        tracker.set_disk_cache_may_be_lost(snapshot.is_none());
        if let Some((snapshot, _)) = snapshot.filter(|(snapshot, _)| Some(*snapshot) != recorded_snapshot(ledger))
            && !tracker.is_closed()
        {
            ledger.set(HeaderField::Epoch, 0);
            ledger.set(HeaderField::Admissions, snapshot.admissions);
            ledger.set(HeaderField::Peers, snapshot.peers);
            ledger.set(HeaderField::Epoch, snapshot.epoch);
        }
        !tracker.is_closed()
    };
    record();
    async move {
        while record() {
            clock.sleep(SNAPSHOT_EVERY).await;
        }
    }
}

/// Lowers the recorded epoch by one. The daemon is about to leave cleanly without a grace period, so peers can get its
/// locks within the recorded epoch, and its successor must ask about that epoch too.
pub(crate) fn release_early(ledger: &Ledger) {
    ledger.set(HeaderField::Epoch, ledger.get(HeaderField::Epoch).saturating_sub(1));
}

pub(in super::super) fn recorded_snapshot(ledger: &Ledger) -> Option<MembershipSnapshot> {
    let [epoch, admissions, peers] =
        [HeaderField::Epoch, HeaderField::Admissions, HeaderField::Peers].map(|field| ledger.get(field));
    (epoch != 0).then_some(MembershipSnapshot { epoch, admissions, peers })
}

/// The parts of a daemon that a reclaim involves.
pub(super) struct Reclaimer<'a> {
    pub(super) fs: &'a Arc<Fs>,
    pub(super) locks: &'a FileLocks,
    pub(super) clock: &'a dyn Clock,
}

impl Reclaimer<'_> {
    /// Reclaims the locks in `ledger`. A file keeps all its locks or none. `note` is present after a restart.
    pub(super) async fn run(&self, ledger: &Ledger, note: Option<&RestartNote>) -> Reclaimed {
        let all = ledger.granted(note.is_some());
        let protection = note.and_then(|note| note.protection);
        let deadline = &Mutex::new(self.clock.now().after(RECLAIM_MAX));
        let mut files = BTreeMap::<u64, Vec<GrantedLock>>::new();
        for granted in &all {
            files.entry(granted.node.0).or_default().push(*granted);
        }
        let set = |it: GrantedLock| async move {
            self.with_deadline(deadline, self.locks.set(it.node, it.handle, it.lock, None))
                .await
                .and_then(Result::ok)
                .ok_or(())
        };
        let retake = |mut locks: Vec<GrantedLock>| async move {
            // The first request goes alone, and finds the master for all others.
            let first = locks.pop()?;
            set(first).await.ok()?;
            futures_util::stream::iter(locks).map(Ok).try_for_each_concurrent(LOCKS_AT_ONCE, set).await.ok()?;
            Some(first)
        };
        let retaken = futures_util::stream::iter(files.into_values()).map(retake).buffer_unordered(FILES_AT_ONCE);
        let retaken: Vec<GrantedLock> = retaken.filter_map(std::future::ready).collect().await;

        let mut kept: HashSet<FuseNodeId> = retaken.iter().map(|it| it.node).collect();
        let mut pinned = HashSet::new();
        let mut covering = protection.filter(|it| self.locks.grace.covers(*it));
        if covering.is_none() && (!kept.is_empty() || note.is_some_and(|note| note.has_orphans)) {
            let locks = Vec::from_iter(all.iter().filter(|it| kept.contains(&it.node)).map(|it| (it.node, it.lock)));
            let snapshot = last_safe_snapshot(ledger, protection);
            let contested = match snapshot {
                Some(snapshot) => {
                    self.with_deadline(deadline, self.locks.witness.contested(snapshot, locks.into_iter())).await
                }
                None => Some(Err("the previous daemon has not recorded its membership")),
            };
            let contested = contested.unwrap_or(Err("a peer is not responding"));
            // The nodes that have joined meanwhile have learnt of the grace period from a peer.
            let is_observed = contested.is_ok() && snapshot.is_some_and(|snapshot| snapshot.peers > 0);
            covering = protection.filter(|protection| is_observed && now() < protection.until());
            let contested = contested.unwrap_or_else(|cause| {
                tracing::warn!("cannot keep the file locks of the previous daemon: {cause}");
                kept.clone()
            });
            let orphan = if covering.is_some() { Orphan::Open } else { Orphan::Stale };
            let files = futures_util::stream::iter(retaken.into_iter().filter(|it| !contested.contains(&it.node)));
            let files = files.map(|file| self.pin(file, orphan, deadline)).buffer_unordered(FILES_AT_ONCE);
            pinned = files.filter_map(std::future::ready).collect().await;
            kept = pinned.iter().map(|ino: &InodeNo| FuseNodeId(ino.get())).collect();
        }
        let (locks, lost): (Vec<_>, Vec<_>) = all.into_iter().partition(|granted| kept.contains(&granted.node));
        tracing::debug!(kept = locks.len(), lost = lost.len(), "takeover: file locks verified");
        let released = lost.iter().map(|granted| self.locks.on_release(granted.node, granted.handle));
        futures_util::future::join_all(released).await;
        Reclaimed { locks, pinned, protection: covering }
    }

    /// Takes a reference to the file, unless it has been deleted.
    async fn pin(&self, file: GrantedLock, orphan: Orphan, deadline: &Mutex<Tick>) -> Option<InodeNo> {
        let fs = Arc::clone(self.fs);
        let ino = InodeNo::new(file.node.0)?;
        let generation = file.generation?;
        let (sender, pinned) = oneshot::channel();
        // A task, because a filesystem operation must not be dropped at the deadline.
        self.clock.spawn(async move {
            if fs.reopen(ino, generation, orphan).await.is_ok() && sender.send(ino).is_err() {
                fs.forget(ino, 1);
            }
        });
        self.with_deadline(deadline, pinned).await?.ok()
    }

    /// Runs `work` until the deadline. Each `work` that ends in time extends the deadline for all others.
    async fn with_deadline<T>(&self, deadline: &Mutex<Tick>, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let remaining = || Duration::from_micros(deadline.lock().since(self.clock.now()).0);
        loop {
            let done = self.clock.timeout(remaining(), &mut work).await;
            if remaining().is_zero() {
                return done;
            }
            if done.is_some() {
                *deadline.lock() = self.clock.now().after(RECLAIM_MAX);
                return done;
            }
        }
    }
}

/// The snapshot of the last epoch in which no peer can have been granted the locks.
fn last_safe_snapshot(ledger: &Ledger, protection: Option<Protection>) -> Option<MembershipSnapshot> {
    // A restarting daemon releases its locks before its last epoch ends, and relies on the grace period meanwhile.
    let is_expired = protection.is_some_and(|protection| now() >= protection.until());
    recorded_snapshot(ledger)
        .map(|snapshot| MembershipSnapshot { epoch: snapshot.epoch - u64::from(is_expired), ..snapshot })
}
