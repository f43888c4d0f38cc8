//! Bootstraps one cluster from the members that took over the data of an etcd cluster.
//!
//! Names and `--initial-*` settings are not used, because etcd allows duplicate names and ignores those
//! settings once it has data. Each voter has the member list from etcd's log (`data_dir::etcd_takeover`), and
//! polls the voters in it at their stored peer URLs. As in a Raft election, the voter with the most
//! up-to-date log has every committed entry. It bootstraps the cluster with its data and its member list, and
//! the others receive both as a snapshot. A member that was lagging when etcd stopped is therefore harmless.
//!
//! The bootstrap waits for all voters, because a voter that was left out might still be running etcd. There
//! are two exceptions, as long as they add up to less than a quorum, so that every committed entry is on some
//! other voter:
//!
//! * A voter that was added but never ran is not polled.
//! * A member with an empty data directory may stand in for a voter whose data is lost.
//!
//! Learners and voters that never ran become unstarted members, as after `member add`. They are claimed by
//! joining.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_archive::backup::etcd_members::EtcdMember;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::peer::takeover_client::TakeoverClient;
use pontoon_proto::pb::pontoon::peer::takeover_server::{self, TakeoverServer};
use pontoon_proto::pb::pontoon::peer::{DescribeReply, DescribeRequest};
use pontoon_transport::root_cause::root_cause;
use tonic::{Code, Request, Response, Status};

use super::config::{BootstrapConfig, RESPONSE_TIMEOUT};
use super::new_cluster::bootstrap_with;
use super::survey::identify;
use crate::lifecycle::data_dir::takeover_record::{Hex, Takeover};
use crate::raft::identity::Identity;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::raft::replica::Replica;
use crate::raft::{Node, Role};

/// The `etcd_member_id` of a member with an empty data directory.
const NO_ETCD_MEMBER: u64 = 0;

/// Reports to the other voters which etcd data this member took over.
pub struct TakeoverService {
    identity: Arc<Identity>,
    name: String,
    takeover: Option<Takeover>,
}

impl TakeoverService {
    /// The service, ready to be added to a gRPC server.
    pub fn server(identity: Arc<Identity>, config: &BootstrapConfig) -> TakeoverServer<TakeoverService> {
        TakeoverServer::new(TakeoverService {
            identity,
            name: config.peer_info.name.clone(),
            takeover: config.takeover.clone(),
        })
    }
}

#[tonic::async_trait]
impl takeover_server::Takeover for TakeoverService {
    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeReply>, Status> {
        let etcd = self.takeover.as_ref();
        let etcd = etcd.ok_or_else(|| Status::not_found("the member has no etcd data"))?;
        if etcd.cluster_id.0 != request.get_ref().etcd_cluster_id {
            return Err(message::different_etcd_cluster());
        }
        Ok(Response::new(describe(&self.identity, &self.name, etcd)))
    }
}

fn describe(identity: &Identity, name: &str, etcd: &Takeover) -> DescribeReply {
    DescribeReply {
        member_id: identity.member_id(),
        name: name.to_string(),
        cluster_id: identity.cluster_id(),
        etcd_member_id: etcd.member_id.0,
        term: etcd.term,
        index: etcd.index,
        revision: etcd.revision,
        digest: etcd.digest.0,
    }
}

/// Makes one attempt to bootstrap the cluster. An error describes what this member is waiting for.
pub(super) async fn step(replica: &Replica, config: &BootstrapConfig, etcd: &Takeover) -> Result<(), String> {
    let mut replies = BTreeMap::new();
    let mut missing = Vec::new();
    for (id, member) in required_voters(etcd) {
        let reply = if id == etcd.member_id {
            Ok(describe(replica.identity(), &config.peer_info.name, etcd))
        } else {
            poll(replica, config, etcd.cluster_id, id, member).await
        };
        match reply {
            Ok(reply) => drop(replies.insert(id, reply)),
            Err(problem) => missing.push(format!("{id} {:?} ({problem})", member.name)),
        }
    }
    check_no_other_cluster(&replies, replica.identity().bootstrap_cluster_id())?;
    if !missing.is_empty() {
        return Err(message::waiting_for_voters(missing.join(", ")));
    }
    let source = choose_source(etcd, &replies)?;
    if source != etcd.member_id {
        return Err(message::waiting_for_source(source));
    }
    bootstrap_with(
        replica,
        &config.peer_info,
        new_members(etcd, &replies),
        config.restored.as_deref(),
    )
    .await
}

