//! The check of the archives, from the reports that archivers send to the members.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_client::Client;
use pontoon_proto::pb::pontoon::client::ArchivesRequest;
use pontoon_proto::status::member::ArchiveStatus;

use super::cluster_view::{ClusterView, MemberView};
use super::finding::Finding;

/// How far an archive may be behind, in addition to two of its intervals.
const MAX_LAG_MS: i64 = 30_000;

/// Replaces the aliases that members report while authentication is enabled. After a failure, they stay.
pub async fn resolve_aliases(client: &Client, cluster: &mut ClusterView) {
    if cluster
        .members
        .iter()
        .filter_map(MemberView::figures)
        .all(|status| status.archives.is_empty())
    {
        return;
    }
    let locations = client
        .archives(ArchivesRequest {})
        .await
        .unwrap_or_default()
        .locations;
    let states = cluster
        .members
        .iter_mut()
        .filter_map(|member| member.state.as_mut());
    for figures in states
        .flat_map(|state| &mut state.members)
        .filter_map(|member| member.figures.as_mut())
    {
        figures.edit(|status| {
            for archive in &mut status.archives {
                if let Some(location) = locations.get(&archive.location) {
                    archive.location.clone_from(location);
                }
            }
        });
    }
}

/// One finding for each location, from its newest report.
pub fn check(cluster: &ClusterView) -> Vec<Finding> {
    let mut newest: BTreeMap<&str, (&ArchiveStatus, i64)> = BTreeMap::new();
    for status in cluster.members.iter().filter_map(MemberView::figures) {
        for archive in status
            .archives
            .iter()
            .filter(|archive| !archive.location.is_empty())
        {
            let report = (archive, status.now as i64);
            let known = newest.entry(&archive.location).or_insert(report);
            if archive.age_ms < known.0.age_ms {
                *known = report;
            }
        }
    }
    let findings = newest
        .into_values()
        .map(|(archive, now_ms)| finding(archive, now_ms));
    findings.collect()
}

/// A warning if the cluster was recently restored from old data.
pub fn check_restore(cluster: &ClusterView) -> Option<Finding> {
    let mut statuses = cluster.members.iter().filter_map(MemberView::figures);
    let found = statuses.find_map(|status| status.old_restore.clone())?;
    let next =
        "check that no newer archive or backup exists, and that --restore-from is the archiver's location";
    Some(Finding::warn("restore", found, next))
}

fn finding(archive: &ArchiveStatus, now_ms: i64) -> Finding {
    let location = &archive.location;
    let ago = |time_ms: i64| {
        let seconds = now_ms.saturating_sub(time_ms).max(0).unsigned_abs() / 1000;
        format!("{} ago", humantime::format_duration(Duration::from_secs(seconds)))
    };
    let check_archiver = "check that the archiver is running, and see its log and pontoon archive status; if \
                          the location is out of use, run pontoon archive retire";
    if archive.refused {
        let next = "give this cluster's archiver a new location, and run pontoon archive retire for this one";
        return Finding::warn("archive", format!("{location} belongs to another cluster"), next);
    }
    if archive.complete_ms == 0 {
        let found = match archive.revision {
            0 => format!("{location} has no working archiver"),
            _ => format!("{location} cannot restore the newest revision"),
        };
        return Finding::warn("archive", found, check_archiver);
    }
    let found = format!(
        "{location} is complete until {}; newest base: {}; gaps: {}; damaged files: {}; failures: {}",
        ago(archive.complete_ms),
        ago(archive.base_ms),
        archive.gaps,
        archive.damaged_files,
        archive.failures
    );
    let max_lag_ms = archive.interval_ms.saturating_mul(2).saturating_add(MAX_LAG_MS);
    if now_ms.saturating_sub(archive.complete_ms) > max_lag_ms {
        Finding::warn("archive", found, check_archiver)
    } else if archive.gaps + archive.damaged_files > 0 && !archive.shared {
        let next =
            "pontoon archive verify lists the gaps and the damaged files; newer revisions are restorable";
        Finding::warn("archive", found, next)
    } else if archive.shared {
        let found = format!("{location} also holds another cluster, so a restore must select one");
        Finding::warn(
            "archive",
            found,
            "give each cluster its own location; pontoon archive status lists them",
        )
    } else {
        Finding::ok("archive", found)
    }
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict;
    use super::*;

    #[test]
    fn stale_incomplete_or_damaged_archive_causes_a_warning() {
        let verdict = |complete_ms, gaps| {
            let archive = ArchiveStatus {
                complete_ms,
                gaps,
                interval_ms: 5000,
                ..ArchiveStatus::default()
            };
            finding(&archive, 100_000).verdict
        };
        assert_eq!(verdict(95_000, 0), Verdict::Ok);
        for (complete_ms, gaps) in [(0, 0), (59_000, 0), (95_000, 1)] {
            assert_eq!(verdict(complete_ms, gaps), Verdict::Warn);
        }
    }
}
