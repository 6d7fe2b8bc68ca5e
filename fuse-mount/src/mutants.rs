//! The mutants of this crate: deliberate faults that its tests must detect.
//!
//! Each mutant removes the guard against one race with the kernel. The header of each module below, in `coherence`,
//! describes its race in full.
//!
//! | Term | Race | Module |
//! | --- | --- | --- |
//! | Directory barrier | A demotion cannot invalidate dentries, so the next request checks them | `dentries/barrier` |
//! | Forced lookup | A local call holds the directory lock that the barrier needs | `dentries/forced` |
//! | Applier | A reply that the kernel applies late undoes a forced lookup | `dentries/appliers` |
//! | Old name | A peer renames a file between the kernel's two lookups for a rename | `dentries/renames` |
//! | Attribute barrier | The kernel acts on a size, mode or owner that a peer has changed | `attributes/barrier` |
//! | Excess | A file has shrunk without a floor, and a READ ends before `i_size` | `size/excess` |
//! | Watch, raise, floor | The kernel uses `i_size` without a request | `size` |
//! | Refill | A READ puts old data into a page between a write's copy and its WRITE | `pages/write_through` |
//! | Exposed page | The kernel zeroes a peer's append, because it is beyond `i_size` | `pages/zeroing` |
//! | Settled zeroing | The kernel zeroes a write's page, unless the inode lock rules that out | `pages/zeroed_writes` |
//! | Destination | An invalidation drops the mapped pages into which a direct read is reading | `pages/destination` |
//! | Freeze barrier | A write waits for the thaw with a page locked that an invalidation needs | `pages/freeze` |

