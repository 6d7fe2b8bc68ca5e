//! Continues from an earlier daemon, whose blockers the keeper still holds.
//!
//! A lock that a program holds is [reclaimed](crate::server::takeover::reclaim) like that of a file, except that any
//! turn of a peer counts as a use.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fuse_mount::file_locks::{MembershipSnapshot, Turn};
use fuse_mount::takeover::{OpenStyle, Tracker};
use futures_util::StreamExt;
use node::linux::clock::now;

use super::DirectoryFlocks;
use super::descriptors::open_inodes;
use super::keeper::Blocker;
use super::table::Key;
use crate::server::takeover::{Inheritance, reclaim};

const AT_ONCE: usize = 256;
/// How long the peers may take to tell which turns they have had. Programs wait meanwhile.
const WITNESS_MAX: Duration = Duration::from_secs(8);

impl DirectoryFlocks {
    pub(super) async fn inherit(&self, tracker: &Tracker, inheritance: &mut Inheritance) {
        let open_inodes = LazyCell::new(|| open_inodes(self.fs));
        let inherited = tracker.inherited_directories(|node| open_inodes.contains(&self.inode_number(node)));
        if inherited.is_empty() {
            return;
        }
        self.keeper.reconnect();
        // The mode of each inode's blocker, and of the strongest lock of a program.
        let (mut blockers, mut locked) = (BTreeMap::new(), BTreeMap::<u64, bool>::new());
        for lock in self.all_locks().await {
            if Some(lock.pid) == fuse::proxy::keeper() {
                blockers.insert(lock.inode, if lock.is_exclusive { Blocker::Exclusive } else { Blocker::Shared });
            } else {
                *locked.entry(lock.inode).or_default() |= lock.is_exclusive;
            }
        }
        let mut guarded = BTreeSet::new();
        self.with_table(|table| {
            for it in &inherited {
                let key = Key::of(it.directory);
                let blocker = blockers.get(&self.inode_of(key)).copied();
                let directory = table.directory(it.directory);
                directory.blocker = blocker;
                directory.may_be_blocked |= blocker.is_some() || it.style == OpenStyle::Keeper;
                if it.style != OpenStyle::Keeper {
                    let ticket = table.open(it.directory, it.style == OpenStyle::Plain, 0);
                    table.opened(ticket, it.handle);
                }
                if it.style != OpenStyle::Listing || locked.contains_key(&self.inode_of(key)) {
                    guarded.insert(key);
                }
            }
        });
        let held: Vec<(Key, bool)> =
            guarded.iter().filter_map(|key| Some((*key, *locked.get(&self.inode_of(*key))?))).collect();
        let lost = self.reclaim(tracker, inheritance, &held).await;
        for id in lost.iter().filter_map(|key| self.with_directory(*key, |it| it.id)) {
            tracker.lose_directory_lock(id);
            inheritance.report.is_intact = false;
        }
        // Peers take no turn before the end of a restart, so an idle description gets its own back.
        for key in guarded {
            if self.with_directory(key, |it| it.is_guarded()) == Some(false) && !lost.contains(&key) {
                let turn = self.clock.timeout(super::TICK, self.locks.try_turn(key.node, key.generation, true)).await;
                self.with_directory(key, |it| it.turn = turn.flatten());
            }
            self.tend(key, super::turns::RETRY_MIN);
        }
    }

    /// Takes the turns for the locks of programs, each given with whether it is exclusive. Returns the lost ones.
    async fn reclaim(&self, tracker: &Tracker, inheritance: &Inheritance, held: &[(Key, bool)]) -> BTreeSet<Key> {
        let retake = |(key, is_exclusive): (Key, bool)| async move {
            let turn = self.obtain(key, Duration::ZERO).await.filter(|turn| turn.is_exclusive() || !is_exclusive);
            let is_lost = turn.is_none();
            self.with_directory(key, |it| it.turn = turn);
            is_lost.then_some(key)
        };
        let retaken = futures_util::stream::iter(held.to_vec()).map(retake).buffer_unordered(AT_ONCE);
        let mut lost: BTreeSet<Key> = retaken.filter_map(std::future::ready).collect().await;
        if held.is_empty() || now() < inheritance.orphans_until {
            return lost;
        }
        // A restarting daemon releases its locks before its last epoch ends.
        let earlier = u64::from(inheritance.report.is_restart);
        let snapshot = reclaim::recorded_snapshot(tracker.ledger());
        let snapshot = snapshot.map(|it| MembershipSnapshot { epoch: it.epoch - earlier, ..it });
        let uses = Vec::from_iter(held.iter().map(|(key, is_exclusive)| (key.node, Turn::as_use(*is_exclusive))));
        let contested = async { self.locks.witness.contested(snapshot?, uses.into_iter()).await.ok() };
        let contested = self.clock.timeout(WITNESS_MAX, contested).await.flatten();
        let keys = held.iter().map(|(key, _)| *key);
        lost.extend(keys.filter(|key| contested.as_ref().is_none_or(|nodes| nodes.contains(&key.node))));
        lost
    }
}
