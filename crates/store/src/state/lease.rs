//! The replicated lease records. This module has no clock.
//!
//! A lease exists from its grant until its revocation, independently of any clock. Puts attach keys to a
//! lease, and revoking it deletes those keys, in key order and in one revision. The leader's lessor
//! (`server/lessor`) tracks the remaining time. The record holds what the next leader needs: the granted TTL
//! and, for long leases that have not been renewed, the remaining seconds at the last checkpoint.
//!
//! Expirations and checkpoints depend on the leader's clock, so they carry the leader's term and have no
//! effect in an entry of a different term. A decision made before a leader was deposed therefore cannot undo
//! what another leader has granted since, even if it enters the log after a re-election. They also carry the
//! log index of the lease's grant, because the same id may have been revoked and granted again.

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
};
use pontoon_proto::pb::pontoon::command::{LeaseCheckpoint, LeaseExpire, LeaseRecord};
use prost::Message;

use super::counts::OpCounts;
use super::outcome::{ApplyError, EntryPosition, Lease, LeaseChange, LeaseChanges, header};
use crate::mvcc::{Store, Versions, Write};
use crate::storage::{self, keys};

/// etcd's maximum TTL, in seconds.
const MAX_TTL: i64 = 9_000_000_000;

/// Grants a lease. The proposer has already chosen an id if the client did not, and raised the TTL if it was
/// below the minimum.
pub fn grant(
    write: &mut Write<'_>,
    request: &LeaseGrantRequest,
    position: EntryPosition,
    changes: &mut LeaseChanges,
) -> Result<LeaseGrantResponse, Error> {
    if request.ttl > MAX_TTL {
        return Err(Error::LeaseTtlTooLarge);
    }
    if exists(write, request.id) {
        return Err(Error::LeaseExists);
    }
    let lease = Lease {
        id: request.id,
        ttl: request.ttl,
        remaining: None,
        granted_at: position.index,
    };
    set(write, &lease);
    changes.push(LeaseChange::Granted(lease));
    Ok(LeaseGrantResponse {
        header: header(write.revision()),
        id: request.id,
        ttl: request.ttl,
        error: String::new(),
    })
}

/// Revokes a lease at a client's request.
pub fn revoke(
    write: &mut Write<'_>,
    request: &LeaseRevokeRequest,
    changes: &mut LeaseChanges,
    counts: &mut OpCounts,
) -> Result<LeaseRevokeResponse, ApplyError> {
    let lease = get(write, request.id)?.ok_or(Error::LeaseNotFound)?;
    delete_with_keys(write, &lease, changes, counts);
    Ok(LeaseRevokeResponse {
        header: header(write.revision()),
    })
}

/// Revokes a lease that has expired according to the leader's clock.
pub fn expire(
    write: &mut Write<'_>,
    request: &LeaseExpire,
    position: EntryPosition,
    changes: &mut LeaseChanges,
    counts: &mut OpCounts,
) -> storage::Result<()> {
    if request.term == position.term
        && let Some(lease) = granted(write, request.id, request.granted_at)?
    {
        delete_with_keys(write, &lease, changes, counts);
    }
    Ok(())
}

/// Records the remaining TTLs of leases, as measured by the leader.
pub fn checkpoint(
    write: &mut Write<'_>,
    request: &LeaseCheckpoint,
    position: EntryPosition,
    changes: &mut LeaseChanges,
) -> storage::Result<()> {
    if request.term != position.term {
        return Ok(());
    }
    for reported in &request.leases {
        if let Some(mut lease) = granted(write, reported.id, reported.granted_at)? {
            lease.remaining = (reported.seconds > 0).then_some(reported.seconds);
            set(write, &lease);
            changes.push(LeaseChange::Checkpointed(lease));
        }
    }
    Ok(())
}

/// Deletes a lease and all of its keys, in key order.
fn delete_with_keys(write: &mut Write<'_>, lease: &Lease, changes: &mut LeaseChanges, counts: &mut OpCounts) {
    for _ in 0..write.delete_lease_keys(lease.id) {
        counts.delete();
    }
    // A command that exhausts its budget is rolled back.
    debug_assert!(
        write.budget().is_exhausted() || write.next_lease_key(lease.id, &[]).is_none(),
        "a key outlives lease {:x}",
        lease.id
    );
    write.set_record(keys::lease(lease.id), None);
    changes.push(LeaseChange::Revoked {
        id: lease.id,
        granted_at: lease.granted_at,
    });
}

pub fn exists(write: &Write<'_>, id: i64) -> bool {
    write.record(&keys::lease(id)).is_some()
}

/// Returns all leases, sorted by id.
pub fn all(store: &Store) -> storage::Result<Vec<Lease>> {
    let records = store.records(keys::leases());
    records
        .into_iter()
        .map(|(key, value)| decode(keys::parse_lease(&key).unwrap_or(0), value))
        .collect()
}

/// Returns the granted TTL of a lease, if the lease exists.
pub fn ttl(store: &Store, id: i64) -> storage::Result<Option<i64>> {
    let record = store.record(&keys::lease(id));
    record.map(|value| Ok(decode(id, value)?.ttl)).transpose()
}

fn get(write: &Write<'_>, id: i64) -> storage::Result<Option<Lease>> {
    let record = write.record(&keys::lease(id));
    record.map(|value| decode(id, value.clone())).transpose()
}

/// Returns the lease `id` if it was granted at the log index `granted_at`.
fn granted(write: &Write<'_>, id: i64, granted_at: u64) -> storage::Result<Option<Lease>> {
    Ok(get(write, id)?.filter(|lease| lease.granted_at == granted_at))
}

fn set(write: &mut Write<'_>, lease: &Lease) {
    let record = LeaseRecord {
        ttl: lease.ttl,
        remaining: lease.remaining.unwrap_or(0),
        granted_at: lease.granted_at,
    };
    write.set_record(keys::lease(lease.id), Some(Bytes::from(record.encode_to_vec())));
}

fn decode(id: i64, value: Bytes) -> storage::Result<Lease> {
    let record = LeaseRecord::decode(value)
        .map_err(|error| storage::Error::Corrupt(format!("lease {id:x}: {error}")))?;
    Ok(Lease {
        id,
        ttl: record.ttl,
        remaining: (record.remaining > 0).then_some(record.remaining),
        granted_at: record.granted_at,
    })
}
