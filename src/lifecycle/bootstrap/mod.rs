//! Joins an existing cluster, or bootstraps a new one with other members. A data directory that already
//! belongs to a cluster skips this step, so a member is always started with the same command.
//!
//! **Joining an existing cluster** ([`join`]; `--initial-cluster-state existing` or `--join`). Before Raft is
//! opened, the process requests admission from the members at the configured addresses. It receives its
//! member id and the cluster id, and persists both before doing anything else. It is admitted as the member
//! that `member add` registered at its URL, as the replacement for a member of the same name whose disk was
//! lost, or, with `--join`, as a new member (see `server::members`). If it has data to restore, it keeps those
//! members from starting empty ([`hold_back`]).
//!
//! **Any other member** ([`steps`]) opens Raft, queries every address in `--initial-cluster` ([`survey`]),
//! and acts on the result of [`decision`](super::decision), until it is in a cluster.
//!
//! * **A cluster has a quorum:** this member's disk was wiped or replaced. It requests that the leader
//!   replace the old id for its name with its new id. It never votes under the old id, because it has lost
//!   that id's votes.
//! * **No member has a cluster:** one of them, the *bootstrapping member*, creates the cluster with all of
//!   them as voters ([`new_cluster`]). If it has a backup or an archive ([`from_archive`]), the cluster
//!   starts with that state (`raft::bootstrap_from_backup`).
//!
//! Even if none of them has a cluster, one may still exist. Members that joined later appear in no flag, and
//! may still be running after the disks of the initial members were lost. However, such members keep
//! contacting the initial ones: a leader within a heartbeat interval, and a member without a leader within an
//! election timeout. The bootstrapping member therefore *listens* before it starts (`--founding-wait`), and a
//! member that was contacted by another cluster reports this. This check misses the other members if a
//! partition lasts for the whole wait, or if they are down, so
//! [`conflicts`](super::conflicts) continues it.
//!
//! ```text
//! discover all members → listen → adopt the new cluster id → make the others adopt it → initialize Raft
//! ```
//!
//! The other members *adopt the cluster id* before the cluster has any data. A bootstrapping member that was
//! paused after discovery then finds that they have adopted another bootstrapping member's id, so two
//! clusters can never share a member. If two bootstrapping members each claim some of the members, neither
//! cluster starts, no data is lost, and all members log how to recover. A bootstrapping member that is
//! stopped midway has stored its cluster id, and resumes after a restart.
//!
//! The members' URLs may come from DNS ([`dns_discovery`]), in which case each member reports its own name.
//!
//! With `--statefulset`, they are those of the pods (`lifecycle::kubernetes`).
//!
//! Members that took over etcd's data ignore these settings, and bootstrap a cluster from etcd's member list
//! ([`takeover`]).
//!
//! A member serves clients only once it is a voter, a permanent learner or a read replica.
//! Until then, [`status`] reports what it is waiting for.

pub mod address;
mod config;
pub mod dns_discovery;
mod from_archive;
mod hold_back;
mod join;
mod new_cluster;
mod status;
mod steps;
pub mod survey;
mod takeover;
#[cfg(test)]
mod tests;

pub use self::config::BootstrapConfig;
pub use self::hold_back::refuse_to_join;
pub use self::join::join_existing;
pub use self::status::StartupReporter;
pub use self::steps::{Outcome, QuietPeriod, join_or_bootstrap, own_data};
pub use self::takeover::TakeoverService;
