//! The applied state or the snapshot of a member that cannot start, because some blocks are damaged.

use std::collections::BTreeSet;
use std::io;

use pontoon_store::state::repair::{UnopenedStore, damaged_in_snapshot};
use pontoon_store::state::{Revision, State};
use pontoon_store::storage::fs::unless_damaged;
use pontoon_store::storage::{self, Engine, keys};

use crate::raft::LogId;
use crate::raft::apply::applied_meta::AppliedMeta;
use crate::raft::apply::defragmenter::numbered_engines;
use crate::raft::recovery::open::{Options, snapshot_state};
use crate::raft::snapshot::{SnapshotFile, SnapshotStore};

pub(super) struct DamagedState {
    pub store: UnopenedStore,
    pub applied: Option<LogId>,
}

impl DamagedState {
    /// Opens the applied state, if it can be trusted and covers `min_index`.
    pub fn of_engine(options: &Options, min_index: Option<u64>) -> Option<DamagedState> {
        let open = |number| {
            let engine = options.engines.open(number).ok()?;
            let applied = last_applied(&*engine).filter(|applied| Some(applied.index) >= min_index)?;
            let store = UnopenedStore::survey(engine).ok()?;
            Some(DamagedState {
                store,
                applied: Some(applied),
            })
        };
        let numbers = options.engines.numbers().ok().filter(|_| options.trust_state)?;
        numbers.into_iter().rev().find_map(open)
    }

    /// Opens one of these engines, even if it does not match its stored digest. It may only provide copies.
    pub fn of_rejected_engine(options: &Options, numbers: &[u64]) -> Option<DamagedState> {
        numbers
            .iter()
            .rev()
            .filter(|_| options.trust_state)
            .find_map(|number| {
                let engine = options.engines.open_unverified(*number).ok()?;
                Some(DamagedState {
                    store: UnopenedStore::survey(engine).ok()?,
                    applied: None,
                })
            })
    }

    /// Loads a snapshot into a temporary engine.
    pub fn of_snapshot(options: &Options, file: &SnapshotFile) -> storage::Result<DamagedState> {
        let engine = numbered_engines(options.engines.clone())()?;
        engine.discard();
        Ok(DamagedState {
            store: UnopenedStore::from_snapshot(engine.clone(), file.value_files(), file.stored_records()?)?,
            applied: last_applied(&*engine),
        })
    }

    /// Repairs as many blocks as possible with the versions of `other`.
    pub fn copy_from(&mut self, other: &DamagedState) -> storage::Result<()> {
        for span in self.store.wanted() {
            let copies = other.store.copies(std::slice::from_ref(&span))?;
            self.store.offer_copies(&span, &copies)?;
        }
        Ok(())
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

fn last_applied(engine: &dyn Engine) -> Option<LogId> {
    AppliedMeta::decode(&engine.get(keys::RAFT_META).ok()??)
        .ok()?
        .applied
}

/// Whether a state that is rebuilt from `snapshot` and the log would have any of the `lost` versions. `None`
/// stands for a state that cannot be opened at all. Fails if the snapshot is unreadable.
pub(in crate::raft) fn would_restore_any(
    snapshot: &SnapshotFile,
    lost: Option<&BTreeSet<Revision>>,
) -> io::Result<bool> {
    let damaged = unless_damaged(snapshot.stored_records().and_then(damaged_in_snapshot))?.flatten();
    Ok(damaged.is_some_and(|damaged| lost.is_none_or(|lost| !lost.is_subset(&damaged))))
}
