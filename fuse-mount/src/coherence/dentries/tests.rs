//! Tests the dentry and attribute state under interleavings that a real mount produces too rarely.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, FileKind, Timestamp};
use fuse::requester::Intent;
use fuse::{FuseNodeId, Requester};

use super::changes::ChangingEntry;
use super::checks::BarrierStep;
use super::directory::{ReaddirCacheUse, ReplyEffect};
use super::forced::NEGATIVE_MAX;
use crate::coherence::glock_history::{CONTENDED, Ticket};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CacheTime, TIMEOUT_MAX};

const DIR: FuseNodeId = FuseNodeId(10);
const OTHER_DIR: FuseNodeId = FuseNodeId(11);
const FILE: FuseNodeId = FuseNodeId(12);
const THREAD: u32 = 7;

fn attr(kind: FileKind) -> Attr {
    let time = Timestamp { sec: 0, nsec: 0 };
    Attr {
        ino: InodeNo::new(FILE.0).unwrap(),
        generation: 1,
        kind,
        permissions: 0o755,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: (0, 0),
        size_bytes: 0,
        sectors: 0,
        block_size_bytes: 4096,
        atime: time,
        mtime: time,
        ctime: time,
        is_passing: false,
    }
}

struct Mount {
    table: CacheTable,
    now: CacheTime,
}

impl Mount {
    fn new() -> Self {
        let now = CacheTime::ZERO;
        let mut table = CacheTable::new();
        [DIR, OTHER_DIR, FILE].into_iter().for_each(|node| table.track(node).lookups += 1);
        Self { table, now }
    }

    fn demote(&mut self, node: FuseNodeId) {
        self.table.begin_demotion(node, self.now);
        self.table.complete_demotion(node, false, self.now);
        self.table.end_demotion(node, self.now);
    }

    fn caches_attributes(&mut self, node: FuseNodeId, kind: FileKind, ticket: Ticket) -> bool {
        !self.table.grant_attributes((node, &attr(kind)), ticket, TIMEOUT_MAX, self.now).is_zero()
    }

    fn caches_dentry(&mut self, name: &str, target: Option<(FuseNodeId, FileKind)>, ticket: Ticket) -> bool {
        let attr = attr(target.map_or(FileKind::Regular, |(_, kind)| kind));
        let target = target.map(|(node, _)| (node, &attr));
        !self.table.grant_dentry((DIR, name.as_bytes()), target, (ticket, THREAD), TIMEOUT_MAX, self.now).is_zero()
    }

    fn look_up(&mut self, name: &str, target: Option<(FuseNodeId, FileKind)>) -> bool {
        self.caches_dentry(name, target, self.table.clock)
    }

    fn suspects(&mut self, node: FuseNodeId) -> Vec<String> {
        let Some(BarrierStep::Compare(suspects)) = self.table.next_step(node, THREAD, self.now) else {
            panic!("no step")
        };
        let mut names: Vec<_> = suspects.iter().map(|(name, _)| String::from_utf8_lossy(name).into_owned()).collect();
        names.sort();
        names
    }
}

fn entry(parent: FuseNodeId, name: &str) -> ChangingEntry<'_> {
    ChangingEntry { parent, name: name.as_bytes(), record: None }
}

const A_FILE: Option<(FuseNodeId, FileKind)> = Some((FILE, FileKind::Regular));
const A_DIR: Option<(FuseNodeId, FileKind)> = Some((OTHER_DIR, FileKind::Directory));

#[test]
fn a_reply_that_overlaps_a_demotion_gets_no_timeout() {
    let mut mount = Mount::new();
    let before = mount.table.clock;
    mount.table.begin_demotion(DIR, mount.now);
    let during = mount.table.clock;
    assert!(!mount.caches_attributes(DIR, FileKind::Directory, during));
    mount.table.end_demotion(DIR, mount.now);
    for ticket in [before, during] {
        assert!(!mount.caches_attributes(DIR, FileKind::Directory, ticket) && !mount.caches_dentry("d", A_DIR, ticket));
    }
    assert!(mount.caches_attributes(FILE, FileKind::Regular, before), "another inode is not affected");
    assert!(mount.caches_attributes(DIR, FileKind::Directory, mount.table.clock) && mount.look_up("d", A_DIR));
}

