//! A granted pre-vote is binding. The test acts as the candidate, so that it controls when each request
//! arrives.

use pontoon::pb::pontoon::peer::peer_client::PeerClient;
use pontoon::pb::pontoon::peer::{LogId, Target, Vote, VoteRequest};

use super::put_through_each;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::proxy::Link;
use crate::support::rpc::channel;

#[test(multi_thread)]
#[ignore = "timing"]
async fn granted_pre_vote_binds_the_voter_after_its_leader_returns() {
    let cluster = Cluster::start_with(3, &["--election-timeout=3000"]).await;
    put_through_each(&cluster).await;
    let leader = cluster.leader().await;
    let voter = (leader + 1) % 3;
    let candidate_id = cluster.member_id((leader + 2) % 3).await;
    let status = cluster.status(voter).await;
    let (header, next_term) = (status.header.unwrap(), status.raft_term + 1);

    // This URL bypasses the proxy, so it also works while the voter is partitioned.
    let peer = PeerClient::new(channel(&cluster.members[voter].listen_peer_url));
    let is_granted = async |term, pre_vote| {
        let request = VoteRequest {
            target: Some(Target {
                cluster_id: header.cluster_id,
                member_id: header.member_id,
                ..Target::default()
            }),
            vote: Some(Vote {
                term,
                member: candidate_id,
                committed: false,
            }),
            // The log is never the reason for a refusal.
            last: Some(LogId {
                term: status.raft_term,
                leader: status.leader,
                index: status.raft_index + 1000,
            }),
            pre_vote,
            leadership_transfer: false,
        };
        peer.clone().vote(request).await.unwrap().into_inner().granted
    };

    cluster.set_link(voter, Link::Hold);
    wait_for(PATIENCE, "the voter to grant a pre-vote", || async {
        is_granted(next_term, true).await.then_some(())
    })
    .await;
    cluster.set_link(voter, Link::Up);
    wait_for(PATIENCE, "the voter to support its leader again", || async {
        (!is_granted(next_term, true).await).then_some(())
    })
    .await;

    assert!(
        !is_granted(next_term + 1, false).await,
        "a vote without a pre-vote must be refused"
    );
    assert!(
        is_granted(next_term, false).await,
        "the vote that follows the pre-vote must be granted"
    );
}
