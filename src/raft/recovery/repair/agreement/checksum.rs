//! Checksums of the key-value store at a revision, which must match on all members.

use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::ReadError;
use pontoon_store::threads;

use super::Agreement;
use crate::raft::Node;
use crate::raft::network::{ChannelKind, with_timeout};

/// How long a request waits for this member to reach the revision.
const CATCH_UP: Duration = Duration::from_secs(5);

/// The checksum of a member's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    /// Like etcd's `HashKV`.
    pub hash: u32,
    /// The compaction revision, or −1 before the first compaction. Earlier versions are excluded.
    pub compacted: i64,
    /// The revision up to which it was computed.
    pub revision: i64,
}

impl Agreement {
    /// This member's checksum at `revision`, or at the current revision if it is 0.
    pub async fn checksum(&self, revision: i64) -> Result<Checksum, String> {
        let reader = self.reader.clone();
        let mut applied = self.applied.clone();
        let reached = async { while reader.revision() < revision && applied.changed().await.is_ok() {} };
        if tokio::time::timeout(CATCH_UP, reached).await.is_err() {
            return Err(format!("this member is not at revision {revision} yet"));
        }
        let began = std::time::Instant::now();
        let hashed = threads::spawn_blocking(move || reader.hash_kv(revision)).await;
        self.metrics.revision_hashes.observe(began.elapsed());
        match hashed.map_err(|error| error.to_string())? {
            Ok((hash, compacted, revision)) => Ok(Checksum {
                hash,
                compacted,
                revision,
            }),
            Err(ReadError::Refused(error)) => Err(error.to_string()),
            Err(ReadError::Local(error)) => {
                self.failure
                    .report(format!("cannot read the applied state: {error}"));
                Err(error.to_string())
            }
        }
    }

    /// The checksum of another member at `revision`.
    pub async fn request_checksum(
        &self,
        id: u64,
        node: &Node,
        revision: i64,
        limit: Duration,
    ) -> Result<Checksum, tonic::Status> {
        let request = peer::ChecksumRequest {
            target: Some(self.peers.target(id)),
            revision,
        };
        let mut client = self.peers.client(id, node, ChannelKind::Control)?;
        let reply = with_timeout(limit, client.checksum(request)).await?;
        Ok(Checksum {
            hash: reply.hash,
            compacted: reply.compacted,
            revision,
        })
    }
}
