use Action::*;
use GuardianEvent::*;
use proptest::prelude::*;

use super::{Action, Backoff, Ending, Guardian, GuardianEvent, Span, Tick};

const FIRST: Backoff = Backoff { early_exits: 1, failed: 0 };

struct Run {
    machine: Guardian,
    now: Tick,
}

impl Run {
    /// A guardian at time 0, with a lease until 2 s and the default times.
    fn new(replaces_daemon: bool) -> Self {
        let mut run = Self { machine: Guardian::new(replaces_daemon, Backoff::default(), Tick(0)), now: Tick(0) };
        run.heartbeat();
        run
    }

    /// The daemon has died and exited, and a successor is starting.
    fn starting() -> Self {
        let mut run = Self::new(true);
        run.expect(Ended(Ending::Died), [Hold(Ending::Died)]);
        run.expect(Held, [InvalidateAttributes]);
        run.expect(AttributesPending(0), [DiscardPages]);
        run.expect(PagesInvalidated, [Confirm, ReleasePeers, AwaitExit]);
        run.expect(Exited, []);
        run.expect_at(0, [Start(FIRST)]);
        run
    }

    fn heartbeat(&mut self) {
        self.expect(Heartbeat(self.now.after(Span::ms(2000)), Span::ms(2500), Span::ms(7000)), []);
    }

    #[track_caller]
    fn expect<const N: usize>(&mut self, event: GuardianEvent, actions: [Action; N]) {
        assert_eq!(self.machine.handle(event, self.now), actions, "after {event:?}");
    }

    /// Lets time pass until the machine acts.
    fn wait(&mut self) -> Vec<Action> {
        while let Some(deadline) = self.machine.deadline() {
            self.now = self.now.max(deadline);
            let actions = self.machine.handle(Timer, self.now);
            if !actions.is_empty() {
                return actions;
            }
        }
        Vec::new()
    }

    #[track_caller]
    fn expect_at<const N: usize>(&mut self, ms: u64, actions: [Action; N]) {
        assert_eq!((self.wait(), self.now.0 / 1000), (actions.to_vec(), ms));
    }

    fn until_unresponsive(&mut self) {
        self.expect_at(2000, [InvalidateAttributes]);
        self.expect(AttributesPending(0), [InvalidatePages]);
    }
}

#[test]
fn a_hung_daemon_is_killed_late_without_pages_and_before_its_eviction_with_them() {
    let mut run = Run::new(true);
    run.until_unresponsive();
    run.expect(PagesInvalidated, []);
    run.expect_at(6500, [Kill]);

    let mut run = Run::new(true);
    run.until_unresponsive();
    run.expect_at(5250, [Kill]);
    run.expect(Ended(Ending::Hung), [Hold(Ending::Hung)]);
}

#[test]
fn a_daemon_that_resumes_is_spared() {
    let mut run = Run::new(true);
    run.until_unresponsive();
    run.now = Tick(5_000_000);
    run.heartbeat();
    run.expect(PagesInvalidated, []);
    run.expect_at(7000, [InvalidateAttributes]);
}

#[test]
fn a_hung_foreground_daemon_is_never_killed_and_loses_its_mount_only_with_pages() {
    let mut run = Run::new(false);
    run.until_unresponsive();
    run.expect(PagesInvalidated, []);
    assert_eq!(run.wait(), []);

    let mut run = Run::new(false);
    run.until_unresponsive();
    run.expect_at(5250, [Abort]);
    assert_eq!(run.wait(), []);
}

#[test]
fn an_inode_that_stays_unknown_is_never_confirmed_and_is_retried_afterwards() {
    let mut run = Run::new(true);
    run.expect(Ended(Ending::Died), [Hold(Ending::Died)]);
    run.expect(Held, [InvalidateAttributes]);
    while {
        run.expect(AttributesPending(1), []);
        run.wait() == [RetryAttributes]
    } {}
    assert_eq!(run.now, Tick(200_000));
    run.expect(PagesInvalidated, [LeaveUnconfirmed, ReleasePeers, AwaitExit]);
    assert_eq!(run.wait(), [RetryAttributes]);
    run.expect(AttributesPending(0), []);
    run.expect_at(30_000, [Remind(Span::ms(30_000))]);
}

#[test]
fn an_inode_that_appears_in_time_is_confirmed() {
    let mut run = Run::new(false);
    run.expect(Ended(Ending::Died), [InvalidateAttributes]);
    run.expect(AttributesPending(1), []);
    run.expect_at(10, [RetryAttributes]);
    run.expect(AttributesPending(0), [InvalidatePages]);
    run.expect(PagesInvalidated, [Abort, Confirm, ReleasePeers]);
    assert!(run.machine.is_done());
}

