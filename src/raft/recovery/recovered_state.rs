//! Moves the state of a stopped survivor to the [first revision](super::first_revision) of its new cluster.
//!
//! No command can skip revisions, and a new one would need a feature level. So the whole log is applied in a
//! temporary engine, and the result is written as a snapshot with the new revision:
//!
//! ```text
//! before   snapshot at 40   entries 41 to 60   61: this member alone
//! after    snapshot at 62, compacted at the new revision, and an empty log
//! ```
//!
//! The snapshot is one entry past the log, like one that a leader has sent. Once it has its name, every start
//! discards the log and the applied state as outdated, and new members receive it instead of the entries. A
//! crash before that changes nothing.

use std::io;

use openraft::EntryPayload;
use pontoon_proto::pb::pontoon::client::Parent;
use pontoon_proto::pb::pontoon::command::Command;
use pontoon_store::state::repair::UnopenedStore;
use pontoon_store::state::{EntryPosition, Options, Persister, SnapshotSource, State, WriteBudget};
use pontoon_store::storage::EngineDirs;
use pontoon_store::storage::wal::Wal;
use prost::Message;

use super::first_revision::RevisionFloor;
use super::force_new_cluster::MemberStorage;
use super::open::OpenError;
use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::apply::defragmenter::numbered_engines;
use crate::raft::entry::new_log_id;
use crate::raft::log::log_store::LogStore;
use crate::raft::membership::member_specs;
use crate::raft::snapshot::{Need, SnapshotStore};
use crate::raft::{Entry, SnapshotMeta, StoredMembership};

/// The number of earlier clusters that the state names besides its parent.
const MAX_ANCESTORS: usize = 16;

/// The state after the last entry of the log.
pub struct RecoveredState {
    state: State,
    applied_meta: AppliedMeta,
    wal: Wal,
    snapshots: SnapshotStore,
}

impl RecoveredState {
    /// Applies the log of a member that is its cluster's only voter, so that every entry counts as committed.
    /// `scratch` must be empty.
    pub fn replay(storage: &MemberStorage, scratch: &EngineDirs) -> Result<RecoveredState, OpenError> {
        let wal = Wal::open(storage.fs.clone(), &storage.wal_dir, storage.wal_options())?;
        let snapshots = SnapshotStore::open(storage.fs.clone(), &storage.snapshot_dir)?;
        let (state, applied_meta) = load_snapshot(&snapshots, &wal, scratch)?;
        let mut recovered = RecoveredState {
            state,
            applied_meta,
            wal,
            snapshots,
        };
        recovered.apply_log(&recovered.state.persister())?;
        Ok(recovered)
    }

    fn apply_log(&mut self, persister: &Persister) -> io::Result<()> {
        let log = LogStore::new(self.wal.clone());
        loop {
            let entries = log.entries(self.next_index(), u64::MAX)?;
            if entries.is_empty() {
                return Ok(());
            }
            entries.into_iter().try_for_each(|entry| self.apply(entry))?;
            self.state.publish(self.applied_meta.encode());
            // This bounds the memory use.
            persister.save().map_err(io::Error::other)?;
        }
    }

    fn next_index(&self) -> u64 {
        self.applied_meta.applied.map_or(0, |applied| applied.index + 1)
    }

