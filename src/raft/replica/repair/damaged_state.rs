//! The applied state or the snapshot of a member that cannot start, because some blocks are damaged.

use std::collections::BTreeSet;
use std::io;

use super::own_state::snapshot_state;
use crate::mvcc::Revision;
use crate::mvcc::repair::{UnopenedStore, damaged_in_snapshot};
use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::apply::defragmenter::numbered_engines;
use crate::raft::replica::Options;
use crate::raft::snapshot::{SnapshotFile, SnapshotStore};
use crate::state::State;
use crate::storage::keys;

pub(super) struct DamagedState {
    pub store: UnopenedStore,
}

impl DamagedState {
    /// Opens the applied state, if it can be trusted and covers `min_index`.
    pub fn of_engine(options: &Options, min_index: Option<u64>) -> Option<DamagedState> {
        let open = |number| {
            let engine = options.engines.open(number).ok()?;
            let applied = AppliedMeta::decode(&engine.get(keys::RAFT_META).ok()??)
                .ok()?
                .applied?;
            (Some(applied.index) >= min_index).then(|| UnopenedStore::survey(engine).ok())?
        };
        let numbers = options.engines.numbers().ok().filter(|_| options.trust_state)?;
        numbers
            .into_iter()
            .rev()
            .find_map(open)
            .map(|store| DamagedState { store })
    }

    /// Loads a snapshot into a temporary engine.
    pub fn of_snapshot(options: &Options, file: &SnapshotFile) -> Option<DamagedState> {
        let load = || {
            let engine = numbered_engines(options.engines.clone())()?;
            engine.discard();
            UnopenedStore::from_snapshot(engine, file.value_files(), file.stored_records()?)
        };
        let loaded = load().inspect_err(|error| tracing::warn!(%error, "cannot load the damaged snapshot"));
        loaded.ok().map(|store| DamagedState { store })
    }

    /// Makes the repaired state the current snapshot.
    pub fn finish(self, options: &Options, snapshots: &SnapshotStore) -> io::Result<()> {
        let opened = self
            .store
            .finish()
            .and_then(|engine| State::open(engine, options.store.clone()));
        let (state, applied_meta) = opened.map_err(io::Error::other)?;
        snapshot_state(
            &state,
            AppliedMeta::decode(&applied_meta.unwrap_or_default())?,
            snapshots,
        )
    }
}

/// Whether a state that is rebuilt from `snapshot` and the log would have any of the `lost` versions. `None`
/// stands for a state that cannot be opened at all.
pub(super) fn would_restore_any(snapshot: &SnapshotFile, lost: Option<&BTreeSet<Revision>>) -> bool {
    let damaged = snapshot.stored_records().ok().and_then(damaged_in_snapshot);
    damaged.is_some_and(|damaged| lost.is_none_or(|lost| !lost.is_subset(&damaged)))
}
