//! Faults that this project, openraft, etcd or sled once had, or that are easily made. Tests put back one at a time, and the
//! simulation (`crate::simulation`) must find it: that shows what a run without failures is worth.
//!
//! Outside tests none is ever back, and the compiler leaves the branches out.

/// Each names what is wrong.
#[cfg_attr(
    not(test),
    allow(dead_code, reason = "some are faults of what tests simulate")
)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KnownFault {
    /// openraft's default: a leader that lost entries in a power cut resumes its term, and uses their ids again.
    LeaderRestore,
    /// A leader answers reads without asking whether it still leads.
    ReadWithoutQuorum,
    /// A follower answers reads from what it has.
    ReadFromFollower,
    /// A read does not wait until what it must see is applied.
    ReadBeforeApply,
    /// A vote does not go to the disk.
    VoteNotSaved,
    /// Entries count as durable before they are on the disk.
    AppendBeforeDisk,
    /// A write whose outcome is unknown is repeated.
    WriteRepeated,
    /// A new leader does not know the leases, so that they never end.
    LeaseForgotten,
    /// A new leader does not give leases their whole TTL.
    LeaseCutShort,
    /// Watchers miss the events that a snapshot skipped.
    WatchSkipsSnapshot,
    /// Watchers that are behind are taken for up to date.
    WatchSkipsGap,
    /// Whoever asks for a lock gets it.
    LockForAll,
    /// Users may write what they have no permission for.
    WriteForAll,
    /// Damage in the log is taken for its end.
    DamageIsEnd,
    /// The names of new log files are not synced.
    DirNotSynced,
    /// The disk loses syncs of the log.
    LogNotSynced,
    /// A failed sync is taken for a good one.
    SyncErrorIgnored,
    /// Snapshots are not synced.
    SnapshotNotSynced,
    /// The applied index is stored apart from its data.
    IndexAfterData,
    /// After a power cut the applied state is used as it was left.
    StateTrusted,
    /// A member with an empty disk votes under its old id.
    IdReused,
    /// Garbage collection looks values up by the keys in their records.
    GcTrustsRecordKeys,
    /// Garbage collection walks all records of a value file, so a damaged dead one hides those after it.
    GcReadsDeadRecords,
    /// The engine of a snapshot that is loaded but not installed stays on the disk.
    UnusedStateLeaks,
    /// The log after a snapshot is purged while that snapshot is in transit.
    LogPurgedInTransit,
}

#[cfg(not(test))]
pub const fn is_back(_: KnownFault) -> bool {
    false
}

#[cfg(test)]
pub use self::put_back::{is_back, put_back};

#[cfg(test)]
mod put_back {
    use std::sync::OnceLock;

    use super::KnownFault;

    static BACK: OnceLock<KnownFault> = OnceLock::new();

    /// From now on this process has the fault.
    pub fn put_back(fault: KnownFault) {
        assert!(BACK.set(fault).is_ok(), "one at a time");
    }

    pub fn is_back(fault: KnownFault) -> bool {
        BACK.get() == Some(&fault)
    }

    impl KnownFault {
        pub const ALL: [KnownFault; 25] = [
            KnownFault::LeaderRestore,
            KnownFault::ReadWithoutQuorum,
            KnownFault::ReadFromFollower,
            KnownFault::ReadBeforeApply,
            KnownFault::VoteNotSaved,
            KnownFault::AppendBeforeDisk,
            KnownFault::WriteRepeated,
            KnownFault::LeaseForgotten,
            KnownFault::LeaseCutShort,
            KnownFault::WatchSkipsSnapshot,
            KnownFault::WatchSkipsGap,
            KnownFault::LockForAll,
            KnownFault::WriteForAll,
            KnownFault::DamageIsEnd,
            KnownFault::DirNotSynced,
            KnownFault::LogNotSynced,
            KnownFault::SyncErrorIgnored,
            KnownFault::SnapshotNotSynced,
            KnownFault::IndexAfterData,
            KnownFault::StateTrusted,
            KnownFault::IdReused,
            KnownFault::GcTrustsRecordKeys,
            KnownFault::GcReadsDeadRecords,
            KnownFault::UnusedStateLeaks,
            KnownFault::LogPurgedInTransit,
        ];
    }
}
