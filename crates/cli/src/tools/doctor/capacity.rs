//! Checks that each member has the memory and the disk space that a recovery needs.

use bytesize::ByteSize;
use pontoon_proto::status::member::MemberStatus;

use super::cluster_view::ClusterView;
use super::finding::Finding;

/// How long a cleared NOSPACE alarm is reported.
const DAY_S: u64 = 86_400;
/// The most space that a member keeps free for its log while it receives a snapshot.
const LOG_FLOOR: u64 = 32 << 20;
/// The memory that replaying the log takes, even if the store is small.
const REBUILD_BUFFERS: u64 = 128 << 20;
/// The most memory that receiving the missed entries adds to that.
const MAX_CATCH_UP_BUFFERS: u64 = 128 << 20;
/// The share of its limit above which the index is reported.
const INDEX_WARN_PERCENT: u64 = 80;

pub fn check(cluster: &ClusterView) -> Vec<Finding> {
    let members = cluster.state.as_ref().map_or(&[][..], |state| &state.members);
    let mut findings = Vec::new();
    for member in members {
        let Some(status) = member.running() else { continue };
        let snapshot = snapshot(status).filter(|_| members.len() > 1);
        for mut finding in [memory(status), snapshot, cleared_alarm(status)]
            .into_iter()
            .flatten()
        {
            finding.found = format!("{}: {}", member.name, finding.found);
            findings.push(finding);
        }
    }
    findings
}

fn memory(status: &MemberStatus) -> Option<Finding> {
    let Some(limit) = status.resources.index_limit else {
        return restart(status);
    };
    (status.footprint > limit / 100 * INDEX_WARN_PERCENT).then(|| {
        let found = format!(
            "keys, versions and leases take {} of memory, and NOSPACE is raised above {}",
            ByteSize(status.footprint),
            ByteSize(limit)
        );
        Finding::warn("memory", found, "compact, delete keys, or raise the memory limit")
            .with_compaction_warning()
    })
}

/// For a member of 0.3.0, which does not limit its index.
fn restart(status: &MemberStatus) -> Option<Finding> {
    let used = ByteSize(status.resources.memory?);
    let limit = ByteSize(status.resources.memory_limit?);
    // The leader's log keeps an eighth of the state's size.
    let catch_up = (status.bytes / 8).min(MAX_CATCH_UP_BUFFERS);
    let peak = ByteSize(used.0 / 2 * 3 + REBUILD_BUFFERS + catch_up);
    (peak > limit).then(|| {
        let found = format!("uses {used}, and may need {peak} to restart, but its memory limit is {limit}");
        Finding::warn("memory", found, "raise the limit, or lower --cache-bytes")
    })
}

fn snapshot(status: &MemberStatus) -> Option<Finding> {
    let free = ByteSize(status.resources.free_disk?);
    let needed = ByteSize(2 * status.bytes + LOG_FLOOR);
    (needed > free).then(|| {
        let found = format!("needs up to {needed} to receive a snapshot, but its disk has {free} free");
        Finding::warn(
            "catch-up",
            found,
            "enlarge the disk: the member could not catch up after an outage",
        )
    })
}

fn cleared_alarm(status: &MemberStatus) -> Option<Finding> {
    let minutes = status.nospace_cleared_s.filter(|age| *age < DAY_S)? / 60;
    Some(Finding::warn(
        "nospace",
        format!("ran out of space, and cleared its NOSPACE alarm {minutes} min ago"),
        "to keep it from returning, set --auto-compaction-retention, or enlarge the quota or the disk",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn index_is_reported_before_it_reaches_its_limit() {
        let mut status = MemberStatus::default();
        status.resources.index_limit = Some(10 * GIB);
        for (footprint, warns) in [(7 * GIB, false), (9 * GIB, true), (20 * GIB, true)] {
            status.footprint = footprint;
            assert_eq!(memory(&status).is_some(), warns, "{footprint}");
        }
    }

    #[test]
    fn restart_needs_half_as_much_memory_again() {
        let mut status = MemberStatus::default();
        status.resources.memory = Some(2 * GIB);
        for (limit, warns) in [(None, false), (Some(4 * GIB), false), (Some(3 * GIB), true)] {
            status.resources.memory_limit = limit;
            assert_eq!(restart(&status).is_some(), warns, "{limit:?}");
        }
    }

    /// In `bench/large values`, such a member peaks at 544 MiB.
    #[test]
    fn member_with_large_values_needs_memory_to_catch_up() {
        let mut status = MemberStatus {
            bytes: 2 * GIB,
            ..MemberStatus::default()
        };
        status.resources.memory = Some(271 << 20);
        for (limit, warns) in [(540 << 20, true), (700 << 20, false)] {
            status.resources.memory_limit = Some(limit);
            assert_eq!(restart(&status).is_some(), warns, "{limit}");
        }
    }

    #[test]
    fn small_member_needs_memory_for_a_rebuild() {
        let mut status = MemberStatus::default();
        status.resources.memory = Some(50 << 20);
        for (limit, warns) in [(160 << 20, true), (256 << 20, false)] {
            status.resources.memory_limit = Some(limit);
            assert_eq!(restart(&status).is_some(), warns, "{limit}");
        }
    }

    #[test]
    fn snapshot_needs_twice_the_data() {
        let mut status = MemberStatus {
            bytes: GIB,
            ..MemberStatus::default()
        };
        for (free, warns) in [(None, false), (Some(3 * GIB), false), (Some(2 * GIB), true)] {
            status.resources.free_disk = free;
            assert_eq!(snapshot(&status).is_some(), warns, "{free:?}");
        }
    }
}
