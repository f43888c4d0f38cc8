//! Restricts a learner to status requests, serializable reads and backups.
//!
//! A learner may lag arbitrarily far behind, as it is not part of any quorum. It rejects all other requests,
//! and etcd's clients retry them on a voter. `kv/mod.rs` checks whether a read is serializable. A read
//! replica is exempt.

use http::{HeaderMap, Response};
use pontoon_proto::error::Error;
use tonic::Status;
use tonic::body::Body;

use super::status;
use crate::raft::replica::Replica;

/// The methods that a learner serves.
const SERVED: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/pontoon.client.Discovery/Identify",
];
/// The restricted packages. Health, reflection and the peer service are not restricted.
const PACKAGES: [&str; 4] = [
    "/etcdserverpb.",
    "/v3lockpb.",
    "/v3electionpb.",
    "/pontoon.client.",
];

fn needs_voter(path: &str) -> bool {
    PACKAGES.iter().any(|package| path.starts_with(package)) && !SERVED.contains(&path)
}

/// The error that a learner returns. etcd's Go client tries another endpoint only if the code matches its own
/// release: UNAVAILABLE up to 3.5, and FAILED_PRECONDITION from 3.6.
pub(super) fn not_supported(replica: &Replica, headers: &HeaderMap) -> Status {
    if !replica.is_in_membership() {
        // A removed member is no voter either, but the learner's error would end a Go client's watch for good.
        return Status::unavailable(format!("{}, or removed from it", Error::NotInCluster.text()));
    }
    let error = Error::LearnerNotSupported;
    let version = headers.get("client-api-version");
    if version.is_some_and(|version| version == "3.4" || version == "3.5") {
        Status::unavailable(error.text())
    } else {
        status(error)
    }
}

/// Rejects requests that only voters serve, if this member is a learner.
#[derive(Clone)]
pub struct LearnerFilter {
    replica: Replica,
}

impl LearnerFilter {
    /// Creates a filter that checks the role of `replica` on each request.
    pub fn new(replica: Replica) -> Self {
        LearnerFilter { replica }
    }

    /// The error response, if this member is a learner and does not serve `path`.
    pub fn refusal(&self, path: &str, headers: &HeaderMap) -> Option<Response<Body>> {
        let is_refused = needs_voter(path) && !self.replica.serves_whole_api();
        is_refused.then(|| not_supported(&self.replica, headers).into_http())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_serves_only_status_backup_and_reads() {
        for path in SERVED
            .into_iter()
            .chain(["/grpc.health.v1.Health/Check", "/pontoon.peer.Peer/Append"])
        {
            assert!(!needs_voter(path), "{path}");
        }
        for path in [
            "/etcdserverpb.KV/Put",
            "/etcdserverpb.Cluster/MemberList",
            "/v3lockpb.Lock/Lock",
        ] {
            assert!(needs_voter(path), "{path}");
        }
    }
}
