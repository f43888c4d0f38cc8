//! The names of an archive's files.
//!
//! ```text
//! CLUSTER/id/RANDOM
//! TIMELINE/records/origin
//! TIMELINE/records/mark-SESSION
//! TIMELINE/base/REVISION-TIME-RANDOM.PART
//! TIMELINE/base/REVISION-TIME-RANDOM.done
//! TIMELINE/changes/FIRST-LAST-TIME-AUTH-RANDOM-PREVIOUS
//! ```
//!
//! Revisions are zero-padded, so that a listing can start at a revision. The random part keeps two archivers
//! from writing the same file.

use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// The ID for a cluster that `pontoon recover` creates from this one. Half of it is a checksum of this ID,
    /// so that every member can prove the descent after the common history has been compacted.
    pub fn recovered(self, random: u32) -> ClusterId {
        let checksum = crc32c::crc32c_append(random, &self.0.to_le_bytes());
        ClusterId(u64::from(random) << 32 | u64::from(checksum))
    }

    pub(super) fn is_recovered_from(self, parent: ClusterId) -> bool {
        self == parent.recovered((self.0 >> 32) as u32)
    }

    pub(super) fn ids(self) -> String {
        format!("{self}/id")
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The name of a timeline's directory: `CLUSTER` for a cluster's first timeline, then `CLUSTER.2` and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineId {
    pub cluster: ClusterId,
    pub number: u32,
}

/// A cluster, or one of its timelines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Selector {
    pub cluster: ClusterId,
    pub number: Option<u32>,
}

impl Selector {
    pub fn new(cluster: u64, number: Option<u32>) -> Selector {
        let cluster = ClusterId(cluster);
        Selector { cluster, number }
    }

    pub fn matches(self, id: TimelineId) -> bool {
        id.cluster == self.cluster && self.number.is_none_or(|number| id.number == number)
    }
}

impl TimelineId {
    pub(super) fn parse(name: &str) -> Option<TimelineId> {
        let (cluster, number) = name.split_once('.').unwrap_or((name, "1"));
        let id = TimelineId {
            cluster: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
            number: number
                .parse()
                .ok()
                .filter(|number| (1..u32::MAX).contains(number))?,
        };
        (id.to_string() == name).then_some(id)
    }

    pub(super) fn next(self) -> TimelineId {
        let number = self.number + 1;
        TimelineId { number, ..self }
    }

    pub(super) fn bases(self) -> String {
        format!("{self}/base")
    }

    pub(super) fn changes(self) -> String {
        format!("{self}/changes")
    }

    pub(super) fn records(self) -> String {
        format!("{self}/records")
    }

    pub(super) fn origin(self) -> String {
        format!("{self}/records/origin")
    }

    pub(super) fn mark(self, session: u64) -> String {
        format!("{self}/records/mark-{session}")
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            1 => write!(f, "{}", self.cluster),
            number => write!(f, "{}.{number}", self.cluster),
        }
    }
}

/// Returns the session of a mark.
pub(super) fn parse_mark(name: &str) -> Option<u64> {
    let session: u64 = name.strip_prefix("mark-")?.parse().ok()?;
    (session < u64::MAX && name == format!("mark-{session}")).then_some(session)
}

/// Formats a revision as the start of a name.
pub(super) fn revision_prefix(revision: i64) -> String {
    format!("{revision:019}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    pub revision: i64,
    /// When the base was taken, by the member's clock.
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

    pub(super) fn path(self, timeline: TimelineId) -> String {
        format!("{}/{self}", timeline.bases())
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
    /// The latest time in its stamps, or else when it was received.
    pub time_ms: i64,
    /// The version of the users and roles at the end of the segment ([`auth_version`]), or 0 if unknown.
    pub(super) auth: u64,
    pub(super) random: u32,
    /// The `random` of the previous segment, or 0 at the start of a chain. Format 1 does not have it.
    pub(super) previous: Option<u32>,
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
            previous: fields.next().and_then(|text| u32::from_str_radix(text, 16).ok()),
        };
        (segment.first - 1 <= segment.last && segment.to_string() == name).then_some(segment)
    }

    pub(super) fn path(self, timeline: TimelineId) -> String {
        format!("{}/{self}", timeline.changes())
    }

    /// Increases with every segment of a chain.
    pub(super) fn position(self) -> (i64, u64) {
        (self.last, self.auth)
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
        )?;
        self.previous
            .map_or(Ok(()), |previous| write!(f, "-{previous:08x}"))
    }
}

/// Returns a number that increases with every change to users and roles. The auth revision alone is not
/// enough, because enabling authentication does not increment it.
pub(super) const fn auth_version(revision: u64, enabled: bool) -> u64 {
    revision.saturating_mul(2) | enabled as u64
}

/// Rejects revisions that have no predecessor or successor.
fn parse_revision(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .filter(|revision| (1..i64::MAX).contains(revision))
}
