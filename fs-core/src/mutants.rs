//! The mutants of this crate, for its tests. Not a stable interface.

use std::cell::Cell;

mutant::declare! {
    /// Faults that a power cut on one node shows.
    POWER_CUTS {
        /// The log's blocks and ordered data are not flushed before the header that commits them.
        NoFlushBeforeHeader,
        /// The header is only in the disk's cache when its transaction is called durable.
        HeaderNotDurable,
        /// Blocks go to their places before the header that commits them.
        InPlaceBeforeCommit,
        /// Bitmaps go to their places before the header that commits them.
        BitmapsEarly,
        /// Data that the transaction refers to is not written before it.
        OrderedDataSkipped,
        /// Data behind the old end of a file is not ordered when it needs no new block.
        LongerFileNotOrdered,
        /// Freed metadata is not revoked.
        RevokesForgotten,
        /// A freed block is handed out again before its transaction is durable.
        FreedBlockReused,
        /// A freed block still goes to its place with the next checkpoint.
        FreedBlockCheckpointed,
        /// A freed block is handed out while a checkpoint may still be writing it.
        FreedBlockUnderWay,
        /// The tail moves past blocks that are not in their places.
        TailTooFar,
        /// Log space is used again before the header that moves the tail is durable.
        TailMovedEarly,
        /// Room in the log is counted without regard to the tail.
        LogOverwritten,
        /// A checkpoint forgets a block.
        CheckpointForgetsBlock,
        /// The journal is called clean while blocks wait to go to their places.
        CleanTooEarly,
        /// The counters do not go into the log with the transaction that changes them.
        StatfsNotLogged,
        /// What a node has counted is added to the statfs file and stays in its own as well.
        StatfsAddedTwice,
        /// fsync answers without a commit.
        FsyncBeforeCommit,
        /// fsync takes a transaction that is just being written for a durable one.
        FsyncOfFlushUnderWay,
        /// fsync and syncfs do not flush file data out of the disk's cache.
        DataNotFlushed,
        /// Two writers of file data can be at work on one block.
        DataWritersOverlap,
        /// Rename takes the old name away in a transaction of its own.
        RenameInTwo,
        /// Replay calls the log clean before what it has written is durable.
        ReplayWithoutFlush,
        /// Replay calls the log clean before it has written anything.
        ReplayClosesFirst,
        /// Replay ignores revokes.
        ReplayIgnoresRevokes,
        /// Replay forgets the last block.
        ReplayForgetsBlock,
        /// Replay applies a transaction that has no end.
        ReplayWithoutEnd,
        /// Log headers are believed without their checksums.
        HeaderHashIgnored,
        /// Inodes without names are not searched for after a crash.
        OrphansSkipped,
        /// It is noted that they have been searched for before they are freed.
        OrphansSettledEarly,
        /// What is copied is not ordered.
        CopyNotOrdered,
        /// The zeroes in allocated blocks are not ordered.
        ZeroesNotOrdered,
        /// Zeroes behind the end of a file count that are only in memory.
        ZeroesInMemory,
        /// Punched metadata and journaled data is not revoked.
        PunchNotRevoked,
        /// Freed blocks are discarded before the header that says that they are free.
        DiscardedEarly,
        /// Freed blocks can be had again while they are being discarded.
        DiscardedLate,
        /// What a trim discards can be had by others meanwhile.
        TrimWithinReach,
        /// Quotas change in a transaction of their own.
        QuotaInTwo,
        /// Journaled data goes to its place before the header that commits it.
        JournaledDataEarly,
        /// A file becomes journaled while data of it waits to be written in place.
        JournaledTooEarly,
        /// A file is journaled no more while the log still has data of it.
        UnjournaledTooEarly,
        /// Files with the flag for synchronous changes have none.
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
        /// A demotion does not invalidate the host's cache.
        DemoteWithoutInvalidation,
        /// A demotion does not check whether the host has cached pages again.
        InvalidationNotRechecked,
        /// The glock of an open inode is released without taking its iopen glock.
        DemoteWithoutIopen,
        /// The iopen glock of an open inode is released on request.
        IopenReleasedInUse,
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
}

thread_local! {
    static JOURNAL_BLOCKS: Cell<Option<u32>> = const { Cell::new(None) };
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

/// The blocks that one transaction allocates or frees at most, instead of `usual`.
pub(crate) fn step_blocks<T: Ord + From<u8>>(usual: T) -> T {
    if journal_blocks().is_some() { usual.min(12.into()) } else { usual }
}
