//! Declares the mutants of this crate: deliberate faults that its tests must detect.

use std::cell::Cell;

mutant::declare! {
    /// Faults that a power cut on one node reveals.
    POWER_CUTS {
        /// The log's blocks and ordered data are not flushed before the header that commits them.
        NoFlushBeforeHeader,
        /// The header is only in the disk's cache when its transaction is reported as durable.
        HeaderNotDurable,
        /// Blocks are written in place before the header that commits them.
        InPlaceBeforeCommit,
        /// Bitmaps are written in place before the header that commits them.
        BitmapsEarly,
        /// Ordered data is not written before its transaction.
        OrderedDataSkipped,
        /// Data beyond the old EOF is not ordered if it needs no new block.
        LongerFileNotOrdered,
        /// Freed metadata is not revoked.
        RevokesForgotten,
        /// A freed block is allocated again before its transaction is durable.
        FreedBlockReused,
        /// The next checkpoint still writes a freed block in place.
        FreedBlockCheckpointed,
        /// A freed block is allocated again while a checkpoint may still be writing it.
        FreedBlockInFlight,
        /// The tail moves past blocks that are not checkpointed.
        TailTooFar,
        /// A header is written before the previous one is durable.
        HeadersOutOfOrder,
        /// The header of a transaction moves the tail past the previous one, which was in flight when it was sealed.
        TailPassesSealed,
        /// Recovery completes a record that does not match its summary.
        SummaryUnverified,
        /// A summary does not cover the ordered data.
        SummaryOmitsData,
        /// A record gets a summary although earlier writes are not flushed.
        SummaryOmitsEarlierWrites,
        /// Log space is used again before the header that moves the tail is durable.
        TailMovedEarly,
        /// Free log space is computed without regard to the tail.
        LogOverwritten,
        /// A checkpoint omits a block.
        CheckpointForgetsBlock,
        /// The journal is marked clean while blocks await their checkpoint.
        CleanTooEarly,
        /// The statfs counters are not logged with the transaction that changes them.
        StatfsNotLogged,
        /// A node's statfs changes are added to the statfs file, and also stay in its `statfs_change` file.
        StatfsAddedTwice,
        /// fsync returns without a commit.
        FsyncBeforeCommit,
        /// fsync treats a transaction that is being written as durable.
        FsyncOfFlushInFlight,
        /// fsync and syncfs do not flush file data out of the disk's cache.
        DataNotFlushed,
        /// Two writes of one block of file data can be in flight together.
        DataWritersOverlap,
        /// Rename removes the old directory entry in a separate transaction.
        RenameInTwo,
        /// Replay marks the log clean before its own writes are durable.
        ReplayWithoutFlush,
        /// Replay marks the log clean before it has written anything.
        ReplayClosesFirst,
        /// Replay ignores revokes.
        ReplayIgnoresRevokes,
        /// Replay omits the last block.
        ReplayForgetsBlock,
        /// Replay applies a transaction that no header commits.
        ReplayWithoutEnd,
        /// Log headers are accepted without verifying their checksums.
        HeaderHashIgnored,
        /// No scan for orphans follows a crash.
        OrphansSkipped,
        /// The scan for orphans is recorded as complete before they are freed.
        OrphansSettledEarly,
        /// The data that `copy_file_range` writes is not ordered.
        CopyNotOrdered,
        /// The zeroes in allocated blocks are not ordered.
        ZeroesNotOrdered,
        /// Blocks beyond EOF count as zeroed although the zeroes are only in memory.
        ZeroesInMemory,
        /// Punched metadata and journaled data is not revoked.
        PunchNotRevoked,
        /// Freed blocks are discarded before the header that commits their deallocation.
        DiscardedEarly,
        /// Freed blocks can be allocated while they are being discarded.
        DiscardedLate,
        /// The blocks that a trim discards can be allocated meanwhile.
        TrimLeavesAllocatable,
        /// Quotas change in a transaction of their own.
        QuotaInTwo,
        /// Journaled data is written in place before the header that commits it.
        JournaledDataEarly,
        /// A file becomes journaled while it has dirty data that is to be written in place.
        JournaledTooEarly,
        /// A file stops being journaled while the log still has data of it.
        UnjournaledTooEarly,
        /// The inode flag for synchronous changes is ignored.
        SynchronousFlagIgnored,
    }

    /// Faults that matter only among several nodes.
    PEERS {
        /// An inode's glock is demoted while its data is dirty.
        DemoteKeepsData,
        /// An inode's glock is demoted while its metadata is only in the log.
        DemoteKeepsLog,
        /// A demotion checkpoints the log and leaves the tail, so a replay can overwrite a peer's changes.
        DemoteKeepsTail,
        /// A demotion does not invalidate the kernel's caches.
        DemoteWithoutInvalidation,
        /// A demotion does not check whether the kernel has cached pages again.
        InvalidationNotRechecked,
        /// The glock of an open inode is demoted to unlocked without taking its iopen glock.
        DemoteWithoutIopen,
        /// The iopen glock of an open inode is demoted on request.
        IopenDemotedInUse,
        /// A resource group is demoted while its bitmaps are only in the log.
        RgrpDemotedDirty,
        /// A resource group stays loaded after its demotion.
        RgrpStaysLoaded,
        /// fsync does not make peers write their changes.
        FsyncWithoutGlock,
        /// A dinode is written in place while the log has an older image of it.
        InPlaceBesideLog,
        /// A mount replays a dirty journal without checking that no peer holds its glock.
        JournalGlockNotChecked,
    }

    /// Faults of shipped operations.
    SHIPPING {
        /// The server replies to a change before its commit.
        ShippedChangeBeforeCommit,
        /// Other operations see a peer's change before its commit.
        ServedChangeSeenEarly,
        /// A requester ships a change before its earlier ones are committed.
        ShippedChangeOvertakes,
        /// A demotion overwrites a stuffed file in place, although the node's earlier changes are not committed.
        OverwriteOvertakes,
        /// The server replies to a lookup before the entry's commit.
        ShippedLookupBeforeCommit,
        /// The server replies to a read before the data is durable.
        ShippedReadBeforeCommit,
        /// The server leaves its kernel's caches as they are.
        ShippedChangeKeepsCache,
        /// A shipped lookup references an inode without its iopen glock.
        ShippedLookupWithoutIopen,
        /// The requester of a create references the new file without its iopen glock.
        CreatedWithoutIopen,
        /// The server changes the permissions of a directory without recalling its delegations.
        ChangeKeepsDelegation,
        /// The server unlocks the glock of a directory without recalling its delegations.
        DemotionKeepsDelegation,
        /// A requester uses a delegation in a later epoch.
        DelegationOutlivesServer,
        /// The server applies a change after its session has ended.
        LateCallExecuted,
        /// A requester repeats each change that has had no reply.
        ReceiptIgnored,
        /// A requester reads the receipts of a journal whose glock is not free.
        ReceiptReadBeforeReplay,
        /// Recovery does not look for a record without a header.
        SummaryIgnored,
        /// A record gets a summary although the journal is marked clean.
        SummaryAfterCleanHeader,
        /// The data of a recoverable transaction is overwritten before its header is durable.
        CoveredDataOverwritten,
    }

    /// Correct behaviour that makes rare paths frequent.
    SWITCHES {
        /// A node keeps shipping after a turn with a change, even if it is busy, idle or refused.
        EagerShipping,
    }
}

