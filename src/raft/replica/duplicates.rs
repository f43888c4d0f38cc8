//! Keeps a copy of a running member out of the cluster.
//!
//! A cloned disk has the member id and the cluster id of the original, and the addresses of its peers. It
//! looks like a member that has moved, with one difference: the original is still running. Each process
//! therefore has a random [run](crate::raft::identity::Identity::run), and **a member id belongs to the run
//! that responds at the member's known address:**
//!
//! * A request from another run is refused, for as long as the probe stream to that address is open.
//! * A new address is accepted only if no other run responds at the old one.
//! * A member with a new address first queries its old one, and exits if another run responds there.
//!
//! A restart is not delayed, because the old process has closed its connections. After a power loss or a
//! partition, keep-alive pings close them within seconds.
//!
//! A copy that starts while its original is down is indistinguishable from a move, and is treated as one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::peer::{IdentifyRequest, Target};
use pontoon_store::state::Reader;
use tonic::Status;

use crate::raft::network::Peers;
use crate::raft::view::RaftView;

/// How long the process at an old address may take to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// The process that responded with a member's id.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Responder {
    url: String,
    run: u64,
}

/// The decision about a process that claims a member's id at some address.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Accept,
    /// Another run may only be slow. The process repeats its claim.
    Postpone,
    /// Another run responds at this URL.
    Refuse(String),
}

fn is_other_run(claimed: u64, known: Option<u64>) -> bool {
    known.is_some_and(|known| known != claimed)
}

/// `responder` has answered a query at the known address, and `probed` is the run on the open probe stream.
fn decide(claimed: u64, responder: Option<Responder>, probed: Option<u64>) -> Decision {
    match responder {
        Some(responder) if is_other_run(claimed, Some(responder.run)) => Decision::Refuse(responder.url),
        None if is_other_run(claimed, probed) => Decision::Postpone,
        _ => Decision::Accept,
    }
}

/// Distinguishes a member that has moved from a copy of it.
pub struct DuplicateGuard {
    pub(super) view: RaftView,
    pub(super) reader: Reader,
    pub(super) peers: Arc<Peers>,
}

impl DuplicateGuard {
    /// Refuses a request from a copy of a running member.
    pub(in crate::raft) fn check_sender(&self, target: &Target) -> Result<(), Status> {
        if is_other_run(target.sender_run, self.probed_run(target.sender)) {
            return Err(message::duplicate_member(target.sender));
        }
        Ok(())
    }

    /// Uses `urls` for member `id` from now on, unless another run than `run` has that id. Returns the URL of
    /// that other run if it has responded.
    pub async fn move_member(&self, id: u64, run: u64, urls: &[String]) -> Option<String> {
        let known = self.peer_urls_of(id);
        // Neither the address nor the run has changed, so no query is needed.
        if known == urls && !is_other_run(run, self.probed_run(id)) {
            return None;
        }
        let responder = self.find_responder(id, &known).await;
        match decide(run, responder, self.probed_run(id)) {
            Decision::Accept => {
                self.peers.set_addresses(id, urls);
                None
            }
            Decision::Postpone => None,
            Decision::Refuse(original) => {
                tracing::warn!(
                    member = format!("{id:x}"),
                    copy = urls.join(","),
                    original,
                    "refused a copy of a running member"
                );
                Some(original)
            }
        }
    }

    /// If this member is a copy, returns the URL of its original. It queries the URLs that the cluster has
    /// for this member, except `own_urls`.
    pub async fn find_original(&self, own_urls: &[String]) -> Option<String> {
        let me = self.peers.identity().member_id();
        let mut old_urls = self.peer_urls_of(me);
        old_urls.retain(|url| !own_urls.contains(url));
        let responder = self.find_responder(me, &old_urls).await;
        match decide(self.peers.identity().run(), responder, None) {
            Decision::Refuse(original) => Some(original),
            Decision::Accept | Decision::Postpone => None,
        }
    }

    /// The run of member `id` that responds to probes, while the stream is open.
    fn probed_run(&self, id: u64) -> Option<u64> {
        self.peers.health().link(id, |link| link.run)?
    }

    /// The latest known URLs of a member.
    fn peer_urls_of(&self, id: u64) -> Vec<String> {
        let recorded = || {
            let record = self.reader.members().into_iter().find(|record| record.id == id);
            record.map(|record| record.peer_urls)
        };
        let added = || {
            let node = self.view.membership_status().nodes.remove(&id)?;
            Some(node.peer_urls.to_vec())
        };
        let announced = self.peers.addresses(id);
        announced.or_else(recorded).or_else(added).unwrap_or_default()
    }

    /// The first process at these URLs that responds as member `id` of this cluster.
    async fn find_responder(&self, id: u64, urls: &[String]) -> Option<Responder> {
        let mut responses: FuturesUnordered<_> = urls.iter().map(|url| self.responder_at(id, url)).collect();
        while let Some(response) = responses.next().await {
            if response.is_some() {
                return response;
            }
        }
        None
    }

    async fn responder_at(&self, id: u64, url: &str) -> Option<Responder> {
        let cluster_id = self.peers.identity().cluster_id();
        let request = IdentifyRequest {
            cluster_id,
            ..Default::default()
        };
        // Without the cluster key, because a copy may be older than the key of its original.
        let reply = self.peers.identify_publicly(url, request, IDENTIFY_TIMEOUT);
        let reply = reply.await.ok()?;
        let run = reply.position?.run;
        let url = url.to_string();
        (reply.cluster_id == cluster_id && reply.member_id == id).then_some(Responder { url, run })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn responder(run: u64) -> Option<Responder> {
        let url = "old".to_string();
        Some(Responder { url, run })
    }

    #[test]
    fn copy_is_refused_while_the_original_responds() {
        for probed in [None, Some(1)] {
            assert_eq!(decide(2, responder(1), probed), Decision::Refuse("old".into()));
        }
    }

    #[test]
    fn slow_original_keeps_its_id_while_it_is_connected() {
        assert_eq!(decide(2, None, Some(1)), Decision::Postpone);
    }

    #[test]
    fn move_is_accepted_if_the_old_address_is_dead_or_leads_to_the_same_process() {
        assert_eq!(decide(2, None, None), Decision::Accept);
        assert_eq!(decide(2, None, Some(2)), Decision::Accept);
        assert_eq!(decide(2, responder(2), Some(1)), Decision::Accept);
    }
}
