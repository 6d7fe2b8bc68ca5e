//! Decides when direct I/O uses [deferred mode](crate::ops::deferred).

use std::time::Duration;

use super::Glocks;
use super::hold::{CONTENDED_FOR, TURN_MIN};
use super::service::{Mode, Name};
use crate::error::FsError;
use crate::types::{InodeNo, Timestamp};

/// Part of the history of a contended inode glock.
#[derive(Debug, Default)]
pub(super) struct DirectUse {
    /// The last demotion from any mode, unless that was for a cached reader.
    lost: Option<Duration>,
    /// The last direct request.
    direct: Option<Duration>,
    /// When direct I/O last found that it cannot use deferred mode.
    unsuited: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    /// The time of the last write, and the ctime that it has found.
    pub(crate) written: Timestamp,
    pub(crate) before: Timestamp,
}

impl Glocks {
    /// Whether direct I/O should use deferred mode: the node holds that, or a peer has just taken the glock entirely.
    pub(crate) async fn prefers_deferred(&self, ino: InodeNo) -> Result<bool, FsError> {
        let (name, deferred) = (Name::inode(ino), Name::deferred(ino));
        if !self.service.has_deferred_mode() {
            return Ok(false);
        }
        // A busy writer's next request arrives during the demotion, so these wait for its end.
        if self.lock_if_granted(deferred, Mode::Shared).await?.is_some() {
            return Ok(true);
        }
        let has_history = self.holds.direct(name, |it| it.direct = Some(self.contention().now())).is_some();
        if !has_history || self.lock_if_granted(name, Mode::Shared).await?.is_some() {
            return Ok(false);
        }
        Ok(self.is_suited_since(name, |it| it.lost, CONTENDED_FOR))
    }

    /// Whether the node would go on in deferred mode if it lost `name`, and so needs no minimum hold time.
    pub(crate) fn is_busy_with_direct_io(&self, name: Name) -> bool {
        self.is_suited_since(name, |it| it.direct, TURN_MIN)
    }

    /// Whether `event` has happened `within` this time, and nothing has ruled out deferred mode lately.
    fn is_suited_since(&self, name: Name, event: fn(&DirectUse) -> Option<Duration>, within: Duration) -> bool {
        let is_recent =
            |at: Option<Duration>, within| at.is_some_and(|at| self.contention().now().saturating_sub(at) < within);
        self.holds.direct(name, |it| is_recent(event(it), within) && !is_recent(it.unsuited, CONTENDED_FOR))
            == Some(true)
    }

    /// The node demotes `name` for a request that would let it `keep` this much.
    pub(crate) fn note_loss(&self, name: Name, keep: Mode) {
        self.holds.direct(name.resource(), |it| it.lost = (keep == Mode::Unlocked).then(|| self.contention().now()));
    }

    /// Direct I/O to `ino` has needed more than deferred mode, and so does without it for a while.
    pub(crate) fn avoid_deferred(&self, ino: InodeNo) {
        let now = self.contention().now();
        self.holds.direct(Name::inode(ino), |history| history.unsuited = Some(now));
    }
}
