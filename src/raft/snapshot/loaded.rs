//! The state of a snapshot that is not installed yet.

use bytes::Bytes;
use tokio::runtime::Handle;

use crate::known_faults::{KnownFault, is_back};
use crate::state::State;
use crate::threads;

/// Owns the state's engine until it is installed. An install can end at any point: the leader's request is cancelled, a write
/// fails, or Raft has no use for the snapshot. In each case this is dropped, which removes the engine from the disk.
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
        self.state.as_ref().expect("only `install` takes it")
    }

    pub fn raft_meta(&self) -> &Bytes {
        &self.raft_meta
    }

    /// The state, whose engine now stays.
    pub fn install(mut self) -> State {
        self.state.take().expect("only `install` takes it")
    }
}

impl Drop for LoadedState {
    fn drop(&mut self) {
        let Some(state) = self.state.take() else { return };
        if !is_back(KnownFault::UnusedStateLeaks) {
            state.discard();
        }
        // Dropping it takes as long as it is large, and this may be the consensus thread.
        if Handle::try_current().is_ok() {
            threads::spawn_blocking(move || drop(state));
        }
    }
}
