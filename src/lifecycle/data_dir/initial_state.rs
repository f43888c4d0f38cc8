//! Converts a backup to the initial state of a new cluster.

use std::io;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use pontoon_archive::backup::Backup;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_store::state::{FIRST_LEVEL, HISTORY_LEVEL, feature_level, snapshot_records};
use pontoon_store::storage::fs::RealFs;
use pontoon_store::storage::keys;
use prost::Message;

use super::RESTORED_SNAPSHOT;
use crate::raft::bootstrap_from_backup;

/// A summary of the restored state.
#[derive(Debug, Clone, Copy)]
pub struct RestoreSummary {
    /// The newest revision.
    pub revision: i64,
    /// The compacted revision, −1 for none.
    pub compacted: i64,
    /// The number of key versions, including deletions.
    pub versions: u64,
    /// When the data was current, if the backup records that.
    pub data_ms: Option<i64>,
    /// The newest revision before the bump.
    backup_revision: i64,
}

impl RestoreSummary {
    pub(super) fn advanced(
        mut self,
        bump_revision: i64,
        mark_compacted: bool,
    ) -> anyhow::Result<RestoreSummary> {
        let revision = self.revision.checked_add(bump_revision);
        self.revision = revision.context("--bump-revision: the revision would be too large")?;
        if mark_compacted {
            self.compacted = self.revision;
        }
        Ok(self)
    }

    /// Reads all versions in the backup, which also verifies them.
    pub(super) fn of(backup: &Backup) -> io::Result<RestoreSummary> {
        let totals = backup.totals()?;
        let (revision, versions) = (totals.revision, totals.versions);
        Ok(RestoreSummary {
            revision,
            compacted: backup.compacted()?,
            versions,
            data_ms: backup
                .source(revision)?
                .and_then(|source| Some(source.details?.data_ms)),
            backup_revision: revision,
        })
    }
}

/// Writes the state of a backup into `dir`, durably, and returns its hash.
pub(super) fn write_state(backup: &Backup, summary: RestoreSummary, dir: &Path) -> io::Result<String> {
    bootstrap_from_backup::write_initial_state(
        &RealFs,
        &dir.join(RESTORED_SNAPSHOT),
        feature_level_of(backup),
        records(backup, summary)?,
    )
}

/// The hash that a restore of the backup would have.
pub(super) fn hash_state(backup: &Backup) -> io::Result<String> {
    bootstrap_from_backup::hash_initial_state(records(backup, RestoreSummary::of(backup)?)?)
}

/// The level at which a restored cluster starts.
fn feature_level_of(backup: &Backup) -> u32 {
    if backup.has_stamps() {
        HISTORY_LEVEL
    } else {
        FIRST_LEVEL
    }
}

fn records(backup: &Backup, summary: RestoreSummary) -> io::Result<impl Iterator<Item = io::Result<Bytes>>> {
    let mut unversioned = backup.unversioned_records()?;
    if let Some(source) = backup.source(summary.backup_revision)? {
        let parent = Parent {
            first_revision: summary.revision,
            ..source
        };
        unversioned.push((keys::parent(), parent.encode_to_vec().into()));
    }
    let level = feature_level_of(backup);
    if level > FIRST_LEVEL {
        unversioned.push(feature_level::record(level));
    }
    Ok(snapshot_records(
        summary.revision,
        summary.compacted,
        unversioned,
        backup.versions()?,
    ))
}
