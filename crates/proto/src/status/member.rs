//! The status of one member.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::event::{Id, Problem, ProblemKind, Role};
use super::exposure::Exposure;
use crate::error::Error;

/// A member's status. Field names are the JSON keys.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// Identifies the process run.
    pub run: u64,
    /// The member's clock, in milliseconds since the Unix epoch.
    pub now: u64,
    /// Leader, follower, candidate or learner.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader or candidate that it voted for in this term.
    pub voted_for: Id,
    /// The leader, while the member is in contact with it.
    pub leader: Option<Id>,
    /// Time since the last contact with the leader or, on the leader, with a majority.
    pub silence_ms: Option<u64>,
    /// How long it currently waits for a silent leader. Not reported by 0.5.0 and earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_timeout_ms: Option<u64>,
    /// Why that time is not the shortest one, as a clause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_timeout_reason: Option<String>,
    /// The first index in the log.
    pub first: u64,
    /// The last index in the log.
    pub last: u64,
    /// The local commit index.
    pub committed: u64,
    /// The applied index.
    pub applied: u64,
    /// The last index in the current snapshot.
    pub snapshot: u64,
    /// The revision of the store.
    pub revision: i64,
    /// Keys in the store.
    pub keys: usize,
    /// Bytes of the applied state.
    pub bytes: u64,
    /// The memory that keys, versions and leases take.
    pub footprint: u64,
    /// Client requests served since startup.
    pub requests: u64,
    /// The match index of each member; only a leader has it.
    pub matched: BTreeMap<Id, u64>,
    /// The links to the other members.
    pub links: BTreeMap<Id, LinkStatus>,
    /// The last entries of the log.
    pub tail: Vec<TailEntry>,
    /// The cluster's alarms in the applied state, such as `NOSPACE`.
    pub alarms: Vec<String>,
    /// The persistent problems of all members whose reports reach this one.
    pub problems: Vec<DescribedProblem>,
    /// Why it cannot serve writes and linearizable reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
    /// `--leader-priority`.
    pub leader_priority: i32,
    /// An unresolved difference between this member's data and that of others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mismatch: Option<String>,
    /// Another cluster that overlaps with this one, and the next step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_cluster: Option<String>,
    /// The versions that are damaged and have not been restored from a copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged: Option<String>,
    /// The first damage that was repaired in this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<String>,
    /// Seconds since it last cleared its own NOSPACE alarm in this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nospace_cleared_s: Option<u64>,
    /// Why it does not count as having disk space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_shortage: Option<DiskShortage>,
    /// A recent restore of data that was unexpectedly old.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub old_restore: Option<String>,
    /// The archives whose archivers have reported to this member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub archives: Vec<ArchiveStatus>,
    /// How its client port is open to other machines. Not reported while it starts, or by 0.6.0 and earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exposure: Option<Exposure>,
    /// Such as `pontoon 0.7.0`. This field and the next four are not reported by 0.6.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The cluster's feature level, as far as it has applied the log.
    pub feature_level: u32,
    /// The recent growth of `bytes`, if there is any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub growth: Option<Growth>,
    /// An upper bound for the 99th percentile of the log's fsync times in the last five minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fsync_p99_ms: Option<u64>,
    /// The open file descriptors, and their limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_files: Option<(u64, u64)>,
    /// Machine resources and settings.
    #[serde(flatten)]
    pub resources: Resources,
}

impl MemberStatus {
    /// The `version` of this release.
    pub const VERSION: &str = concat!("pontoon ", env!("CARGO_PKG_VERSION"));

    /// Removes the keys, which a status has while authentication is disabled.
    pub fn hide_keys(&mut self) {
        for entry in &mut self.tail {
            entry.key = None;
        }
        if let Some(damaged) = &mut self.damaged {
            *damaged = "some versions are damaged".to_string();
        }
    }

    /// Whether the process responds, but is not in the cluster yet, for example because its data is lost.
    pub fn is_joining(&self) -> bool {
        (self.unavailable.as_ref()).is_some_and(|reason| reason.starts_with(Error::NotInCluster.text()))
    }
}

