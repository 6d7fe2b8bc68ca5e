//! Finds a request that crashes or hangs every daemon that executes it, without failing the other requests in flight.
//!
//! When a daemon fails, each request that was running becomes a *suspect*. The next daemon starts the suspects one at a
//! time. If it fails too, the suspect that it started last gets EIO, unless that has its reply already. A daemon that
//! is killed from outside makes no suspects.

use std::time::Duration;

use fuse::native::Opcode;

use super::ledger::RequestSlot;
use super::tracker::Tracker;

/// Slot flag, above those of the ledger: the request is a suspect.
const SUSPECT: u64 = 1 << 32;
/// Slot flag: the daemon has started this suspect.
const STARTED: u64 = 1 << 33;
/// Slot flag: the daemon has started no suspect after this one.
const LAST: u64 = 1 << 34;
/// Slot flag: the suspect was running at a failure, but not as the last one. It may cause a failure with a delay, so it
/// gets EIO if it is running at another one.
const PASSED_OVER: u64 = 1 << 35;
/// A suspect may depend on a later one, so the next one starts after this time in any case.
const TRIAL_MAX: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(1);

pub(super) fn is_suspect(slot: RequestSlot) -> bool {
    slot.has(SUSPECT)
}

/// Records that a request had no reply when its daemon ended. Returns whether it is considered the cause, and must not
/// be executed again.
pub(super) fn record_unfinished(slot: RequestSlot, has_failed: bool) -> bool {
    let (was_started, was_last) = (slot.has(STARTED), slot.has(LAST));
    slot.mark(STARTED | LAST, false);
    // A wait for a file lock can outlast any number of daemons.
    if !has_failed || slot.opcode() == Opcode::SETLKW {
        return false;
    }
    let is_cause = was_last || was_started && slot.has(PASSED_OVER);
    slot.mark(if was_started { PASSED_OVER } else { SUSPECT }, true);
    is_cause
}

/// Calls `start` for each suspect when the previous one has its reply, or after `TRIAL_MAX`.
pub(super) async fn try_each(
    tracker: &Tracker,
    mut suspects: Vec<(RequestSlot, Vec<u8>)>,
    start: impl Fn(RequestSlot, &[u8]),
) {
    // Requests that lock pages go first, because other requests may wait for the invalidation of those pages.
    suspects.sort_by_key(|(slot, _)| !slot.locks_pages());
    let mut previous: Option<(RequestSlot, u64)> = None;
    for (slot, bytes) in suspects {
        let running = || previous.filter(|(slot, unique)| slot.unique() == *unique).map(|(slot, _)| slot);
        let limit = tracker.now() + TRIAL_MAX;
        while running().is_some() && tracker.now() < limit {
            tracker.host.clock.sleep(POLL).await;
        }
        if tracker.is_closed() {
            return;
        }
        if let Some(slot) = running().as_ref() {
            slot.mark(LAST, false);
        }
        previous = Some((slot, slot.unique()));
        slot.mark(STARTED | LAST, true);
        start(slot, &bytes);
    }
}