#[test]
fn an_ended_connection_is_confirmed_only_after_an_orderly_end() {
    for (ending, release) in [(Ending::Died, LeaveUnconfirmed), (Ending::Evicted, Confirm)] {
        let mut run = Run::new(false);
        run.expect(Disconnected, []);
        run.expect(Ended(ending), [InvalidateAttributes]);
        run.expect(AttributesPending(7), [InvalidatePages]);
        run.expect(PagesInvalidated, [Abort, release, ReleasePeers]);
    }
}

#[test]
fn a_connection_that_cannot_be_held_is_aborted_and_remounted() {
    let mut run = Run::new(true);
    run.expect(Ended(Ending::Died), [Hold(Ending::Died)]);
    run.expect(Failed, [InvalidateAttributes]);
    run.expect(InDoubt, []);
    run.expect(AttributesPending(0), [InvalidatePages]);
    run.now = Tick(400_000);
    run.expect(PageProgress, []);
    run.expect_at(900, [Abort]);
    run.expect(Disconnected, []);
    run.expect(PagesInvalidated, [LeaveUnconfirmed, ReleasePeers, AwaitExit]);
    run.expect(Exited, []);
    run.expect_at(900, [Remount(FIRST)]);
    assert!(run.machine.is_done());
}

#[test]
fn a_restart_invalidates_nothing_and_has_no_delay() {
    let mut run = Run::new(true);
    run.machine.backoff.early_exits = 9;
    run.expect(Ended(Ending::Restart), [Hold(Ending::Restart)]);
    run.expect(Held, [Confirm, ReleasePeers, AwaitExit]);
    run.expect(Exited, []);
    run.expect_at(0, [Start(Backoff::default())]);
    run.expect(Ready, [TransferConnection]);
    run.expect(Transferred(true), []);
    assert!(run.machine.is_done());
}

#[test]
fn failed_attempts_back_off_up_to_4_s_and_early_exits_up_to_1_s() {
    let mut run = Run::starting();
    for (failed, ms) in (1..).zip([250, 750, 1750, 3750, 7750, 11_750]) {
        run.expect(Exited, []);
        run.expect_at(ms, [Start(Backoff { failed, ..FIRST })]);
    }
    let delays = [1, 2, 3, 4, u32::MAX].map(|early_exits| Backoff { early_exits, failed: 0 }.delay().as_ms());
    assert_eq!(delays, [0, 250, 500, 1000, 1000]);
}

#[test]
fn requests_fail_after_a_minute_and_again_after_a_failed_transfer() {
    let mut run = Run::starting();
    run.expect_at(30_000, [Remind(Span::ms(30_000))]);
    run.expect_at(60_000, [FailRequests(Span::ms(60_000))]);
    assert_eq!(run.wait(), []);
    run.expect(Ready, [TransferConnection]);
    run.expect(Transferred(false), []);
    run.expect_at(60_000, [FailRequests(Span::ms(60_000))]);
}

#[test]
fn requests_wait_as_long_as_a_replay_takes_but_not_for_one_that_is_blocked() {
    for (replay_s, fails_at_s) in [(90, 150), (3600, 660)] {
        let mut run = Run::starting();
        while matches!(run.wait()[..], [Remind(_)]) {
            if run.now.0 <= replay_s * 1_000_000 {
                run.expect(Replaying, []);
            }
        }
        assert_eq!(run.now, Tick(fails_at_s * 1_000_000));
    }
}

#[test]
fn an_unmount_stops_the_successor() {
    let mut run = Run::starting();
    run.expect(Disconnected, [StopSuccessor]);
    assert!(run.machine.is_done());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn no_order_of_events_confirms_without_invalidation_or_starts_a_daemon_too_early(
        replaces_daemon: bool,
        steps in prop::collection::vec((0..16usize, 0..400_000u64), 0..120),
    ) {
        let events = [
            Timer, Timer, Timer, Timer, Ended(Ending::Died), Held, Held, AttributesPending(0), AttributesPending(1),
            PageProgress, PagesInvalidated, PagesInvalidated, Exited, Ready, Transferred(false), Failed,
        ];
        let mut run = Run::new(replaces_daemon);
        let (mut is_invalid, mut is_running, mut is_released, mut is_aborted) = (false, true, false, false);
        for (index, pause) in steps {
            run.now = run.now.after(Span(pause));
            match events[index] {
                AttributesPending(count) => is_invalid = count == 0,
                Exited => is_running = false,
                _ => {}
            }
            for action in run.machine.handle(events[index], run.now) {
                match action {
                    InvalidateAttributes => is_invalid = false,
                    Confirm => prop_assert!(is_invalid || is_aborted),
                    ReleasePeers => is_released = true,
                    // A confirmation after the abort is based on the state before it.
                    Abort => is_aborted = is_invalid,
                    Start(_) | Remount(_) => {
                        prop_assert!(replaces_daemon && is_released && !is_running);
                        is_running = true;
                    }
                    Kill | Hold(_) => prop_assert!(replaces_daemon),
                    _ => {}
                }
            }
        }
    }
}
