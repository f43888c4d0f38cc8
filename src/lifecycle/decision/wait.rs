//! Why a member waits, and what the operator can do about it.
//!
//! A waiting member has not seen a healthy majority that has its data, so no message advises deleting
//! anything, except as an explicit choice to discard it.

use pontoon_proto::message;

use super::{Sought, Volume};

/// The reason for [`Decision::Wait`](super::Decision::Wait).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The survey is incomplete, for this reason.
    Obstacle(String),
    /// These initial members do not respond, each with its error.
    InitialMembers(Vec<(String, String)>),
    /// A pod whose volume may hold data does not respond.
    SilentVolume {
        name: String,
        problem: String,
    },
    /// This other member creates the cluster.
    Bootstrap(String),
    /// This other pod recovers the cluster.
    Recovery(String),
    /// A cluster exists, but cannot admit or serve anyone. This is its best surviving copy.
    NoQuorum(Volume),
    /// Enough voters of this cluster respond, but they have no leader.
    Election(u64),
    /// Members have adopted this cluster's id, but none of those that respond has received its data.
    NoData(u64),
    TwoClusters(Volume, Volume),
    /// A cluster outside the survey expects a member at this URL.
    Sought(String, Sought),
    /// See [`Report::earlier_cluster`](super::Report::earlier_cluster).
    EarlierData(Volume),
    /// An empty volume's claim records a cluster.
    EarlierRecord(Volume),
    /// This member's volume belongs to another release.
    Foreign(Volume),
    /// The members' names, and the hashes of their backups.
    DifferentBackups(Vec<(String, String)>),
    /// This member has a backup, but the cluster at this URL started with other data.
    OtherData(String),
}

impl Wait {
    /// The cause and the next step, for the operator of a pod or of another kind of member.
    pub fn describe(&self, is_pod: bool) -> String {
        match self {
            Wait::Obstacle(problem) => problem.clone(),
            Wait::InitialMembers(silent) => format!(
                "waiting for {}: a new cluster starts once all its initial members are reachable",
                list(silent, |name, problem| format!("{name} ({problem})"))
            ),
            Wait::SilentVolume { name, problem } => format!(
                "the volume of {name} may hold data, but that pod does not respond ({problem}): start it, by \
                 scaling up if necessary. If the volume is lost or no longer needed, delete its claim"
            ),
            Wait::Bootstrap(name) => format!("waiting for the bootstrapping member, {name}"),
            Wait::Recovery(name) => format!(
                "waiting for {name} to recover the cluster: see its log, and delete the pod if it predates \
                 the chart value `recover`"
            ),
            Wait::NoQuorum(survivor) if is_pod => format!(
                "cluster {:x} has no quorum: start its other voters, by scaling up if necessary. If their \
                 volumes are lost, {}",
                survivor.cluster,
                recover(survivor)
            ),
            Wait::NoQuorum(Volume { name, cluster }) => format!(
                "cluster {cluster:x} has no quorum, so it cannot admit this member: start its other voters. \
                 If their data is lost, stop {name} and run `pontoon recover` on it"
            ),
            Wait::Election(cluster) => format!(
                "waiting for cluster {cluster:x} to elect a leader: a majority of its voters is running, so \
                 check that they can reach each other"
            ),
            Wait::NoData(cluster) => format!(
                "cluster {cluster:x} has no quorum, and no running member has its data: start its other \
                 voters. If their data is lost, {}, and restore a backup or start empty",
                if is_pod {
                    "delete all volume claims and pods"
                } else {
                    "stop all members, move their --data-dir aside"
                }
            ),
            Wait::TwoClusters(one, other) => format!(
                "{} belongs to cluster {:x}, but {} belongs to cluster {:x}: decide which cluster to keep, \
                 and {}",
                one.name,
                one.cluster,
                other.name,
                other.cluster,
                if is_pod {
                    "save a backup of the other. Then delete that cluster's volume claims and pods"
                } else {
                    "restart the members of the other with their --data-dir moved aside"
                }
            ),
            Wait::Sought(url, Sought { cluster, by }) => format!(
                "cluster {cluster:x} expects a member at {url}, according to its running member {by}: {}. To \
                 replace that cluster, stop all its members, including read replicas",
                if is_pod {
                    "wait for it to regain its quorum"
                } else {
                    "to rejoin it, start with --join and the URL of that member"
                }
            ),
            Wait::EarlierData(volume) if is_pod => format!(
                "{} has data of cluster {:x}, which is not running, so an empty store will not start. To \
                 continue from that data, {}. To discard it, delete all volume claims and pods",
                volume.name,
                volume.cluster,
                recover(volume)
            ),
            Wait::EarlierData(Volume { name, cluster }) => format!(
                "{name} has seen cluster {cluster:x} running, so an empty cluster will not start: start a \
                 member of that cluster, or restore a backup. To start empty anyway, stop all members and \
                 start them again"
            ),
            Wait::EarlierRecord(Volume { name, cluster }) => format!(
                "the volume claim of {name} records cluster {cluster:x}, but the volume is empty: restore \
                 its content, or set the chart value restore.location. To start an empty store, delete all \
                 volume claims and pods"
            ),
            Wait::Foreign(volume) => format!(
                "this volume belongs to another release. To adopt it as the data of a new cluster, {}. To \
                 discard it, delete its claim and this pod",
                recover(volume)
            ),
            Wait::DifferentBackups(backups) => {
                message::different_backups(list(backups, |name, hash| format!("{name}: {hash:.12}")))
            }
            Wait::OtherData(url) => format!(
                "this member was restored for a new cluster, but {url} belongs to a cluster with different \
                 data: stop that cluster, or restore and start with a unique --initial-cluster-token"
            ),
        }
    }
}

fn recover(Volume { name, cluster }: &Volume) -> String {
    format!("set the chart value recover={name}/{cluster:x} and delete the pods")
}

fn list(pairs: &[(String, String)], format: impl Fn(&str, &str) -> String) -> String {
    Vec::from_iter(pairs.iter().map(|(name, detail)| format(name, detail))).join(", ")
}
