//! The mutants of this crate, for its tests. Not a stable interface.

mutant::declare! {
    /// Faults of agreement, leases and fencing.
    MEMBERSHIP {
        /// Raising the ballot forgets what was accepted.
        AcceptedValueForgotten,
        /// A proposer does not look for higher ballots after it has written its value.
        HigherBallotIgnored,
        /// A proposer writes its own value whatever others have accepted.
        OwnValuePreferred,
        /// A register that an earlier owner has left is not read before it is written.
        RegisterNotRead,
        /// A register is always written in the same place.
        OneCopyOfTheRegister,
        /// A write of the register that failed is followed by another one.
        FailedRegisterWrittenAgain,
        /// The lease counts from the end of the beat.
        LeaseFromTheEnd,
        /// A beat that took too long renews the lease and pets the watchdog.
        SlowBeatRenews,
        /// Waiting for a watchdog does not count what is in the fabric.
        WatchdogWithoutDrain,
        /// A victim is recovered as soon as it is evicted.
        RecoveredBeforeFenced,
        /// A fencing method that failed is taken for one that succeeded.
        FailedFenceBelieved,
        /// A journal that was recovered is recovered again, because a beat still stands in the slot.
        RecoveredTwice,
        /// A claim is not withdrawn, and old ones are granted.
        OldClaimLetIn,
        /// A node whose beat the disk refuses does not read that it was evicted.
        RefusedNodeDoesNotRead,
        /// A member has a lease before its register says who it is.
        NotSigned,
        /// A node that is not in the epoch goes on.
        EvictionIgnored,
        /// Nobody tells the others that processes of his host are gone.
        NeighboursNotVouchedFor,
        /// The word of an administrator counts although its subject has moved since.
        OldConfirmationCounts,
        /// Another machine with the same identity is taken for the next boot of a victim's.
        TwinTakenForBoot,
        /// What a victim had sent before it was switched off is not waited for.
        FencedWithoutDrain,
        /// Whom the disk refuses may answer from what it has read, as long as its lease lasts.
        FencedWithLease,
        /// A register write that fails after the eviction is not told of.
        DoubtForgotten,
        /// A slot is given away though a write of its register may land.
        SlotGivenAwayInDoubt,
        /// Who is only suspected is fenced.
        FencedBeforeDecided,
        /// A victim is taken out of the epoch as soon as somebody has begun to recover it.
        ForgottenOnceFenced,
        /// A journal is given to another recoverer while the first one may still write.
        RecovererReplacedBeforeFenced,
        /// The next owner of a slot has the generation of the last one.
        GenerationKept,
        /// A beat that was slow for the lease that it promised is quick enough for the next epoch's.
        BeatJudgedByNewLease,
        /// A node whose lease had lapsed looks for its eviction only where it looks always.
        ThawedAfterMembersOnly,
        /// A node says that it is gone while a write of its register is on its way.
        LastWordTooEarly,
        /// A silent node is taken for dead.
        SilenceIsProof,
        /// Who leaves in a hurry is let go as if everything were in its place.
        DirtyLeaveTakenForClean,
        /// Who leaves does not wait until the others know what only it knew.
        NothingHandedOver,
        /// Claimants get the last free slots while nobody is recovered.
        NoSlotKept,
        /// Who is heard is taken to hear.
        OneWayLinkCounts,
        /// The same with those who want to come in.
        OneWayClaimLetIn,
        /// A copy of the disk is taken for the disk.
        CopyAccepted,
        /// A founder does not look whether somebody else has taken its slot at the same time.
        SlotNotWatched,
        /// Two claimants in one place, each of which sees its own claim only.
        ClaimNeverLookedAt,
        /// A slot is given away by what was seen there before this node was suspended.
        OldLookCounts,
        /// Who has lost a slot to a failed write takes the next one at once.
        SlotsWasted,
        /// The watchdog is petted after a stop.
        LatePet,
    }

    /// Faults of stall tolerance.
    STALLS {
        /// Total silence evicts after the lease instead of `dead_after`.
        EvictedAfterTheLease,
        /// A reachable node gets only four leases for a disk stall.
        DiskStallNotTolerated,
        /// One second without datagrams evicts a node whose disk is stalled.
        NetworkBlipEndsStall,
        /// A joining node evicts the only member while that one is paused or stalled.
        BootstrapEvictsStalledNode,
        /// With `fence=lease`, missing disk heartbeats confirm the death of a reachable node.
        HeardNodeCountsAsSilent,
        /// A reservation confirms fencing while the victim's services may still run.
        ServicesNotAwaited,
        /// A node takes over sooner than its reply to a probe guaranteed.
        ReplyNotHonoured,
        /// A node that the victim never probed takes over after `dead_after`.
        NewcomerTakesOver,
        /// The reply of one peer extends the service deadline.
        OneReplyExtendsServices,
        /// A reply extends the service deadline from its arrival.
        DelayedReplyCounts,
        /// Replies extend the service deadline beyond the disk stall limit.
        ServicesOutliveStall,
        /// A shorter `dead_after` applies to services only after the next renewal.
        ShorterDeadAfterAppliedLate,
        /// Services get `dead_after` although a 0.1.0 node is a member.
        OldPeerTrustedWithServices,
        /// A successor declares its predecessor drained before it has reclaimed the locks.
        PredecessorDeclaredDrained,
        /// A successor resumes although another confirmation of its predecessor was recorded first.
        ResumedAfterFencing,
        /// A network partition evicts after four leases, although `dead_after` is longer.
        PartitionIgnoresDeadAfter,
        /// Services get a longer `dead_after` while a failed heartbeat with a shorter one may still reach the disk.
        FailedHeartbeatForgotten,
        /// A successor fences its predecessor, which is its own machine.
        PredecessorFenced,
        /// A node that was evicted because it is cut off from the network tries to resume.
        CutOffNodeResumes,
        /// An attempt to resume has no time limit.
        EndlessResume,
        /// The register keeps announcing a watchdog that the policy has removed.
        RemovedWatchdogAnnounced,
    }

    /// Faults of steady reads.
    STEADY_READS {
        /// A steady read renews the lease although it has found a change.
        SteadyReadAlwaysRenews,
        /// A steady read accepts a peer's heartbeat after any number of unseen ones.
        MissedHeartbeatsIgnored,
        /// A steady read ignores the epoch in a peer's heartbeat.
        EpochOfPeerIgnored,
        /// Steady reads omit the join request sectors.
        JoinRequestsNotSwept,
    }

    /// Faults of reservations.
    RESERVATIONS {
        /// The absence of a key that the disk has never listed confirms fencing.
        UnverifiedKeyCounts,
        /// Fencing is confirmed although the disk has lost its reservation.
        LostReservationCounts,
        /// Fencing does not wait for the writes that the target has accepted.
        AcceptedWritesNotAwaited,
        /// A failed path keeps the key of the previous incarnation.
        PreviousKeyKept,
        /// A node whose key was preempted registers again.
        PreemptedNodeRegisters,
        /// A node does not check its membership again after it has registered a path.
        RegistrationNotRechecked,
        /// The disk is reserved although a member has no registration.
        ReservedWithoutAllKeys,
    }
}
