//! Finds the revision to restore, and reads the namespace from the cluster, an archive or a backup.

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::input::ClusterSelector;
use pontoon_proto::pb::pontoon::client::{Change, RevisionAtRequest};

use super::Args;
use super::plan::{Namespace, State};
use crate::commands::history::namespace_deletions::{Deletion, Versions};
use crate::commands::history::pairs::Pairs;
use crate::commands::history::revert::backup_source;
use crate::commands::history::revert::cautions::unreadable_error;
use crate::commands::history::revert::history::{key_of, keys_request, revision_of};
use crate::commands::history::revert::plan::Current;
use crate::commands::history::search::for_each_change;
use crate::commands::history::{count_keys, key_span, service_error};
use crate::commands::{ArchiveOptions, ArchiveQuery, IntervalQuery, KeyRange, LocalData, Point};
use crate::terminal::args::prefix_range;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::terminal::output;
use crate::terminal::time::format_time;

/// Objects that were deleted this shortly before their namespace were probably part of the same accident.
const SAME_ACCIDENT_MS: i64 = 60_000;

pub struct Source<'a> {
    client: &'a Client,
    local_data: &'a dyn LocalData,
    args: &'a Args,
    namespace: &'a Namespace,
    /// All keys of the API server.
    range: KeyRange,
    /// The key of the Namespace object.
    own_range: KeyRange,
    cluster_id: u64,
    /// Selects this cluster, unless the user has chosen another.
    archive_options: ArchiveOptions,
}

/// The state to restore.
pub struct Target {
    pub state: State,
    /// Reasons to prefer another revision.
    pub warnings: Vec<String>,
}

