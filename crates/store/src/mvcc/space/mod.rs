//! Measures and reclaims the disk space and the memory of the store. Nothing here changes the result of a read.
//!
//! | module | |
//! |---|---|
//! | [`gc`] | frees the space of compacted versions |
//! | [`gc_survey`] | whether a garbage collection is worth its cost |
//! | [`defrag`] | returns free space to the file system |
//! | [`footprint`] | an estimate of the memory that grows with the data |
//! | [`disk_needs`] | the disk space that a snapshot and a delete of all keys take |

pub(super) mod defrag;
pub(super) mod disk_needs;
pub(super) mod footprint;
pub(super) mod gc;
pub(super) mod gc_survey;
