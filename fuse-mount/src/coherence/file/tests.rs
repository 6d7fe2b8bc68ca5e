use std::task::{Poll, Waker};

use fs_core::format::log::Writer;
use fs_core::glock::calls::Session;

use super::ranges::ALL;
use super::*;

fn session(slot: u32) -> Session {
    Session { own: Writer { slot: 0, generation: 1 }, peer: Writer { slot, generation: 1 } }
}

fn open_file(size: u64) -> File {
    let mut file = File::default();
    file.size.instantiate(size);
    file.open(1);
    file
}

#[test]
fn a_range_counts_as_cached_until_its_invalidation_is_done() {
    let mut file = File::default();
    file.cache(0..30, false, false);
    for is_done in [false, true] {
        assert_eq!(file.begin_notification(&(5..8)), Some(5..8));
        assert!(file.has_cached(&(6..7)) && file.begin_notification(&ALL).is_none());
        file.end_notification(is_done);
        assert_eq!(file.has_cached(&(5..8)), !is_done);
    }
    assert!(file.has_cached(&(4..5)) && file.has_cached(&(8..9)));
}

#[test]
fn pages_with_a_read_in_flight_are_invalidated_last() {
    let mut file = File::default();
    file.begin_read(10..20, 1, false).and(file.begin_read(20..25, 1, false)).unwrap();
    file.cache(0..50, false, false);
    for range in [0..10, 25..50, 10..25] {
        assert_eq!(file.begin_notification(&ALL), Some(range));
        file.end_notification(true);
    }
    assert_eq!(file.begin_notification(&ALL), None);
}

#[test]
fn a_parked_read_that_ends_leaves_no_state() {
    let mut file = File::default();
    file.begin(Task::Invalidation);
    let read = file.begin_read(0..10, 1, false).unwrap();
    assert!(file.poll_read(read, Waker::noop()).is_pending() && file.has_read_of(5));
    file.end_read(read);
    assert!(!file.end_invalidation(None, false));
    file.end_step(7);
    assert!(file.is_unused());
}

#[test]
fn a_withdrawn_read_delays_no_invalidation() {
    let mut file = open_file(10);
    let read = file.begin_read(0..10, 1, false).unwrap();
    assert_eq!(file.poll_read(read, Waker::noop()), Poll::Ready(false));
    file.cache(0..10, false, false);
    file.withdraw_read(read);
    assert_eq!(file.withheld(&ALL, false), Some(0..10));
    assert!(!file.has_pages() && !file.is_reading() && file.may_need_glock(0));
}

#[test]
fn a_hold_ends_at_any_floor_and_at_its_time() {
    let (mut file, second) = (open_file(200), CacheTime::from_secs(1));
    file.add_hold(session(1), second);
    file.add_hold(session(2), second);
    assert!(file.is_hold_wanted(CacheTime::ZERO) && !file.is_hold_wanted(second));
    file.set_floor(session(1), 100);
    assert!(!file.is_hold_wanted(CacheTime::ZERO));
    file.lift(session(1), Some(100));
    assert!(file.is_hold_wanted(CacheTime::ZERO) && !file.renew_hold(session(1), second));
}

#[test]
fn no_size_passes_a_floor() {
    let mut file = open_file(200);
    file.set_floor(session(1), 100);
    file.set_floor(session(2), 50);
    file.grow(300);
    assert!(file.observe(file.size.sample(), 200) && file.uses_excess());
    file.lift(session(1), Some(100));
    assert_eq!(file.size.high(), 50);
    file.lift(session(2), Some(50));
    file.grow(300);
    assert_eq!(file.size.high(), 300);
}

#[test]
fn a_read_beside_a_smaller_reply_is_cut_and_blocks_growth() {
    let mut file = open_file(10);
    file.size.begin(1, CallKind::Replace);
    file.size.reply(Some(SizeEffect::Exactly(10)));
    file.grow(30);
    assert_eq!(file.cover(30), Cover::Cut { end: 10, is_first: true });
    file.size.note_new_call(1);
    assert_eq!((file.cover(30), file.is_growable()), (Cover::Repeat, false));
    file.end_cut();
    assert_eq!((file.cover(30), file.cover(10)), (Cover::Raise, Cover::Reply));
}

#[test]
fn a_truncation_waits_for_its_peers_and_for_raises() {
    let mut file = open_file(10);
    file.grow(20);
    let (sample, _) = file.size.begin_store().unwrap();
    file.size.begin(1, CallKind::Truncate);
    assert!(!file.resize(20, 0, true));
    file.size.end_store(sample, false);
    assert!(!file.resize(20, 0, false) && file.resize(20, 0, true) && file.is_freeing_blocks());
}

#[test]
fn a_store_keeps_the_record_of_an_evicted_file() {
    let mut file = File::default();
    file.grow(20);
    let (sample, _) = file.size.begin_store().unwrap();
    file.evict();
    assert!(!file.is_unused());
    file.size.end_store(sample, false);
    assert!(file.is_unused());
}

#[test]
fn no_probe_confirms_a_size_that_a_late_reply_raises_beyond_the_file() {
    let mut file = open_file(20);
    file.size.begin(1, CallKind::Probe);
    file.size.reply(Some(SizeEffect::Exactly(20)));
    file.size.shrink(10);
    let before_reply = file.size.sample();
    assert!(!file.confirm_size(before_reply, 10, Some(10)));
    file.size.note_no_writer(true);
    assert!(!file.confirm_size(before_reply, 10, None) && file.uses_excess());
}

#[test]
fn a_read_does_not_wait_for_a_call_that_may_be_waiting_for_its_page() {
    let mut file = open_file(20);
    file.size.begin(1, CallKind::Probe);
    file.size.reply(Some(SizeEffect::Exactly(20)));
    file.size.shrink(10);
    file.begin_read(0..20, 2, false).unwrap();
    assert!(file.confirm_size(file.size.sample(), 10, Some(10)));
}
