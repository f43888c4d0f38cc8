//! Prepares a load: writes the keys that it reads, and reads their revisions for compare-and-swap.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use prost::Message;

use super::args::Preload;
use super::client::Shared;
use super::grpc_client::GrpcClient;
use super::grpc_client::call_timeout::CallTimeout;
use super::grpc_client::connection::{Method, SharedConnection};
use super::keys::DataGenerator;
use super::plan::Plan;
use super::workers::Workers;
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::terminal::requests::put_op;

/// The number of puts in a transaction. Servers accept 128 by default.
const BATCH_KEYS: u64 = 100;
/// The approximate size of a transaction. Servers accept 1.5 MiB by default.
const BATCH_BYTES: usize = 512 << 10;
const CONCURRENT_TXNS: usize = 16;
const PAGE_SIZE: i64 = 10_000;

pub async fn prepare(workers: &Workers, shared: &Shared) -> Result<(), CommandError> {
    let connections: Vec<&Arc<SharedConnection>> = workers
        .workers
        .iter()
        .flat_map(|worker| &worker.connections)
        .collect();
    let plan = &shared.plan;
    let must_write = match plan.preload {
        Preload::All => true,
        Preload::Auto => plan.reads() && count(connections[0], shared).await? < plan.space.size,
        Preload::None => false,
    };
    if must_write {
        output::error_line(format!("preloading {} keys", plan.space.size));
        write_all(&connections, shared).await?;
    }
    if plan.compares_revisions() {
        read_revisions(connections[0], shared).await?;
    }
    Ok(())
}

/// The number of keys that exist.
async fn count(connection: &Arc<SharedConnection>, shared: &Shared) -> Result<u64, CommandError> {
    let (key, range_end) = shared.plan.space.range(0, shared.plan.space.size);
    let request = RangeRequest {
        key,
        range_end,
        count_only: true,
        ..RangeRequest::default()
    };
    let response: RangeResponse = call(connection, shared, Method::Range, &request).await?;
    Ok(u64::try_from(response.count).unwrap_or(0))
}

async fn write_all(connections: &[&Arc<SharedConnection>], shared: &Shared) -> Result<(), CommandError> {
    let plan = &shared.plan;
    let step = batch_size(plan);
    let batches = (0..plan.space.size.div_ceil(step)).map(|number| {
        let first = number * step;
        let keys = first..(first + step).min(plan.space.size);
        let connection = connections[number as usize % connections.len()];
        async move {
            let request = puts(shared, keys)?;
            call::<TxnResponse>(connection, shared, Method::Txn, &request)
                .await
                .map(drop)
        }
    });
    futures::stream::iter(batches)
        .buffer_unordered(CONCURRENT_TXNS)
        .try_collect()
        .await
}

fn batch_size(plan: &Plan) -> u64 {
    let pair = plan.space.key(0).len() + plan.value_sizes().end();
    let fits = BATCH_BYTES / pair.max(1);
    (fits as u64).clamp(1, BATCH_KEYS)
}

fn puts(shared: &Shared, keys: std::ops::Range<u64>) -> Result<TxnRequest, CommandError> {
    let plan = &shared.plan;
    let mut generator = DataGenerator::new(plan.distribution, plan.space.size, plan.seed, keys.start, 1)
        .ok_or_else(|| CommandError::bad_arguments("--distribution: invalid parameters"))?;
    let put = |number| put_op(plan.space.key(number), generator.value(&shared.values), 0);
    Ok(TxnRequest {
        success: keys.map(put).collect(),
        ..TxnRequest::default()
    })
}

async fn read_revisions(connection: &Arc<SharedConnection>, shared: &Shared) -> Result<(), CommandError> {
    let (mut key, range_end) = shared.plan.space.range(0, shared.plan.space.size);
    loop {
        let request = RangeRequest {
            key,
            range_end: range_end.clone(),
            limit: PAGE_SIZE,
            keys_only: true,
            ..RangeRequest::default()
        };
        let page: RangeResponse = call(connection, shared, Method::Range, &request).await?;
        for kv in &page.kvs {
            if let Some(number) = shared.plan.space.number_of(&kv.key) {
                shared.update_revision(number, kv.mod_revision);
            }
        }
        match page.kvs.last() {
            Some(last) if page.more => key = Bytes::from([&last.key, &b"\0"[..]].concat()),
            _ => return Ok(()),
        }
    }
}

async fn call<T: Message + Default>(
    connection: &Arc<SharedConnection>,
    shared: &Shared,
    method: Method,
    request: &impl Message,
) -> Result<T, CommandError> {
    let mut client = GrpcClient::new(connection).await;
    let response = CallTimeout::new(shared.timeout)
        .apply(client.call_unary(method, request))
        .await;
    response.map_err(|status| ClientError::Server(status).into())
}
