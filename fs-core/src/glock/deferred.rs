//! Decides when direct I/O uses [deferred mode](crate::ops::deferred).

use std::time::Duration;

use super::Glocks;
use super::hold::{CONTENDED_FOR, TURN_MIN};
use super::service::{Mode, Name};
use crate::error::FsError;
use crate::types::{InodeNo, Timestamp};

/// The part of a contended inode glock's history that concerns direct I/O.
#[derive(Debug, Default)]
pub(super) struct DirectUse {
    /// When the glock was last demoted to unlocked for a peer. A request to demote it to shared clears this.
    unlocked_at: Option<Duration>,
    /// When the last direct read or write arrived.
    last_direct_io: Option<Duration>,
    /// When direct I/O last found that it cannot use deferred mode.
    unsuited_at: Option<Duration>,
}

/// The time of a write in deferred mode that is not yet in the dinode.
#[derive(Clone, Copy)]
pub(crate) struct PendingTimestamp {
    /// The time of the last write, and the dinode's ctime as that write saw it.
    pub(crate) written: Timestamp,
    pub(crate) seen_ctime: Timestamp,
}

impl Glocks {
    /// Whether direct I/O should use deferred mode: the node holds the glock in that mode, or has just demoted it to
    /// unlocked for a peer.
    pub(crate) async fn prefers_deferred(&self, ino: InodeNo) -> Result<bool, FsError> {
        let name = Name::inode(ino);
        let deferred = Name::deferred(ino);
        if !self.service.has_deferred_mode() {
            return Ok(false);
        }
        // A busy writer's next request arrives during the demotion, so both `lock_if_granted` calls wait for its end.
        if self.lock_if_granted(deferred, Mode::Shared).await?.is_some() {
            return Ok(true);
        }
        let has_history =
            self.hold_policy.update_direct_use(name, |it| it.last_direct_io = Some(self.contention().now())).is_some();
        if !has_history || self.lock_if_granted(name, Mode::Shared).await?.is_some() {
            return Ok(false);
        }
        Ok(self.is_suited_since(name, |it| it.unlocked_at, CONTENDED_FOR))
    }

    /// Whether the node would continue in deferred mode if it lost `name`, and so needs no minimum hold time.
    pub(crate) fn is_busy_with_direct_io(&self, name: Name) -> bool {
        self.is_suited_since(name, |it| it.last_direct_io, TURN_MIN)
    }

    /// Whether `event` has happened `within` this time, and nothing has recently ruled out deferred mode.
    fn is_suited_since(&self, name: Name, event: fn(&DirectUse) -> Option<Duration>, within: Duration) -> bool {
        let is_recent =
            |at: Option<Duration>, within| at.is_some_and(|at| self.contention().now().saturating_sub(at) < within);
        self.hold_policy
            .update_direct_use(name, |it| is_recent(event(it), within) && !is_recent(it.unsuited_at, CONTENDED_FOR))
            == Some(true)
    }

    /// Records that the node serves a request to demote `name` to `keep`.
    pub(crate) fn note_demotion(&self, name: Name, keep: Mode) {
        self.hold_policy.update_direct_use(name.resource(), |it| {
            it.unlocked_at = (keep == Mode::Unlocked).then(|| self.contention().now())
        });
    }

    /// Records that direct I/O to `ino` has needed the ordinary inode glock. It then avoids deferred mode for a while.
    pub(crate) fn avoid_deferred(&self, ino: InodeNo) {
        let now = self.contention().now();
        self.hold_policy.update_direct_use(Name::inode(ino), |history| history.unsuited_at = Some(now));
    }
}
