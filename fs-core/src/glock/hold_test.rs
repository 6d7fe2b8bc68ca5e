//! Tests of the hold policy.

use std::cell::Cell;
use std::pin::Pin;

use futures_util::poll;

use super::*;
use crate::glock::service::Grant;
use crate::glock::tests::FakeCluster;
use crate::types::Timestamp;
use crate::types::env::Env;

const NAME: Name = Name { kind: Kind::Inode, number: 17 };
const MS: Duration = Duration::from_millis(1);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A clock that advances only in [`deferral`].
struct ManualClock;

impl Env for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::default()
    }

    fn monotonic(&self) -> Duration {
        NOW.get()
    }

    fn sleep(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::pending())
    }
}

fn glocks() -> Glocks {
    let glocks = FakeCluster { is_shared: true, acquire: |_| Box::pin(async { Ok(Grant::Acquired) }) }.glocks();
    glocks.contention().attach(&(Arc::new(ManualClock) as Arc<dyn Env>), |_| None);
    glocks
}

/// Demotes the glock for a peer. If it `collides`, a read is queued during the demotion and then cancelled.
async fn demote(glocks: &Glocks, name: Name, cost: Duration, collides: bool) {
    glocks.hold_policy.record_demote_request(name, false);
    let guard = glocks.lock_locally(name).await.unwrap();
    let mut read = Box::pin(glocks.lock(name, Mode::Shared));
    assert!(!collides || poll!(&mut read).is_pending());
    guard.end_turn_and_demote(Mode::Unlocked, cost);
}

async fn granted_for(glocks: &Glocks, mode: Mode) -> Mode {
    glocks.lock(NAME, mode).await.unwrap().granted()
}

async fn contended(cost: Duration) -> Glocks {
    let glocks = glocks();
    granted_for(&glocks, Mode::Exclusive).await;
    demote(&glocks, NAME, cost, true).await;
    glocks
}

/// Returns the time for which a demotion is deferred. `step` runs before the request and in each sleep, with its
/// number.
async fn deferral(glocks: &Glocks, name: Name, step: impl AsyncFn(u64)) -> Duration {
    let (sleeps, slept, step) = (&Cell::new(0), &Cell::new(Duration::ZERO), &step);
    step(0).await;
    let sleep = |duration| async move {
        sleeps.set(sleeps.get() + 1);
        slept.set(slept.get() + duration);
        NOW.set(NOW.get() + duration);
        step(sleeps.get()).await;
    };
    glocks.defer_demotion(name, sleep, || false).await;
    slept.get()
}

async fn deferral_for_changes(glocks: &Glocks, name: Name, changes: u64) -> Duration {
    let change = async |step| {
        if step <= changes {
            drop(glocks.lock(name, Mode::Exclusive).await.unwrap());
        }
    };
    deferral(glocks, name, change).await
}

#[tokio::test]
async fn a_turn_follows_the_cost_of_a_demotion_and_ends_at_a_pause() {
    for (cost, turn) in [(MS / 10, TURN_MIN), (5 * MS, 80 * MS), (1000 * MS, TURN_MAX)] {
        let glocks = contended(cost).await;
        assert_eq!(deferral_for_changes(&glocks, NAME, u64::MAX).await, turn);
        demote(&glocks, NAME, cost, true).await;
        assert_eq!(
            deferral_for_changes(&glocks, NAME, 3).await,
            3 * MS + MS * u32::try_from((turn / 16).as_micros().div_ceil(1000)).unwrap()
        );
        demote(&glocks, Name::RENAME, Duration::ZERO, true).await;
        assert_eq!(deferral_for_changes(&glocks, Name::RENAME, u64::MAX).await, turn);
    }
}

#[tokio::test]
async fn a_mostly_idle_holder_ends_its_turn() {
    let glocks = contended(8 * MS).await;
    let change_every_4_ms = async |step| {
        if step % 4 == 0 {
            granted_for(&glocks, Mode::Exclusive).await;
        }
    };
    assert_eq!(deferral(&glocks, NAME, change_every_4_ms).await, 14 * MS);
}

#[tokio::test]
async fn a_lookup_defers_a_demotion_unless_the_node_serves_peers() {
    let glocks = contended(8 * MS).await;
    for (serves, expected) in [(true, 8 * MS), (false, 128 * MS)] {
        granted_for(&glocks, Mode::Exclusive).await;
        if serves {
            drop(glocks.lock_for_peer(NAME, true).await.unwrap());
        }
        let lookup = glocks.lock(NAME, Mode::Shared).await.unwrap();
        assert_eq!(deferral(&glocks, NAME, async |_| {}).await, expected);
        drop(lookup);
        demote(&glocks, NAME, 8 * MS, true).await;
    }
}

#[tokio::test]
async fn a_holder_that_has_paused_before_the_request_does_not_defer() {
    let glocks = contended(8 * MS).await;
    granted_for(&glocks, Mode::Exclusive).await;
    NOW.set(NOW.get() + 8 * MS);
    assert_eq!(deferral(&glocks, NAME, async |_| {}).await, Duration::ZERO);
}

