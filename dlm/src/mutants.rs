//! The mutants of this crate, for its tests. Not a stable interface.

mutant::declare! {
    /// Faults of the lock protocol.
    ALL {
        /// What one of the holders has is not looked at before a grant.
        OneHolderIgnored,
        /// Circles of conversions are not refused.
        CirclesOverlooked,
        /// Of those that can be granted after a release, only one is.
        OnlyOneGranted,
        /// Who has just been granted something is not told that it is in the way of those who still wait.
        BlockersNotTold,
        /// The value that comes with a release is not stored.
        ValueNotStored,
        /// The value of a resource is valid although a holder of PW or EX has died.
        ValueOfDeadBelieved,
        /// A grant of a lock that has been given up meanwhile is not given back.
        UnknownGrantKept,
        /// A home gives away names without a record although a member was lost and not everybody has reported.
        LossIgnoredByHome,
        /// A home serves a bucket before everybody has reported.
        MovedBucketServedEarly,
        /// Names without a record are granted while journals of the dead have not been looked through.
        UnrecordedGranted,
        /// A home confirms what has been created while the home before may still be at work.
        RegisteredTooEarly,
        /// A home does not look which mastership a returned request was sent to.
        TermIgnored,
        /// What was sent in an epoch that is not entered yet is done at once.
        EarlyMessagesBelieved,
        /// A grant that was sent before the epoch is dropped.
        LateGrantDropped,
        /// A release that was sent before the epoch is dropped.
        LateReleaseDropped,
        /// What journals name is granted before they are replayed.
        JournalIgnored,
        /// Readers who are dead but not fenced do not count.
        UnfencedReadersForgotten,
        /// Writers who are dead do not count, though their journals have not been looked through.
        GhostsForgotten,
        /// A resource is granted before everybody has reported its locks.
        GrantedWhileRebuilding,
        /// Requests without an answer are not sent again.
        NotAskedAgain,
        /// Reports are made while messages of the old epoch are under way.
        NotFlushed,
        /// A node does not wait for the reports of others.
        ReportsNotAwaited,
        /// New homes are not told what we master.
        MasterNotReported,
        /// New masters are not told what we hold.
        LockNotReported,
        /// What a node reports after it has said that its reports are complete counts as well.
        LateReportBelieved,
        /// A master tells a value although somebody may be changing it.
        HolderNotAsked,
        /// Who has asked for a value does not ask again in the next epoch.
        GlimpseNotAskedAgain,
        /// A master grants what it has offered to another node.
        GrantedWhileOffered,
        /// A node becomes the master while the old one has not heard of everything that it has asked for and given up.
        TakenTooEarly,
        /// Nobody tells the home that a resource has moved.
        MoveNotTold,
        /// A master that is about to leave does not tell anybody the values that it knows.
        ValueTakenAway,
        /// A master that is about to leave grants locks while others already look for the next one.
        GrantedWhileLeaving,
        /// Who gives up a lock while there is no master does not tell the next one what it knows of the value.
        ValueForgottenMeanwhile,
        /// A master that is about to leave tells values that somebody else may have set anew.
        SetterIgnored,
        /// A master lets others into a range that its owner still believes to hold exclusively.
        ExclusiveRangeTakenAway,
        /// An owner believes in a range that it has given up while it was being granted.
        CrossedRangeBelieved,
        /// Ranges of nodes that are dead but not fenced do not count.
        RangesOfDeadForgotten,
        /// Ranges are granted although the dead, who are not fenced, may have had some that nobody knows of any more.
        RangesOfDeadMasterForgotten,
        /// New masters are not told which ranges we hold.
        RangesNotReported,
        /// New masters are not asked for the ranges that we wait for.
        RangeNotAskedAgain,
        /// Nobody gets a range that somebody else's node has given up.
        RangeWaitersForgotten,
        /// Circles are looked for among those who use a master's own ranges only.
        ProbeStaysAtMaster,
        /// Nodes do not know whose waiting began later.
        ProbeClockIgnored,
        /// Each process of a circle finds it.
        EveryProbeFindsCircles,
        /// Nobody looks for circles that close when a range is granted.
        NewHoldersOverlooked,
        /// The footprint lacks the victim's directory records.
        FootprintOmitsRecords,
        /// The footprint stays in force after another change of membership.
        FootprintOutlivesMembership,
        /// The footprint lacks a resource whose migration to the victim is reported after the eviction.
        LateMoveOmitted,
        /// A master forgets a resource on which only a victim has a lock.
        GhostResourceForgotten,
        /// A master forgets a resource on which only a victim has ranges.
        VictimRangesForgotten,
        /// A victim's read lock does not block writers.
        VictimReadersIgnored,
        /// A victim without backup records counts as having mastered nothing in its buckets.
        BackupAssumed,
        /// A master grants before its backup node has confirmed.
        BackupNotAwaited,
        /// The resources of earlier epochs get no backup records.
        BackupListOmitted,
        /// A directory node accepts a migration that its backup node does not know of.
        OfferTakenWithoutBackup,
        /// A successor does not tell the master of an inherited lock.
        ReclaimedLockNotSent,
        /// A successor does not tell the master of an inherited range.
        ReclaimedRangeNotSent,
        /// A successor releases its predecessor before the masters have replied.
        ReclaimNotAwaited,
        /// A successor's anchor waits behind a request that waits for its predecessor.
        AnchorQueued,
        /// A successor handles its user's requests after the reclaim has failed.
        FailedReclaimIgnored,
    }
}
