//! The mutants of this crate, for its tests.

mutant::declare! {
    /// Faults of recovery and caching.
    ALL {
        /// The lock manager treats a victim as fenced as soon as an epoch names it.
        FencedWithoutConfirmation,
        /// The glocks that a journal names are not blocked.
        ScanForgotten,
        /// The glocks that a journal names are blocked under other names.
        JournalLocksMisnamed,
        /// Peers are told that a journal is replayed when it has only been scanned.
        ReplayedTooEarly,
        /// The membership is told that a victim is recovered when its journal has only been scanned.
        RecoveredTooEarly,
        /// The lock manager is not told which nodes are leaving.
        LeaverNotNamed,
        /// A leaving node leaves before it has transferred its lock state.
        LeftBeforeLockTransfer,
        /// A dirty journal is reported as replayed without a replay.
        ReplaySkipped,
        /// A failed node's journal, mount and per-node glocks are granted before the replay.
        JournalLocksNotBlocked,
        /// A resumed node keeps writing log headers in the name of its predecessor.
        ResumeKeepsWriter,
        /// A stopped node leaves the frontend's attributes cached.
        AttributesSurviveStop,
        /// A successor checks only the heartbeat that its predecessor has written to a rolled-back disk.
        KeepOwnMark,
        /// The lease gate stays open after the lease has expired.
        GateIgnoresExpiry,
        /// A glock that was acquired again counts as converted, so its cached blocks stay valid.
        AcquiredAsConverted,
        /// The frontend keeps its read-only cache of an inode whose glock is demoted to unlocked.
        FrontendKeepsSharedCache,
        /// Deferred mode admits nodes that cache the file.
        DeferredBesideReaders,
        /// A node that steps aside drops the timestamps of its writes in deferred mode.
        StepAsideWithoutTimes,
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
