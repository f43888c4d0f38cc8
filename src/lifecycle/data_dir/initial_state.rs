//! Converts a backup to the initial state of a new cluster.

use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_archive::backup::{Backup, Totals};
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_store::state::{self, FIRST_LEVEL, HISTORY_LEVEL, feature_level, snapshot_records};
use pontoon_store::storage::fs::{Fs, RealFs, is_disk_full, volume_bytes};
use pontoon_store::storage::{DiskBudget, keys};
use prost::Message;
use sha2::{Digest, Sha256};

use super::RESTORED_SNAPSHOT;
use super::durable_fs::{ignore_missing, replace_file};
use crate::raft::SnapshotMeta;
use crate::raft::recovery::bootstrap_from_backup::floor_file;
use crate::raft::recovery::first_revision::RevisionFloor;
use crate::raft::snapshot::{
    Destination, Draft, Format, TEMP_EXTENSION, ValueFileNumbers, parse_value_file_name,
};

/// Records are passed to the writing thread in batches of this size.
const BATCH_BYTES: usize = 1 << 20;
/// When this many batches are waiting for the disk, the backup is not read further.
const QUEUED_BATCHES: usize = 8;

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
    /// Set if the cluster skips to a new revision when it is created.
    pub floor: Option<RevisionFloor>,
    /// The newest revision before the bump.
    backup_revision: i64,
    /// The approximate size of the state on disk.
    bytes: u64,
}

impl RestoreSummary {
    /// Adds to the revision, and compacts the history unless `bump` is 0.
    pub(super) fn bumped(mut self, bump: i64) -> anyhow::Result<RestoreSummary> {
        let revision = self.revision.checked_add(bump);
        self.revision = revision.context("--bump-revision: the revision would be too large")?;
        if bump > 0 {
            self.compacted = self.revision;
        }
        Ok(self)
    }

    /// Makes the cluster skip all revisions that were used before. `known` is one of those.
    pub(super) fn skipping(self, known: i64) -> RestoreSummary {
        RestoreSummary {
            floor: Some(RevisionFloor::new(self.revision.max(known), self.data_ms)),
            ..self
        }
    }

    /// Reads all versions in the backup, which also verifies them.
    pub(super) fn of(backup: &Backup) -> io::Result<RestoreSummary> {
        let Totals {
            revision,
            versions,
            bytes,
        } = backup.totals()?;
        Ok(RestoreSummary {
            revision,
            compacted: backup.compacted()?,
            bytes,
            versions,
            data_ms: backup
                .source(revision)?
                .and_then(|source| Some(source.details?.data_ms)),
            floor: None,
            backup_revision: revision,
        })
    }
}

/// Writes the state of a backup into `dir`, as a snapshot that belongs to no cluster yet. Returns its hash.
/// The snapshot is complete and durable once it has its name.
pub(super) fn write_state(backup: &Backup, summary: RestoreSummary, dir: &Path) -> anyhow::Result<String> {
    remove_state(dir)?;
    let budget = DiskBudget::new(volume_bytes(dir).unwrap_or(u64::MAX), None);
    let destination = Destination {
        fs: Arc::new(RealFs),
        path: dir.join(format!("{RESTORED_SNAPSHOT}{TEMP_EXTENSION}")),
        numbers: ValueFileNumbers::default(),
        value_file_bytes: budget.value_file_bytes,
    };
    let write = || -> io::Result<String> {
        let format = Format::for_level(feature_level_of(backup));
        let mut draft = Draft::create(destination, format, SnapshotMeta::default())?;
        let hash = write_and_hash(&mut draft, records(backup, summary)?)?;
        if let Some(RevisionFloor(floor)) = summary.floor {
            replace_file(
                &floor_file(&dir.join(RESTORED_SNAPSHOT)),
                floor.to_string().as_bytes(),
            )?;
        }
        draft.finish()?.snapshot.rename(dir.join(RESTORED_SNAPSHOT))?;
        Ok(hash)
    };
    write().map_err(|error| {
        if !is_disk_full(&error) {
            return error.into();
        }
        let needed = ByteSize(summary.bytes + budget.reserve());
        let text = format!("this backup needs about {needed} of free space, including the reserve");
        anyhow::Error::from(error).context(text)
    })
}

/// Removes everything that [`write_state`] may have left in `dir`.
pub(super) fn remove_state(dir: &Path) -> io::Result<()> {
    let mut rest = RealFs.list(dir)?;
    let temp = format!("{RESTORED_SNAPSHOT}{TEMP_EXTENSION}");
    let floor = floor_file(Path::new(RESTORED_SNAPSHOT));
    rest.retain(|name| *name == temp || Path::new(name) == floor || parse_value_file_name(name).is_some());
    ignore_missing(std::fs::remove_file(dir.join(RESTORED_SNAPSHOT)))?;
    if !rest.is_empty() {
        // A crash must not leave the snapshot without its other files.
        RealFs.sync_dir(dir)?;
    }
    rest.iter().try_for_each(|name| RealFs.remove(&dir.join(name)))
}

/// Another thread writes the records, and waits for the disk, while this one reads and hashes them.
fn write_and_hash(draft: &mut Draft, records: impl Iterator<Item = io::Result<Bytes>>) -> io::Result<String> {
    let (sender, batches) = mpsc::sync_channel::<Vec<Bytes>>(QUEUED_BATCHES);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            batches
                .into_iter()
                .flatten()
                .try_for_each(|record| draft.add(&record))
        });
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let hash = hash_records(records.map(|record| {
            let record = record?;
            bytes += record.len();
            batch.push(record.clone());
            if bytes >= BATCH_BYTES {
                bytes = 0;
                sender
                    .send(std::mem::take(&mut batch))
                    .map_err(io::Error::other)?;
            }
            Ok(record)
        }));
        // A send fails only if the writer has failed, whose error is returned.
        let _ = sender.send(batch);
        drop(sender);
        writer.join().expect("the writer does not panic").and(hash)
    })
}

/// The hash that a restore of the backup would have.
pub(super) fn hash_state(backup: &Backup) -> io::Result<String> {
    hash_records(records(backup, RestoreSummary::of(backup)?)?)
}

/// Returns a SHA-256 in hexadecimal. It is stored, and compared between members, so it must be the same in
/// every release.
fn hash_records(records: impl Iterator<Item = io::Result<Bytes>>) -> io::Result<String> {
    let mut hash = Sha256::new();
    for record in records {
        let record = state::without_checksums(&record?).map_err(io::Error::other)?;
        let record = state::with_parent(record, |parent| {
            parent.details = None;
            parent.archive_locations.clear();
        });
        hash.update((record.len() as u64).to_le_bytes());
        hash.update(record);
    }
    Ok(hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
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