#[test]
fn a_thread_that_opens_the_file_has_applied_its_lookup() {
    let mut mount = Mount::new();
    assert!(mount.look_up("f", A_FILE));
    mount.table.track_directory(DIR).note_applier(
        &Requester::new(THREAD, Intent::default()),
        ReplyEffect::Renewing,
        mount.now,
    );
    let is_applier = |mount: &Mount| mount.table.directory(DIR).unwrap().appliers.contains_key(&THREAD);
    mount.table.note_opener(FILE, THREAD + 1);
    assert!(is_applier(&mount), "another thread's open proves nothing");
    mount.table.note_opener(FILE, THREAD);
    assert!(!is_applier(&mount));
}

#[test]
fn a_long_timeout_that_a_stalled_thread_starts_late_is_still_checked() {
    let mut mount = Mount::new();
    mount.table.open_store(&Arc::new(crate::takeover::Ledger::create().unwrap()), mount.now);
    assert!(mount.look_up("absent", None));
    let timeout = mount.table.retain_dentry((DIR, b"absent"), None, THREAD, mount.now).unwrap();
    mount.now += Duration::from_secs(200) + timeout;
    mount.demote(DIR);
    assert_eq!(mount.suspects(DIR), ["absent"]);
}

#[test]
fn a_demotion_counts_for_an_inode_that_the_kernel_does_not_know_yet() {
    let (mut mount, new) = (Mount::new(), FuseNodeId(99));
    let ticket = mount.table.clock;
    mount.demote(new);
    mount.table.track(new).lookups += 1;
    assert!(!mount.caches_attributes(new, FileKind::Regular, ticket));
}

#[test]
fn contention_suspends_the_caching_of_files_and_negative_dentries() {
    let mut mount = Mount::new();
    mount.demote(DIR);
    mount.demote(FILE);
    for is_cached in [false, true] {
        assert_eq!(mount.caches_attributes(FILE, FileKind::Regular, mount.table.clock), is_cached);
        assert_eq!([mount.look_up("file", A_FILE), mount.look_up("missing", None)], [is_cached; 2]);
        assert_eq!(mount.table.open_readdir_cache(DIR, mount.now) == ReaddirCacheUse::Cached, is_cached);
        mount.now += CONTENDED;
    }
}

#[test]
fn the_barrier_compares_negative_dentries_and_those_with_a_lost_glock() {
    let mut mount = Mount::new();
    assert!(mount.look_up("file", A_FILE) && mount.look_up("dir", A_DIR) && mount.look_up("missing", None));
    mount.demote(DIR);
    assert_eq!(mount.suspects(DIR), ["missing"]);
    mount.demote(FILE);
    assert_eq!(mount.suspects(DIR), ["file", "missing"]);
    assert!(!mount.caches_dentry("dir", Some((FILE, FileKind::Symlink)), mount.table.clock), "the record stays");
}

#[test]
fn a_directory_is_checked_only_if_its_glock_was_held_throughout_the_barrier() {
    let mut mount = Mount::new();
    assert!(mount.look_up("missing", None));
    mount.demote(DIR);
    let ticket = mount.table.clock;
    mount.table.finish_check(DIR, None);
    assert!(!mount.caches_attributes(DIR, FileKind::Directory, ticket), "answered by a glimpse");
    mount.demote(DIR);
    mount.table.finish_check(DIR, Some(ticket));
    let ticket = mount.table.clock;
    assert!(!mount.caches_attributes(DIR, FileKind::Directory, ticket), "lost during the barrier");
    mount.table.finish_check(DIR, Some(ticket));
    assert!(mount.caches_attributes(DIR, FileKind::Directory, ticket));
}

#[test]
fn a_lookup_that_overlaps_a_local_change_gets_no_timeout() {
    let mut mount = Mount::new();
    let (before, mut names) = (mount.table.clock, [entry(DIR, "dir")]);
    let began = mount.table.begin_change(&mut names, THREAD, mount.now);
    assert!(!mount.look_up("dir", A_DIR));
    mount.table.end_change(&names, began, mount.now);
    assert!(!mount.caches_dentry("dir", A_DIR, before) && mount.look_up("dir", A_DIR));
}

