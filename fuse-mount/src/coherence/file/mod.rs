//! The state machine of one file: its opens, its size and pages in the kernel, and the requests and tasks that change
//! them. It does no I/O and reads no clock.
//!
//! `pages` and `size` are its drivers. They pass it events, wait for its conditions, and make the calls into the kernel
//! and to peers that it decides on. [`File::end_step`] checks the invariants after each event.
//!
//! | Module | Subject |
//! | --- | --- |
//! | `size` | The bounds of `i_size`, and the system call that holds the inode lock |
//! | `resizing` | When `i_size` may be raised or lowered, and the floors of truncations |
//! | `pages` | The cached pages and their invalidation |
//! | `reads` | The READs that fill them |
//! | `writes` | The write-throughs, and the data that the kernel may have zeroed |

mod pages;
pub(super) mod ranges;
mod reads;
mod resizing;
mod size;
#[cfg(test)]
mod tests;
mod writes;

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut, Range};
use std::sync::LazyLock;

use ranges::RangeSuperset;
use reads::Read;
pub(super) use reads::ReadId;
pub(super) use resizing::Cover;
use resizing::{Floor, Truncation};
pub(crate) use size::CallKind;
pub(super) use size::{KernelSize, Sample, SizeEffect};
pub(super) use writes::WriteStep;

use super::timeouts::CacheTime;

/// The kernel fills no larger folio.
pub(super) const FOLIO_MAX_BYTES: u64 = 2 << 20;

/// A request or a task of the drivers, as far as others depend on whether it is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    /// Parks new READs.
    Invalidation,
    /// Works through the pages to invalidate. A GETATTR waits for it, so that readers wait without holding a page.
    Invalidator,
    /// A background invalidation that must end before the kernel learns the file's size.
    StaleTail,
    /// Will invalidate the pages whose data the kernel may zero.
    Exposure,
    /// A request that holds the inode lock of a mappable file.
    LockHolder,
    /// A probe that waits for the inode lock, to settle the zeroings.
    SettlingProbe,
    /// A probe whose SETATTR gives the kernel the file's attributes.
    ApplyingProbe,
    /// The request of such a probe, while it waits for a peer's floor.
    Hold,
    /// A probe whose GETATTR lowers `i_size`.
    ReportingProbe,
    /// An ended truncation whose probes may still be running on peers.
    Unsettled,
    /// A write with `O_DIRECT`. An asynchronous one holds no inode lock.
    DirectWrite,
    /// A demotion that waits for the end of a call, or has just seen it. Keep it last: it sizes `Usage::tasks`.
    Demotion,
}

#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) size: KernelSize,
    /// The kernel knows the file, and opens it without sending OPEN.
    is_always_open: bool,
    usage: LazyUsage,
}

/// The state that a file has only while it is open, has pages, or has a running task.
#[derive(Debug, Default)]
struct Usage {
    /// The numbers of open file descriptions, of those that can write, and of the writers that can also be mapped.
    opens: usize,
    writers: usize,
    mappers: usize,
    /// How many of each [`Task`] are running.
    tasks: [u32; Task::Demotion as usize + 1],

    floors: Vec<Floor>,
    truncation: Option<Box<Truncation>>,
    /// Cached pages end here although the file does not, so `i_size` must not grow before they are invalidated.
    cut: Option<u64>,

    cached: RangeSuperset,
    /// The range that the kernel is invalidating right now. It is not in `cached`.
    invalidating: Option<Range<u64>>,
    /// Invalidated pages whose writeback the kernel may still hold back. They count as cached, so the glock covers them.
    held_back: RangeSuperset,
    /// The ranges of writes that bypass the page cache. No READ of them is admitted: a mapping could dirty a page with
    /// the former data, and its writeback would undo the write.
    excluded: Vec<Range<u64>>,
    /// A mapping may dirty the cached pages, so this node holds the glock exclusively.
    is_writable: bool,
    /// The kernel has written back a mapping.
    has_writeback: bool,
    /// The holes that READs have put into writable pages on a nearly full volume, less what was written back since.
    hole_bytes: u64,
    /// The page that a READ has last filled only in part, and whether something has kept a reference to such a page.
    last_page: Option<Range<u64>>,
    is_last_page_pinned: bool,
    /// Until then, a reader may hold a page that lies wholly beyond the end of the file.
    zero_pages_until: CacheTime,

    reads: Vec<Read>,
    last_read: ReadId,

    /// The pages of the write-through that is being executed. No READ of them is admitted either.
    writing: Option<Range<u64>>,
    /// The pages that READs have filled since the last write-through, and their thread; 0 if there were several.
    refills: RangeSuperset,
    refiller: u32,
    /// The writable pages that READs may have brought up to date.
    filled: RangeSuperset,
    /// The write-throughs beside another invalidation, since there was none.
    overtaking_writes: usize,
    /// The pages of a failed write-through that may be dirty until the stale tails are invalidated.
    unsaved: RangeSuperset,
    /// The offset from which the kernel may zero data in cached pages.
    zeroable: Option<u64>,
    /// The parts of write-throughs that a writeback in progress may have zeroed, until their folios are invalidated.
    extensions: Vec<Range<u64>>,
    /// The parts of folios that writeback has zeroed, until they are settled. The version advances with each.
    zeroings: RangeSuperset,
    zeroing_version: u64,
    /// The request IDs of the running parallel writes.
    parallel_writes: BTreeSet<u64>,
}

/// Allocates the [`Usage`] at its first change, because the kernel can know millions of files that have none.
#[derive(Debug, Default)]
struct LazyUsage(Option<Box<Usage>>);

impl Deref for LazyUsage {
    type Target = Usage;

