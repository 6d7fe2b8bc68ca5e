//! Tracks what the daemon can prove about the kernel's `i_size` of one file. A state machine without I/O.
//!
//! The kernel changes `i_size` in two ways, both in the caller's thread and at an unknown time after the daemon's
//! reply:
//! * A *report* (a reply to GETATTR, LOOKUP or READDIRPLUS) is discarded if the inode was updated or invalidated after
//!   the request was issued.
//! * An *update* (a reply to WRITE, SETATTR, FALLOCATE, COPY_FILE_RANGE or LINK) is always applied, and so discards the
//!   reports in flight. The caller holds the inode lock until then, so a file has one update at a time.
//!
//! Asynchronous direct writes look like other writes, but can overlap later updates. Those within `i_size` never change
//! it. An extending one holds the inode lock, and the kernel applies its parts together after the last reply.
//!
//! Parallel writes overlap too. They begin within `i_size`, but raise it again if a report has lowered it meanwhile.
//! They also invalidate the attributes, so only a read whose GETATTR the kernel discards could act on that size.
//!
//! Where the replies prove nothing, a *probe* (a system call by the daemon on its own mount) reads `i_size` or waits
//! for the inode lock.

use std::time::Duration;

use crate::coherence::timeouts::CacheTime;

/// A probe confirms a write this long after its reply, if no earlier event proves that it is applied. A failed probe is
/// repeated as late.
const CONFIRM_AFTER: Duration = Duration::from_secs(10);
/// Beyond this many former sizes, only the smallest are kept.
const FORMER_MAX: usize = 8;

/// What an update does to `i_size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SizeEffect {
    /// Raises it to this value, through an open file.
    AtLeast(u64),
    /// Sets it.
    Exactly(u64),
    /// Sets it to a value that the daemon has not read yet.
    Unknown,
}

/// An update that the kernel may not have applied yet.
#[derive(Debug, Clone, Copy)]
struct Update {
    id: u64,
    /// The calling thread; 0 if the daemon cannot see it.
    thread: u32,
    effect: SizeEffect,
    /// [`SizeState::version`] when the effect became known.
    version: u64,
    /// The kernel may have treated this write as one within `i_size`, which does not change the size.
    is_optional: bool,
    /// When a probe is due to confirm it. `None` until the daemon replies.
    due: Option<CacheTime>,
}

/// The kernel's `i_size`, not counting the pending update.
#[derive(Debug)]
pub(crate) struct SizeState {
    size: u64,
    /// The kernel holds `size`, and no report in flight carries another value.
    is_exact: bool,
    /// Advances whenever `size` changes or becomes uncertain.
    version: u64,
    update: Option<Update>,
    updates: u64,
    /// The position of the last update in the kernel's request queue.
    sequence: u64,
    /// The largest size that a report has lowered since the file was last closed.
    shrunk_from: u64,
    /// The largest end of a parallel write since then.
    parallel_end: u64,
    /// Sizes that the kernel may still hold, or that the holder of the inode lock may have read. In ascending order.
    former: Vec<u64>,
}

impl SizeState {
    /// The state of an inode that the kernel instantiates with `size`.
    pub(super) const fn new(size: u64) -> Self {
        Self {
            size,
            is_exact: true,
            version: 0,
            update: None,
            updates: 0,
            sequence: 0,
            shrunk_from: 0,
            parallel_end: 0,
            former: Vec::new(),
        }
    }

    /// Whether the kernel holds the size that was last reported, and will keep it.
    pub(super) fn is_settled(&self) -> bool {
        self.is_exact && self.pending_change().is_none()
    }

    /// The pending update, if applying it could change the size.
    pub(super) fn pending_change(&self) -> Option<u64> {
        let changes = |update: &Update| match update.effect {
            SizeEffect::AtLeast(end) => end > self.size,
            SizeEffect::Exactly(size) => size != self.size,
            SizeEffect::Unknown => true,
        };
        self.update.filter(changes).map(|update| update.id)
    }