#[test]
fn a_peer_that_reads_a_local_change_makes_other_threads_wait_until_the_kernel_has_applied_it() {
    let mut mount = Mount::new();
    assert!(mount.look_up("file", A_FILE));
    let mut names = [entry(DIR, "file")];
    let began = mount.table.begin_change(&mut names, THREAD, mount.now);
    mount.table.end_change(&[entry(DIR, "file")], began, mount.now);
    assert!(mount.table.complete_demotion(DIR, true, mount.now));
    assert!(matches!(mount.table.next_step(DIR, THREAD + 1, mount.now), Some(BarrierStep::AwaitChange(_))));
    assert_eq!(mount.suspects(DIR), [""; 0]);
}

#[test]
fn a_dentry_that_is_renamed_out_of_an_unchecked_directory_is_checked_in_the_target() {
    let mut mount = Mount::new();
    assert!(mount.look_up("old", A_FILE));
    mount.demote(DIR);
    mount.demote(FILE);
    let mut names = [entry(DIR, "old"), entry(OTHER_DIR, "new")];
    let began = mount.table.begin_change(&mut names, THREAD, mount.now);
    names[1].record = names[0].record.take();
    assert_eq!(mount.table.end_change(&names, began, mount.now), [OTHER_DIR]);
    assert_eq!(mount.suspects(OTHER_DIR), ["new"]);
}

#[test]
fn an_acl_that_is_read_during_a_demotion_is_invalidated_again() {
    let mut mount = Mount::new();
    mount.table.timeout(FILE).unwrap().note_acl();
    mount.table.begin_demotion(FILE, mount.now);
    assert!(!mount.table.complete_demotion(FILE, false, mount.now));
    mount.table.timeout(FILE).unwrap().note_acl();
    assert!(mount.table.complete_demotion(FILE, false, mount.now));
}

#[test]
fn the_readdir_cache_is_refilled_only_after_its_old_users_have_closed() {
    let mut mount = Mount::new();
    assert_eq!(mount.table.open_readdir_cache(DIR, mount.now), ReaddirCacheUse::Cached);
    mount.demote(DIR);
    mount.now += CONTENDED;
    assert_eq!(mount.table.open_readdir_cache(DIR, mount.now), ReaddirCacheUse::Uncached);
    mount.table.close_readdir_cache(DIR);
    assert_eq!(mount.table.open_readdir_cache(DIR, mount.now), ReaddirCacheUse::AfterClearing);
    assert_eq!(mount.table.open_readdir_cache(DIR, mount.now), ReaddirCacheUse::Uncached);
    mount.table.note_readdir_cache_cleared(DIR, mount.now);
    assert_eq!(mount.table.open_readdir_cache(DIR, mount.now), ReaddirCacheUse::Cached);
}

#[test]
fn records_and_inodes_do_not_accumulate() {
    let mut mount = Mount::new();
    mount.table.dentries.records_max = 1000;
    let negative = (0..1010).filter(|number| mount.look_up(&number.to_string(), None)).count();
    let file = Some((FILE, FileKind::Regular));
    let positive = (0..1010).filter(|number| mount.look_up(&format!("link{number}"), file)).count();
    assert_eq!((negative, negative + positive), (NEGATIVE_MAX, 1000));
    mount.now += CONTENDED * 2;
    assert!(mount.look_up("missing", None) && mount.table.dentries.records == 1);
    [DIR, OTHER_DIR, FILE].into_iter().for_each(|node| mount.table.forget(node, 1));
    assert_eq!(mount.table.inodes.len(), 1);
}

#[test]
fn a_missed_invalidation_makes_the_barrier_wait_for_the_unapplied_reply() {
    let mut mount = Mount::new();
    assert!(mount.look_up("file", Some((FILE, FileKind::Regular))));
    assert_eq!(mount.table.note_missed_invalidation(FILE, mount.now), [DIR]);
    assert!(matches!(mount.table.next_step(DIR, THREAD, mount.now), Some(BarrierStep::AwaitChange(_))));
    mount.table.forget(FILE, 1);
    assert!(!mount.table.attributes.has_missed());
}