thread_local! {
    static JOURNAL_BLOCKS: Cell<Option<u32>> = const { Cell::new(None) };
    static SUMMARIZES_ALL: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread give each log record a summary if it can, as if a peer awaited it.
pub fn summarize_all(is_enabled: bool) {
    SUMMARIZES_ALL.set(is_enabled);
}

/// The argument of [`summarize_all`]; always false in a release build.
pub(crate) fn summarizes_all() -> bool {
    cfg!(debug_assertions) && SUMMARIZES_ALL.get()
}

/// Makes this thread use only so many blocks of each journal, and allocate and free in small steps. The log then wraps
/// and fills often, and a power cut can interrupt an operation on a small file.
pub fn shorten_journals(blocks: Option<u32>) {
    JOURNAL_BLOCKS.set(blocks);
}

/// The argument of [`shorten_journals`]; always `None` in a release build.
#[must_use]
pub fn journal_blocks() -> Option<u32> {
    if cfg!(debug_assertions) { JOURNAL_BLOCKS.get() } else { None }
}

/// The most blocks that one transaction allocates or frees: `usual`, or fewer after [`shorten_journals`].
pub(crate) fn step_blocks<T: Ord + From<u8>>(usual: T) -> T {
    if journal_blocks().is_some() { usual.min(12.into()) } else { usual }
}