mutant::declare! {
    /// Each omits one step of cache coherence.
    FAULTS {
        /// A demotion leaves the attributes in the kernel.
        KeepAttributes,
        /// A demotion leaves the pages in the kernel.
        KeepPages,
        /// A directory's attributes are returned without checking its dentries.
        SkipDirectoryBarrier,
        /// The barrier does not check negative dentries.
        TrustNegativeDentries,
        /// The barrier does not check dentries whose inode's glock was demoted to unlocked.
        TrustPositiveDentries,
        /// A rename does not move the record of its dentry, so the barrier does not check the new name.
        LoseRenamedRecord,
        /// The readdir cache is used again after a change.
        KeepReaddirCache,
        /// A direct write leaves its range in the page cache.
        KeepOverwrittenPages,
        /// A write-through does not record its pages as cached, so a demotion does not invalidate them.
        LoseWrittenPages,
        /// A write-through waits at the freeze barrier although its file has cached pages.
        WriteAtFreezeBarrier,
        /// A blocked invalidation admits the READs of a file whose cache a freeze has emptied.
        RefillFrozenFile,
        /// A probe waits for the glock of the root, for the permission check that precedes its open.
        ProbeLocksRoot,
        /// An invalidation waits without limit for a READ that waits for a probe.
        AwaitOverdueRead,
        /// A write-through always records the pages as cached that it has not brought up to date.
        CacheLockedPage,
        /// An invalidation that READs keep blocking sends its next notification at once.
        InvalidateWithoutPause,
        /// A write-through leaves refilled pages in the page cache, although they have the data from before it.
        KeepRefilledPages,
        /// A reply gets a timeout although the glock was demoted to unlocked after it was read.
        IgnoreTickets,
        /// An invalidation of attributes that the kernel does not have yet is not repeated.
        InvalidateOnce,
        /// The reply to SETATTR gets a timeout.
        CacheReplacement,
        /// No request waits for the kernel to hold the current size.
        SkipSizeBarrier,
        /// A call that grows a file returns without raising the size on its peers.
        SkipRaise,
        /// A truncation does not lower the size on its peers first.
        SkipLowering,
        /// A demotion does not wait for the end of a system call.
        DemoteWithinCall,
        /// An invalidation drops a last page that a reader holds.
        DropHeldPage,
        /// A demotion does not announce that the file is open.
        DemoteWithoutWatch,
        /// An open without the glock is not announced.
        OpenWithoutWatch,
        /// A node that joins does not ask for the watches of the earlier members.
        SkipEarlierWatches,
        /// No size is read again after a peer's failure.
        KeepSizeAfterFailure,
        /// A raise does not wait for a reply that will undo it.
        RaiseBesideReplacement,
        /// A node that is truncating a file waits for its inode lock when a peer truncates it too.
        SkipStandIn,
        /// A truncation has its peers lower their sizes although one cannot get its inode lock.
        LowerWithoutHold,
        /// A READ fills pages with data beyond `i_size`.
        ReadBeyondSize,
        /// A READ does not wait for a write-through that has read an earlier size.
        IgnoreGap,
        /// The kernel applies a report that resizes an open file.
        ResizeInReport,
        /// The kernel applies a report with a new mtime, and drops the pages that readers hold.
        DropPagesForMtime,
        /// A report lowers `i_size` while a write-through may hold the inode lock.
        LowerBesideWrite,
        /// An invalidation waits for the inode lock although a request that holds it waits for the invalidation.
        AwaitServedWrite,
        /// A short read is returned while the kernel's size is larger.
        SkipShortRead,
        /// A page invalidation does not wait for the copies of pages that an old kernel writes back.
        SkipLateWriteback,
        /// The directory barrier does not wait for the kernel to apply a local change.
        SkipUnappliedChange,
        /// The first writer of a file leaves its read-only pages in the kernel.
        KeepReadOnlyPages,
        /// No request waits for the kernel to hold a changed mode or owner.
        SkipAccessBarrier,
        /// A direct read ignores that its buffer is a mapping whose pages were invalidated.
        IgnoreReadDestination,
        /// A direct read does not have the stores to a mapping written back first.
        ReadPastStores,
        /// A demotion does not wait for the writeback that an old kernel holds back during a resize or a sync.
        SkipHeldWriteback,
        /// The writeback of a page whose write-through has not arrived yet is refused.
        RefuseEarlyWriteback,
        /// A lookup returns a file that the thread holds under its name from before a peer's rename. The kernel then
        /// sees two links of one inode, and reports success for a rename that it has not sent.
        IgnoreOldName,
        /// As `IgnoreOldName`, after a failed revalidation of the new name.
        ForgetOldName,
        /// As `IgnoreOldName`, unless the node has just lost the file's glock.
        TrustIdleName,
        /// As `IgnoreOldName`, in the repetition of a rename, if the file has several links.
        TrustSecondLink,
        /// The old attributes stay cached until the kernel has applied the reply to a local change.
        KeepAttributesInUpdate,
        /// The guardian confirms that it has invalidated the attributes without doing so.
        GuardianKeepsAttributes,
        /// A blocked directory barrier waits for the inode lock.
        SkipForcedLookups,
        /// A forced lookup does not wait for the kernel to apply the earlier replies.
        SkipAppliers,
        /// The kernel applies the attributes of the replies to a forced lookup.
        ApplyPlaceholder,
        /// A rename moves the cached dentry of a file that a peer has replaced.
        MoveOutdatedDentry,
        /// A new daemon ignores the dentries in the ledger.
        LoseInheritedDentries,
        /// An open leaves a file's long timeout in place.
        RetainOpenFile,
        /// A path walk passes a blocked directory barrier.
        ExemptPathWalk,
        /// A write-through stores the zeroes that a new size has put into its page.
        TrustZeroedWrite,
        /// A write-through without a readable buffer stores the zeroes that a writeback has put into its page.
        TrustUnsettledZeroes,
        /// The inode lock settles no zeroing, so later writes of zeroes fail.
        KeepZeroings,
        /// A page that was read between two writers does not count as up to date.
        LoseInheritedPage,
        /// The last page stays cached during a write-through that extends it.
        KeepExtendedPage,
        /// Writeback stores the zeroes that a local resize has put over a peer's append.
        TrustExposedPages,
        /// A READ counts its pages as exposed to a resize because a probe is slow.
        ExposeAfterSlowProbe,
        /// A write-through fails while its pages may be dirty.
        RereadFailedWrite,
        /// msync(2) does not make the new mtime durable.
        LoseMappedMtime,
        /// A write by a user outside the file's group keeps the setgid bit.
        KeepSetgid,
        /// A removal from a sticky directory relies on the kernel's check.
        TrustStickyCheck,
        /// A SETATTR that carries the checked owner is not recognised as a touch.
        MissTouch,
        /// A node without a lease continues although its pages cannot be invalidated.
        IgnoreBlockedPages,
    }

    /// Not faults, but conditions that a test cannot otherwise produce.
    CONDITIONS {
        /// On a kernel without SYNCFS, the node ignores sync(2), so that no writeback of an anchor commits its changes.
        IgnoreSync,
        /// A write-through begins late, which leaves time for a refill.
        SlowWriteThrough,
        /// A truncation begins late, and the kernel holds back writeback meanwhile.
        SlowTruncation,
    }
}
