//! Tracks the bounds of one file's `i_size`, and the system call that holds its inode lock.
//!
//! The kernel applies a reply in the caller's thread, at an unknown time. The daemon learns that a call has ended from
//! the next request of its thread, or from any request that needs the inode lock.

/// Limits the stores that wait for a page, each on a thread. An append that keeps the glock (`SPLIT_APPEND_MIN_BYTES`)
/// leaves a page within this many calls, so the limit never makes it wait for a peer's READ.
const STORES_MAX: u32 = 32;

/// A request that the kernel sends with the inode lock held exclusively.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// WRITE at an offset, or COPY_FILE_RANGE.
    Write,
    /// `may_continue`: the kernel may have split the call, and send a further part.
    Append {
        may_continue: bool,
    },
    Allocate,
    /// SETATTR with a size.
    Truncate,
    /// Any other request whose reply replaces the attributes.
    Replace,
    /// The same for an `Action::Apply`. It keeps no glock, because it can wait for a READ that needs another mode.
    Probe,
    /// The same for a CREATE of an existing file, which takes no inode lock.
    Reopen,
}

impl CallKind {
    const fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::Append { .. })
    }
}

/// What a reply does to `i_size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SizeEffect {
    AtLeast(u64),
    Exactly(u64),
}

/// The state before a size is read. It tells a size that is merely late from one that shows a truncation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sample {
    high: u64,
    shrinks: u64,
    excesses: u32,
}

/// The last system call that has sent a request under the inode lock, until it is known to have ended.
#[derive(Debug)]
struct Call {
    /// The number of its last request.
    number: u64,
    /// 0 if the daemon cannot see it.
    thread: u32,
    kind: CallKind,
    /// Its requests that have no reply yet.
    requests: u32,
    effect: Option<SizeEffect>,
    /// Taken at its last request, change or reply.
    sample: Sample,
    /// No peer may change the file before this call has ended.
    keeps_glock: bool,
}

#[derive(Debug, Default)]
pub(crate) struct KernelSize {
    /// `i_size` is at least this, whichever replies in flight the kernel applies.
    low: u64,
    /// The largest size that the file is known to have, and so the target of a raise.
    high: u64,
    /// `i_size` may be above `high`.
    has_excess: bool,
    /// Counts the events after which a size that was read earlier may be too large.
    shrinks: u64,
    /// Counts those after which an `i_size` that a probe has read earlier may be too small.
    excesses: u32,
    /// No holder of the inode lock has read a smaller `i_size`.
    settled: u64,
    /// Where the kernel would continue the last append.
    write_end: u64,
    call: Option<Box<Call>>,
    requests: u64,
    /// The stores that are in the kernel, and those of them that wait for a page.
    stores: u32,
    blocked_stores: u32,
}

impl KernelSize {
    /// Records that the kernel instantiates the inode with `size`.
    pub(crate) fn instantiate(&mut self, size: u64) {
        (self.low, self.high, self.settled, self.write_end) = (size, size, size, size);
        (self.has_excess, self.call) = (false, None);
        self.shrinks += 1;
    }

    pub(super) fn check_invariants(&self, inode: u64) {
        invariant!(self.low <= self.high, "inode {inode} has a size in the kernel that its file has not had");
        invariant!(
            self.replacement().is_none_or(|size| self.low <= size),
            "inode {inode} counts on a size that a reply in flight will lower"
        );
        invariant!(self.blocked_stores <= self.stores, "inode {inode} has a blocked store that has ended");
    }

    pub(crate) const fn sample(&self) -> Sample {
        Sample { high: self.high, shrinks: self.shrinks, excesses: self.excesses }
    }

    pub(crate) const fn low(&self) -> u64 {
        self.low
    }

    pub(crate) const fn high(&self) -> u64 {
        self.high
    }

    /// A size that the file has had throughout since `sample`.
    pub(crate) const fn high_since(&self, sample: Sample) -> u64 {
        if sample.shrinks == self.shrinks { sample.high } else { 0 }
    }

    /// A store that only seems blocked can still undo a truncation.
    pub(crate) const fn has_excess(&self) -> bool {
        self.has_excess || self.blocked_stores > 0
    }

    pub(crate) const fn settled(&self) -> u64 {
        self.settled
    }

    /// `i_size`, if it is certain.
    pub(crate) fn exact(&self) -> Option<u64> {
        (!self.has_excess() && self.low == self.high).then_some(self.high)
    }

    /// As [`KernelSize::exact`], once the kernel has applied the writes of the running call.
    pub(crate) fn exact_after_writes(&self) -> Option<u64> {
        let is_written = self.call.as_ref().is_some_and(|call| call.effect == Some(SizeEffect::AtLeast(self.high)));
        self.exact().or_else(|| (is_written && !self.has_excess).then_some(self.high))
    }

    /// Records that the file has at least `size`.
    pub(crate) fn grow(&mut self, size: u64) {
        self.high = self.high.max(size);
    }

