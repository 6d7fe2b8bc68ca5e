//! Decides when `i_size` may be raised or lowered, and tracks the truncations of this node and of its peers. The
//! drivers in `size` describe the protocol.

use fs_core::glock::calls::Session;

use super::{File, Sample, Task};
use crate::coherence::timeouts::CacheTime;

/// A peer's truncation, until that peer lifts it. A peer has one at a time, because that holds its inode lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Floor {
    session: Session,
    /// Once it is set, the kernel gets no larger size.
    size: Option<u64>,
    /// Until then, the request of a probe waits for `size`. A peer that takes longer is waiting for the glock.
    holds_until: CacheTime,
}

/// This node's running truncation.
#[derive(Debug, Default)]
pub(crate) struct Truncation {
    /// The peers that were asked to hold their inode lock, and those that have a floor.
    pub asked: Vec<Session>,
    pub lowered: Vec<Session>,
    /// Whether all peers got their inode lock when it last waited without the glock.
    pub last_wait: Option<bool>,
    /// Only the peers' replies to its result are missing.
    has_ended: bool,
}

impl Truncation {
    pub(crate) fn ask(&mut self, peers: &[Session]) {
        self.asked.retain(|asked| !peers.contains(asked));
        self.asked.extend(peers);
    }
}

/// What a READ must do, so that the kernel zeroes none of its data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cover {
    Reply,
    Raise,
    /// End the reply here. With `is_first`, invalidate the file's pages after the running call, and then end the cut.
    Cut {
        end: u64,
        is_first: bool,
    },
    /// Begin again, because the cached pages are cut.
    Repeat,
}

impl File {
    /// The lowest floor; `u64::MAX` if there is none.
    pub(crate) fn floor(&self) -> u64 {
        self.usage.floors.iter().filter_map(|floor| floor.size).min().unwrap_or(u64::MAX)
    }

    /// Records that the file has at least `size`, unless a peer is about to truncate it.
    pub(crate) fn grow(&mut self, size: u64) {
        self.size.grow(size.min(self.floor()));
    }

    /// Records a `size` that was read after `sample`. Returns false if a truncation may have outdated it.
    pub(crate) fn observe(&mut self, sample: Sample, size: u64) -> bool {
        self.size.observe(sample, size, self.floor())
    }

    /// The same for the size that the running SETATTR or LINK has read.
    pub(crate) fn observe_in_call(&mut self, size: u64) {
        self.size.observe_in_call(size, self.floor());
    }

    /// Records that a probe after `sample` has `found` this `i_size`. Returns whether that is not in excess, or at most
    /// `end`.
    pub(crate) fn confirm_size(&mut self, sample: Sample, found: u64, end: Option<u64>) -> bool {
        // A reply in flight can still raise it. Beside a READ, its thread may be past that, and wait for a page.
        let latest = self.size.replacement().filter(|size| *size > self.size.high() && !self.has_reads());
        let size = found.max(latest.unwrap_or(0));
        self.size.confirm(sample, size) || Some(size) <= end
    }

    /// Whether the kernel may act on an `i_size` that is too large. Only open files use it, and OPEN has a barrier.
    pub(crate) fn uses_excess(&self) -> bool {
        self.is_open() && self.size.has_excess()
    }

    /// Whether a demotion must wait for the end of a call. Nothing acts on the size of a closed file, but its peers may
    /// still be learning that.
    pub(crate) fn has_unfinished_call(&self) -> bool {
        self.size.keeps_glock() && (self.size.is_serving() || self.is_open()) && !mutant!(DemoteWithinCall)
    }

    /// Whether a new call should let a demotion pass first.
    pub(crate) fn has_due_demotion(&self) -> bool {
        self.runs(Task::Demotion) && !self.size.keeps_glock()
    }

    /// Whether `i_size` may grow: no cut page is cached, and a further store may begin.
    pub(crate) fn is_growable(&self) -> bool {
        self.size.has_room_for_store() && self.usage.cut.is_none()
    }

    /// Whether the reply to a running probe would undo a raise.
    pub(crate) fn has_lowering_probe(&self) -> bool {
        self.size.is_probing() && self.runs(Task::ApplyingProbe) && self.size.would_undo_raise()
    }

    /// Decides how a READ can return data up to `end`. A thread that applies a smaller size truncates the pages by it,
    /// and may be waiting for those of this READ, so the READ then ends at that size (a *cut*).
    pub(crate) fn cover(&mut self, end: u64) -> Cover {
        match (self.size.replacement().filter(|limit| *limit < end), self.usage.cut) {
            (Some(limit), cut) => {
                self.usage.cut = Some(cut.map_or(limit, |cut| cut.min(limit)));
                Cover::Cut { end: limit, is_first: cut.is_none() }
            }
            (None, Some(cut)) if cut < end => Cover::Repeat,
            _ if self.size.low() < end && !mutant!(ReadBeyondSize) => Cover::Raise,
            _ => Cover::Reply,
        }
    }

