//! Decides how a daemon that has mounted its volume shuts down, as a state machine without I/O.
//!
//! ```text
//!   Attaching ─▶ Serving ─▶ Invalidating ─▶ Stopping ─▶ Closing ─▶ Done      any of them may be skipped before Closing
//! ```
//!
//! Invariants
//! * The connection is aborted only after the kernel's caches are invalid: newer kernels accept no later notification.
//! * A clean end is recorded for the next daemon only when everything is on the disk.
//! * The guardian is dismissed, and the cluster left, only after the last write.

use self::Action::*;
use self::DaemonEvent::*;
use self::Phase::*;
use crate::guardian::machine::Ending;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonEvent {
    /// Requests are being served. `can_transfer`: a guardian can hold the FUSE connection for a new daemon.
    Attached { can_transfer: bool },
    /// SIGTERM, SIGINT or SIGHUP.
    Signal,
    /// The peers have evicted this node, or it has stopped for another reason that requires a new daemon.
    Evicted,
    /// From now on, everything in the kernel's caches has a timeout.
    CachesExpire,
    /// The FUSE session has ended, or never began. `is_transferred`: a guardian has the connection.
    SessionEnded { is_transferred: bool },
    /// `is_restart`: a restart was committed. `is_evicted`: as [`DaemonEvent::Evicted`], which may not have been
    /// delivered.
    VolumeClosed { is_clean: bool, is_restart: bool, is_evicted: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Ends a freeze, which would keep the volume in use.
    Thaw,
    /// Drains the services and unmounts, by force if the mount is busy. Ends the session.
    Unmount,
    /// Transfers the FUSE connection to the guardian. Ends the session.
    TransferConnection,
    /// Aborts the FUSE connection, which ends the session and leaves a dead mount.
    Abort,
    /// Stops the tasks and writes everything back. If `is_transferred`, keeps unlinked open files and leaves the
    /// kernel's caches to the guardian. Result: `VolumeClosed`.
    CloseVolume {
        is_transferred: bool,
    },
    /// Records the file locks for the next daemon, and that no change was lost.
    WriteRestartNote,
    /// Records that the file locks are released before the peers have evicted this node.
    ReleaseLocks,
    /// Records the outcome in the roster, the registry and the corruption flag.
    RecordOutcome {
        has_unmounted: bool,
    },
    DismissGuardian(Ending),
    /// Leaves the cluster. Unless the journal `is_clean`, a peer recovers it.
    Leave {
        is_clean: bool,
    },
    /// Releases the device, and ends the process.
    Exit(Ending),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Attaching,
    Serving,
    /// Evicted, and waiting for [`DaemonEvent::CachesExpire`].
    Invalidating,
    /// Evicted, and waiting for the end of the session.
    Stopping,
    Closing,
    Done,
}

#[derive(Debug, Default)]
pub struct Lifecycle {
    phase: Phase,
    can_transfer: bool,
    caches_expire: bool,
    /// A signal has arrived during the invalidation. The unmount is deferred, because it may abort the connection.
    is_signalled: bool,
    is_transferred: bool,
}

impl Lifecycle {
    pub fn handle(&mut self, event: DaemonEvent) -> Vec<Action> {
        self.caches_expire |= event == CachesExpire;
        let (phase, actions) = match (self.phase, event) {
            (Attaching, Attached { can_transfer }) => {
                self.can_transfer = can_transfer;
                (Serving, vec![])
            }
            (Invalidating, Signal) => {
                self.is_signalled = true;
                (Invalidating, vec![])
            }
            (Serving | Stopping, Signal) => (self.phase, vec![Thaw, Unmount]),
            (Serving, Evicted) if self.can_transfer => (Stopping, vec![Thaw, TransferConnection]),
            (Serving, Evicted) if self.caches_expire => (Stopping, vec![Thaw, Abort]),
            (Serving, Evicted) => (Invalidating, vec![Thaw]),
            (Invalidating, CachesExpire) if self.is_signalled => (Stopping, vec![Unmount]),
            (Invalidating, CachesExpire) => (Stopping, vec![Abort]),
            (Attaching | Serving | Invalidating | Stopping, SessionEnded { is_transferred }) => {
                self.is_transferred = is_transferred;
                (Closing, vec![CloseVolume { is_transferred }])
            }
            (Closing, VolumeClosed { is_clean, is_restart, is_evicted }) => {
                let ending = if is_evicted { Ending::Evicted } else { Ending::Unmounted };
                let (ending, lock_action) =
                    if is_restart { (Ending::Restart, WriteRestartNote) } else { (ending, ReleaseLocks) };
                let lock_action = (is_clean && (is_restart || self.is_transferred)).then_some(lock_action);
                let record = RecordOutcome { has_unmounted: is_clean && !self.is_transferred };
                let last = [record, DismissGuardian(ending), Leave { is_clean }, Exit(ending)];
                (Done, lock_action.into_iter().chain(last).collect())
            }
            _ => (self.phase, vec![]),
        };
        self.phase = phase;
        actions
    }
}

#[cfg(test)]
#[path = "lifecycle_test.rs"]
mod tests;
