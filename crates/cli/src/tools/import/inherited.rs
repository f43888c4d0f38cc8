//! Spares the keys whose leases a resumed import has found at the target.
//!
//! Clients may have switched since the earlier import. A client that only renews its lease leaves no trace in the
//! target's history, and its lease soon expires at the source. So a lease that may have expired there is not
//! revoked, and its keys are not deleted along with it. Unless a client renews it, they expire within its TTL.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::RangeRequest;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};

use super::leases::has_ended;
use super::migration::{Migration, count};
use super::revision::current_revision;

/// The keys with inherited leases. Each map holds the key's lease.
#[derive(Default)]
pub struct InheritedKeys {
    /// The source had them at the last comparison, and has not changed them since.
    unchanged: BTreeMap<Bytes, i64>,
    /// The source no longer has them, and they are left to expire.
    spared: BTreeMap<Bytes, i64>,
}

impl Migration {
    /// Records a key of the source during a comparison.
    pub fn track_inherited(&self, kv: &KeyValue) {
        if self.leases.is_inherited(kv.lease) {
            // A slice would keep the whole page in memory.
            let key = Bytes::copy_from_slice(&kv.key);
            self.inherited.lock().unchanged.insert(key, kv.lease);
        }
    }

    /// Whether a key that the source no longer has must stay at the target.
    pub async fn spares(&self, key: &[u8], lease: i64) -> Result<bool, ClientError> {
        let is_spared = self.leases.is_inherited(lease)
            && has_ended(&self.source, lease).await?
            && self.leases.may_have_switched(lease);
        if is_spared {
            let key = Bytes::copy_from_slice(key);
            self.inherited.lock().spared.insert(key, lease);
        }
        Ok(is_spared)
    }

    /// Removes the deletions of spared keys from the source's events.
    pub async fn without_spared(&self, events: Vec<Event>) -> Result<Vec<Event>, ClientError> {
        let mut kept = Vec::with_capacity(events.len());
        for event in events {
            let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
            let lease = {
                let mut inherited = self.inherited.lock();
                inherited.spared.remove(key);
                inherited.unchanged.remove(key)
            };
            match lease {
                Some(lease) if event.r#type() == EventType::Delete && self.spares(key, lease).await? => {}
                _ => kept.push(event),
            }
        }
        Ok(kept)
    }

    /// Whether the source has granted the lease of a spared key again, which would keep that key alive.
    pub fn renews_spared_key(&self) -> bool {
        let inherited = self.inherited.lock();
        inherited
            .spared
            .values()
            .any(|lease| self.leases.is_mirrored(*lease))
    }

    /// Counts the target's keys at one revision: those that mirror the source, and the spared ones.
    pub async fn count_target(&self) -> Result<(i64, i64), ClientError> {
        let revision = current_revision(&self.target).await?;
        let keys = Vec::from_iter(self.inherited.lock().spared.keys().cloned());
        let mut spared = 0;
        for key in keys {
            let request = RangeRequest {
                key,
                revision,
                count_only: true,
                ..RangeRequest::default()
            };
            spared += self.target.range(request).await?.count;
        }
        Ok((count(&self.target, revision).await? - spared, spared))
    }
}
