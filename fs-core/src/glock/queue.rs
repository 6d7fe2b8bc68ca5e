//! The queue of one glock: which operations of this node use it, and which wait for it.

use std::collections::VecDeque;

use tokio::sync::oneshot;

use super::service::{Mode, Name};
use crate::age::Age;

pub(super) struct State {
    /// What the cluster has granted to this node.
    pub(super) granted: Mode,
    /// Since when no other node can have changed what it covers.
    pub(super) since: Age,
    /// Another node has been told what it covers, and nothing of that has changed since.
    pub(super) is_told: bool,
    /// It covers an inode that this node has made, and no other node has had the lock since.
    pub(super) is_new: bool,
    /// The exclusive grant, held or requested, is for a read, and no operation has needed it yet.
    pub(super) is_upgraded_early: bool,
    pub(super) shared: usize,
    pub(super) exclusive: bool,
    /// The grant came with a payload, and the node has changed nothing under an earlier conversion of it.
    pub(super) follows_writer: bool,
    /// The hold policy has a record of the current grant.
    pub(super) has_turn: bool,
    /// The holders whose operation counts as work for the hold policy, and a wrapping count of all such operations.
    pub(super) working: u32,
    pub(super) works_begun: u32,
    pub(super) waiting: VecDeque<(Mode, oneshot::Sender<()>)>,
    /// Operations that have this object in their hands, holders and waiters; an unused one may leave the table.
    pub(super) users: usize,
    /// Stands in the table's queue of idle glocks.
    pub(super) idle: bool,
}

impl State {
    /// Of a glock that the node does not have.
    pub(super) fn unlocked() -> Self {
        Self {
            granted: Mode::Unlocked,
            since: Age::START,
            is_told: false,
            is_new: false,
            is_upgraded_early: false,
            shared: 0,
            exclusive: false,
            follows_writer: false,
            has_turn: false,
            working: 0,
            works_begun: 0,
            waiting: VecDeque::new(),
            users: 0,
            idle: false,
        }
    }

    pub(super) fn admits(&self, mode: Mode) -> bool {
        match mode {
            Mode::Exclusive => !self.exclusive && self.shared == 0,
            _ => !self.exclusive,
        }
    }

    pub(super) fn admit(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => {
                self.exclusive = true;
                self.is_told = false;
            }
            _ => self.shared += 1,
        }
    }

    pub(super) const fn begin_work(&mut self) {
        self.working += 1;
        self.works_begun = self.works_begun.wrapping_add(1);
    }

    pub(super) fn leave(&mut self, mode: Mode) {
        match mode {
            Mode::Exclusive => self.exclusive = false,
            _ => self.shared = self.shared.saturating_sub(1),
        }
    }

    /// Comes in, or queues up: then the result tells when its turn has come.
    pub(super) fn enter(&mut self, mode: Mode) -> Option<oneshot::Receiver<()>> {
        if self.waiting.is_empty() && self.admits(mode) {
            self.admit(mode);
            return None;
        }
        let (wake, wait) = oneshot::channel();
        self.waiting.push_back((mode, wake));
        Some(wait)
    }

    /// Whoever comes in now, to look, finds what the node has for itself, and waits only for an operation that has it already.
    pub(super) fn can_tell(&self) -> bool {
        // A glimpse can overtake the operation that has just been granted the glock.
        (self.granted == Mode::Exclusive || self.exclusive)
            && self.waiting.iter().all(|(mode, _)| *mode != Mode::Exclusive)
    }

    /// Checks the queue between two of its changes.
    pub(super) fn check(&self, name: Name) {
        let holders = self.shared + usize::from(self.exclusive);
        invariant!(!self.exclusive || self.shared == 0, "glock {name} has an exclusive holder beside shared ones");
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

    /// Those who have given up keep nobody waiting.
    pub(super) fn forget_who_is_gone(&mut self) {
        self.waiting.retain(|(_, wake)| !wake.is_closed());
    }

    /// Admits from the front of the queue who may come in now.
    pub(super) fn admit_waiting(&mut self) {
        while let Some((mode, _)) = self.waiting.front() {
            let mode = *mode;
            if !self.admits(mode) {
                return;
            }
            let Some((_, wake)) = self.waiting.pop_front() else { return };
            self.admit(mode);
            if wake.send(()).is_err() {
                // The waiter gave up.
                self.leave(mode);
            }
        }
    }
}