    fn deref(&self) -> &Usage {
        static UNUSED: LazyLock<Usage> = LazyLock::new(Usage::default);
        self.0.as_deref().unwrap_or_else(|| &UNUSED)
    }
}

impl DerefMut for LazyUsage {
    fn deref_mut(&mut self) -> &mut Usage {
        self.0.get_or_insert_default()
    }
}

impl File {
    /// Ends the handling of an event: checks the invariants, and frees what is no longer in use.
    pub(super) fn end_step(&mut self, inode: u64) {
        self.size.check_invariants(inode);
        let has_pages = self.has_pages();
        let Some(usage) = &mut self.usage.0 else { return };
        if !has_pages {
            (usage.is_writable, usage.hole_bytes) = (false, 0);
        }
        self.check_invariants(inode);
        self.usage.0.take_if(|usage| {
            let has_requests = !usage.reads.is_empty() || !usage.parallel_writes.is_empty();
            let is_resizing = !usage.floors.is_empty() || usage.truncation.is_some() || usage.cut.is_some();
            !(has_pages || has_requests || is_resizing || usage.opens + usage.writers > 0)
                && usage.tasks.iter().all(|count| *count == 0)
        });
    }

    fn check_invariants(&self, inode: u64) {
        let usage = &*self.usage;
        // A demotion to shared keeps read-only pages, and the writer's mapping could then change them without a
        // request.
        invariant!(
            usage.writers == 0 || !self.has_pages() || usage.is_writable,
            "inode {inode} has a writer beside read-only pages"
        );
        invariant!(usage.mappers <= usage.writers, "inode {inode} has more mappable descriptions than writable ones");
        invariant!(
            self.runs(Task::Invalidation) || usage.excluded.is_empty() && usage.writing.is_none(),
            "inode {inode} admits READs beside a write that they can undo"
        );
        invariant!(
            self.runs(Task::StaleTail) || usage.unsaved.is_empty(),
            "inode {inode} refuses READs for a writeback that nothing will start"
        );
        invariant!(
            self.runs(Task::Exposure) || usage.zeroable.is_none(),
            "inode {inode} has exposed pages that nothing will invalidate"
        );
    }

    /// Whether the record may be dropped once the kernel has evicted the inode.
    pub(super) const fn is_unused(&self) -> bool {
        self.usage.0.is_none() && !self.size.has_stores()
    }

    pub(super) fn begin(&mut self, task: Task) {
        self.usage.tasks[task as usize] += 1;
    }

    /// Ends a task, and with the last of its kind the state that depends on it. An invalidation needs
    /// [`File::end_invalidation`] instead.
    pub(super) fn end(&mut self, task: Task) {
        self.usage.tasks[task as usize] -= 1;
        match task {
            Task::LockHolder if !mutant!(KeepZeroings) => self.settle_zeroings(self.usage.zeroing_version),
            _ if self.runs(task) => {}
            Task::Invalidation => self.usage.overtaking_writes = 0,
            Task::StaleTail => self.usage.unsaved = RangeSuperset::default(),
            Task::Exposure => self.usage.zeroable = None,
            _ => {}
        }
    }

    fn count(&self, task: Task) -> u32 {
        self.usage.tasks[task as usize]
    }

    pub(super) fn runs(&self, task: Task) -> bool {
        self.count(task) > 0
    }

    pub(super) const fn set_always_open(&mut self, is_always_open: bool) {
        self.is_always_open = is_always_open;
    }

    pub(super) fn open(&mut self, thread: u32) {
        self.usage.opens += 1;
        self.size.note_new_call(thread);
    }

    /// Called before the reply to an OPEN. Without another description, no write can be in progress.
    pub(super) fn end_open(&mut self) {
        if self.usage.opens == 1 {
            self.size.note_no_writer(false);
        }
    }

    /// Counts an open description as a writer. Returns false if pages must be invalidated first: read-only ones, or
    /// all that it could map on a frozen volume.
    pub(super) fn add_writer(&mut self, can_map: bool, is_frozen: bool) -> bool {
        let needs_empty_cache = can_map && is_frozen;
        let may_keep_pages = self.usage.is_writable && !needs_empty_cache || mutant!(KeepReadOnlyPages);
        let may_keep_reads = self.has_writers() && !needs_empty_cache;
        let is_ready = (may_keep_pages || !self.has_pages()) && (may_keep_reads || !self.is_reading());
        self.usage.writers += usize::from(is_ready);
        self.usage.mappers += usize::from(is_ready && can_map);
        is_ready
    }

    pub(super) fn close(&mut self, is_writer: bool, can_map: bool) {
        let usage = &mut *self.usage;
        usage.opens = usage.opens.saturating_sub(1);
        usage.writers = usage.writers.saturating_sub(usize::from(is_writer));
        usage.mappers = usage.mappers.saturating_sub(usize::from(can_map));
        if usage.mappers == 0 {
            usage.zeroings = RangeSuperset::default();
        }
        if !self.is_open() {
            self.size.note_no_writer(false);
        }
    }

    /// Records that the kernel has evicted the inode.
    pub(super) fn evict(&mut self) {
        self.is_always_open = false;
        if self.has_pages() {
            (self.usage.cached, self.usage.held_back) = Default::default();
        }
    }

    /// The descriptions for which the kernel has sent OPEN.
    pub(super) fn opens(&self) -> usize {
        self.usage.opens
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_always_open || self.usage.opens > 0
    }

    /// Whether a description can read. Each writer that can be mapped is one.
    pub(super) fn has_readers(&self) -> bool {
        self.is_always_open || self.usage.opens + self.usage.mappers > self.usage.writers
    }

    pub(super) fn has_writers(&self) -> bool {
        self.usage.writers > 0
    }

    /// Whether a mapping may store to the file.
    pub(super) fn has_mappers(&self) -> bool {
        self.usage.mappers > 0
    }
}
