//! `/debug/vars`: process and Raft variables as JSON, for collectors written for etcd.

use http::{Response, StatusCode};
use serde_json::{Map, json};
use tonic::body::Body;

use super::response::json_response;
use crate::journal::{Id, Role};
use crate::server::Server;

/// Returns the etcd variables that apply to Pontoon. `memstats` is omitted, as there is no garbage collector.
pub fn respond(server: &Server) -> Response<Body> {
    let status = server.status_reporter().status();
    let state = match status.role {
        Role::Leader => "StateLeader",
        Role::Candidate => "StateCandidate",
        Role::Learner | Role::Follower | Role::Stopped | Role::Unknown => "StateFollower",
    };
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let progress = status
        .matched
        .iter()
        .map(|(id, matched)| (format!("{id:?}"), json!({"match": matched})));
    let raft = json!({
        "id": Id(server.member_id()),
        "term": status.term,
        "vote": status.voted_for,
        "commit": status.committed,
        "lead": status.leader.unwrap_or(Id(0)),
        "raftState": state,
        "applied": status.applied,
        "progress": progress.collect::<Map<_, _>>(),
    });
    json_response(
        StatusCode::OK,
        json!({"file_descriptor_limit": files, "raft.status": raft}),
    )
}
