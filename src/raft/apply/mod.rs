//! Turns committed entries into the applied state.
//!
//! openraft delivers committed entries in batches. The state machine applies a batch in memory, publishes its
//! revision to readers, and only then responds to the proposers. The storage engine is written
//! asynchronously:
//!
//! ```text
//!   committed entries ──► state_machine ──► applier ──► readers, proposers, leases, change_feed ──► watchers
//!                                              └─ later ─► persist_thread ──► engine
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`state_machine`] | the state machine that openraft drives |
//! | `entry_loader` | reads committed entries from the log, a few at a time |
//! | `applier` | applies entries to [`state`](pontoon_store::state), on a dedicated thread |
//! | [`applied_meta`] | the last applied entry and membership, stored with the state |
//! | [`snapshot_loader`] | loads a received snapshot alongside the state in use |
//! | [`change_feed`] | the changes of each batch, for the watch hub |
//! | [`persist_thread`] | commits to the engine, collects garbage, defragments |
//! | `collector` | the steps of garbage collection, within the free disk space |
//! | [`defragmenter`] | copies the state into a fresh engine |
//! | [`background_throttle`] | slows garbage collection on a busy member |
//! | [`apply_latency`] | counts and logs slow batches |

pub mod applied_meta;
mod applier;
pub mod apply_latency;
pub mod background_throttle;
pub mod change_feed;
mod collector;
pub mod defragmenter;
pub mod digests;
mod entry_loader;
pub mod persist_thread;
pub mod snapshot_loader;
pub mod state_machine;
