//! Decides what the guardian does when its daemon hangs or ends, as a state machine without I/O.
//!
//! ```text
//!  hang:     Watching ─▶ Attributes ─▶ Unresponsive ─▶ kill, or abort; a heartbeat leads back to Watching
//!  replace:  Holding ─▶ Attributes ─▶ Discarding ─▶ Exiting ─▶ BackOff ─▶ Starting ─▶ Transferring ─▶ Done
//!  abort:    Attributes ─▶ Closing ─▶ Aborted ─▶ Done, or Exiting ─▶ BackOff ─▶ remount
//! ```
//!
//! Invariants
//! * A timeout never confirms an invalidation. Only the kernel's acceptance of every notification does.
//! * No daemon starts before the previous one has exited, because it could not fence that one.

use cluster::id::{Span, Tick};

use self::Action::*;
use self::GuardianEvent::*;
use self::Phase::*;

/// How long peers on this host are held back for an inode that the kernel does not know yet, because it may still have
/// to apply the daemon's last reply.
const LAST_REPLY: Span = Span::ms(200);
/// A page invalidation without progress for this long is waiting for a reply.
const STUCK_AFTER: Span = Span::ms(500);
/// How long programs wait for a daemon, unless twice `dead_after` is longer. The time counts from the end of a replay.
const DEFERRAL_MAX: Span = Span::ms(60_000);
/// A replay that takes longer is blocked. This suffices for the largest journal at 500 writes a second.
const REPLAY_MAX: Span = Span::ms(600_000);
const REMIND_EVERY: Span = Span::ms(30_000);
/// A daemon that ends sooner than this delays the next one, which may end for the same reason.
const EARLY_EXIT_WINDOW: Span = Span::ms(60_000);

/// How a daemon has ended. The names are part of the messages in `link`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Ending {
    Died,
    /// The guardian has killed the daemon.
    Hung,
    /// The volume was unmounted. Also used if the daemon has not completed its takeover, so that the previous guardian
    /// acts.
    Unmounted,
    Evicted,
    /// The daemon has exited for `lunfs restart`, and has left nothing in the kernel's caches.
    Restart,
}

impl Ending {
    pub(crate) const fn is_abrupt(self) -> bool {
        matches!(self, Self::Died | Self::Hung)
    }
}

/// The recent failures of a mount's daemons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backoff {
    /// The number of consecutive daemons that ended within `EARLY_EXIT_WINDOW`.
    pub early_exits: u32,
    /// The number of failed attempts to replace the last daemon.
    pub failed: u32,
}

impl Backoff {
    /// The delay of the next attempt. Programs wait meanwhile, so it stays short after a daemon that has served.
    pub(crate) fn delay(self) -> Span {
        let doubled = |times: u32, max_ms: u64| Span::ms((250 << times.min(10)).min(max_ms));
        match (self.failed, self.early_exits) {
            (0, 0 | 1) => Span(0),
            (0, early_exits) => doubled(early_exits - 2, 1000),
            (failed, _) => doubled(failed - 1, 4000),
        }
    }

