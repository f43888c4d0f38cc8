//! The state of a snapshot that is not installed yet.

use bytes::Bytes;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::State;
use pontoon_store::threads;

/// Owns the state's engine until the state is installed. An install can be abandoned at any point: the
/// member shuts down, a write fails, or Raft no longer needs the snapshot. In each case this
/// value is dropped, which removes the engine from the disk.
pub struct LoadedState {
    /// `None` once it is installed.
    state: Option<State>,
    raft_meta: Bytes,
}

impl LoadedState {
    pub fn new(state: State, raft_meta: Bytes) -> LoadedState {
        LoadedState {
            state: Some(state),
            raft_meta,
        }
    }

    pub fn state(&self) -> &State {
        self.state
            .as_ref()
            .expect("only `install` takes the loaded state")
    }

    pub fn raft_meta(&self) -> &Bytes {
        &self.raft_meta
    }

    /// Returns the state, and keeps its engine on disk.
    pub fn install(mut self) -> State {
        self.state.take().expect("only `install` takes the loaded state")
    }
}

impl Drop for LoadedState {
    fn drop(&mut self) {
        let Some(state) = self.state.take() else { return };
        if !is_injected(InjectedBug::UnusedStateLeaks) {
            state.discard();
        }
        // Dropping the state takes time proportional to its size, and this may be the consensus thread.
        threads::drop_in_background(state);
    }
}
