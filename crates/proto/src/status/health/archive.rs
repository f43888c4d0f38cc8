//! The state of the archives, from the reports that archivers send to the members.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Check, ClusterHealth, Finding, Reports};
use crate::status::member::ArchiveStatus;

/// How far an archive may be behind, in addition to two of its intervals.
const MAX_LAG_MS: i64 = 30_000;

/// Whether an archive that is complete up to `complete_ms` is late, given its archiver's interval.
pub fn is_archive_late(complete_ms: i64, interval_ms: i64, now_ms: i64) -> bool {
    now_ms.saturating_sub(complete_ms) > interval_ms.saturating_mul(2).saturating_add(MAX_LAG_MS)
}

/// Adds one finding for each location, from its newest report.
pub(super) fn check(reports: Reports<'_>, health: &mut ClusterHealth) {
    let mut newest: BTreeMap<&str, (&ArchiveStatus, i64)> = BTreeMap::new();
    for status in reports.statuses() {
        for archive in status.archives.iter().filter(|it| !it.location.is_empty()) {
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
    health.findings.extend(findings);
    if let Some(found) = reports.statuses().find_map(|status| status.old_restore.clone()) {
        let next = "check that no newer archive or backup exists, and that --restore-from is the archiver's location";
        health.findings.push(Finding::warn(Check::Restore, found, next));
    }
}

fn finding(archive: &ArchiveStatus, now_ms: i64) -> Finding {
    let location = &archive.location;
    let ago = |time_ms: i64| {
        let seconds = now_ms.saturating_sub(time_ms).max(0).unsigned_abs() / 1000;
        format!("{} ago", crate::duration::format(Duration::from_secs(seconds)))
    };
    let check_archiver = "check that the archiver is running, and see its log and pontoon archive status; if \
                          the location is out of use, run pontoon archive retire";
    if archive.refused {
        let next = "give this cluster's archiver a new location, and run pontoon archive retire for this one";
        return Finding::warn(
            Check::Archive,
            format!("{location} belongs to another cluster"),
            next,
        );
    }
    if archive.complete_ms == 0 {
        let found = match archive.revision {
            0 => format!("{location} has no working archiver"),
            _ => format!("{location} cannot restore the newest revision"),
        };
        return Finding::warn(Check::Archive, found, check_archiver);
    }
    let found = format!(
        "{location} is complete until {}; newest base: {}; gaps: {}; damaged files: {}; failures: {}",
        ago(archive.complete_ms),
        ago(archive.base_ms),
        archive.gaps,
        archive.damaged_files,
        archive.failures
    );
    if is_archive_late(archive.complete_ms, archive.interval_ms, now_ms) {
        Finding::warn(Check::Archive, found, check_archiver)
    } else if archive.gaps + archive.damaged_files > 0 && !archive.shared {
        let next =
            "pontoon archive verify lists the gaps and the damaged files; newer revisions are restorable";
        Finding::warn(Check::Archive, found, next)
    } else if archive.shared {
        let found = format!("{location} also holds another cluster, so a restore must select one");
        Finding::warn(
            Check::Archive,
            found,
            "give each cluster its own location; pontoon archive status lists them",
        )
    } else {
        Finding::ok(Check::Archive, found)
    }
}
