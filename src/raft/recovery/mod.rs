//! Brings a member or a cluster back: after a restart, after damage, and from an earlier copy of its data.
//!
//! A copy of a member that is still running is detected by the `duplicates` module of the [replica](super::replica).
//!
//! | module | |
//! |---|---|
//! | [`open`] | recovers the log and the applied state from disk |
//! | [`repair`] | finds and repairs damaged or diverged data |
//! | [`rollback`] | detects a member that was started from an older copy of its data |
//! | [`other_clusters`] | clusters that overlap with this one |
//! | [`force_new_cluster`] | recovers from quorum loss with a single survivor |
//! | [`bootstrap_from_backup`] | bootstraps a cluster from a backup |
//! | [`first_revision`] | the revision at which a restored or recovered cluster starts |
//! | [`recovered_state`] | moves a survivor's state to that revision |

pub mod bootstrap_from_backup;
pub mod first_revision;
pub mod force_new_cluster;
pub mod open;
pub mod other_clusters;
pub mod recovered_state;
pub mod repair;
pub mod rollback;
