//! The small files that describe a timeline. They can be read without the key.
//!
//! Times are milliseconds since the Unix epoch, by the cluster's clock unless a field states otherwise.

use prost::{Enumeration, Message};

use super::names::{ClusterId, SegmentName, TimelineId};

/// How a timeline began. It is written before any other file of the timeline.
#[derive(Clone, PartialEq, Message)]
pub struct Origin {
    #[prost(enumeration = "Cause", tag = "1")]
    pub cause: i32,
    /// The parent's name, or empty.
    #[prost(string, tag = "2")]
    pub parent: String,
    /// The last revision in common with the parent.
    #[prost(int64, tag = "3")]
    pub branch_revision: i64,
    /// The first revision that belongs to this timeline. A restore skips those in between.
    #[prost(int64, tag = "4")]
    pub first_revision: i64,
    /// The cluster at the root of the family tree. It keeps a family together after its ancestors have
    /// expired.
    #[prost(uint64, tag = "5")]
    pub family: u64,
    /// Orders the timelines of a location without a clock.
    #[prost(uint64, tag = "6")]
    pub sequence: u64,
    /// When archiving started, and the cluster's revision then.
    #[prost(int64, tag = "7")]
    pub start_ms: i64,
    #[prost(int64, tag = "8")]
    pub start_revision: i64,
    /// The `--restore-at` that created the cluster.
    #[prost(string, tag = "9")]
    pub restore_at: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
pub enum Cause {
    /// The timeline has no parent.
    New = 0,
    /// The cluster was restored or recovered from the parent's data.
    Restore = 1,
    /// The cluster no longer has the parent's last changes.
    Rollback = 2,
    /// The parent's last revision could not be compared, as it was compacted or its file is damaged. The
    /// branch revision is then only an assumption.
    Unchecked = 3,
}

impl Origin {
    pub fn parent(&self) -> Option<TimelineId> {
        TimelineId::parse(&self.parent)
    }

    pub(super) fn family(&self) -> ClusterId {
        ClusterId(self.family)
    }
}

/// The state of a timeline according to its archiver, which replaces the file about once per interval.
///
/// Each takeover starts a new session with a file of its own, and readers use the highest. The session is a
/// fencing token: a late write of an earlier archiver has no effect.
#[derive(Clone, PartialEq, Message)]
pub struct Mark {
    /// The name of the newest segment.
    #[prost(string, tag = "1")]
    pub tip: String,
    /// The chain up to `tip` has every change that was acknowledged before this time, or 0.
    #[prost(int64, tag = "2")]
    pub complete_ms: i64,
    /// When the mark was written, by the archiver's clock.
    #[prost(int64, tag = "3")]
    pub written_ms: i64,
    /// The time of the last change of users or roles up to `tip`, or 0.
    #[prost(int64, tag = "4")]
    pub auth_changed_ms: i64,
    /// The archiver's `--interval` and `--keep`.
    #[prost(int64, tag = "5")]
    pub interval_ms: i64,
    #[prost(int64, tag = "6")]
    pub keep_ms: i64,
    /// The paths of the family's files that the archiver has found to be damaged.
    #[prost(string, repeated, tag = "7")]
    pub damaged: Vec<String>,
    /// The time until the next mark if the storage refuses to replace this one, or 0.
    #[prost(int64, tag = "8")]
    pub renewal_ms: i64,
}

impl Mark {
    pub(super) fn tip(&self) -> Option<SegmentName> {
        SegmentName::parse(&self.tip)
    }
}

/// The last file of a base. Format 1 has only `parts`, and encrypts it.
#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    /// The number of parts.
    #[prost(uint32, tag = "1")]
    pub parts: u32,
    /// The oldest revision that the base contains.
    #[prost(int64, tag = "2")]
    pub first_revision: i64,
    /// The name of the segment that reaches the base's revision.
    #[prost(string, tag = "3")]
    pub anchor: String,
    /// Whether the base has everything in that segment.
    #[prost(bool, tag = "4")]
    pub includes_anchor: bool,
    /// When the base was finished. Retention counts from here.
    #[prost(int64, tag = "5")]
    pub stored_ms: i64,
    /// The time of the revision after `first_revision`, or 0 if it is unknown. Only the status uses it.
    #[prost(int64, tag = "6")]
    pub first_time_ms: i64,
}
