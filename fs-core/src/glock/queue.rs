//! The state of one glock: the node's grant, the local holders, and the queue of operations that wait.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;

use super::served::ServedRun;
use super::service::{Mode, Name};
use crate::types::grant_seq::GrantSeq;

pub(super) struct GlockState {
    /// The mode that the cluster has granted to this node.
    pub(super) granted: Mode,
    /// The sequence number of the grant. No peer can have changed the protected data since then. A conversion keeps it.
    pub(super) grant_seq: GrantSeq,
    /// A peer has glimpsed the protected object, and it has not changed since.
    pub(super) is_glimpsed: bool,
    /// This node has created the inode, and no peer has locked or glimpsed it since.
    pub(super) is_new: bool,
    /// The exclusive grant, held or requested, is for a read, and no operation has needed it yet.
    pub(super) is_upgraded_early: bool,
    /// A conversion to exclusive was refused, and the node has not had that mode since.
    pub(super) is_conversion_refused: bool,
    pub(super) shared_holders: usize,
    pub(super) has_exclusive_holder: bool,
    /// That holder is a demotion or writes back for one, and so changes no attribute.
    pub(super) is_demoting: bool,
    /// The grant came with a payload. A demotion clears this, unless it converts an unused early upgrade down to
    /// shared.
    pub(super) follows_writer: bool,
    /// The hold policy has a record of the current grant.
    pub(super) has_turn: bool,
    /// The holders whose operation counts as work for the hold policy, and a wrapping count of all such operations.
    pub(super) working: u32,
    pub(super) works_begun: u32,
    /// Those of them that have needed the current grant exclusively.
    pub(super) changes: u32,
    pub(super) served_run: ServedRun,
    /// The transaction of the last change for a peer; 0 if there was none.
    pub(super) served_transaction: u64,
    /// When the last work of a turn has ended.
    pub(super) worked_at: Duration,
    pub(super) waiting: VecDeque<(Mode, oneshot::Sender<()>)>,
    /// The number of references to this glock, including those of holders and waiters. At zero it may leave the table.
    pub(super) users: usize,
    /// Whether the glock is in the table's idle queue.
    pub(super) is_in_idle_queue: bool,
}

impl GlockState {
    /// The state of a glock that the node does not hold.
    pub(super) fn unlocked() -> Self {
        Self {
            granted: Mode::Unlocked,
            grant_seq: GrantSeq::START,
            is_glimpsed: false,
            is_new: false,
            is_upgraded_early: false,
            is_conversion_refused: false,
            shared_holders: 0,
            has_exclusive_holder: false,
            is_demoting: false,
            follows_writer: false,
            has_turn: false,
            working: 0,
            works_begun: 0,
            changes: 0,
            served_run: ServedRun::default(),
            served_transaction: 0,
            worked_at: Duration::ZERO,
            waiting: VecDeque::new(),
            users: 0,
            is_in_idle_queue: false,
        }
    }

    pub(super) fn admits(&self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => !self.has_exclusive_holder && self.shared_holders == 0,
            _ => !self.has_exclusive_holder,
        }
    }

    /// Why a new holder has been queued.
    pub(super) const fn obstacle(&self) -> &'static str {
        if self.is_demoting { "it is being demoted" } else { "a local operation holds it" }
    }

    pub(super) fn admit(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => {
                self.has_exclusive_holder = true;
                self.is_glimpsed = false;
            }
            _ => self.shared_holders += 1,
        }
    }

    pub(super) const fn begin_change(&mut self) {
        self.changes = self.changes.saturating_add(1);
        self.begin_work();
    }

    pub(super) const fn begin_work(&mut self) {
        self.working += 1;
        self.works_begun = self.works_begun.wrapping_add(1);
    }

    pub(super) fn leave(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => (self.has_exclusive_holder, self.is_demoting) = (false, false),
            _ => self.shared_holders = self.shared_holders.saturating_sub(1),
        }
    }

    /// Admits a holder at once and returns `None`, or queues it and returns a receiver that signals its admission.
    pub(super) fn enter(&mut self, mode: Mode) -> Option<oneshot::Receiver<()>> {
        if self.waiting.is_empty() && self.admits(mode) {
            self.admit(mode);
            return None;
        }
        let (wake, wait) = oneshot::channel();
        self.waiting.push_back((mode, wake));
        Some(wait)
    }

    /// Whether the node holds the glock exclusively, and a new shared holder would wait for no exclusive holder but the
    /// current one.
    pub(super) fn can_serve_glimpse(&self) -> bool {
        // A glimpse can overtake the operation that has just been granted the glock.
        (self.granted == Mode::Exclusive || self.has_exclusive_holder)
            && self.waiting.iter().all(|(mode, _)| *mode != Mode::Exclusive)
    }

    /// Checks the invariants. Called between two changes of the state.
    pub(super) fn check(&self, name: Name) {
        let holders = self.shared_holders + usize::from(self.has_exclusive_holder);
        invariant!(
            !self.has_exclusive_holder || self.shared_holders == 0,
            "glock {name} has an exclusive holder beside shared ones"
        );
        // The table would replace an unused glock by a second one, with holders of its own.
        invariant!(holders + self.waiting.len() <= self.users, "glock {name} has more holders and waiters than users");
        invariant!(self.working as usize <= holders, "glock {name} counts work without a holder");
        invariant!(
            self.waiting.front().is_none_or(|(mode, _)| !self.admits(*mode)),
            "glock {name} is free for its first waiter"
        );
        // A new inode is deallocated without asking the peers whether they use it.
        invariant!(!self.is_new || self.granted == Mode::Exclusive, "glock {name} is not exclusive, but counts as new");
    }

    /// Removes the waiters that have been cancelled, so that they block no others.
    pub(super) fn remove_cancelled_waiters(&mut self) {
        self.waiting.retain(|(_, wake)| !wake.is_closed());
    }

    /// Admits waiters from the front of the queue, as long as they are compatible with the holders.
    pub(super) fn admit_waiting(&mut self) {
        while let Some((mode, _)) = self.waiting.front() {
            let mode = *mode;
            if !self.admits(mode) {
                return;
            }
            let Some((_, wake)) = self.waiting.pop_front() else { return };
            self.admit(mode);
            if wake.send(()).is_err() {
                // The waiter has been cancelled.
                self.leave(mode);
            }
        }
    }
}