#[tokio::test]
async fn a_reader_of_new_data_holds_for_as_long_as_it_waited_and_a_poller_does_not() {
    for (offsets, expected) in [(u64::MAX, 128 * MS), (1, 8 * MS), (2, 9 * MS)] {
        let glocks = contended(MS).await;
        granted_for(&glocks, Mode::Shared).await;
        NOW.set(NOW.get() + 128 * MS);
        glocks.hold_policy.begin_turn(NAME, Mode::Shared, Duration::ZERO, 128 * MS);
        let read = async |step| glocks.lock(NAME, Mode::Shared).await.unwrap().note_read(step % offsets);
        assert_eq!(deferral(&glocks, NAME, read).await, expected);
    }
}

#[tokio::test]
async fn work_without_the_glock_extends_the_hold_to_one_turn_at_most() {
    let glocks = contended(5 * MS).await;
    granted_for(&glocks, Mode::Shared).await;
    let extension = glocks.extend_turn(NAME);
    assert_eq!(deferral(&glocks, NAME, async |_| {}).await, 80 * MS);
    drop(extension);
    demote(&glocks, NAME, MS, true).await;
    granted_for(&glocks, Mode::Shared).await;
    assert_eq!(deferral(&glocks, NAME, async |_| {}).await, 5 * MS);
}

#[tokio::test]
async fn a_node_keeps_the_first_directory_of_a_rename_while_it_waits_for_the_second() {
    let (glocks, second) = (contended(5 * MS).await, Name { number: 18, ..NAME });
    glocks.note_locked_together(NAME, second);
    granted_for(&glocks, Mode::Shared).await;
    let waiter = Cell::new(Some(glocks.enter_queue(second, Mode::Shared).await.unwrap()));
    let wait_for_20_ms = async |step| {
        if step == 20 {
            drop(waiter.take());
        }
    };
    assert_eq!(deferral(&glocks, NAME, wait_for_20_ms).await, 25 * MS);
}

#[tokio::test]
async fn an_announced_change_is_requested_once_unless_the_last_was_in_vain() {
    let glocks = contended(MS).await;
    for (changes, expected) in [(false, Mode::Exclusive), (true, Mode::Shared), (true, Mode::Exclusive)] {
        glocks.announce_change(NAME);
        assert_eq!(granted_for(&glocks, Mode::Shared).await, expected);
        if changes {
            granted_for(&glocks, Mode::Exclusive).await;
        }
        demote(&glocks, NAME, MS, false).await;
    }
}

#[tokio::test]
async fn a_page_fault_during_a_demotion_earns_one_whole_turn() {
    let glocks = glocks();
    for has_faulted in [false, true, false] {
        granted_for(&glocks, Mode::Exclusive).await;
        assert!(!glocks.is_turn_ending(NAME));
        deferral(&glocks, NAME, async |_| {}).await;
        assert!(glocks.is_turn_ending(NAME));
        if has_faulted {
            glocks.note_fault(NAME);
        }
        demote(&glocks, NAME, MS, false).await;
        granted_for(&glocks, Mode::Exclusive).await;
        assert_eq!(deferral(&glocks, NAME, async |_| {}).await, if has_faulted { TURN_MIN } else { Duration::ZERO });
        demote(&glocks, NAME, MS, false).await;
    }
}

#[tokio::test]
async fn nodes_that_never_collide_never_wait() {
    let glocks = glocks();
    for _ in 0..250 {
        assert_eq!(deferral_for_changes(&glocks, NAME, 0).await, Duration::ZERO);
        demote(&glocks, NAME, MS, false).await;
    }
}

#[tokio::test]
async fn useless_deferrals_use_up_the_credit_and_a_useful_one_restores_it() {
    let glocks = contended(MS).await;
    let is_deferred = async |changes| {
        let deferred = deferral_for_changes(&glocks, NAME, changes).await;
        demote(&glocks, NAME, MS, true).await;
        !deferred.is_zero()
    };
    let mut tried = 0;
    for _ in 0..250 {
        tried += u32::from(is_deferred(0).await);
    }
    assert_eq!(tried, 10);
    while !is_deferred(3).await {}
    assert!(is_deferred(3).await);
}

#[tokio::test]
async fn reads_upgrade_early_while_changes_follow_them() {
    let glocks = contended(MS).await;
    for expected in [Mode::Shared, Mode::Shared, Mode::Exclusive, Mode::Exclusive] {
        assert_eq!(granted_for(&glocks, Mode::Shared).await, expected);
        assert!(!glocks.is_held_for_changes(NAME));
        granted_for(&glocks, Mode::Exclusive).await;
        assert!(glocks.is_held_for_changes(NAME));
        demote(&glocks, NAME, MS, false).await;
    }
    assert_eq!(glocks.hold_policy.mode_to_request(NAME, Mode::Shared, CONTENDED_FOR), Mode::Shared, "after a pause");
    assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Exclusive);
    demote(&glocks, NAME, MS, false).await;
    assert_eq!(granted_for(&glocks, Mode::Shared).await, Mode::Shared, "no change followed the last read");
}

#[tokio::test]
async fn a_glimpse_that_a_change_follows_is_replaced_by_an_early_upgrade() {
    let glocks = contended(MS).await;
    for expected in [true, true, false] {
        assert_eq!(glocks.hold_policy.prefers_glimpse(NAME, Duration::ZERO), expected);
        granted_for(&glocks, Mode::Exclusive).await;
        demote(&glocks, NAME, MS, false).await;
    }
}

#[test]
fn histories_are_bounded() {
    let policy = HoldPolicy::default();
    (0..10_000).for_each(|number| _ = policy.record_demote_request(Name::rgrp(number), false));
    assert!(policy.0.lock().by_name.len() <= CONTENDED_MAX);
}
