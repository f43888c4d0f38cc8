//! The reads of history that a revert needs, from the cluster or from an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_proto::pb::pontoon::client::{Change, ListHistoryRequest};

use crate::commands::history::pairs::Pairs;
use crate::commands::history::search::{for_each_change, list_request};
use crate::commands::history::{is_unimplemented, key_span, service_error};
use crate::commands::{ArchivedInterval, BackupPairs, KeyRange};
use crate::terminal::error::CommandError;

const WITHOUT_HISTORY: &str =
    "to restore the values for all authors, use `pontoon archive extract` and `pontoon revert --from`";

/// What the server at the endpoints records about a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Records {
    /// The server is etcd.
    Nothing,
    Labels,
}

impl Records {
    /// Also returns the compacted revision, if the server reports it. Fails if a Pontoon cluster does not record
    /// labels yet, because an undo could not be distinguished from other writes.
    pub async fn of(client: &Client, range: &KeyRange) -> Result<(Records, i64), CommandError> {
        let request = keys_request(&key_span(&range.key, &range.key), 1..1);
        match client.history(request).await {
            Ok(page) if page.records_labels => Ok((Records::Labels, page.compact_revision)),
            Ok(_) => Err(CommandError::other(
                "the cluster is below feature level 7, so it cannot record this command's writes for an undo: \
                 finish the upgrade of its members, which pontoon doctor shows",
            )),
            Err(error) if is_unimplemented(&error) => Ok((Records::Nothing, 0)),
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(Clone, Copy)]
pub enum History<'a> {
    Cluster(&'a Client),
    Archived(&'a Archived),
}

impl History<'_> {
    /// Visits the retained changes of a range, newest first for each key. Returns the revision after which they
    /// are complete.
    pub async fn for_each(
        self,
        request: ListHistoryRequest,
        mut visit: impl FnMut(&Change),
    ) -> Result<i64, CommandError> {
        let archived = match self {
            History::Cluster(client) => {
                let visit = |change: Change| visit(&change);
                return for_each_change(client, request, visit)
                    .await
                    .map_err(service_error);
            }
            History::Archived(archived) => archived,
        };
        let range = KeyRange {
            key: request.key,
            range_end: request.range_end,
        };
        let keys = archived
            .changes
            .range((Bound::Included(range.key.clone()), Bound::Unbounded));
        let changes = keys
            .take_while(|(key, _)| range.contains(key))
            .flat_map(|(_, changes)| changes);
        let revisions = request.min_revision..request.before_revision;
        changes
            .filter(|change| revisions.contains(&revision_of(change)))
            .for_each(visit);
        Ok(archived.revision)
    }

    /// The pair of a key at a revision. With an archive, that must be after the target.
    pub async fn pair_at(self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, CommandError> {
        match self {
            History::Cluster(client) => {
                Pairs::at(client, &key_span(key, key), revision)
                    .await?
                    .take(key)
                    .await
            }
            History::Archived(archived) => {
                let mut changes = archived.changes.get(key).into_iter().flatten();
                let change = changes.find(|change| revision_of(change) <= revision);
                Ok(change
                    .filter(|change| !change.deleted)
                    .and_then(|change| change.kv.clone()))
            }
        }
    }
}

/// The history of a range from the target on: the archive's part, and then the cluster's.
pub struct Archived {
    /// The target.
    revision: i64,
    pairs: Arc<[KeyValue]>,
    /// Newest first.
    changes: BTreeMap<Bytes, Vec<Change>>,
}

impl Archived {
    /// Adds the cluster's changes up to the revision `now`. The archive is used only where the cluster is compacted,
    /// and the versions that the cluster has retained there must agree with it.
    pub async fn new(
        interval: ArchivedInterval,
        client: &Client,
        range: &KeyRange,
        now: i64,
    ) -> Result<Archived, CommandError> {
        let ArchivedInterval {
            start,
            changes: older,
            last_revision,
        } = interval;
        let request = list_request(range, start.revision + 1..now + 1);
        let mut newer = Vec::new();
        let compacted = for_each_change(client, request, |change| newer.push(change)).await;
        let compacted = compacted.map_err(service_error)?;
        if compacted > last_revision {
            return Err(CommandError::other(format!(
                "the changes after revision {last_revision} are missing from the archive, and the cluster is \
                 compacted up to {compacted}, so this undo could discard any author's writes; if the archiver \
                 is only behind, wait for it"
            )));
        }
        let retained = newer.split_off(newer.partition_point(|change| revision_of(change) > compacted));
        let older = older
            .into_iter()
            .filter(|change| revision_of(change) <= compacted);
        let mut changes = BTreeMap::<Bytes, Vec<Change>>::new();
        for change in newer.into_iter().chain(older) {
            changes.entry(key_of(&change).clone()).or_default().push(change);
        }
        for change in retained {
            let mut copies = changes.get(key_of(&change)).into_iter().flatten();
            if !copies.any(|copy| is_copy(copy, &change)) {
                return Err(CommandError::other(format!(
                    "the archive differs from the cluster at revision {}, so this undo would not be exact: the \
                     cluster was rolled back, or an archiver of 0.4.0 has dropped the labels; {WITHOUT_HISTORY}",
                    revision_of(&change)
                )));
            }
        }
        Ok(Archived {
            revision: start.revision,
            pairs: start.pairs.collect::<Result<_, _>>()?,
            changes,
        })
    }

    /// The state at the target.
    pub fn pairs(&self) -> BackupPairs {
        let pairs = self.pairs.clone();
        BackupPairs {
            revision: self.revision,
            cluster_id: None,
            pairs: Box::new((0..pairs.len()).map(move |at| Ok(pairs[at].clone()))),
        }
    }
}

/// Ignores the author, which the cluster may have hidden.
fn is_copy(one: &Change, other: &Change) -> bool {
    let stamp = |change: &Change| change.stamp.clone().map(|stamp| (stamp.time_ms, stamp.label));
    one.kv == other.kv && stamp(one) == stamp(other)
}

/// Returns those of `keys` that changed within `revisions`.
///
/// A key that was created and deleted again looks unchanged to a read and to a guard. Only the history shows
/// the change. On etcd, which has none, the result is empty.
pub async fn changed_among(
    client: &Client,
    mut keys: BTreeSet<Bytes>,
    revisions: Range<i64>,
) -> Result<BTreeSet<Bytes>, ClientError> {
    let mut changed = BTreeSet::new();
    let Some((first, last)) = keys.first().zip(keys.last()) else {
        return Ok(changed);
    };
    let range = key_span(first, last);
    let collect = |change: Change| changed.extend(keys.take(key_of(&change)));
    match for_each_change(client, keys_request(&range, revisions), collect).await {
        Err(error) if !is_unimplemented(&error) => Err(error),
        _ => Ok(changed),
    }
}

/// A request for changes without their values.
pub fn keys_request(range: &KeyRange, revisions: Range<i64>) -> ListHistoryRequest {
    ListHistoryRequest {
        keys_only: true,
        ..list_request(range, revisions)
    }
}

pub fn key_of(change: &Change) -> &Bytes {
    static NONE: Bytes = Bytes::new();
    change.kv.as_ref().map_or(&NONE, |pair| &pair.key)
}

pub fn revision_of(change: &Change) -> i64 {
    change.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}
