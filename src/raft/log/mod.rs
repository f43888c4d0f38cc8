//! The Raft log: openraft's log storage over the write-ahead log of `storage/wal`.
//!
//! | file | |
//! |---|---|
//! | [`log_store`] | reads, appends, truncates and purges |
//! | [`backlog`] | the writes that are not durable yet |
//! | [`deferred`] | placeholders for the entries that wait to be applied |
//! | [`purge`] | how much of the log is kept after a snapshot |
//! | [`stalled`] | when a member with a full disk skips the log |

pub mod backlog;
pub mod damaged;
pub mod deferred;
pub mod log_store;
pub mod purge;
pub mod stalled;
