//! Writes a snapshot of a stopped member's applied state.

use std::io;

use pontoon_store::state;
use pontoon_store::storage::EngineDirs;

use crate::raft::recovery::open::{UnusableState, open_engine, snapshot_state};
use crate::raft::snapshot::SnapshotStore;

/// Makes the applied state the current snapshot, if it is intact, covers `min_index` and is newer than the
/// current one. Opening the state verifies every value. The caller must know that the state can be trusted.
pub(in crate::raft) fn snapshot_own_state(
    engines: &EngineDirs,
    store: &state::Options,
    snapshots: &SnapshotStore,
    min_index: Option<u64>,
) -> io::Result<()> {
    let mut numbers = engines.numbers()?.into_iter().rev();
    let opened = numbers.find_map(|number| {
        let dir = engines.path(number);
        let unusable =
            |why: &UnusableState| tracing::warn!(dir = %dir.display(), %why, "cannot use the applied state");
        open_engine(engines, store, number).inspect_err(unusable).ok()
    });
    let Some((state, applied_meta)) = opened else {
        return Ok(());
    };
    if applied_meta
        .applied
        .is_some_and(|applied| Some(applied.index) >= min_index)
    {
        snapshot_state(&state, applied_meta, snapshots)?;
    }
    Ok(())
}
