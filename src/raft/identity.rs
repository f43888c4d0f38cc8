//! This member's id, and the cluster that it belongs to.
//!
//! A member's id is random and created with its data directory, so a wiped disk yields a new member.
//! Otherwise a voter that forgot its vote could vote twice in one term. The cluster id is created by the
//! member that bootstraps the cluster. The others adopt it from the first request that is addressed to their
//! own id, and make it durable before they respond; only a member that discovered them under the same token
//! knows that id.
//!
//! A request for another member or cluster is rejected. A request from another cluster is also remembered for
//! a while: it shows that the cluster has a member at this address, so if this member is blank, that member's
//! disk was lost (`lifecycle/bootstrap`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::peer::Target;
use tokio::time::Instant;
use tonic::Status;

use super::network::cluster_keys::ClusterKeys;
use crate::raft::recovery::other_clusters::OtherClusters;

/// The start of the error for a request that reached the wrong member. Peers of all releases match on it.
const MISDIRECTED: &str = "request for member ";
/// How long a request from another cluster is remembered. Its members retry every few seconds at least.
const FOREIGN_CLUSTER_TTL: Duration = Duration::from_secs(10);

/// A random id for a member, cluster or file. Never 0, which means "none" on the wire.
pub fn random_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// A request from a member of another cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contact {
    pub cluster_id: u64,
    /// The member's id, or 0 if the request did not have it.
    pub member_id: u64,
    /// The member's name, or empty if none of its requests had it.
    pub name: String,
}

impl Contact {
    /// The member's name, or else its id.
    pub fn member(&self) -> String {
        match (self.name.as_str(), self.member_id) {
            ("", 0) => String::new(),
            ("", id) => format!("{id:x}"),
            (name, _) => name.to_string(),
        }
    }
}

/// Persists an adopted cluster id.
pub type Persist = Box<dyn Fn(u64) -> io::Result<()> + Send + Sync>;

/// Validates and addresses peer requests.
pub struct Identity {
    member_id: u64,
    run: u64,
    cluster_id: AtomicU64,
    adopt_lock: Mutex<()>,
    persist: Persist,
    cluster_keys: Option<Arc<ClusterKeys>>,
    /// The last request from another cluster, and its time.
    foreign_cluster: Mutex<Option<(Contact, Instant)>>,
    other_clusters: OtherClusters,
}

impl Identity {
    /// `cluster_id` is 0 while the member belongs to no cluster.
    pub fn new(member_id: u64, cluster_id: u64, persist: Persist) -> Self {
        Identity {
            member_id,
            run: random_id(),
            cluster_id: AtomicU64::new(cluster_id),
            adopt_lock: Mutex::default(),
            persist,
            cluster_keys: None,
            foreign_cluster: Mutex::default(),
            other_clusters: OtherClusters::default(),
        }
    }

    /// Sets the keys by which this member proves that it belongs to its cluster.
    pub fn with_cluster_keys(self, cluster_keys: Option<Arc<ClusterKeys>>) -> Self {
        Identity { cluster_keys, ..self }
    }

    /// `None` if only the operator's peer CA authenticates members.
    pub fn cluster_keys(&self) -> Option<&Arc<ClusterKeys>> {
        self.cluster_keys.as_ref()
    }

    pub fn member_id(&self) -> u64 {
        self.member_id
    }

    /// A random number that distinguishes this process from earlier runs of the member, and from its copies.
    pub fn run(&self) -> u64 {
        self.run
    }