    fn apply(&mut self, entry: Entry) -> io::Result<()> {
        let (term, index) = (entry.log_id.leader_id.term, entry.log_id.index);
        if index != self.next_index() {
            return Err(io::Error::other(format!(
                "entry {} is missing",
                self.next_index()
            )));
        }
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => {
                let command = Command::decode(command.0).map_err(io::Error::other)?;
                self.state
                    .try_apply(
                        EntryPosition { term, index },
                        &command,
                        false,
                        WriteBudget::unlimited(),
                    )
                    .map_err(|error| io::Error::other(format!("cannot apply entry {index}: {error}")))?;
            }
            EntryPayload::Membership(membership) => {
                self.state.set_membership(&member_specs(&membership));
                self.applied_meta =
                    AppliedMeta::new(None, StoredMembership::new(Some(entry.log_id), membership));
            }
        }
        self.applied_meta.applied = Some(entry.log_id);
        Ok(())
    }

    /// The state with its history.
    pub fn source(&self) -> SnapshotSource {
        self.state.snapshot()
    }

    /// The time of the newest revision, if it is known.
    pub fn data_ms(&self) -> Option<i64> {
        let reader = self.state.reader();
        reader.view().time_of(reader.revision()).ok()?
    }

    /// Replaces the member's snapshot and log, and returns the new revision. The history is discarded.
    pub fn skip_revisions(mut self, old_cluster_id: Option<u64>, now_ms: i64) -> Result<i64, OpenError> {
        let revision = self.state.reader().revision();
        let first_revision = RevisionFloor::new(revision, self.data_ms()).first_revision(now_ms)?;
        if let Some(cluster_id) = old_cluster_id {
            let parent = next_parent(self.state.reader().parent(), cluster_id, revision);
            self.state.set_parent(&Parent {
                first_revision,
                ..parent
            });
        }
        let last = self.applied_meta.applied;
        let last = last.ok_or_else(|| OpenError::State("the log is empty".to_string()))?;
        let at = new_log_id(last.leader_id.term, last.leader_id.node_id, last.index + 1);
        self.applied_meta.applied = Some(at);
        self.state.publish(self.applied_meta.encode());
        let meta = SnapshotMeta {
            last_log_id: Some(at),
            last_membership: self.applied_meta.membership,
        };
        let source = self.state.snapshot().skipped_to(first_revision);
        // The snapshot must be durable before the log is purged up to it.
        self.snapshots.build(meta, source, Need::Required)?;
        LogStore::new(self.wal.clone()).reconcile_with_snapshot(&at)?;
        self.wal.close()?;
        Ok(first_revision)
    }
}

/// The record for a cluster that continues `cluster_id` after `revision`. `old` is the record that the state
/// has.
fn next_parent(old: Option<Parent>, cluster_id: u64, revision: i64) -> Parent {
    match old {
        // An interrupted recovery has written it.
        Some(old) if old.cluster_id == cluster_id => old,
        old => {
            let ancestors = old
                .into_iter()
                .flat_map(|old| [old.cluster_id].into_iter().chain(old.ancestor_ids));
            Parent {
                cluster_id,
                revision,
                ancestor_ids: ancestors.take(MAX_ANCESTORS).collect(),
                ..Parent::default()
            }
        }
    }
}

/// Loads the state at which the replay starts. As in a repair, a complete log replaces a damaged snapshot,
/// and otherwise its damaged versions become placeholders. Those without a key are omitted: a recovery with such
/// damage begins only with `--skip-damaged`.
fn load_snapshot(
    snapshots: &SnapshotStore,
    wal: &Wal,
    scratch: &EngineDirs,
) -> io::Result<(State, AppliedMeta)> {
    let engine = numbered_engines(scratch.clone())()?;
    let options = Options::default();
    let loaded = match snapshots.current().map(|current| current.snapshot) {
        Some(file) if snapshots.verify_values().is_ok() => {
            State::restore_linked(engine, options, file.value_files(), file.placed_records()?)
                .map(|(state, meta)| (state, Some(meta)))
        }
        Some(file) if wal.prefix_at(0).is_none() => {
            UnopenedStore::from_snapshot(engine, file.value_files(), file.stored_records()?)
                .and_then(UnopenedStore::finish_skipping)
                .and_then(|engine| State::open(engine, options))
        }
        _ => State::open(engine, options),
    };
    let (state, meta) = loaded.map_err(io::Error::other)?;
    let meta = meta.as_ref().map(AppliedMeta::decode).transpose()?;
    Ok((state, meta.unwrap_or_default()))
}
