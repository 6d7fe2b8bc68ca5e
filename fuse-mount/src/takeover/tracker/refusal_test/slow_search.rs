//! Tests the requests of a program without losses that arrive during the search for those with losses.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use test_kit::Rng;

use super::machine::Machine;
use super::mount::Mount;

/// Whether the request is refused, if the search takes two minutes.
fn is_refused(makes_progress: bool) -> Option<bool> {
    let machine = Machine::new(Rng::new(1));
    machine.lock().start();
    let bystander = machine.lock().any_process().unwrap();
    let mut mount = Mount::new(&machine, std::iter::empty());
    mount.replace_daemon(true, std::iter::empty());
    let tracker = &mount.tracker;
    tracker.assume_loss();
    let mut refused = pin!(tracker.refuses(bystander, [None; 2]));
    for _ in 0..120 {
        if let Some(is_refused) = (&mut refused).now_or_never() {
            return Some(is_refused);
        }
        machine.lock().now += Duration::from_secs(1);
        if makes_progress {
            tracker.refused.search((0, 0), |_| false, false);
        }
        tracker.refresh_refusal();
    }
    tracker.search((0, 0));
    refused.now_or_never()
}

#[test]
fn a_bystander_waits_for_a_slow_search_and_succeeds() {
    assert_eq!(is_refused(true), Some(false));
}

#[test]
fn a_bystander_is_refused_if_the_search_is_blocked() {
    assert_eq!(is_refused(false), Some(true));
}