fn voters(etcd: &Takeover) -> impl Iterator<Item = (Hex, &EtcdMember)> {
    let members = etcd.members.iter().map(|(id, member)| (*id, member));
    members.filter(|(_, member)| !member.is_learner)
}

fn quorum(etcd: &Takeover) -> usize {
    voters(etcd).count() / 2 + 1
}

/// The voters that must be running. Right after `etcdutl snapshot restore` no voter has run yet, and all are
/// required.
fn required_voters(etcd: &Takeover) -> Vec<(Hex, &EtcdMember)> {
    let never_ran = |(id, member): &(Hex, &EtcdMember)| member.name.is_empty() && *id != etcd.member_id;
    let may_skip = voters(etcd).filter(|(_, member)| member.name.is_empty()).count() < quorum(etcd);
    voters(etcd)
        .filter(|voter| !(may_skip && never_ran(voter)))
        .collect()
}

/// Polls the voter `id` at each of its URLs, until it responds.
async fn poll(
    replica: &Replica,
    config: &BootstrapConfig,
    cluster: Hex,
    id: Hex,
    member: &EtcdMember,
) -> Result<DescribeReply, String> {
    let mut problem = "it has no peer URL".to_string();
    for url in &member.peer_urls {
        problem = match poll_url(replica, config, cluster, url).await {
            Ok(reply) if [id.0, NO_ETCD_MEMBER].contains(&reply.etcd_member_id) => return Ok(reply),
            Ok(reply) => format!("{url}: this is etcd member {}", Hex(reply.etcd_member_id)),
            Err(status) => format!("{url}: {}", root_cause(&status)),
        };
    }
    Err(problem)
}

async fn poll_url(
    replica: &Replica,
    config: &BootstrapConfig,
    cluster: Hex,
    url: &str,
) -> Result<DescribeReply, Status> {
    let channel = replica.peers().channel_at(url, ChannelKind::Public)?;
    let origin = channel.origin();
    let request = DescribeRequest {
        etcd_cluster_id: cluster.0,
    };
    let mut client = TakeoverClient::with_origin(channel, origin);
    match with_timeout(RESPONSE_TIMEOUT, client.describe(request)).await {
        Err(status) if status.code() == Code::NotFound => {}
        reply => return reply,
    }
    let reply = identify(replica.peers(), &config.peer_info, url).await?;
    if !reply.restored.is_empty() {
        return Err(Status::failed_precondition(
            "the member was restored from a backup",
        ));
    }
    Ok(DescribeReply {
        member_id: reply.member_id,
        name: reply.name,
        cluster_id: reply.cluster_id,
        etcd_member_id: NO_ETCD_MEMBER,
        ..DescribeReply::default()
    })
}

/// `own_cluster_id` is the id of the cluster that this member would bootstrap, or started to bootstrap before
/// a restart.
fn check_no_other_cluster(replies: &BTreeMap<Hex, DescribeReply>, own_cluster_id: u64) -> Result<(), String> {
    let mut replies = replies.iter();
    match replies.find(|(_, reply)| ![0, own_cluster_id].contains(&reply.cluster_id)) {
        None => Ok(()),
        // Joining could silently discard a restore.
        Some((id, reply)) => Err(message::already_taken_over(id, &reply.name, reply.cluster_id)),
    }
}

/// Returns the voter whose data the cluster starts with.
fn choose_source(etcd: &Takeover, replies: &BTreeMap<Hex, DescribeReply>) -> Result<Hex, String> {
    const FIX: &str = "choose one member's member/snap/db, run `pontoon snapshot restore --skip-hash-check` \
                       with it, and start the other members with their data directories moved aside";
    let with_data = || {
        replies
            .values()
            .filter(|reply| reply.etcd_member_id != NO_ETCD_MEMBER)
    };
    let position = |reply: &DescribeReply| (reply.term, reply.index);
    let source = with_data().max_by_key(|reply| (position(reply), Reverse(reply.etcd_member_id)));
    let without_data = voters(etcd).count() - with_data().count();
    let Some(source) = source.filter(|_| without_data < quorum(etcd)) else {
        return Err(message::etcd_quorum_without_data(FIX));
    };
    let contradicts = |other: &&DescribeReply| {
        let should_be_equal = position(other) == position(source) || other.revision >= source.revision;
        should_be_equal && (other.revision, other.digest) != (source.revision, source.digest)
    };
    match with_data().find(contradicts) {
        None => Ok(Hex(source.etcd_member_id)),
        Some(other) => Err(message::etcd_members_differ(
            &source.name,
            source.revision,
            &other.name,
            other.revision,
            FIX,
        )),
    }
}

