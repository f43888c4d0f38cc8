//! Keeps the log, the snapshot and the state within the disk and the memory of the members.
//!
//! | module | |
//! |---|---|
//! | [`capacity`] | the memory of the voters, which limits the effect of an entry |
//! | [`disk_space`] | decides what may use the free disk space |
//! | [`housekeeping`] | takes snapshots and purges the log |

pub mod capacity;
pub mod disk_space;
pub mod housekeeping;
