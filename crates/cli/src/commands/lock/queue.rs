//! The wait queue of `lock` and `elect`. Each waiter has one key, as in etcdctl and etcd's client library.
//!
//! The key with the lowest create revision is first. Every other waiter watches its predecessor's key, and
//! checks again when that key is deleted. Requests are retried on other endpoints, so waiters keep their
//! positions when a member fails.

use bytes::Bytes;
use pontoon_client::{Client, ClientError, WatchError, retry};
use pontoon_proto::lock_queue::{
    created_at, first_pairs, get_key, lease_key, newest_key_before, oldest_key, ops, prefix,
};
use pontoon_proto::pb::etcdserverpb::request_op::Request as Op;
use pontoon_proto::pb::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::pb::etcdserverpb::{PutRequest, ResponseHeader, TxnRequest, WatchCreateRequest};

use crate::terminal::error::CommandError;

/// The first position in a queue.
pub struct Turn {
    pub key: Bytes,
    /// The revision at which the key was found to be first.
    pub revision: i64,
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Joins the queue with a key attached to the lease, and waits until that key is first. `report` is called
/// for each error that is retried.
pub async fn wait_for_turn(
    client: &Client,
    name: &Bytes,
    lease: i64,
    value: Bytes,
    report: impl Fn(&ClientError) + Copy,
) -> Result<Turn, CommandError> {
    let prefix = prefix(name);
    let key = lease_key(&prefix, lease);
    let put = PutRequest {
        key: key.clone(),
        value,
        lease,
        ..PutRequest::default()
    };
    let first = Op::RequestRange(oldest_key(&prefix));
    // The key already exists if this request is a retry.
    let join = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: ops([Op::RequestPut(put), first.clone()]),
        failure: ops([Op::RequestRange(get_key(&key)), first]),
    };
    let joined = retry(report, || client.txn(join.clone())).await?;
    let joined_at = revision(joined.header.as_ref());
    let mut found = first_pairs(&joined);
    let first = found.pop().flatten();
    let own = found.pop().flatten();
    let created = own.map_or(joined_at, |own| own.create_revision);
    if first.is_none_or(|first| first.create_revision == created) {
        let revision = joined_at;
        return Ok(Turn { key, revision });
    }
    let before = newest_key_before(&prefix, created - 1);
    loop {
        let found = retry(report, || client.range(before.clone())).await?;
        let Some(before) = found.kvs.first() else { break };
        wait_for_deletion(client, &before.key, revision(found.header.as_ref())).await?;
    }
    let own = retry(report, || client.range(get_key(&key))).await?;
    if own.kvs.first().map(|own| own.create_revision) != Some(created) {
        return Err(CommandError::other("session expired"));
    }
    let revision = revision(own.header.as_ref());
    Ok(Turn { key, revision })
}

/// Waits for the deletion of a key that exists at `revision`. Also returns if that history has been
/// compacted.
async fn wait_for_deletion(client: &Client, key: &Bytes, revision: i64) -> Result<(), CommandError> {
    let deletion = WatchCreateRequest {
        key: key.clone(),
        start_revision: revision + 1,
        filters: vec![FilterType::Noput as i32],
        ..WatchCreateRequest::default()
    };
    let mut watcher = match client.watch(deletion).await {
        Err(WatchError::Compacted(_)) => return Ok(()),
        watcher => watcher?,
    };
    loop {
        match watcher.next().await {
            Ok(response) if response.events.is_empty() => {}
            Ok(_) | Err(WatchError::Compacted(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}
