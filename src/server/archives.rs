//! The locations that archivers have registered with this member, each with its latest report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::client::ArchiveReport;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::journal::status::member::ArchiveStatus;

/// Beyond this number, the location with the oldest report is forgotten.
const MAX_LOCATIONS: usize = 16;
const MAX_LOCATION_CHARS: usize = 200;
/// The age of a location without a report in this run. JavaScript can represent it.
const NEVER_MS: u64 = 1 << 52;

#[derive(Debug, Default)]
pub struct Archives {
    entries: Mutex<BTreeMap<String, Entry>>,
    /// The locations that have held an archive, also of the cluster that this one was restored from. Those have no
    /// entry, because a clone must not raise alerts for the archive of its original.
    used: Mutex<BTreeSet<String>>,
    /// Wakes the task that stores the locations.
    pub recorded: Notify,
    /// When this run began to accept reports, in milliseconds since the Unix epoch.
    pub serving_since_ms: OnceLock<i64>,
}

#[derive(Debug, Default)]
struct Entry {
    reported: Option<Instant>,
    revision: i64,
    report: ArchiveReport,
}

impl Archives {
    /// Records that `revision` is the newest restorable one. With 0, the previous report stays in effect,
    /// unless the location is refused or retired. The report of a 0.2.0 archiver is empty.
    pub fn record(&self, revision: i64, mut report: ArchiveReport) {
        let location: String = std::mem::take(&mut report.location)
            .chars()
            .take(MAX_LOCATION_CHARS)
            .collect();
        let mut all = self.entries.lock();
        let mut used = self.used.lock();
        self.recorded.notify_one();
        if report.is_retired {
            used.remove(&location);
            all.remove(&location);
            return;
        }
        if all.len() == MAX_LOCATIONS && !all.contains_key(&location) {
            let oldest = all.iter().min_by_key(|(_, entry)| entry.reported);
            let oldest = oldest.map(|(location, _)| location.clone()).unwrap_or_default();
            all.remove(&oldest);
            used.remove(&oldest);
        }
        if revision > 0 || report.has_files {
            used.insert(location.clone());
        }
        let entry = all.entry(location).or_default();
        if revision > 0 || report.refused_id != 0 {
            entry.reported = Some(Instant::now());
            entry.revision = revision;
            entry.report = report;
        }
    }

    /// The part that outlives a restart: each location with its `refused_id`.
    pub fn locations(&self) -> BTreeMap<String, i64> {
        let all = self.entries.lock();
        all.iter()
            .map(|(location, entry)| (location.clone(), entry.report.refused_id))
            .collect()
    }

    /// The locations that have held an archive. They outlive a restart too.
    pub fn locations_with_files(&self) -> BTreeSet<String> {
        self.used.lock().clone()
    }

    /// Adds to [`Archives::locations_with_files`], without registering the locations.
    pub fn add_used(&self, locations: impl IntoIterator<Item = String>) {
        self.used.lock().extend(locations);
    }

    pub fn all(&self) -> Vec<ArchiveStatus> {
        let status = |(location, entry): (&String, &Entry)| {
            let Entry { reported, report, .. } = entry;
            ArchiveStatus {
                location: location.clone(),
                age_ms: reported.map_or(NEVER_MS, |at| at.elapsed().as_millis() as u64),
                revision: entry.revision,
                complete_ms: report.complete_ms,
                base_ms: report.base_ms,
                failures: report.failures,
                gaps: report.gaps,
                damaged_files: report.damaged_files,
                interval_ms: report.interval_ms,
                shared: report.is_shared,
                refused: report.refused_id != 0,
            }
        };
        self.entries.lock().iter().map(status).collect()
    }
}

/// A stable name for a location, for readers who are not authenticated.
pub fn alias(location: &str) -> String {
    format!("archive-{:08x}", crc32c::crc32c(location.as_bytes()))
}

/// Replaces each location with its [`alias`].
pub fn hide_locations(archives: &mut [ArchiveStatus]) {
    for archive in archives.iter_mut().filter(|archive| !archive.location.is_empty()) {
        archive.location = alias(&archive.location);
    }
}