/// The voters that responded, and an unstarted member for each of etcd's other members.
fn new_members(etcd: &Takeover, replies: &BTreeMap<Hex, DescribeReply>) -> BTreeMap<u64, Node> {
    let new_member = |(etcd_id, member): (&Hex, &EtcdMember)| {
        let (id, name, role) = match replies.get(etcd_id) {
            Some(reply) => (reply.member_id, reply.name.clone(), Role::Initial),
            None if member.is_learner => (etcd_id.0, String::new(), Role::Learner),
            None => (etcd_id.0, String::new(), Role::Added),
        };
        let peer_urls = member.peer_urls.clone();
        (
            id,
            Node {
                name: name.into(),
                peer_urls: peer_urls.into(),
                role,
            },
        )
    };
    etcd.members.iter().map(new_member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The record of member 1. Members are numbered from 1, and an empty name means that the member never
    /// ran.
    fn takeover(names: &[&str]) -> Takeover {
        let member = |name: &&str| EtcdMember {
            name: name.to_string(),
            is_learner: *name == "learner",
            ..EtcdMember::default()
        };
        Takeover {
            cluster_id: Hex(9),
            member_id: Hex(1),
            term: 1,
            index: 1,
            revision: 1,
            digest: Hex(0),
            peer_urls_setting: None,
            members: (1..).map(Hex).zip(names.iter().map(member)).collect(),
        }
    }

    #[test]
    fn voters_that_never_ran_are_skipped_unless_they_are_a_quorum() {
        for (names, expected) in [
            (&["a", "a", "learner"][..], &[1, 2][..]),
            (&["a", ""], &[1]),
            (&["a", "b", ""], &[1, 2]),
            (&["", "b", "c"], &[1, 2, 3]),
            (&["a", "", ""], &[1, 2, 3]),
            (&["", ""], &[1, 2]),
        ] {
            let etcd = takeover(names);
            let required: Vec<u64> = required_voters(&etcd).iter().map(|(id, _)| id.0).collect();
            assert_eq!(required, expected, "{names:?}");
        }
    }

    #[test]
    fn most_recent_log_is_the_source_unless_the_data_contradicts_it() {
        // Term, index, revision and digest.
        let data = |term, index, revision, digest| Some((term, index, revision, digest));
        let current = data(2, 9, 5, 50);
        for (members, expected) in [
            ([current, current, current], Ok(1)),
            ([data(2, 8, 4, 40), current, current], Ok(2)),
            ([data(1, 12, 4, 40), data(2, 8, 5, 50), current], Ok(3)),
            ([None, current, data(2, 8, 4, 40)], Ok(2)),
            ([current, None, None], Err("quorum")),
            ([current, current, data(2, 9, 4, 40)], Err("inconsistent")),
            ([current, current, data(2, 8, 5, 51)], Err("inconsistent")),
            ([current, current, data(2, 8, 6, 60)], Err("inconsistent")),
        ] {
            let reply = |(id, member): (u64, Option<_>)| {
                let (term, index, revision, digest) = member.unwrap_or_default();
                let reply = DescribeReply {
                    etcd_member_id: member.map_or(NO_ETCD_MEMBER, |_| id),
                    term,
                    index,
                    revision,
                    digest,
                    ..DescribeReply::default()
                };
                (Hex(id), reply)
            };
            let replies = (1..).zip(members).map(reply).collect();
            match (choose_source(&takeover(&["a", "b", "c"]), &replies), expected) {
                (Ok(source), Ok(expected)) => assert_eq!(source, Hex(expected), "{members:?}"),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{members:?}: {error}"),
                (found, _) => panic!("{members:?}: {found:?}"),
            }
        }
    }
}
