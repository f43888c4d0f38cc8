//! Loads a snapshot into a new engine alongside the one in use.
//!
//! Loading takes time proportional to the size of the state. openraft neither votes nor responds to
//! heartbeats while it installs a snapshot, so a received snapshot is loaded before it is passed to openraft
//! ([`SnapshotLoader::load_ahead`]). The received snapshot is then replaced by one of the loaded state, which
//! links the same value files.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_store::progress::Progress;
use pontoon_store::state::{Options, Reader, State};
use pontoon_store::storage::ValuePointer;
use pontoon_store::threads;

use super::defragmenter::Defragmenter;
use crate::raft::Snapshot;
use crate::raft::snapshot::{LoadedState, SnapshotFile, SnapshotStore};

#[derive(Clone)]
pub struct SnapshotLoader {
    defragmenter: Defragmenter,
    options: Options,
}

impl SnapshotLoader {
    pub fn new(defragmenter: Defragmenter, options: Options) -> Self {
        SnapshotLoader {
            defragmenter,
            options,
        }
    }

    /// Loads the state of a snapshot into a new engine. Blocks.
    pub fn load_now(&self, file: &SnapshotFile) -> io::Result<LoadedState> {
        self.load_records(file, file.placed_records()?)
    }

    /// Like `load_now`, with other records in place of those that `file` has inline.
    pub fn load_records(
        &self,
        file: &SnapshotFile,
        records: impl Iterator<Item = io::Result<(Bytes, Option<ValuePointer>)>>,
    ) -> io::Result<LoadedState> {
        let progress = Progress::start("loading a snapshot", file.size());
        let records = records.inspect(move |placed| {
            progress.advance(placed.as_ref().map_or(0, |(record, _)| record.len()));
        });
        let engine = self.defragmenter.fresh_engine()?;
        let restored =
            State::restore_linked(engine.clone(), self.options.clone(), file.value_files(), records);
        let (state, raft_meta) = restored.map_err(|error| {
            // The disk may be full, so remove the incomplete engine.
            engine.discard();
            io::Error::other(error)
        })?;
        Ok(LoadedState::new(state, raft_meta))
    }

    /// Returns the state of a snapshot, and loads it unless it was loaded ahead.
    pub async fn load(&self, file: SnapshotFile) -> io::Result<LoadedState> {
        if let Some(loaded) = file.take_loaded() {
            return Ok(loaded);
        }
        let loader = self.clone();
        let loaded = threads::spawn_blocking(move || loader.load_now(&file));
        loaded.await.map_err(io::Error::other)?
    }

    /// Loads a received snapshot, and returns the one to install instead. `replaced` reads the state in use,
    /// which may have the last copy of a version that the sender has lost.
    pub async fn load_ahead(
        &self,
        received: Snapshot,
        store: Arc<SnapshotStore>,
        replaced: Reader,
    ) -> io::Result<Snapshot> {
        let Snapshot { meta, snapshot } = received;
        let loaded = self.load(snapshot).await?;
        let written = threads::spawn_blocking(move || {
            let filled = loaded
                .state()
                .reader()
                .store()
                .fill_placeholders_from(&replaced.store());
            filled.map_err(io::Error::other)?;
            store.write_loaded(meta, loaded)
        });
        written.await.map_err(io::Error::other)?
    }
}
