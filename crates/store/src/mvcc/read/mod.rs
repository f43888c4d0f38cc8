//! Reads of the store. Each works on a view at one revision, so it never blocks the writer for long.
//!
//! | module | |
//! |---|---|
//! | [`view`] | reads at a revision |
//! | [`version_reader`] | loads values: from memory, or else from the engine |
//! | [`read_budget`] | limits on the work of one read |
//! | [`history`] | the versions of a range, with their stamps; the revision at a time |
//! | [`usage`] | the sizes under a prefix |
//! | [`hash`] | the checksum of all versions |
//! | [`changes`] | events for watches |
//! | [`event_pieces`] | the encoded pieces of a large revision |

pub(super) mod changes;
pub(super) mod event_pieces;
pub(super) mod hash;
pub(super) mod history;
pub(super) mod read_budget;
pub(super) mod usage;
pub(super) mod version_reader;
pub(super) mod view;