impl<'a> Source<'a> {
    pub async fn new(
        client: &'a Client,
        local_data: &'a dyn LocalData,
        args: &'a Args,
        namespace: &'a Namespace,
    ) -> Result<Source<'a>, CommandError> {
        let own_key = Bytes::from(namespace.key.clone());
        let own_range = key_span(&own_key, &own_key);
        let current = Current {
            revision: 0,
            cluster_id: args.cluster_id,
        };
        let pairs = current.pairs(client, &own_range).await?;
        let cluster_id = pairs.cluster_id().unwrap_or_default();
        let mut archive_options = args.archive_options.clone();
        archive_options.cluster.get_or_insert(ClusterSelector {
            id: cluster_id,
            timeline: None,
        });
        let (key, range_end) = prefix_range(namespace.prefix.clone().into());
        Ok(Source {
            client,
            local_data,
            args,
            namespace,
            range: KeyRange { key, range_end },
            own_range,
            cluster_id,
            archive_options,
        })
    }

    pub async fn current(&self) -> Result<State, CommandError> {
        self.read(Pairs::at(self.client, &self.range, 0).await?).await
    }

    pub async fn target(&self) -> Result<Target, CommandError> {
        let namespace = self.namespace;
        let is_relevant = |key: &[u8]| namespace.is_relevant(key);
        let mut warnings = Vec::new();
        if let Some(file) = &self.args.from {
            let pairs = self.local_data.backup_pairs(file, &is_relevant)?;
            if let Some(mismatch) = backup_source::mismatch(pairs.cluster_id, self.cluster_id) {
                if self.args.yes && self.args.cluster_id.is_none() {
                    return Err(backup_source::unconfirmed(&mismatch, self.cluster_id));
                }
                warnings.push(mismatch);
            }
            let state = self.read(Pairs::of_backup(pairs)).await?;
            return Ok(Target { state, warnings });
        }
        let versions = Versions::read(self.client, &self.own_range).await;
        let mut versions = versions.map_err(service_error)?;
        let compacted = versions.compacted;
        // The archive may not have the newest revisions yet.
        let is_retained = self
            .revision_in(&versions)
            .is_some_and(|revision| revision >= compacted);
        let archive = self.args.archive.as_deref().filter(|_| !is_retained);
        let mut gaps = Vec::new();
        if let Some(location) = archive {
            let query = self.query(location, &self.own_range, &|_| true);
            let archived = self.local_data.archived_changes(&query).await?;
            archived
                .changes
                .into_iter()
                .for_each(|change| versions.add(change));
            gaps = archived.gaps;
        } else if !is_retained && compacted > 1 && versions.unreadable.is_none() {
            return Err(CommandError::other(format!(
                "the history up to revision {compacted} is compacted, so the cluster cannot restore namespace {}; add \
                 --archive LOCATION, or --from with a backup",
                self.args.name
            )));
        }
        let revision = self.check_revision(&versions, &gaps)?;
        let state = match archive {
            None => {
                self.read(Pairs::at(self.client, &self.range, revision).await?)
                    .await?
            }
            Some(location) => {
                let query = IntervalQuery {
                    location,
                    options: &self.archive_options,
                    range: &self.range,
                    start: Point::Revision(revision),
                    cluster_id: self.cluster_id,
                };
                let pairs = self.local_data.archived_pairs(&query, &is_relevant).await?;
                self.read(Pairs::of_backup(pairs)).await?
            }
        };
        let deletions = versions.deletions();
        if let Some(deletion) = deletions
            .iter()
            .find(|it| it.began == revision + 1 && it.time_ms != 0)
        {
            let time = format_time(deletion.time_ms);
            output::error_line(format!(
                "The deletion began at {time}, in revision {}.",
                deletion.began
            ));
            warnings.extend(self.warn_of_earlier_deletes(deletion, archive).await?);
        }
        // Without the archive, the first revision of a compacted deletion is not known.
        if let ([.., earlier, _], None) = (&deletions[..], self.args.rev)
            && (archive.is_some() || earlier.began > compacted)
        {
            warnings.push(format!(
                "this namespace was deleted more than once; for the deletion before the latest, add --rev {}",
                earlier.began - 1
            ));
        }
        Ok(Target { state, warnings })
    }

    fn revision_in(&self, versions: &Versions) -> Option<i64> {
        let before_deletion = || versions.deletions().last().map(|last| last.began - 1);
        self.args.rev.or_else(before_deletion)
    }

    /// Returns the revision to restore, unless a later deletion could be missing from `versions`.
    fn check_revision(&self, versions: &Versions, gaps: &[(i64, i64)]) -> Result<i64, CommandError> {
        let name = &self.args.name;
        let revision = self.revision_in(versions);
        let is_missing = |(first, last): &&(i64, i64)| *first <= versions.compacted && Some(*last) > revision;
        let gap = gaps.iter().find(is_missing).filter(|_| self.args.rev.is_none());
        let message = match (revision, gap, versions.unreadable) {
            (Some(revision), None, _) => return Ok(revision),
            (None, _, Some(reason)) => return Err(unreadable_error(&self.own_range.key, reason)),
            (None, None, _) => format!(
                "no deletion of namespace {name} was found at the key {}",
                self.namespace.key
            ),
            (None, Some((first, _)), _) => format!(
                "no deletion of namespace {name} was found, but the archive lacks changes after revision {0}, and the \
                 cluster has compacted them; to restore the state before that gap, add --rev {0}",
                first - 1
            ),
            (Some(revision), Some((first, _)), _) => format!(
                "the archive lacks changes after revision {0}, and the cluster has compacted them, so the latest \
                 deletion of namespace {name} may be missing; add --rev {revision} for the last one that is known, or \
                 --rev {0} for the state before that gap; if the archiver is only behind, wait for it",
                first - 1
            ),
        };
        Err(CommandError::other(message))
    }

    /// `kubectl delete -f` deletes the objects of a file before the namespace, if that comes last.
    async fn warn_of_earlier_deletes(
        &self,
        deletion: &Deletion,
        archive: Option<&str>,
    ) -> Result<Option<String>, CommandError> {
        let (namespace, time_ms) = (self.namespace, deletion.time_ms - SAME_ACCIDENT_MS);
        let is_selected = |change: &Change| {
            change.deleted && revision_of(change) < deletion.began && namespace.has_lasting(key_of(change))
        };
        let mut deletes = Vec::new();
        if let Some(location) = archive {
            let query = ArchiveQuery {
                min_time_ms: Some(time_ms),
                ..self.query(location, &self.range, &is_selected)
            };
            deletes = self.local_data.archived_changes(&query).await?.changes;
        } else {
            let start = self
                .client
                .revision_at(RevisionAtRequest {
                    time_ms,
                    min_age_ms: 0,
                })
                .await?
                .revision;
            let request = keys_request(&self.range, start + 1..deletion.began);
            let add = |change| deletes.extend(Some(change).filter(is_selected));
            for_each_change(self.client, request, add).await?;
        }
        Ok(deletes.last().map(|first| {
            format!(
                "this plan lacks {} that the namespace lost in the minute before its deletion, such as {}; to restore \
                 those too, use --rev {}",
                count_keys(deletes.len()),
                quote(key_of(first)),
                revision_of(first) - 1
            )
        }))
    }

    fn query<'q>(
        &'q self,
        location: &'q str,
        range: &'q KeyRange,
        is_selected: &'q (dyn Fn(&Change) -> bool + Sync),
    ) -> ArchiveQuery<'q> {
        ArchiveQuery {
            location,
            options: &self.archive_options,
            range,
            limit: usize::MAX,
            min_time_ms: None,
            is_selected,
        }
    }

    async fn read(&self, mut pairs: Pairs<'_>) -> Result<State, CommandError> {
        let mut state = State::new(pairs.revision());
        while let Some(pair) = pairs.next().await? {
            let added = state.add(self.namespace, &pair);
            added.map_err(|reason| unreadable_error(&pair.key, reason))?;
        }
        Ok(state)
    }
}
