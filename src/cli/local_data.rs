//! Reads backups and archives for the commands of `pontoon_cli`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::ensure;
use bytes::Bytes;
use pontoon_archive::backup::{Backup, OpenError};
use pontoon_archive::coverage::Coverage;
use pontoon_archive::files::READ_PATIENCE;
use pontoon_archive::names::Selector;
use pontoon_archive::read::{Query, Request, Target};
use pontoon_cli::commands::{
    ArchiveQuery, ArchivedChanges, ArchivedInterval, BackupPairs, IntervalQuery, KeyFilter, LocalData, Point,
    snapshot,
};
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::global_options::GlobalOptions;
use pontoon_cli::terminal::output;
use pontoon_cli::terminal::time::{Time, format_time};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_store::mvcc;

use super::archive;

pub struct Files;

#[tonic::async_trait(?Send)]
impl LocalData for Files {
    async fn snapshot(&self, global: &GlobalOptions, command: snapshot::Command) -> Result<(), CommandError> {
        super::snapshot::run(global, command).await
    }

    fn backup_pairs(&self, file: &Path, keys: KeyFilter<'_>) -> Result<BackupPairs, CommandError> {
        let pairs = Backup::open(file, false).and_then(|backup| live_pairs(&backup, keys));
        pairs.map_err(super::snapshot::read_error(file))
    }

    async fn archived_changes(&self, query: &ArchiveQuery<'_>) -> Result<ArchivedChanges, CommandError> {
        let source = archive::open(query.location, query.options, READ_PATIENCE)?;
        let location = archive::load(&source, query.location).await?;
        let head = location
            .select(archive::selector(query.options), "--cluster")
            .map_err(archive::failure)?;
        let query = Query {
            range: mvcc::KeyRange::new(&query.range.key, &query.range.range_end),
            limit: query.limit,
            min_time_ms: query.min_time_ms,
            is_selected: query.is_selected,
        };
        let scratch = std::env::temp_dir();
        let changes = archive::read(&source, &location, &scratch, |reader| {
            reader.history(head, &query)
        })?;
        let complete = format_time(head.complete_ms());
        output::error_line(format!(
            "the archive of cluster {} is complete up to {complete}",
            head.id
        ));
        let mut gaps = Vec::new();
        for ancestor in location.lineage(head) {
            for (first, last) in location.gaps(&Coverage::of(ancestor.timeline)) {
                output::error_line(format!(
                    "warning: the archive has a gap; changes in revisions {first} to {last} may be missing"
                ));
                gaps.push((first, last));
            }
        }
        gaps.push((Coverage::of(head).newest_revision() + 1, i64::MAX));
        Ok(ArchivedChanges { changes, gaps })
    }

    async fn archived_pairs(
        &self,
        query: &IntervalQuery<'_>,
        keys: KeyFilter<'_>,
    ) -> Result<BackupPairs, CommandError> {
        let source = archive::open(query.location, query.options, READ_PATIENCE)?;
        let location = archive::load(&source, query.location).await?;
        archive::read(&source, &location, &std::env::temp_dir(), |reader| {
            let extracted = reader.extract(&start_of(query))?;
            let keys = |key: &[u8]| query.range.contains(key) && keys(key);
            Ok(BackupPairs {
                revision: extracted.revision,
                ..live_pairs(&Backup::from_file(extracted.database, true)?, &keys)?
            })
        })
    }

    async fn archived_interval(&self, query: &IntervalQuery<'_>) -> Result<ArchivedInterval, CommandError> {
        let source = archive::open(query.location, query.options, READ_PATIENCE)?;
        let location = archive::load(&source, query.location).await?;
        let request = start_of(query);
        archive::read(&source, &location, &std::env::temp_dir(), |reader| {
            let head = location.select(request.cluster, request.cluster_flag)?;
            let extracted = reader.extract(&request)?;
            ensure!(
                extracted.timeline == head.id && head.id.cluster.0 == query.cluster_id,
                "that point is in timeline {}, which a gap, a rollback or a restore separates from the cluster's \
                 current history; to restore its values for all authors, use `pontoon archive extract` and \
                 `pontoon revert --from`",
                extracted.timeline
            );
            let range = mvcc::KeyRange::new(&query.range.key, &query.range.range_end);
            let (last_revision, changes) = reader.changes_after(head, range, extracted.revision)?;
            let start = live_pairs(&Backup::from_file(extracted.database, true)?, &|key| {
                query.range.contains(key)
            })?;
            Ok(ArchivedInterval {
                start: BackupPairs {
                    revision: extracted.revision,
                    ..start
                },
                changes,
                last_revision,
            })
        })
    }
}

fn start_of(query: &IntervalQuery<'_>) -> Request<'static> {
    Request {
        target: match query.start {
            Point::Revision(revision) => Target::Revision(revision),
            Point::Time(time) => Target::Time(time.millis),
        },
        cluster: archive::selector(query.options).or(Some(Selector::new(query.cluster_id, None))),
        cluster_flag: "--cluster",
        restore_at: None,
        now_ms: Time::now().millis,
    }
}

/// A backup is in revision order, so the selected pairs are sorted in memory.
fn live_pairs(backup: &Backup, keys: KeyFilter<'_>) -> Result<BackupPairs, OpenError> {
    let mut revision = backup.compacted()?.max(1);
    let mut pairs = BTreeMap::new();
    for version in backup.versions()? {
        let version = version?;
        revision = revision.max(version.revision.main);
        if !keys(&version.kv.key) {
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
        cluster_id: backup.source(revision)?.map(|source| source.cluster_id),
        pairs: Box::new(pairs.into_values().map(Ok)),
    })
}