/// The rate at which a store has kept growing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// The rate.
    pub bytes_per_hour: u64,
    /// The time for which it was measured.
    pub period_s: u64,
    /// The revision at the start of that time.
    pub after_revision: i64,
}

/// The latest report of an archiver. Times are milliseconds since the Unix epoch, or 0.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveStatus {
    /// A directory, or `s3://BUCKET/PREFIX`. Empty for an archiver of 0.2.0.
    pub location: String,
    /// The time since the report.
    pub age_ms: u64,
    /// The newest restorable revision, or 0 if the location is only registered.
    pub revision: i64,
    /// The time up to which the archive is complete and restorable.
    pub complete_ms: i64,
    /// The time of the newest intact base.
    pub base_ms: i64,
    /// Operations that have failed since the archiver started.
    pub failures: u64,
    /// Ranges of revisions that cannot be restored.
    pub gaps: u64,
    /// Files that are known to be damaged.
    pub damaged_files: u64,
    /// The archiver's `--interval`.
    pub interval_ms: i64,
    /// Whether the location also holds another cluster, so that a restore must select one.
    pub shared: bool,
    /// Whether the archiver has refused the location, because it belongs to another cluster.
    pub refused: bool,
}

/// A problem of a member, with its description.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DescribedProblem {
    /// The problem.
    #[serde(flatten)]
    pub problem: Problem,
    /// One sentence, with the names of members.
    #[serde(rename = "says")]
    pub description: String,
}

/// The problems in these statuses. Every member reports on the whole cluster, so duplicates are removed.
pub fn reported_problems<'a>(statuses: impl Iterator<Item = &'a MemberStatus>) -> Vec<&'a DescribedProblem> {
    let mut problems = BTreeMap::new();
    for described in statuses.flat_map(|status| &status.problems) {
        let kind = described.problem.problem;
        // Unknown kinds differ only in their descriptions.
        let text = (kind == ProblemKind::Unknown).then_some(&described.description);
        problems
            .entry((described.problem.member, kind, text))
            .or_insert(described);
    }
    problems.into_values().collect()
}

/// Why a member does not count as having disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskShortage {
    /// It refuses entries, and falls behind.
    Full,
    /// It cannot catch up, because the leader's snapshot does not fit.
    NoRoomForSnapshot,
    /// It has no room for new data.
    #[serde(other)]
    Low,
}

/// The machine resources and settings that the server reports.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// `--quota-backend-bytes`, or 0 for no quota.
    pub quota: u64,
    /// Free bytes of the disk, if that is known.
    pub free_disk: Option<u64>,
    /// Resident bytes of the process, without mapped files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// `--memory-limit`, or its default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<u64>,
    /// The footprint above which the member raises NOSPACE.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_limit: Option<u64>,
    /// The earliest expiry of the certificates that it depends on, in seconds since the Unix epoch.
    pub certificate_expires: Option<i64>,
    /// Which certificate that is, such as "its peer CA".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiring_certificate: Option<String>,
    /// Why its peer port needs no credentials, although its clients do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_peer_port: Option<String>,
    /// A checksum of `--audit-reads`, whose prefixes are not public.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit_reads: Option<u32>,
    /// Whether `--auto-compaction-retention` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_compaction: Option<bool>,
    /// `--max-feature-level`, or 0.
    pub max_feature_level: u32,
}

/// The link to another member.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatus {
    /// Whether it responds, if that is known.
    pub up: Option<bool>,
    /// Whether its probes arrive.
    pub inbound: bool,
    /// The estimated packet loss.
    pub loss_percent: u32,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
    /// When `up` last changed, in milliseconds since the Unix epoch.
    pub since: Option<u64>,
    /// Why TLS fails on this link, such as a refused certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_error: Option<String>,
}

/// One log entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TailEntry {
    /// The index.
    pub i: u64,
    /// The term.
    pub t: u64,
    /// The kind of command.
    pub what: String,
    /// The key, if the command has one and authentication is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}
