//! The mutants of this crate, for its tests.

mutant::declare! {
    /// Faults of the lock protocol.
    ALL {
        /// A grant ignores the mode of one holder.
        OneHolderIgnored,
        /// Conversion deadlocks are not refused.
        ConversionCyclesIgnored,
        /// A demotion grants only one of the requests that it unblocks.
        OnlyOneGranted,
        /// A newly granted lock gets no blocking callback for the requests that still wait.
        BlockersNotNotified,
        /// The master does not store the LVB that comes with a demotion.
        ValueNotStored,
        /// An LVB stays valid although a holder of PW or EX has failed.
        VictimValueTrusted,
        /// A requester does not unlock a grant for a lock that it has already dropped.
        UnknownGrantKept,
        /// A directory node assigns masters for unrecorded names after a member was lost, before all members have
        /// reported.
        LossIgnoredByDirectory,
        /// A directory node serves a bucket before all members have reported.
        MovedBucketServedEarly,
        /// Unrecorded names are granted before the victims' journals are scanned.
        UnrecordedGranted,
        /// A directory node confirms a registration while its predecessor may still assign the name.
        RegisteredTooEarly,
        /// A directory node ignores the term of a bounced request.
        TermIgnored,
        /// Messages of an epoch that this node has not entered are handled at once.
        EarlyMessagesHandled,
        /// A grant that was sent before the current epoch is dropped.
        LateGrantDropped,
        /// A down-conversion or unlock that was sent before the current epoch is dropped.
        LateReleaseDropped,
        /// Resources that a journal names are granted before it is replayed.
        JournalIgnored,
        /// The read locks of unfenced victims are not retained.
        UnfencedReadersForgotten,
        /// The write locks of fenced victims are dropped before their journals are scanned.
        WriteLocksNotRetained,
        /// A resource is granted before all members have reported their locks.
        GrantedWhileRebuilding,
        /// Unanswered requests are not resent.
        NotAskedAgain,
        /// Reports are sent while messages of the old epoch are in flight.
        NotFlushed,
        /// A node does not wait for the reports of its peers.
        ReportsNotAwaited,
        /// A master does not report its resources to a new directory node.
        MasterNotReported,
        /// A holder does not report its locks to a new master.
        LockNotReported,
        /// A report that follows its sender's `Reported` is accepted.
        LateReportAccepted,
        /// A master answers a glimpse from its own copy although a holder may be changing the LVB.
        HolderNotAsked,
        /// Unanswered glimpses are not resent in the next epoch.
        GlimpseNotAskedAgain,
        /// A master grants a resource that it has offered to another node.
        GrantedWhileOffered,
        /// A node accepts a migration although the old master has not received all its requests and unlocks.
        TakenTooEarly,
        /// The old master does not report a migration to the directory node.
        MoveNotReported,
        /// A leaving master does not report its LVBs.
        ValueLostOnLeave,
        /// A leaving master grants locks while its peers are already replacing it.
        GrantedWhileLeaving,
        /// A node that demotes a lock while there is no master does not report the LVB to the next one.
        ValueForgottenMeanwhile,
        /// A leaving master still reports an LVB after the failure of a holder of PW or EX.
        SetterIgnored,
        /// A master grants other owners a range that its owner still relies on holding exclusively.
        ExclusiveRangeTakenAway,
        /// A requester accepts the grant of a range that crossed the owner's release of it.
        CrossedRangeAccepted,
        /// The ranges of unfenced victims are dropped.
        RangesOfDeadForgotten,
        /// Ranges are granted although an unfenced victim may hold some that were lost with their master.
        RangesOfDeadMasterForgotten,
        /// A node does not report its ranges to a new master.
        RangesNotReported,
        /// Pending range requests are not resent to a new master.
        RangeNotAskedAgain,
        /// A release by a remote owner does not wake the waiting range requests.
        RangeWaitersForgotten,
        /// Deadlock probes do not leave the master's node.
        ProbeStaysAtMaster,
        /// Nodes ignore their peers' Lamport clocks, and so the order in which requests began to wait.
        ProbeClockIgnored,
        /// Every process of a wait-for cycle detects it.
        EveryProbeFindsCycles,
        /// No probe is started for a wait-for cycle that a grant closes.
        NewHoldersOverlooked,
        /// The footprint lacks the victim's directory records.
        FootprintOmitsRecords,
        /// The footprint stays in force after another change of membership.
        FootprintOutlivesMembership,
        /// The footprint lacks a resource whose migration to the victim is reported after the eviction.
        LateMoveOmitted,
        /// A master frees a resource on which only a victim has a lock.
        VictimResourceForgotten,
        /// A master frees a resource on which only a victim has ranges.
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
        /// A successor reports its reclaim as done before the masters have replied.
        ReclaimNotAwaited,
        /// A successor's anchor waits behind a request that waits for its predecessor.
        AnchorQueued,
        /// A successor handles its user's requests after the reclaim has failed.
        FailedReclaimIgnored,
    }
}
