//! Bootstrap, membership changes and replication.

mod addresses;
mod backlog;
pub mod catch_up;
mod clone;
mod cluster_key;
mod discovery;
pub mod isolation;
mod learner;
mod membership;
mod read_replica;
mod recovery;
mod second_cluster;
mod stateful_set;
pub mod upgrade;
