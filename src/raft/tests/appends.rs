//! Tests of how a follower handles appends.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use pontoon_proto::pb::pontoon::peer::{AppendReply, AppendRequest, append_reply};

use super::cluster::Cluster;
use crate::raft::LogId;
use crate::raft::entry::{to_wire_log_id, to_wire_vote};
use crate::raft::peer_service::handle_append;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_append_gets_a_response_only_if_rejected() {
    let cluster = Cluster::start(Duration::from_millis(500), false, false).await;
    let last = cluster.must_put(0, "warm").await;
    cluster.all_applied(last.index).await;
    let vote = cluster.members[0].raft.server_metrics().borrow_watched().vote;
    let response = async |quiet: bool, prev: LogId| -> Option<append_reply::Result> {
        let request = AppendRequest {
            vote: Some(to_wire_vote(&vote)),
            prev: Some(to_wire_log_id(&prev)),
            quiet,
            ..AppendRequest::default()
        };
        let raft = cluster.members[1].raft.clone();
        let reply: Option<AppendReply> = handle_append(raft, request).await.unwrap();
        reply.map(|reply| reply.result.unwrap())
    };
    use append_reply::Result::{Appended, Conflict};
    assert!(matches!(response(false, last).await, Some(Appended(_))));
    assert!(response(true, last).await.is_none());
    let ahead = LogId {
        index: last.index + 10,
        ..last
    };
    assert!(matches!(response(true, ahead).await, Some(Conflict(_))));
}