    /// Records that the file has at most `size`, or is about to.
    pub(crate) fn shrink(&mut self, size: u64) {
        self.shrinks += 1;
        self.has_excess |= size < self.high;
        (self.low, self.high, self.settled) = (self.low.min(size), self.high.min(size), self.settled.min(size));
    }

    /// Records that the kernel may hold any size, as it does for an inode of an earlier daemon.
    pub(crate) const fn forget(&mut self) {
        (self.low, self.settled, self.has_excess) = (0, 0, true);
    }

    pub(super) fn observe(&mut self, sample: Sample, size: u64, floor: u64) -> bool {
        if sample.shrinks != self.shrinks {
            return false;
        }
        if size < sample.high {
            self.shrink(size)
        } else {
            self.grow(size.min(floor))
        }
        true
    }

    /// Records that a READ after `sample` has found no data from `end` on. The file can be smaller still.
    pub(crate) fn observe_eof(&mut self, sample: Sample, end: u64) {
        if sample.shrinks == self.shrinks && end < sample.high {
            self.shrink(end.min(self.low));
        }
    }

    /// Records that `i_size` was at least `size` at some time after `sample`.
    pub(crate) fn note_raised(&mut self, sample: Sample, size: u64) {
        if sample.shrinks == self.shrinks {
            self.low = self.low.max(size.min(self.replacement().unwrap_or(u64::MAX)).min(self.high));
        }
    }

    /// Whether a store may be about to raise `i_size`. A blocked one has done that.
    pub(crate) const fn is_raising(&self) -> bool {
        self.stores > self.blocked_stores
    }

    pub(crate) const fn needs_raise(&self) -> bool {
        self.low < self.high
    }

    pub(crate) fn would_undo_raise(&self) -> bool {
        self.replacement().is_some_and(|size| size < self.high)
    }

    pub(super) const fn has_stores(&self) -> bool {
        self.stores > 0
    }

    pub(super) const fn has_room_for_store(&self) -> bool {
        self.stores < STORES_MAX
    }

    /// Begins a store, if one is needed, and returns its target.
    pub(crate) fn begin_store(&mut self) -> Option<(Sample, u64)> {
        self.stores += u32::from(self.needs_raise());
        self.needs_raise().then(|| (self.sample(), self.high))
    }

    /// Records that a store seems to have raised `i_size`, and to wait for a page.
    pub(crate) const fn block_store(&mut self) {
        self.blocked_stores += 1;
    }

    /// Ends a store that began at `sample`. If it only seemed blocked, it may have undone a truncation since.
    pub(crate) const fn end_store(&mut self, sample: Sample, was_blocked: bool) {
        self.stores -= 1;
        if was_blocked {
            self.blocked_stores -= 1;
            if sample.shrinks != self.shrinks {
                self.note_excess();
            }
        }
    }

    /// Records that `i_size` may have just got too large. A probe that is running may have read it before.
    const fn note_excess(&mut self) {
        (self.has_excess, self.excesses) = (true, self.excesses.wrapping_add(1));
    }

    /// Records that a probe after `sample` has found `size` in the kernel. Returns whether that is not in excess.
    pub(super) fn confirm(&mut self, sample: Sample, size: u64) -> bool {
        let is_current = (sample.shrinks, sample.excesses) == (self.shrinks, self.excesses);
        let fits = is_current && size <= self.high;
        if fits {
            self.has_excess = false;
            self.note_raised(sample, size);
        }
        fits
    }

    /// Whether a write with `O_APPEND` at `offset` appends. The kernel has otherwise kept the caller's offset, for
    /// `RWF_NOAPPEND`, which the request does not show.
    pub(crate) const fn is_append(&self, offset: u64) -> bool {
        offset >= self.settled || offset == self.write_end
    }

    /// The size in a reply that the kernel will apply unconditionally, and may not have applied yet.
    pub(crate) fn replacement(&self) -> Option<u64> {
        match self.call.as_ref()?.effect? {
            SizeEffect::Exactly(size) => Some(size),
            SizeEffect::AtLeast(_) => None,
        }
    }