    pub(crate) const fn after_failure(self) -> Self {
        Self { failed: self.failed.saturating_add(1), ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardianEvent {
    /// [`Guardian::deadline`] may have passed.
    Timer,
    /// The end of the daemon's lease, its length, and `dead_after`.
    Heartbeat(Tick, Span, Span),
    Ended(Ending),
    /// The volume was unmounted, or the connection aborted. Newer kernels accept no notification from now on.
    Disconnected,
    /// The kernel may cache more than the ledger lists.
    InDoubt,
    /// The guardian has begun to read the connection.
    Held,
    /// The connection cannot be held for a new daemon.
    Failed,
    /// The number of listed inodes that the kernel did not know: it has evicted them, or has yet to apply the reply
    /// that names them.
    AttributesPending(usize),
    PageProgress,
    PagesInvalidated,
    /// The old daemon or the latest successor has exited.
    Exited,
    /// The successor waits for a peer to replay a journal. Repeated as long as it does.
    Replaying,
    /// The successor has mounted the volume.
    Ready,
    /// A signal has told the successor to end.
    Cancelled,
    /// Whether the successor owns the ledger. If not, the connection is held again.
    Transferred(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Invalidates the attributes of all inodes in the ledger. Result: `AttributesPending`.
    InvalidateAttributes,
    /// Repeats that for the inodes that the kernel did not know.
    RetryAttributes,
    /// Invalidates the pages, which waits for writeback and for READs. Results: `PageProgress`, then
    /// `PagesInvalidated`.
    InvalidatePages,
    /// Invalidates the pages on a held connection, where writeback fails. Result: `PagesInvalidated` or `Failed`.
    DiscardPages,
    /// Kills the daemon. Result: `Ended(Hung)`.
    Kill,
    /// Aborts the FUSE connection.
    Abort,
    /// Begins to read and defer requests. Result: `Held` or `Failed`.
    Hold(Ending),
    /// Tells peers on this host that they need not wait for the cache timeouts.
    Confirm,
    /// Only logs that the caches may not be empty. Peers on this host wait for the cache timeouts.
    LeaveUnconfirmed,
    /// Unlocks the daemon's notes, so that peers on this host can treat its exit as its fencing.
    ReleasePeers,
    /// Waits for the exit of the old daemon. Result: `Exited`.
    AwaitExit,
    /// Starts a successor. Result: `Ready`, `Cancelled` or `Exited`.
    Start(Backoff),
    /// Passes the connection to the successor. Result: `Transferred` or `Failed`.
    TransferConnection,
    StopSuccessor,
    /// Logs for how long programs have waited.
    Remind(Span),
    /// Fails deferred and later requests with EIO, after a wait of this length.
    FailRequests(Span),
    /// Starts a daemon that mounts the volume over the dead mount.
    Remount(Backoff),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Watching,
    /// The daemon sends no heartbeat and has no lease, and the kernel still has pages.
    Unresponsive,
    UnresponsiveWithoutPages,
    /// The guardian has killed the unresponsive daemon, or aborted its connection.
    Abandoned,
    /// Taking over the reading of the connection.
    Holding,
    /// Invalidating attributes.
    Attributes,
    /// Invalidating pages on a held connection.
    Discarding,
    /// Invalidating pages before the connection is aborted.
    Closing,
    Aborted,
    /// Waiting for the old daemon to exit.
    Exiting,
    BackOff,
    Starting,
    Transferring,
    Done,
}

#[derive(Debug, Default)]
pub struct Guardian {
    /// Whether the guardian kills and replaces its daemon. False with `-o single`, and with `-o foreground`, where the
    /// daemon may be under a debugger.
    replaces_daemon: bool,
    started: Tick,
    backoff: Backoff,
    lease_end: Tick,
    lease: Span,
    dead_after: Span,
    phase: Phase,
    timeout: Option<Tick>,
    ending: Option<Ending>,
    /// When the guardian began to hold the connection.
    held_since: Option<Tick>,
    /// How long after that the successor last waited for a replay.
    replay_ended_after: Span,
    /// When the next reminder is logged or requests begin to fail; `None` once they fail.
    reminder: Option<Tick>,
    /// When the latest invalidation of attributes began.
    invalidation_began: Tick,
    /// When the inodes that the kernel did not know are retried.
    retry_at: Option<Tick>,
    is_disconnected: bool,
    is_in_doubt: bool,
    actions: Vec<Action>,
}

impl Guardian {
    /// `backoff` is the value with which the daemon was started.
    pub fn new(replaces_daemon: bool, backoff: Backoff, now: Tick) -> Self {
        Self { replaces_daemon, started: now, backoff, ..Self::default() }
    }

    pub fn is_done(&self) -> bool {
        self.phase == Done
    }

    /// When [`GuardianEvent::Timer`] is due.
    pub fn deadline(&self) -> Option<Tick> {
        [self.timeout, self.retry_at, self.reminder].into_iter().flatten().min()
    }

    /// Returns the actions for an event. The driver executes them in order, before it delivers the next `Timer`.
    pub fn handle(&mut self, event: GuardianEvent, now: Tick) -> Vec<Action> {
        match (event, self.phase) {
            (_, Done) => {}
            (Timer, _) => self.on_timer(now),
            (Heartbeat(lease_end, lease, dead_after), _) if self.ending.is_none() => {
                // A daemon that has resumed invalidates the caches itself.
                self.lease_end = lease_end;
                self.lease = lease;
                self.dead_after = dead_after;
                self.retry_at = None;
                self.enter(Watching, Some(now.after(lease.part(1, 2))), []);
            }
            (Ended(ending), _) if self.ending.is_none() => self.on_ended(ending, now),
            (Disconnected, _) => (self.is_disconnected, self.retry_at) = (true, None),
            (InDoubt, _) => self.is_in_doubt = true,
            (Held, Holding) => {
                self.held_since = Some(now);
                self.reminder = Some(now.after(REMIND_EVERY));
                if self.ending == Some(Ending::Restart) { self.release_peers() } else { self.invalidate(now) }
            }
            (Failed, _) => {
                self.held_since = None;
                self.reminder = None;
                self.invalidate(now);
            }
            (AttributesPending(count), phase) => {
                let pause = now.since(self.invalidation_began).part(1, 8).max(LAST_REPLY.part(1, 20));
                self.retry_at = (count > 0 && !self.is_disconnected).then(|| now.after(pause));
                if phase == Attributes && (self.retry_at.is_none() || now.since(self.invalidation_began) > LAST_REPLY) {
                    self.invalidate_pages(now);
                }
            }
            (PageProgress, Closing) => self.timeout = Some(now.after(STUCK_AFTER)),
            (PagesInvalidated, _) => self.on_pages_invalidated(),
            (Exited, phase @ (Exiting | Starting)) => {
                self.backoff = if phase == Starting { self.backoff.after_failure() } else { self.backoff };
                self.enter(BackOff, Some(now.after(self.backoff.delay())), []);
            }
            (Replaying, Starting) => {
                self.replay_ended_after = now.since(self.held_since.unwrap_or(now)).min(REPLAY_MAX);
            }
            (Ready, Starting) => self.enter(Transferring, None, [TransferConnection]),
            (Cancelled, Starting) => self.enter(Done, None, [StopSuccessor]),
            (Transferred(true), Transferring) => self.enter(Done, None, []),
            // The new hold defers requests again, so a reminder is due at once if they had been failing.
            (Transferred(false), Transferring) => (self.phase, self.reminder) = (Starting, self.reminder.or(Some(now))),
            _ => {}
        }
        match self.phase {
            _ if !self.is_disconnected || self.held_since.is_none() => {}
            Starting => self.enter(Done, None, [StopSuccessor]),
            Exiting | BackOff => self.enter(Done, None, []),
            _ => {}
        }
        std::mem::take(&mut self.actions)
    }

    fn enter<const N: usize>(&mut self, phase: Phase, timeout: Option<Tick>, actions: [Action; N]) {
        self.phase = phase;
        self.timeout = timeout;
        self.actions.extend(actions);
    }

    fn on_ended(&mut self, ending: Ending, now: Tick) {
        let is_early = ending != Ending::Restart && now.since(self.started) < EARLY_EXIT_WINDOW;
        let early_exits = if is_early { self.backoff.early_exits.saturating_add(1) } else { 0 };
        self.ending = Some(ending);
        self.backoff = Backoff { early_exits, failed: 0 };
        self.retry_at = None;
        if ending == Ending::Unmounted {
            self.enter(Done, None, [Confirm, ReleasePeers]);
        } else if self.replaces_daemon && !self.is_disconnected {
            self.enter(Holding, None, [Hold(ending)]);
        } else {
            self.invalidate(now);
        }
    }

    fn on_timer(&mut self, now: Tick) {
        if let Some(since) = self.held_since.filter(|_| self.reminder.is_some_and(|reminder| reminder <= now)) {
            let waited = now.since(since);
            let limit = Span(self.replay_ended_after.0 + DEFERRAL_MAX.max(self.dead_after.part(2, 1)).0);
            self.reminder = (waited < limit).then(|| now.after(REMIND_EVERY).min(since.after(limit)));
            self.actions.push(if waited < limit { Remind(waited) } else { FailRequests(waited) });
        }
        if self.timeout.is_some_and(|timeout| timeout <= now) {
            self.on_timeout(now);
        } else if self.retry_at.is_some_and(|retry_at| retry_at <= now) {
            self.actions.push(RetryAttributes);
        }
    }

    fn on_timeout(&mut self, now: Tick) {
        match self.phase {
            Watching if now < self.lease_end => self.timeout = Some(self.lease_end),
            Watching => self.invalidate(now),
            Attributes => self.invalidate_pages(now),
            Unresponsive | UnresponsiveWithoutPages if self.replaces_daemon => self.enter(Abandoned, None, [Kill]),
            // Dirty pages wait for a writeback that the daemon does not serve.
            Unresponsive => self.enter(Abandoned, None, [Abort]),
            Closing => self.abort(),
            BackOff if self.held_since.is_some() => self.enter(Starting, None, [Start(self.backoff)]),
            BackOff => self.enter(Done, None, [Remount(self.backoff)]),
            _ => self.timeout = None,
        }
    }

    fn invalidate(&mut self, now: Tick) {
        self.invalidation_began = now;
        self.retry_at = Some(now.after(LAST_REPLY));
        self.enter(Attributes, Some(now.after(LAST_REPLY)), [InvalidateAttributes]);
    }

    fn invalidate_pages(&mut self, now: Tick) {
        match (self.ending, self.held_since) {
            (None, _) => self.enter(Unresponsive, Some(now.after(self.invalidation_timeout())), [InvalidatePages]),
            (_, Some(_)) => self.enter(Discarding, None, [DiscardPages]),
            (_, None) => self.enter(Closing, Some(now.after(STUCK_AFTER)), [InvalidatePages]),
        }
    }

    /// How long after the end of the lease an invalidation may wait for the daemon. Peers need more than a quarter of
    /// a lease to agree on an eviction.
    fn invalidation_timeout(&self) -> Span {
        Span(self.dead_after.0.saturating_sub(self.lease.part(3, 2).0)).max(self.lease.part(1, 4))
    }

    fn on_pages_invalidated(&mut self) {
        match self.phase {
            // A daemon that resumes before its eviction keeps its open files.
            Unresponsive => {
                let until_eviction = self.dead_after.0.saturating_sub(self.lease.0).max(self.lease.0);
                let rest = Span(until_eviction.saturating_sub(self.invalidation_timeout().0));
                return self.enter(UnresponsiveWithoutPages, self.timeout.map(|timeout| timeout.after(rest)), []);
            }
            Closing => self.abort(),
            Discarding => self.update_doubt(),
            Aborted => {}
            _ => return,
        }
        self.release_peers();
    }

    fn abort(&mut self) {
        self.update_doubt();
        self.enter(Aborted, None, [Abort]);
    }

    /// Records whether the kernel may still cache something. A daemon that ends its connection in an orderly way has
    /// invalidated the caches, or waited for their timeouts.
    fn update_doubt(&mut self) {
        self.is_in_doubt |=
            if self.is_disconnected { self.ending.is_none_or(Ending::is_abrupt) } else { self.retry_at.is_some() };
    }

    fn release_peers(&mut self) {
        let verdict = if self.is_in_doubt { LeaveUnconfirmed } else { Confirm };
        self.enter(Done, None, [verdict, ReleasePeers]);
        if self.replaces_daemon {
            self.enter(Exiting, None, [AwaitExit]);
        }
    }
}

#[cfg(test)]
#[path = "machine_test.rs"]
mod tests;