    /// Whether the reply to a SETATTR or LINK may still replace the kernel's attributes.
    pub(crate) fn is_replacing(&self) -> bool {
        self.update.is_some_and(|update| !matches!(update.effect, SizeEffect::AtLeast(_)))
    }

    /// Whether `i_size` can be `size` before the pending update.
    pub(super) const fn may_be(&self, size: u64) -> bool {
        !self.is_exact || self.size == size
    }

    /// Whether `i_size` can be larger than the size that was last reported.
    pub(super) const fn may_be_larger(&self) -> bool {
        !self.is_exact && self.size < self.shrunk_from
    }

    /// The values of `i_size` below `end` that a thread may act on.
    pub(crate) fn sizes_below(&self, end: u64) -> Vec<u64> {
        let sizes = self.former.iter().copied().chain([self.size]).chain(self.pending_size());
        sizes.filter(|size| *size < end).collect()
    }

    fn pending_size(&self) -> Option<u64> {
        match self.update?.effect {
            SizeEffect::AtLeast(end) => (end > self.former.first().copied().unwrap_or(self.size)).then_some(end),
            SizeEffect::Exactly(size) => Some(size),
            SizeEffect::Unknown => None,
        }
    }

    /// Records that the kernel may hold `size`, or has held it.
    pub(crate) fn note_former(&mut self, size: u64) {
        if let Err(index) = self.former.binary_search(&size) {
            self.former.insert(index, size);
            self.former.truncate(FORMER_MAX);
        }
    }

    /// Clears the former sizes. The caller knows that the kernel has held `size` since `version`, and that the calls
    /// that had read an earlier size have ended.
    pub(crate) fn drop_former(&mut self, version: u64, size: u64) {
        if self.version == version && self.size == size && self.is_settled() {
            self.former = Vec::new();
        }
    }

    /// The ID of the pending update, and whether the daemon has replied to it.
    pub(crate) fn pending(&self) -> Option<(u64, bool)> {
        self.update.map(|update| (update.id, update.due.is_some()))
    }

    /// Whether the pending update is a write, with or without its reply.
    pub(crate) fn has_pending_write(&self) -> bool {
        self.update.is_some_and(|update| matches!(update.effect, SizeEffect::AtLeast(_)))
    }

    /// `i_size` before the pending update, if it is certain.
    pub(crate) fn exact(&self) -> Option<u64> {
        self.is_exact.then_some(self.size)
    }

    /// The value to pass to [`SizeState::confirm`].
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Records that a probe which started at `version` has found its own report in the kernel.
    pub(super) const fn confirm(&mut self, version: u64) {
        self.is_exact |= self.version == version;
    }

    /// Records that the kernel may hold any size.
    pub(super) const fn mark_uncertain(&mut self) {
        self.is_exact = false;
        self.version += 1;
    }

    /// Records that `thread` has sent a request from a new system call, which proves that its earlier update is
    /// applied.
    pub(crate) fn note_new_call(&mut self, thread: u32) {
        self.apply_if(|update| update.due.is_some() && thread != 0 && update.thread == thread);
    }

    /// Returns the pending update if a probe is due to confirm it, and restarts its timer.
    pub(super) fn take_overdue(&mut self, now: CacheTime) -> Option<u64> {
        let update = self.update.as_mut().filter(|update| update.due.is_some_and(|due| now >= due))?;
        update.due = Some(now + CONFIRM_AFTER);
        Some(update.id)
    }

    /// Records that the last open file description is closed, so no write is in progress.
    pub(crate) fn note_last_close(&mut self) {
        self.apply_if(|update| matches!(update.effect, SizeEffect::AtLeast(_)));
        self.drop_former(self.version, self.size);
        self.shrunk_from = 0;
        self.parallel_end = 0;
    }

    pub(crate) fn note_parallel_write(&mut self, end: u64) {
        self.parallel_end = self.parallel_end.max(end);
    }

    /// Records that the inode lock was free at some time after update `id` began, which proves that it is applied.
    pub(crate) fn note_inode_unlocked(&mut self, id: u64) {
        self.apply_if(|update| update.id == id);
    }

