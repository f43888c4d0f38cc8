//! Metrics that archivers report to this member.

use super::text::MetricsText;
use crate::journal::status::health::is_archive_late;
use crate::journal::status::member::ArchiveStatus;

/// An older report is from an archiver that has stopped, or that has moved to another member.
const MAX_AGE_MS: u64 = 120_000;

pub fn write(page: &mut MetricsText, archives: &[ArchiveStatus], now_ms: i64) {
    page.gauge(
        "pontoon_archived_revision",
        "Newest restorable revision that archivers last reported to this member, over all locations, or 0.",
        archives.iter().map(|archive| archive.revision).max().unwrap_or(0),
    );
    let mut family = |kind, name, help, value: &dyn Fn(&ArchiveStatus) -> Option<f64>| {
        page.head(kind, name, help);
        for archive in archives.iter().filter(|archive| !archive.location.is_empty()) {
            if let Some(value) = value(archive) {
                page.sample(name, &[("location", &archive.location)], value);
            }
        }
    };
    // These two outlive the archiver, so that an alert can fire after its failure.
    family(
        "gauge",
        "pontoon_archive_complete_timestamp_seconds",
        "Unix time up to which the archive is complete and restorable, or 0, by location.",
        &|archive| Some(archive.complete_ms as f64 / 1000.0),
    );
    family(
        "gauge",
        "pontoon_archive_late",
        "1 if the archive lacks more than the last 30 seconds plus two intervals, according to the last report to \
         this member, by location.",
        &|archive| Some(is_archive_late(archive.complete_ms, archive.interval_ms, now_ms).into()),
    );
    let if_recent = |archive: &ArchiveStatus, value: f64| (archive.age_ms < MAX_AGE_MS).then_some(value);
    family(
        "gauge",
        "pontoon_archive_base_age_seconds",
        "Age of the archive's newest intact base, by location.",
        &|archive| {
            let age_ms = now_ms.saturating_sub(archive.base_ms).max(0);
            if_recent(archive, age_ms as f64 / 1000.0).filter(|_| archive.base_ms != 0)
        },
    );
    family(
        "counter",
        "pontoon_archive_failures_total",
        "Operations of the active archiver that failed, by location.",
        &|archive| if_recent(archive, archive.failures as f64),
    );
    family(
        "gauge",
        "pontoon_archive_gaps",
        "Ranges of revisions that cannot be restored from the archive, by location.",
        &|archive| if_recent(archive, archive.gaps as f64),
    );
    family(
        "gauge",
        "pontoon_archive_damaged_files",
        "Files of the archive that are known to be damaged, by location.",
        &|archive| if_recent(archive, archive.damaged_files as f64),
    );
}
