use super::*;
use crate::takeover::SyncCheck;

const FILE: FuseNodeId = FuseNodeId(100);
const SYNCED: Unsynced =
    Unsynced { transaction: 0, content: 0, has_data: false, durable: 9, syncs_begun: 0, syncs_done: 0 };
const LOCK: AdvisoryLock =
    AdvisoryLock { owner: 5, start: 10, end: 19, kind: LockKind::Exclusive, pid: 1, flock: false };
const CHECK: SyncCheck = SyncCheck::File { node: FILE.0, generation: 1, includes_path: true, is_new: false };
const READER: u64 = 8;
const WRITER: u64 = 16;

/// A table with one file, which is open for reading and for writing.
fn with_open_file() -> Inodes {
    let mut inodes = Inodes::load(Arc::new(Ledger::create().unwrap()), true);
    assert_eq!(inodes.bind(FILE, 1, None), FILE);
    inodes.open(FILE, READER, false, None);
    inodes.open(FILE, WRITER, true, None);
    inodes
}

fn crash(inodes: &Inodes) -> Inodes {
    let mut next = successor(inodes, false);
    next.settle_locks(&[]);
    next.check_invariants();
    next
}

fn successor(inodes: &Inodes, is_synced: bool) -> Inodes {
    inodes.check_invariants();
    let ledger = inodes.ledger.inherited();
    ledger.begin_incarnation();
    Inodes::load(Arc::new(ledger), is_synced)
}

fn lost_paths(inodes: &mut Inodes) -> Vec<String> {
    inodes.losses.report().into_iter().flat_map(|loss| loss.files).map(|file| file.path).collect()
}

fn change(inodes: &mut Inodes) {
    inodes.begin_change(FILE);
    inodes.changes.acknowledge(FILE, 10, || b"/file".to_vec());
    inodes.end_change(FILE);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "the ledger does not have 2 records in Handles")]
fn a_record_that_the_table_lacks_violates_an_invariant() {
    let inodes = with_open_file();
    inodes.ledger.insert(LedgerTable::Handles, &[24, 0, FILE.0, 0]);
    inodes.check_invariants();
}

#[test]
fn the_reference_of_a_placeholder_is_not_returned_to_the_service() {
    let mut inodes = with_open_file();
    assert_eq!([inodes.bind_placeholder(FILE, 2), inodes.bind_placeholder(FILE, 1)], [None, Some(FILE)]);
    assert_eq!([inodes.forget(FILE, 1), inodes.forget(FILE, 1)], [0, 1]);
    assert_eq!(inodes.bind_placeholder(FILE, 1), None);
}

#[test]
fn synced_changes_revoke_nothing() {
    let mut inodes = with_open_file();
    change(&mut inodes);
    inodes.review(FILE, |_| SYNCED);
    let mut next = crash(&inodes);
    assert_eq!(next.count_handles(), (2, 0));
    assert!(!next.fails_writer(FILE, WRITER) && !next.fails_check(CHECK));
}

#[test]
fn lost_changes_revoke_writers_for_good_and_fail_every_fsync_of_readers() {
    let mut inodes = with_open_file();
    change(&mut inodes);
    inodes.review(FILE, |_| Unsynced { transaction: 10, ..SYNCED });
    let mut next = crash(&crash(&inodes));
    assert!(next.is_revoked(WRITER) && !next.is_revoked(READER) && next.is_lost(FILE));
    assert!(next.fails_check(CHECK) && next.fails_check(CHECK));
    assert_eq!(lost_paths(&mut next), ["/file"]);
    next.losses.end_refusal();
    assert!(next.is_uncached(FILE) && next.release(WRITER) && !next.is_uncached(FILE));
    assert_eq!(lost_paths(&mut crash(&next)), ["/file"], "the loss stays on record");
}

#[test]
fn unacknowledged_change_is_no_loss_unless_the_disk_cache_may_be_lost() {
    for may_have_lost_disk_cache in [false, true] {
        let mut inodes = with_open_file();
        change(&mut inodes);
        inodes.begin_change(FILE);
        inodes.review(FILE, |_| Unsynced { transaction: 11, durable: 10, ..SYNCED });
        inodes.ledger.set(HeaderField::DiskCacheMayBeLost, may_have_lost_disk_cache.into());
        assert_eq!(crash(&inodes).is_lost(FILE), may_have_lost_disk_cache);
    }
}

#[test]
fn only_uncommitted_entries_of_a_directory_are_lost() {
    let (mut inodes, dir) = (with_open_file(), FuseNodeId::ROOT);
    let long = "d".repeat(300);
    inodes.begin_change(dir);
    inodes.changes.acknowledge_entry(dir, b"early", 10, || b"/".to_vec());
    inodes.changes.acknowledge_entry(dir, b"late", 11, || long.clone().into_bytes());
    inodes.review(dir, |_| Unsynced { transaction: 11, durable: 10, ..SYNCED });
    let mut next = crash(&inodes);
    assert!(next.losses.has_entry(dir, b"late") && !next.losses.has_entry(dir, b"early") && !next.is_lost(dir));
    assert_eq!(lost_paths(&mut next), [format!("...{}/late", &long[..216])]);
}