    /// Whether a request is being served whose thread holds the inode lock.
    pub(crate) fn is_serving(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.requests > 0)
    }

    /// Whether a SETATTR with a size is being served.
    pub(crate) fn is_truncating(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.requests > 0 && call.kind == CallKind::Truncate)
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.kind.is_write())
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.kind == CallKind::Probe)
    }

    /// Whether a reply may still replace the kernel's attributes.
    pub(crate) fn is_replacing(&self) -> bool {
        self.call.as_ref().is_some_and(|call| {
            matches!(call.kind, CallKind::Truncate | CallKind::Replace | CallKind::Probe | CallKind::Reopen)
        })
    }

    pub(crate) fn keeps_glock(&self) -> bool {
        self.call.as_ref().is_some_and(|call| call.keeps_glock)
    }

    pub(crate) fn release_glock(&mut self) {
        if let Some(call) = &mut self.call {
            call.keeps_glock = false;
        }
    }

    /// The number of the last request that has begun.
    pub(crate) const fn last_request(&self) -> u64 {
        self.requests
    }

    /// Begins a request. It proves that the previous call has ended, unless it can be a further part of that.
    pub(crate) fn begin(&mut self, thread: u32, kind: CallKind) {
        let may_be_same = |call: &Call| call.thread == thread || call.thread == 0 || thread == 0;
        self.end_call_if(|call| !(call.kind.is_write() && kind.is_write() && may_be_same(call)));
        self.requests += 1;
        let (number, sample) = (self.requests, self.sample());
        let new = || Box::new(Call { number, thread, kind, requests: 0, effect: None, sample, keeps_glock: false });
        let call = self.call.get_or_insert_with(new);
        // Only the parts of an asynchronous append overlap, and a CREATE of an existing file, which takes no lock.
        if call.requests == 0 {
            (call.thread, call.kind) = (thread, kind);
            call.keeps_glock &= matches!(kind, CallKind::Append { .. });
        }
        call.number = number;
        call.requests += 1;
    }

    /// Records that the running request is about to change the size from `old` to `new`, under the glock.
    pub(super) fn resize(&mut self, old: u64, new: u64) {
        if new < old || old < self.high {
            self.shrink(old.min(new));
        }
        let sample = self.sample();
        if let Some(call) = self.call.as_mut().filter(|call| call.requests > 0) {
            call.keeps_glock = call.kind != CallKind::Append { may_continue: false };
            if !call.kind.is_write() {
                call.sample = sample;
            }
        }
    }

    /// Records the `size` that the running SETATTR or LINK has read. Its reply must carry [`KernelSize::high`].
    pub(super) fn observe_in_call(&mut self, size: u64, floor: u64) {
        if let Some(sample) = self.call.as_ref().map(|call| call.sample) {
            self.observe(sample, size, floor);
        }
    }

    /// Records a reply. `effect` is `None` if the request has failed, or if the kernel may not apply it.
    pub(crate) fn reply(&mut self, effect: Option<SizeEffect>) {
        match effect {
            // The file is smaller than the end of an append if the kernel has taken its offset from an excess.
            Some(SizeEffect::AtLeast(end)) if end > self.high => self.has_excess = true,
            Some(SizeEffect::AtLeast(end)) => self.settled = self.settled.max(self.low).max(end),
            Some(SizeEffect::Exactly(size)) => {
                let has_lock = self.call.as_ref().is_some_and(|call| call.kind != CallKind::Reopen);
                (self.low, self.settled) = (self.low.min(size), if has_lock { size } else { self.settled.min(size) });
            }
            None => {}
        }
        let sample = self.sample();
        let Some(call) = &mut self.call else { return };
        call.requests = call.requests.saturating_sub(1);
        match (call.effect, effect) {
            (_, None) => {}
            (Some(SizeEffect::AtLeast(earlier)), Some(SizeEffect::AtLeast(end)))
                if call.sample.shrinks == sample.shrinks =>
            {
                call.effect = Some(SizeEffect::AtLeast(earlier.max(end)));
            }
            (_, effect) => (call.effect, call.sample) = (effect, sample),
        }
        if let (CallKind::Append { .. }, Some(SizeEffect::AtLeast(end))) = (call.kind, effect) {
            self.write_end = end;
        }
        // After these replies the kernel truncates or zeroes pages by the size that it has been given.
        if !call.kind.is_write() {
            call.keeps_glock = effect.is_some() && call.kind != CallKind::Probe;
        }
    }

    /// Records that `thread` has begun another system call.
    pub(crate) fn note_new_call(&mut self, thread: u32) {
        self.end_call_if(|call| thread != 0 && call.thread == thread);
    }

    /// Records that the inode lock was free at some time after the reply to request `number`.
    pub(crate) fn note_unlocked_after(&mut self, number: u64) {
        self.end_call_if(|call| call.number == number);
    }

    /// Records that a probe holds the inode lock now, or that no descriptor is open through which a call could.
    pub(crate) fn note_no_writer(&mut self, is_locked: bool) {
        self.end_call_if(|call| is_locked || call.kind.is_write());
        self.settled = self.settled.max(self.low);
    }

    fn end_call_if(&mut self, has_ended: impl FnOnce(&Call) -> bool) {
        let Some(call) = self.call.take_if(|call| call.requests == 0 && has_ended(call)) else { return };
        let Some(effect @ (SizeEffect::AtLeast(size) | SizeEffect::Exactly(size))) = call.effect else { return };
        if call.sample.shrinks != self.shrinks || size > self.high {
            if size > self.high {
                self.note_excess();
            }
            return;
        }
        self.low = self.low.max(size);
        self.has_excess &= effect != SizeEffect::Exactly(size) || call.sample.excesses != self.excesses;
    }
}

#[cfg(test)]
#[path = "size_test.rs"]
mod tests;
