//! Joins an existing cluster, or bootstraps a new one with other members. A data directory that already
//! belongs to a cluster skips this step, so a member is always started with the same command.
//!
//! **Joining an existing cluster** ([`join`]; `--initial-cluster-state existing` or `--join`). Before Raft is
//! opened, the process requests admission from the members at the configured addresses. It receives its
//! member id and the cluster id, and persists both before doing anything else. It is admitted as the member
//! that `member add` registered at its URL, as the replacement for a member of the same name whose disk was
//! lost, or, with `--join`, as a new member (see `server::members`).
//!
//! **Bootstrapping a cluster** ([`steps`]). Members with empty directories discover each other by querying
//! every address in `--initial-cluster`.
//!
//! * **Some of them belong to a cluster:** this member's disk was wiped or replaced. It requests that the
//!   leader replace the old id for its name with its new id. It never votes under the old id, because it has
//!   lost that id's votes.
//! * **None of them does:** the first member by name, the *bootstrapping member*, creates the cluster with
//!   all of them as voters. It must have reached *every* member, and all must have no cluster and the same
//!   `--initial-cluster` and token. If one were missing, it could not rule out an existing cluster with data.
//!   If some members were restored from a backup, the bootstrapping member is the first of those, and the
//!   cluster starts with that state (`raft::bootstrap_from_backup`). One restored member is enough, and all
//!   restored members must have the same state.
//!
//! Even if none of them has a cluster, one may still exist. Members that joined later appear in no flag, and
//! may still be running after the disks of the initial members were lost. However, such members keep
//! contacting the initial ones: a leader within a heartbeat interval, and a member without a leader within an
//! election timeout. The bootstrapping member therefore *listens* before it starts (`--founding-wait`), and a
//! member that was contacted by another cluster reports this during discovery. This check misses the other
//! members if a partition lasts for the whole wait, or if a majority is down.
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
//! With `--statefulset`, they are those of the voters' pods (`lifecycle::kubernetes`). With `--restore-from`, the
//! bootstrapping member first restores an archive ([`from_archive`]).
//!
//! Members that took over etcd's data ignore these settings, and bootstrap a cluster from etcd's member list
//! ([`takeover`]).
//!
//! A member serves clients only once it is a voter, a permanent learner or a read replica.
//!
//! [`discover`] queries the members at the configured addresses, [`new_cluster`] has the preconditions for
//! bootstrapping a cluster, and [`status`] reports what a member is waiting for.

mod config;
mod discover;
pub mod dns_discovery;
mod from_archive;
mod join;
mod new_cluster;
mod status;
mod steps;
mod takeover;
#[cfg(test)]
mod tests;

pub use self::config::BootstrapConfig;
pub use self::from_archive::restore_if_new;
pub use self::join::join_existing;
pub use self::status::StartupReporter;
pub use self::steps::join_or_bootstrap;
pub use self::takeover::TakeoverService;
