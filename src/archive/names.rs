//! The names of an archive's files.
//!
//! ```text
//! CLUSTER/id/RANDOM
//! CLUSTER/base/REVISION-TIME-RANDOM.PART
//! CLUSTER/base/REVISION-TIME-RANDOM.done
//! CLUSTER/changes/FIRST-LAST-TIME-AUTH-RANDOM
//! ```
//!
//! Revisions are zero-padded, so that a listing can start at a revision. The random suffix keeps two
//! archivers from writing the same file.

use std::fmt;

/// A cluster's ID, which names its directory. A restore creates a new ID, so forked histories never mix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterId(pub u64);

impl ClusterId {
    pub(super) fn parse(name: &str) -> Option<ClusterId> {
        let id = ClusterId(u64::from_str_radix(name, 16).ok()?);
        (id.to_string() == name).then_some(id)
    }

    pub(super) fn ids(self) -> String {
        format!("{self}/id")
    }

    pub(super) fn bases(self) -> String {
        format!("{self}/base")
    }

    pub(super) fn changes(self) -> String {
        format!("{self}/changes")
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Formats a revision as the start of a name.
pub(super) fn revision_prefix(revision: i64) -> String {
    format!("{revision:019}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    pub revision: i64,
    /// When the base was taken, by the archiver's clock.
    pub time_ms: i64,
    pub(super) random: u32,
}

/// One of the files of a base.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseFile {
    pub base: BaseName,
    /// `None` for the manifest.
    pub part: Option<u32>,
}

impl BaseName {
    pub(super) fn manifest(self) -> BaseFile {
        BaseFile {
            base: self,
            part: None,
        }
    }

    pub(super) fn part(self, number: u32) -> BaseFile {
        BaseFile {
            base: self,
            part: Some(number),
        }
    }
}

impl BaseFile {
    pub(super) fn parse(name: &str) -> Option<BaseFile> {
        let (base, part) = name.split_once('.')?;
        let mut fields = base.split('-');
        let file = BaseFile {
            base: BaseName {
                revision: parse_revision(fields.next()?)?,
                time_ms: fields.next()?.parse().ok()?,
                random: u32::from_str_radix(fields.next()?, 16).ok()?,
            },
            part: part.parse().ok(),
        };
        (file.to_string() == name).then_some(file)
    }

    pub(super) fn path(self, cluster: ClusterId) -> String {
        format!("{}/{self}", cluster.bases())
    }
}

impl fmt::Display for BaseFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BaseName {
            revision,
            time_ms,
            random,
        } = self.base;
        write!(f, "{}-{time_ms}-{random:08x}.", revision_prefix(revision))?;
        match self.part {
            Some(number) => write!(f, "{number:06}"),
            None => write!(f, "done"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    pub first: i64,
    /// `first - 1` if only users or roles changed.
    pub last: i64,
    /// The time of the last revision, or the archiver's clock if that revision has no stamp.
    pub time_ms: i64,
    /// The version of the users and roles at the end of the segment ([`auth_version`]), or 0 if unknown.
    pub(super) auth: u64,
    pub(super) random: u32,
}

impl SegmentName {
    pub(super) fn parse(name: &str) -> Option<SegmentName> {
        let mut fields = name.split('-');
        let segment = SegmentName {
            first: parse_revision(fields.next()?)?,
            last: parse_revision(fields.next()?)?,
            time_ms: fields.next()?.parse().ok()?,
            auth: fields.next()?.parse().ok()?,
            random: u32::from_str_radix(fields.next()?, 16).ok()?,
        };
        (segment.to_string() == name).then_some(segment)
    }

    pub(super) fn path(self, cluster: ClusterId) -> String {
        format!("{}/{self}", cluster.changes())
    }

    pub(super) fn has_revisions(self) -> bool {
        self.first <= self.last
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = revision_prefix(self.first);
        let last = revision_prefix(self.last);
        write!(
            f,
            "{first}-{last}-{}-{}-{:08x}",
            self.time_ms, self.auth, self.random
        )
    }
}

/// Returns a number that increases with every change to users and roles. The auth revision alone is not
/// enough, because enabling authentication does not increment it.
pub(super) fn auth_version(revision: u64, enabled: bool) -> u64 {
    revision.saturating_mul(2) | u64::from(enabled)
}

/// Rejects revisions that have no predecessor or successor.
fn parse_revision(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .filter(|revision| (1..i64::MAX).contains(revision))
}
