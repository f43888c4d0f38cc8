//! How a member without a cluster joins one, or creates one with others. A data directory that belongs to a cluster
//! skips all this, so a member is always started by the same command.
//!
//! **Joining an existing cluster** ([`join`]; `--initial-cluster-state existing` or `--join`). Before Raft is opened,
//! the process asks the members at the addresses that it was given to admit it. It gets its member id and the
//! cluster's id, which go to disk before anything else happens. It is admitted as the member that `member add`
//! announced at its URL, as the member of its name whose disk was lost, or, with `--join`, as a new one (see
//! `server::members`).
//!
//! **Creating a cluster** ([`steps`]). Members with empty directories discover each other by asking every address in
//! `--initial-cluster` which member answers there.
//!
//! * **Some of them belong to a cluster:** this member's disk was wiped or replaced. It asks the leader to let its
//!   new id replace the old one of its name. It never votes under the old id, whose votes it has forgotten.
//! * **None of them does:** the first by name, the *founder*, creates the cluster with all of them as voters. It must
//!   have reached *every* member, all without a cluster and with the same `--initial-cluster` and token. With one
//!   missing it could not exclude a cluster with data. If some members were restored from a backup, the founder is
//!   the first of those, and the cluster starts with that state (`raft::bootstrap_from_backup`). One restored member
//!   is enough, and all restored members must have the same state.
//!
//! None of them having a cluster does not prove that there is none. Members that joined later are in no flag, and may
//! still run where the disks of the first ones were lost. But they look for those: a leader calls within a heartbeat,
//! and a member without a leader calls within an election timeout. So the founder *listens* before it begins
//! (`--founding-wait`), and a member that was called by a foreign cluster says so when it is discovered. A partition
//! that lasts all that time hides the other members, and so does a majority that is down.
//!
//! ```text
//! founder   discovers all, listens   adopts the new cluster id   has each other member adopt it   initializes Raft
//! ```
//!
//! The other members *adopt the cluster id* before the cluster has any data. A founder that was paused after
//! discovery then finds that they have adopted another founder's id. So two clusters can't share a member. If two
//! founders got some members each, neither begins, no data is lost, and all of them log what to do. A founder that is
//! stopped midway knows its own cluster's id and goes on after a restart.
//!
//! The members' URLs may come from DNS ([`dns_discovery`]). Their names are then what they answer when asked.
//!
//! Members that took over etcd's data ignore these settings, and bootstrap a cluster of etcd's members ([`takeover`]).
//!
//! A member serves clients only once it has its vote, or is a learner that stays one.
//!
//! [`discover`] asks the members at the given addresses, [`new_cluster`] holds the conditions for creating a cluster,
//! and [`status`] tells what a member waits for.

mod config;
mod discover;
pub mod dns_discovery;
mod join;
mod new_cluster;
mod status;
mod steps;
mod takeover;
#[cfg(test)]
mod tests;

pub use self::config::BootstrapConfig;
pub use self::join::join_existing;
pub use self::status::StartupStatus;
pub use self::steps::join_or_bootstrap;
pub use self::takeover::TakeoverService;
