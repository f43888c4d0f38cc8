//! The latest report of each archiver that has contacted this member.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use pontoon_proto::pb::pontoon::client::ArchiveReport;
use pontoon_proto::poison::IgnorePoison;
use tokio::time::Instant;

use crate::journal::status::member::ArchiveStatus;

/// Beyond this number, the location with the oldest report is forgotten.
const MAX_LOCATIONS: usize = 16;
const MAX_LOCATION_CHARS: usize = 200;
/// A location without a report for this long is no longer in use.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, Default)]
pub struct Archives(Mutex<BTreeMap<String, (Instant, ArchiveStatus)>>);

impl Archives {
    /// Records that `revision` is the newest restorable one. The report of a 0.2.0 archiver is empty.
    pub fn record(&self, revision: i64, report: ArchiveReport) {
        let status = ArchiveStatus {
            location: report.location.chars().take(MAX_LOCATION_CHARS).collect(),
            age_ms: 0,
            revision,
            complete_ms: report.complete_ms,
            base_ms: report.base_ms,
            failures: report.failures,
            gaps: report.gaps,
            damaged_files: report.damaged_files,
            interval_ms: report.interval_ms,
        };
        let mut all = self.0.lock().ignore_poison();
        all.insert(status.location.clone(), (Instant::now(), status));
        if all.len() > MAX_LOCATIONS {
            let oldest = all.values().map(|(at, _)| *at).min();
            all.retain(|_, (at, _)| Some(*at) != oldest);
        }
    }

    pub fn all(&self) -> Vec<ArchiveStatus> {
        let all = self.0.lock().ignore_poison();
        let in_use = all.values().filter(|(at, _)| at.elapsed() < FORGOTTEN_AFTER);
        let with_age = |(at, status): &(Instant, ArchiveStatus)| ArchiveStatus {
            age_ms: at.elapsed().as_millis() as u64,
            ..status.clone()
        };
        in_use.map(with_age).collect()
    }
}
