//! Reads backups and archives for `revert --from` and `history --archive`.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use pontoon_cli::commands::{ArchiveQuery, BackupPairs, KeyRange, LocalData};
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::output;
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::Change;

use super::archive;
use crate::archive::read::{Query, Target, select_cluster};
use crate::backup::{Backup, OpenError};
use crate::mvcc;

pub struct Files;

impl LocalData for Files {
    fn backup_pairs(&self, file: &Path, range: &KeyRange) -> Result<BackupPairs, CommandError> {
        live_pairs(file, range).map_err(|error| CommandError::other(format!("{}: {error}", file.display())))
    }

    async fn archived_changes(&self, query: &ArchiveQuery<'_>) -> Result<Vec<Change>, CommandError> {
        let (source, catalogs) = archive::open(query.location, query.options).await?;
        let catalog = select_cluster(&catalogs, Target::Latest, "--cluster").map_err(archive::failure)?;
        let query = Query {
            range: mvcc::KeyRange::new(&query.range.key, &query.range.range_end),
            limit: query.limit,
            min_time_ms: query.min_time_ms,
        };
        let changes = archive::read(&source, catalog, |reader| reader.history(&query))?;
        for (first, last) in catalog.gaps() {
            output::error_line(format!(
                "warning: the archive has a gap; changes in revisions {first} to {last} may be missing"
            ));
        }
        Ok(changes)
    }
}

/// A backup is in revision order, so the range is sorted in memory.
fn live_pairs(file: &Path, range: &KeyRange) -> Result<BackupPairs, OpenError> {
    let backup = Backup::open(file, false)?;
    let mut revision = backup.compacted()?.max(1);
    let mut pairs = BTreeMap::new();
    for version in backup.versions()? {
        let version = version?;
        revision = revision.max(version.revision.main);
        if !range.contains(&version.kv.key) {
            continue;
        }
        if version.tombstone {
            pairs.remove(&version.kv.key);
        } else {
            // A slice would keep its whole page in memory.
            let key = Bytes::copy_from_slice(&version.kv.key);
            let value = Bytes::copy_from_slice(&version.kv.value);
            pairs.insert(
                key.clone(),
                KeyValue {
                    key,
                    value,
                    ..version.kv
                },
            );
        }
    }
    Ok(BackupPairs {
        revision,
        pairs: Box::new(pairs.into_values().map(Ok)),
    })
}
