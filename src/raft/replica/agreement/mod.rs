//! Exchanges digests with other members, and holds the results of comparing them
//! (`server/maintenance/corruption`).

mod checksum;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::poison::IgnorePoison;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Replica;
use crate::raft::Node;
use crate::raft::apply::digests::Digests;
use crate::raft::network::{ChannelKind, with_timeout};
use crate::state::DIGEST_VERSION;

/// The version of Pontoon.
pub const BUILD: &str = env!("CARGO_PKG_VERSION");
/// How long a request waits for this member to apply its entry.
const CATCH_UP: Duration = Duration::from_secs(1);

/// The evidence that this member's state differs from that of a majority of the voters.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Divergence {
    /// The state is wrong at this applied index.
    pub index: u64,
    /// The members that agree with each other.
    pub majority: BTreeSet<u64>,
    /// A description, without keys or values.
    pub what: String,
    /// Why the member exits instead of repairing itself. The next start decides again.
    #[serde(skip)]
    pub exit_reason: Option<String>,
}

/// The part of a replica that this module owns.
#[derive(Default)]
pub(super) struct Agreement {
    pub digests: Digests,
    /// The differences that no majority has resolved in this member's favor, by the check that found them.
    mismatches: Mutex<BTreeMap<&'static str, String>>,
    divergence: OnceLock<Divergence>,
}

impl Replica {
    /// This member's applied index, and its digest there.
    pub fn digest(&self) -> Option<(u64, u64)> {
        let index = *self.inner.applied.borrow();
        Some((index, self.inner.agreement.digests.at(index)?))
    }

    pub(in crate::raft) async fn digest_reply(&self, request: peer::DigestRequest) -> peer::DigestReply {
        let mut applied = self.applied();
        let reached = async {
            applied
                .wait_for(|applied| *applied >= request.index)
                .await
                .is_ok()
        };
        // After a timeout there is no digest at that index.
        let _ = timeout(CATCH_UP, reached).await;
        // Members with different histories are left to the rollback check, which deletes nothing.
        let own_term = self.term_at(request.index);
        let is_same_entry = own_term == request.term || own_term == 0 || request.term == 0;
        let digest = self.inner.agreement.digests.at(request.index);
        peer::DigestReply {
            digest: digest.filter(|_| is_same_entry),
            version: DIGEST_VERSION,
            build: BUILD.to_string(),
        }
    }

    /// The term of an entry, or 0 if it is not in the log.
    fn term_at(&self, index: u64) -> u64 {
        let log_id = self.log().log_id_at(index).ok().flatten();
        log_id.map_or(0, |log_id| log_id.leader_id.term)
    }

    /// Requests another member's digest after the entry at `index`. A digest of another version is omitted.
    pub async fn request_digest(
        &self,
        id: u64,
        node: &Node,
        index: u64,
        limit: Duration,
    ) -> Result<peer::DigestReply, tonic::Status> {
        let request = peer::DigestRequest {
            target: Some(self.inner.peers.target(id)),
            index,
            term: self.term_at(index),
        };
        let mut client = self.inner.peers.client(id, node, ChannelKind::Control)?;
        let mut reply = with_timeout(limit, client.digest(request)).await?;
        reply.digest = reply.digest.filter(|_| reply.version == DIGEST_VERSION);
        Ok(reply)
    }

    fn mismatches(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        let mismatches = &self.inner.agreement.mismatches;
        mismatches.lock().ignore_poison()
    }

    /// Sets or clears the result of one check.
    pub fn set_mismatch(&self, check: &'static str, mismatch: Option<String>) {
        let mut mismatches = self.mismatches();
        match mismatch {
            Some(mismatch) => mismatches.insert(check, mismatch),
            None => mismatches.remove(check),
        };
    }

    /// Describes an unresolved mismatch, if there is one.
    pub fn mismatch(&self) -> Option<String> {
        self.mismatches().values().next().cloned()
    }

    /// Stops serving clients for the rest of this run, which [`Replica::wait_damage`] then ends.
    pub fn set_diverged(&self, divergence: Divergence) {
        self.reader().refuse_clients();
        self.inner.agreement.divergence.get_or_init(|| divergence);
    }

    pub fn divergence(&self) -> Option<&Divergence> {
        self.inner.agreement.divergence.get()
    }
}