    /// The cluster's id, 0 while there is none.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Acquire)
    }

    /// The id of the cluster that this member creates, if it bootstraps one. It is derived from the member
    /// id, so a member creates at most one cluster, and recognizes it after a restart.
    pub fn bootstrap_cluster_id(&self) -> u64 {
        (!self.member_id).max(1)
    }

    /// Records that another cluster expects one of its members at this address.
    pub fn record_foreign_cluster(&self, mut contact: Contact) {
        if contact.cluster_id == 0 || contact.cluster_id == self.cluster_id() {
            return;
        }
        let mut last = self.foreign_cluster.lock();
        // Most requests have no name, so the one from an earlier request is kept.
        if let Some((known, _)) = last.take()
            && contact.name.is_empty()
            && contact.member_id == known.member_id
        {
            contact.name = known.name;
        }
        *last = Some((contact, Instant::now()));
    }

    /// The member of another cluster that recently expected a member at this address.
    pub fn foreign_cluster(&self) -> Option<Contact> {
        let recent = self.foreign_cluster.lock().clone();
        let recent = recent.filter(|(_, at)| at.elapsed() < FOREIGN_CLUSTER_TTL);
        recent.map(|(contact, _)| contact)
    }

    pub fn other_clusters(&self) -> &OtherClusters {
        &self.other_clusters
    }

    /// Joins a cluster permanently. The id is durable when this returns. Fails if the member belongs to
    /// another cluster.
    pub fn adopt(&self, cluster_id: u64) -> io::Result<()> {
        let _one_at_a_time = self.adopt_lock.lock();
        match self.cluster_id() {
            0 => {}
            mine if mine == cluster_id => return Ok(()),
            mine => {
                let text = message::already_in_cluster(mine, cluster_id);
                return Err(io::Error::other(text));
            }
        }
        (self.persist)(cluster_id)?;
        // Published only once it is durable, because `check` accepts requests without taking the lock.
        self.cluster_id.store(cluster_id, Ordering::Release);
        Ok(())
    }

    /// The target of a request to `member_id`.
    pub fn target(&self, member_id: u64) -> Target {
        Target {
            cluster_id: self.cluster_id(),
            member_id,
            seen: None,
            sender: self.member_id,
            sender_run: self.run,
        }
    }

    /// Refuses a request for another member or cluster.
    pub fn check(&self, target: Option<Target>) -> Result<(), Status> {
        let target = target.ok_or_else(|| Status::invalid_argument("peer request without a target"))?;
        if target.member_id != self.member_id {
            self.record_foreign_cluster(Contact {
                cluster_id: target.cluster_id,
                member_id: target.sender,
                name: String::new(),
            });
            return Err(misdirected(target.member_id, self.member_id));
        }
        match self.cluster_id() {
            mine if mine == target.cluster_id && mine != 0 => Ok(()),
            0 if target.cluster_id != 0 => self
                .adopt(target.cluster_id)
                .map_err(|error| Status::internal(format!("cannot record the cluster id: {error}"))),
            mine => Err(wrong_cluster(target.cluster_id, mine)),
        }
    }
}

/// Whether a request was refused because it reached another member than its target. Members of 0.4.0 send
/// the same code for other refusals, so only the message identifies this one.
pub fn is_misdirected(status: &Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && status.message().starts_with(MISDIRECTED)
}

fn misdirected(expected: u64, actual: u64) -> Status {
    Status::failed_precondition(format!("{MISDIRECTED}{expected:x} reached member {actual:x}"))
}

fn wrong_cluster(expected: u64, actual: u64) -> Status {
    Status::failed_precondition(format!(
        "request for cluster {expected:x} reached cluster {actual:x}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(cluster_id: u64, member_id: u64) -> Option<Target> {
        Some(identity(cluster_id).target(member_id))
    }

    fn identity(cluster_id: u64) -> Identity {
        Identity::new(7, cluster_id, Box::new(|_| Ok(())))
    }

    #[test]
    fn requests_for_another_member_or_cluster_are_refused() {
        let me = identity(1);
        assert!(me.check(target(1, 7)).is_ok());
        assert!(me.check(target(1, 8)).is_err());
        assert!(me.check(target(2, 7)).is_err());
        assert!(me.check(None).is_err());
    }

    #[test]
    fn new_member_adopts_the_first_cluster_that_targets_its_id() {
        let me = identity(0);
        assert!(me.check(target(0, 7)).is_err());
        assert!(me.check(target(5, 8)).is_err());
        assert_eq!(
            (me.cluster_id(), me.foreign_cluster().unwrap().cluster_id),
            (0, 5),
            "the request was for another member"
        );
        assert!(me.check(target(5, 7)).is_ok());
        assert_eq!(me.cluster_id(), 5);
        assert!(me.check(target(6, 7)).is_err());
    }
}
