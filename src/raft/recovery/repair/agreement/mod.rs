//! Exchanges digests and checksums with other members, and holds the results of comparing them
//! (`server/maintenance/corruption`).

mod checksum;
mod provenance;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::{DIGEST_VERSION, Reader};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

pub use self::provenance::Provenance;
pub(super) use self::sources::SourceFiles;
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::raft::apply::digests::Digests;
use crate::raft::fatal_error::FatalErrorSignal;
use crate::raft::log::log_store::LogStore;
use crate::raft::network::{ChannelKind, Peers, with_timeout};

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

/// Whether this member's state matches that of the others.
pub struct Agreement {
    pub(in crate::raft) digests: Digests,
    pub(in crate::raft) provenance: Provenance,
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) reader: Reader,
    pub(in crate::raft) applied: watch::Receiver<u64>,
    pub(in crate::raft) peers: Arc<Peers>,
    pub(in crate::raft) metrics: Arc<Metrics>,
    pub(in crate::raft) failure: FatalErrorSignal,
    /// The differences that no majority has resolved in this member's favor, by the check that found them.
    pub(in crate::raft) mismatches: Mutex<BTreeMap<&'static str, String>>,
    pub(in crate::raft) divergence: OnceLock<Divergence>,
}

impl Agreement {
    /// This member's applied index, and its digest there.
    pub fn digest(&self) -> Option<(u64, u64)> {
        let index = *self.applied.borrow();
        Some((index, self.digests.at(index)?))
    }

    /// This member's digest after the entry at `index`, if it still has it.
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        self.digests.at(index)
    }

    pub fn provenance(&self) -> &Provenance {
        &self.provenance
    }

    pub(in crate::raft) async fn digest_reply(&self, request: peer::DigestRequest) -> peer::DigestReply {
        let mut applied = self.applied.clone();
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
        let digest = self.digests.at(request.index);
        let (own_index, own_digest) = self.provenance.own_digest().unzip();
        peer::DigestReply {
            digest: digest.filter(|_| is_same_entry),
            version: DIGEST_VERSION,
            build: BUILD.to_string(),
            copied_from: self.provenance.sources().into_iter().collect(),
            own_index: own_index.unwrap_or_default(),
            own_digest,
        }
    }

    /// The term of an entry, or 0 if it is not in the log.
    fn term_at(&self, index: u64) -> u64 {
        let log_id = self.log.log_id_at(index).ok().flatten();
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
            target: Some(self.peers.target(id)),
            index,
            term: self.term_at(index),
        };
        let mut client = self.peers.client(id, node, ChannelKind::Control)?;
        let mut reply = with_timeout(limit, client.digest(request)).await?;
        if reply.version != DIGEST_VERSION {
            reply.digest = None;
            reply.own_digest = None;
        }
        Ok(reply)
    }

    /// Sets or clears the result of one check.
    pub fn set_mismatch(&self, check: &'static str, mismatch: Option<String>) {
        let mut mismatches = self.mismatches.lock();
        match mismatch {
            Some(mismatch) => mismatches.insert(check, mismatch),
            None => mismatches.remove(check),
        };
    }

    /// Describes an unresolved mismatch, if there is one.
    pub fn mismatch(&self) -> Option<String> {
        self.mismatches.lock().values().next().cloned()
    }

    /// Stops serving clients for the rest of this run, which ends once the divergence is reported as
    /// [`Damage`](super::Damage).
    pub fn set_diverged(&self, divergence: Divergence) {
        self.reader.refuse_clients();
        self.divergence.get_or_init(|| divergence);
    }

    pub fn divergence(&self) -> Option<&Divergence> {
        self.divergence.get()
    }
}
