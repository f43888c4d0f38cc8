//! Injected bugs: bugs that this project, openraft, etcd or sled once had, or that are easy to introduce.
//! Tests inject one at a time and require the simulator to find it, which shows that a passing run
//! is meaningful.
//!
//! No setting or request injects a bug: only a test calls [`inject`]. In a release build, the compiler removes
//! the branches.

use std::sync::OnceLock;

static INJECTED: OnceLock<InjectedBug> = OnceLock::new();

/// A bug that tests can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// A read takes the read index of a round that was in flight when the read arrived.
    ReadFromEarlierRound,
    /// A leader serves reads without confirming its leadership.
    ReadWithoutQuorum,
    /// A follower serves linearizable reads from its local state.
    ReadFromFollower,
    /// A read does not wait for its read index to be applied.
    ReadBeforeApply,
    /// A vote is not persisted.
    VoteNotSaved,
    /// Entries are reported as durable before they are synced.
    AppendBeforeDisk,
    /// A write with an unknown outcome is retried.
    WriteRepeated,
    /// A new leader does not load the leases, so they never expire.
    LeaseForgotten,
    /// A new leader does not give leases their full TTL.
    LeaseCutShort,
    /// Watchers miss the events that a snapshot skipped.
    WatchSkipsSnapshot,
    /// Lagging watchers are treated as up to date.
    WatchSkipsGap,
    /// Every lock request is granted immediately.
    LockForAll,
    /// Writes skip the permission check.
    WriteForAll,
    /// Corruption in the log is treated as the end of the log.
    DamageIsEnd,
    /// The directory entries of new log files are not synced.
    DirNotSynced,
    /// The disk loses syncs of the log.
    LogNotSynced,
    /// A failed sync is treated as successful.
    SyncErrorIgnored,
    /// Snapshots are not synced.
    SnapshotNotSynced,
    /// The applied index is stored separately from its data.
    IndexAfterData,
    /// The stored digest of the applied state is not verified.
    DigestIgnored,
    /// A member with an empty disk votes under its old id.
    IdReused,
    /// Garbage collection looks values up by the keys in their records.
    GcTrustsRecordKeys,
    /// Garbage collection scans all records of a value file, so a corrupt dead record hides those after it.
    GcReadsDeadRecords,
    /// The engine of a snapshot that was loaded but not installed is left on disk.
    UnusedStateLeaks,
    /// The log after a snapshot is purged while that snapshot is in transit.
    LogPurgedInTransit,
    /// A degraded leader does not transfer leadership to a healthier voter.
    SickLeaderStays,
    /// Leadership moves whenever another voter is better placed.
    MovesWithoutBackoff,
    /// A member stamps versions with the time at which it decodes the command, not the time in the command.
    StampFromOwnClock,
    /// A block that the disk does not return counts as corrupt.
    UnreadableIsCorrupt,
    /// An unreadable block counts as corrupt while it is being replaced.
    ReplacedIsCorrupt,
    /// A second copy of the current snapshot takes over the names of its value files.
    SnapshotReceivedTwice,
    /// A forwarded write whose entry a snapshot may have skipped waits for its timeout.
    SkippedWriteWaits,
    /// A wait for a new leader returns at once after Raft has stopped.
    RetrySpinsAfterStop,
    /// An automatic leadership transfer keeps waiting for an unreachable target.
    MoveKeepsTarget,
    /// A canceled lock request deletes the key with which a repeated request has acquired the lock.
    LateWaiterUnlocks,
    /// The member that responds at a URL gets that URL, although it only has the address of its owner.
    DialedUrlAdopted,
    /// The election timeout does not grow after a leader was replaced for a short stall.
    StallForgotten,
    /// A member with a high priority does not test whether its large packets pass.
    MtuUntested,
}

impl InjectedBug {
    pub const ALL: [InjectedBug; 38] = [
        InjectedBug::ReadFromEarlierRound,
        InjectedBug::ReadWithoutQuorum,
        InjectedBug::ReadFromFollower,
        InjectedBug::ReadBeforeApply,
        InjectedBug::VoteNotSaved,
        InjectedBug::AppendBeforeDisk,
        InjectedBug::WriteRepeated,
        InjectedBug::LeaseForgotten,
        InjectedBug::LeaseCutShort,
        InjectedBug::WatchSkipsSnapshot,
        InjectedBug::WatchSkipsGap,
        InjectedBug::LockForAll,
        InjectedBug::WriteForAll,
        InjectedBug::DamageIsEnd,
        InjectedBug::DirNotSynced,
        InjectedBug::LogNotSynced,
        InjectedBug::SyncErrorIgnored,
        InjectedBug::SnapshotNotSynced,
        InjectedBug::IndexAfterData,
        InjectedBug::DigestIgnored,
        InjectedBug::IdReused,
        InjectedBug::GcTrustsRecordKeys,
        InjectedBug::GcReadsDeadRecords,
        InjectedBug::UnusedStateLeaks,
        InjectedBug::LogPurgedInTransit,
        InjectedBug::SickLeaderStays,
        InjectedBug::MovesWithoutBackoff,
        InjectedBug::StampFromOwnClock,
        InjectedBug::UnreadableIsCorrupt,
        InjectedBug::ReplacedIsCorrupt,
        InjectedBug::SnapshotReceivedTwice,
        InjectedBug::SkippedWriteWaits,
        InjectedBug::RetrySpinsAfterStop,
        InjectedBug::MoveKeepsTarget,
        InjectedBug::LateWaiterUnlocks,
        InjectedBug::DialedUrlAdopted,
        InjectedBug::StallForgotten,
        InjectedBug::MtuUntested,
    ];
}

/// Injects the bug for the rest of this process's lifetime.
pub fn inject(bug: InjectedBug) {
    assert!(
        INJECTED.set(bug).is_ok(),
        "only one bug can be injected per process"
    );
    assert!(is_injected(bug), "bugs can be injected only in a debug build");
}

#[inline]
pub fn is_injected(bug: InjectedBug) -> bool {
    cfg!(debug_assertions) && INJECTED.get() == Some(&bug)
}
