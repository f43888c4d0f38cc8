//! Moves the store between memory, the engine and snapshots.
//!
//! | module | |
//! |---|---|
//! | [`open`] | rebuilds the index at startup |
//! | [`persist`] | writes the published state in the background |
//! | [`snapshot`] | exports the whole store as a stream of records |
//! | [`restore`] | loads such a stream |
//! | [`frozen`] | contents that a backup can read at any pace |

pub(super) mod frozen;
pub(super) mod open;
pub(super) mod persist;
pub(super) mod restore;
pub(super) mod snapshot;