    pub(crate) fn end_cut(&mut self) {
        self.usage.cut = None;
    }

    /// Whether a probe or the reply to a local truncation is about to set `i_size`.
    pub(crate) fn is_being_lowered(&self) -> bool {
        self.runs(Task::ApplyingProbe) || self.size.is_truncating()
    }

    /// Whether a floor needs a probe. A local truncation stands in for that.
    pub(crate) fn needs_probe(&self) -> bool {
        self.is_open() && (!self.size.is_truncating() || mutant!(SkipStandIn))
    }

    /// Whether the holder of the inode lock, unless it is lowering `i_size` to `size`, is being served or can be
    /// waiting for the page of a READ.
    pub(crate) fn may_need_glock(&self, size: u64) -> bool {
        let is_lowering = self.size.is_probing() && self.size.replacement().is_none_or(|given| given <= size);
        !is_lowering && (self.size.is_serving() || self.has_reads())
    }

    /// The peers that are truncating the file.
    pub(crate) fn truncating_peers(&self) -> impl Iterator<Item = Session> {
        self.usage.floors.iter().map(|floor| floor.session)
    }

    /// Whether a truncation of any node is running. Another kernel may already have its size.
    pub(crate) fn is_being_truncated(&self) -> bool {
        !self.usage.floors.is_empty() || self.size.is_truncating()
    }

    /// Whether a peer waits for the inode lock to be held, and none for a lowering.
    pub(crate) fn is_hold_wanted(&self, now: CacheTime) -> bool {
        self.floor() == u64::MAX && self.usage.floors.iter().any(|floor| now < floor.holds_until)
    }

    pub(crate) fn add_hold(&mut self, session: Session, holds_until: CacheTime) {
        self.replace_floor(session, Some(Floor { session, size: None, holds_until }));
    }

    /// Returns false if the peer has lifted its hold.
    pub(crate) fn renew_hold(&mut self, session: Session, until: CacheTime) -> bool {
        let floor = self.usage.floors.iter_mut().find(|floor| floor.session == session);
        floor.map(|floor| floor.holds_until = until).is_some()
    }

    pub(crate) fn set_floor(&mut self, session: Session, size: u64) {
        self.replace_floor(session, Some(Floor { session, size: Some(size), holds_until: CacheTime::ZERO }));
        self.size.shrink(size);
    }

    /// Removes the hold or floor of `session`. `size` is the result of its truncation, if that has succeeded.
    pub(crate) fn lift(&mut self, session: Session, size: Option<u64>) {
        self.replace_floor(session, None);
        self.size.shrink(size.unwrap_or(u64::MAX));
        self.grow(size.unwrap_or(0));
    }

    fn replace_floor(&mut self, session: Session, floor: Option<Floor>) {
        self.usage.floors.retain(|floor| floor.session != session);
        self.usage.floors.extend(floor);
    }

    /// The running local truncation, which begins with the first call.
    pub(crate) fn truncation(&mut self) -> &mut Truncation {
        self.usage.truncation.get_or_insert_default()
    }

    /// Those of `watchers` that have no floor for it.
    pub(crate) fn unlowered(&self, mut watchers: Vec<Session>) -> Vec<Session> {
        watchers.retain(|peer| !self.usage.truncation.as_ref().is_some_and(|own| own.lowered.contains(peer)));
        watchers
    }

    /// Decides whether the running request may change the size from `old` to `new`, and records that it does.
    pub(crate) fn resize(&mut self, old: u64, new: u64, are_peers_lowered: bool) -> bool {
        // A raise that has not reached the kernel yet would undo the reply.
        let is_permitted = new >= old
            || !self.size.is_truncating()
            || !self.size.is_raising() && (are_peers_lowered || mutant!(SkipLowering));
        // An operation that has restarted may have been permitted before.
        if is_permitted {
            self.size.resize(old, new)
        } else {
            self.size.release_glock()
        }
        is_permitted
    }

    /// Returns the local truncation when the filesystem has ended it. [`File::forget_truncation`] must follow.
    pub(crate) fn end_truncation(&mut self) -> Truncation {
        std::mem::replace(self.truncation(), Truncation { has_ended: true, ..Truncation::default() })
    }

    pub(crate) fn forget_truncation(&mut self) {
        self.usage.truncation = None;
    }

    /// Whether a local truncation has set the size, and is still freeing blocks.
    pub(crate) fn is_freeing_blocks(&self) -> bool {
        let has_ended = self.usage.truncation.as_ref().is_some_and(|own| own.has_ended);
        self.size.is_truncating() && self.size.keeps_glock() && !has_ended
    }
}