    /// Records that the daemon is about to report `size`.
    pub(super) fn report(&mut self, size: u64) {
        if size != self.size || self.pending_change().is_some() {
            let pending = match self.update.map(|update| update.effect) {
                Some(SizeEffect::AtLeast(end) | SizeEffect::Exactly(end)) => end,
                _ => 0,
            };
            let before = self.size.max(pending);
            if size < before {
                self.shrunk_from = self.shrunk_from.max(before);
            }
            self.note_former(self.size);
            self.size = size;
            self.mark_uncertain();
        }
    }

    /// Records that a page cache read returns fewer bytes than requested, up to `end`. The kernel may lower `i_size` to
    /// that.
    pub(super) fn short_read(&mut self, end: u64) {
        let is_above = |update: Update| match update.effect {
            SizeEffect::AtLeast(size) | SizeEffect::Exactly(size) => size > end,
            SizeEffect::Unknown => true,
        };
        if end < self.size.max(self.parallel_end) || self.update.is_some_and(is_above) {
            self.note_former(end);
            self.mark_uncertain();
        }
    }

    /// Begins an update, which proves that the one queued before it is applied. Returns its ID.
    pub(super) fn begin(&mut self, thread: u32, sequence: u64, effect: SizeEffect) -> u64 {
        self.updates += 1;
        // Only an asynchronous write can be overtaken: it has no effect, or a later part of the same call has a larger
        // one.
        if sequence < self.sequence && matches!(effect, SizeEffect::AtLeast(_)) {
            return self.updates;
        }
        self.sequence = sequence;
        self.apply_if(|_| true);
        self.drop_former(self.version, self.size);
        let is_optional = matches!(effect, SizeEffect::AtLeast(end) if end <= self.shrunk_from);
        let version = self.version;
        self.update = Some(Update { id: self.updates, thread, effect, version, is_optional, due: None });
        self.updates
    }

    /// Records that the daemon is about to reply to update `id`. `effect` is `None` if the request failed or did less
    /// than planned.
    pub(super) fn reply(&mut self, id: u64, effect: Option<SizeEffect>, now: CacheTime) {
        let Some(mut update) = self.update.filter(|update| update.id == id) else {
            // A complete write that a later update has replaced adds nothing to that one.
            if !matches!(effect, Some(SizeEffect::AtLeast(_))) {
                self.mark_uncertain();
            }
            return;
        };
        // A writer soon sends another request. The thread of a SETATTR may not, and until that update is confirmed, a
        // later change of the mode costs a probe for each stat(2) and each path walk.
        update.due = Some(if matches!(update.effect, SizeEffect::AtLeast(_)) { now + CONFIRM_AFTER } else { now });
        match (effect, update.effect) {
            (Some(effect @ SizeEffect::Exactly(_)), _) => (update.effect, update.version) = (effect, self.version),
            (Some(_), _) => {}
            // A failed SETATTR or LINK leaves `i_size` alone.
            (None, SizeEffect::Unknown) => return self.update = None,
            (None, _) => self.mark_uncertain(),
        }
        self.update = Some(update);
    }

    fn apply_if(&mut self, is_applied: impl FnOnce(&Update) -> bool) {
        let changes = self.pending_change().is_some();
        let size = self.pending_size();
        let Some(update) = self.update.take_if(|update| is_applied(update)) else { return };
        // After a report in between, the order in which the kernel applied the two is unknown.
        let is_ordered = update.version == self.version && !update.is_optional;
        match update.effect {
            SizeEffect::Exactly(size) if is_ordered => (self.size, self.is_exact) = (size, true),
            SizeEffect::AtLeast(end) if is_ordered => self.size = self.size.max(end),
            _ => self.is_exact &= !changes,
        }
        if let Some(size) = size.filter(|_| !self.is_exact) {
            self.note_former(size);
        }
        self.version += u64::from(changes);
    }
}

#[cfg(test)]
#[path = "size_test.rs"]
mod tests;