#[test]
fn the_report_counts_the_files_that_it_no_longer_lists() {
    let mut inodes = with_open_file();
    (0..80)
        .for_each(|n| inodes.changes.acknowledge_entry(FuseNodeId::ROOT, &[b'0' + n % 10, b'a' + n / 10], 1, Vec::new));
    let mut next = crash(&inodes);
    next.losses.end_refusal();
    let loss = crash(&next).losses.report().unwrap();
    assert_eq!((loss.files.len(), loss.file_count, loss.is_refusing), (50, 80, false));
}

#[test]
fn unconfirmed_handle_keeps_no_refusal_in_force() {
    for is_confirmed in [false, true] {
        let mut inodes = with_open_file();
        change(&mut inodes);
        if is_confirmed {
            inodes.open(FILE, 24, false, None).confirm();
        }
        assert_eq!(crash(&inodes).has_handles_before_loss(true), is_confirmed);
    }
}

#[test]
fn the_refusal_covers_an_unconfirmed_handle_of_a_lost_file() {
    let mut inodes = with_open_file();
    change(&mut inodes);
    let next = crash(&inodes);
    assert_eq!(next.open_since_loss(), HashSet::from([FILE.0]));
    assert!(next.refuses_all([Some(FILE), None]));
}

#[test]
fn an_unconfirmed_handle_is_revoked_only_if_a_refused_program_has_mapped_its_file() {
    for is_mapped in [false, true] {
        let mut next = crash(&with_open_file());
        next.lose_changes(FuseNodeId::ROOT);
        next.record_refused_files(|_| is_mapped, &HashSet::from_iter(is_mapped.then_some(FILE.0)));
        next.ledger.set(HeaderField::Refusal, super::super::losses::FOUND);
        assert_eq!([next.is_revoked(WRITER), next.has_refused_writer(FILE)], [is_mapped; 2]);
    }
}

#[test]
fn the_loss_is_reported_after_the_kernel_has_evicted_the_inode() {
    let mut inodes = with_open_file();
    change(&mut inodes);
    assert!(inodes.release(READER) && inodes.release(WRITER));
    assert_eq!(inodes.forget(FILE, 1), 1);
    let mut next = crash(&inodes);
    next.bind(FILE, 1, None);
    next.forget(FILE, 1);
    let mut next = crash(&next);
    assert_eq!(next.bind(FILE, 1, None), FILE);
    assert!(next.fails_check(CHECK) && next.fails_check(CHECK));
    next.note_rewritten(crate::takeover::Rewrite::File { node: FILE.0, generation: 1 });
    assert!(!next.fails_check(CHECK) && next.fails_check(SyncCheck::Volume));
}

#[test]
fn only_a_lock_that_is_still_held_revokes_handles() {
    let mut inodes = with_open_file();
    inodes.lock(READER, LOCK);
    inodes.lock(WRITER, AdvisoryLock { kind: LockKind::Unlock, start: 0, ..LOCK });
    let mut next = crash(&inodes);
    assert_eq!(next.count_handles(), (2, 0));
    next.lock(READER, LOCK);
    next.lock(READER, AdvisoryLock { kind: LockKind::Unlock, end: 18, ..LOCK });

    let mut restarted = successor(&next, true);
    restarted.settle_locks(&[READER]);
    assert_eq!(restarted.count_handles(), (2, 0));
    assert_eq!(crash(&restarted).count_handles(), (2, 2));
}

#[test]
fn a_file_in_the_block_of_an_inherited_inode_gets_an_alias() {
    let mut next = crash(&with_open_file());
    let alias = next.bind(FILE, 2, None);
    assert!(alias != FILE && untagged(alias) == FILE && next.id_of(FILE) == Some(alias));
    assert_eq!(next.check_inode(FILE).unwrap_err(), Errno::STALE);
    assert!(next.check_inode(alias).unwrap().is_none());
    assert_eq!((next.forget(alias, 1), next.id_of(FILE)), (1, None));
    assert_eq!((next.forget(FILE, 1), next.id_of(FILE)), (0, Some(FILE)));

    let mut next = crash(&with_open_file());
    let alias = next.bind(FILE, 2, None);
    assert_eq!(crash(&next).bind(FILE, 2, None), alias, "an alias outlives its daemon");
}

#[test]
fn an_uncommitted_creation_is_stale_even_if_the_generation_recurs() {
    for (durable, is_stale) in [(4, true), (5, false)] {
        let mut inodes = with_open_file();
        inodes.created(FILE, 5, false);
        inodes.review(FILE, |_| Unsynced { transaction: 6, content: 6, has_data: true, durable, ..SYNCED });
        assert_eq!(crash(&inodes).bind(FILE, 1, None) != FILE, is_stale);
    }
}

#[test]
fn the_service_gets_back_exactly_the_references_that_it_has_taken() {
    let mut inodes = with_open_file();
    inodes.bind(FILE, 1, None);
    let mut next = crash(&inodes);
    next.bind(FILE, 1, None);
    assert_eq!(next.inherited(FILE, |handle| handle == READER).unwrap().handles, [READER]);
    assert!(!next.adopted(FILE, true) && next.inherited(FILE, |_| true).is_none());
    assert_eq!((next.forget(FILE, 1), next.forget(FILE, 2)), (0, 2));
    assert_eq!(listed_inodes(&next.ledger).all, [FuseNodeId::ROOT]);
}
