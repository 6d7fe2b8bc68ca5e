//! The mutants of this crate, for its tests.

mutant::declare! {
    /// Faults of agreement, leases and fencing.
    MEMBERSHIP {
        /// Raising the ballot discards the accepted value.
        AcceptedValueForgotten,
        /// A proposer does not check for higher ballots after it has written its value.
        HigherBallotIgnored,
        /// A proposer writes its own value, whatever other processes have accepted.
        OwnValuePreferred,
        /// A node does not read the register of the slot's previous owner before it writes it.
        RegisterNotRead,
        /// Every write of a register goes to the same copy.
        OneCopyOfTheRegister,
        /// A node writes its register again after a failed write.
        FailedRegisterWrittenAgain,
        /// The lease counts from the end of the heartbeat.
        LeaseFromTheEnd,
        /// A heartbeat that took too long renews the lease and pets the watchdog.
        SlowHeartbeatRenews,
        /// The wait for a watchdog omits the drain time of writes in the fabric.
        WatchdogWithoutDrain,
        /// A victim is recovered as soon as it is evicted.
        RecoveredBeforeFenced,
        /// A failed fencing method counts as successful.
        FailedFenceAccepted,
        /// A recovered node is evicted again, because its heartbeat is still in the slot.
        RecoveredTwice,
        /// A member does not withdraw its join request, and old requests are granted.
        OldJoinRequestAdmitted,
        /// A node whose heartbeat write fails skips the read that would show its eviction.
        RefusedNodeDoesNotRead,
        /// A member gets a lease without signing its register.
        NotSigned,
        /// A node continues as a member although the epoch omits it.
        EvictionIgnored,
        /// A node does not ask whether the processes of same-host peers have exited, so it cannot report that.
        SameHostExitsNotReported,
        /// An operator confirmation counts although the node has written a heartbeat since.
        OldConfirmationCounts,
        /// Another machine with the same identity counts as a new boot of the victim's machine.
        TwinCountsAsReboot,
        /// Fencing does not wait for the writes that a victim sent before it was powered off.
        FencedWithoutDrain,
        /// A reservation confirms fencing while the victim still has a lease and may serve cached data.
        FencedWithLease,
        /// A register write that fails after the eviction is not reported.
        FailedRegisterWriteNotReported,
        /// A slot is reused although a write of its register may still reach the disk.
        SlotReusedInDoubt,
        /// A suspected node is fenced before its eviction is decided.
        FencedBeforeDecided,
        /// A victim is removed from the epoch as soon as its recovery has begun.
        ForgottenOnceFenced,
        /// A journal is given to another recoverer while the first one may still write.
        RecovererReplacedBeforeFenced,
        /// The next owner of a slot has the generation of the last one.
        GenerationKept,
        /// A heartbeat is checked against the slack of the next epoch's lease instead of the lease that it states.
        HeartbeatCheckedByNewLease,
        /// A suspended node looks for its eviction only in the slots of members and victims.
        SuspendedNodeSkipsFullRead,
        /// A node writes its final heartbeat while a write of its register is in flight.
        FinalHeartbeatTooEarly,
        /// Missing heartbeats alone confirm fencing.
        SilenceConfirmsFencing,
        /// An unclean leave is treated as clean.
        UncleanLeaveCountsAsClean,
        /// A leaving node does not wait until it has transferred its lock state.
        LockStateNotTransferred,
        /// Joining nodes get the last free slots while recovery is pending.
        NoSlotKept,
        /// A link that works in one direction counts as connected.
        OneWayLinkCounts,
        /// The same for a joining node.
        OneWayJoinAdmitted,
        /// A copy of the disk is accepted as the original.
        CopyAccepted,
        /// A bootstrapping node does not check whether a rival has taken its slot at the same time.
        SlotNotWatched,
        /// A joining node always writes before it reads, so two nodes that share a sector each see only their own
        /// request.
        JoinRequestNotRechecked,
        /// A proposer assigns a slot on the basis of a read from before its machine was suspended.
        StaleSlotReadCounts,
        /// A node that has lost a slot to a failed write takes the next one at once.
        SlotsWasted,
        /// The watchdog is petted late, after the process was paused.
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
        ReachableNodeCountsAsSilent,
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
        /// A node reports that its writes have stopped while one is in flight.
        StopReportedWithWrites,
        /// A node resigns although its peers lack the disk too.
        ResignsInCommonStall,
    }

    /// Faults of the early eviction of a node whose machine is off.
    POWER {
        /// An agent that has never reported the machine as on is trusted when it reports it as off.
        UncheckedAgentEvicts,
        /// A machine counts as off although its node has been active since the question.
        ActiveNodeCountsAsOff,
        /// The drain time counts from the question, although the machine may have been on until the reply.
        DrainCountsFromQuestion,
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
}
