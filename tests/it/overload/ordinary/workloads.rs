//! What ordinary clients do. They never retry: a failed request is an error, and a wrong response a panic.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use futures::stream::{self, FuturesUnordered};
use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, SnapshotRequest,
};
use pontoon::pb::v3lockpb::lock_client::LockClient;
use pontoon::pb::v3lockpb::{LockRequest, UnlockRequest};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use tokio::time::{sleep, timeout};
use tokio::try_join;
use tokio_util::sync::CancellationToken;

use super::plan::{Client, Workload};
use super::watches::Watchers;
use crate::overload::connection::{Connection, Dialer};
use crate::overload::dataset::Dataset;
use crate::overload::list::Api;
use crate::overload::sort::Sort;
use crate::support::cluster::PATIENCE;

/// Longer than any run, so that a busy machine expires no lease.
const TTL: i64 = 600;
/// The pause between rounds of renewals or probes.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs futures concurrently. Unlike `try_join_all`, it fails without waiting for the earlier ones.
pub async fn all<T>(futures: impl IntoIterator<Item = impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    FuturesUnordered::from_iter(futures).try_collect().await
}

pub async fn run(client: &Client, dialer: &Dialer, others_finished: &CancellationToken) -> Result<()> {
    let data = &client.data;
    match client.workload {
        Workload::Lists {
            api,
            count,
            connections,
            leases,
        } => {
            let connections = all((0..connections).map(|_| dialer.connect())).await?;
            list_and_renew(api, data, dialer, &connections, count, leases).await
        }
        Workload::Sorts(sorts) => list_sorted(&dialer.connect().await?, data, &sorts).await,
        Workload::Gets { count } => {
            let connection = dialer.connect().await?;
            all((0..count).map(|number| get(&connection, data, number % data.keys))).await?;
            Ok(())
        }
        Workload::WatchedPuts { watchers } => {
            let watchers = Watchers::of_puts(dialer, data, watchers).await?;
            watchers.receive_puts(dialer, data).await
        }
        Workload::Delete {
            returns_prev_kv,
            grpc_watchers,
            http_watchers,
            fragment,
        } => {
            let watchers = Watchers::of_deletes(dialer, data, grpc_watchers, http_watchers, fragment).await?;
            try_join!(delete(dialer, data, returns_prev_kv), watchers.finish())?;
            Ok(())
        }
        Workload::Locks { contenders, turns } => {
            let is_held = Cell::new(false);
            all((0..contenders).map(|_| contend(dialer, data, turns, &is_held))).await?;
            Ok(())
        }
        Workload::Backup { is_paused } => back_up(dialer, is_paused.then_some(others_finished)).await,
    }
}

/// Sends small requests on an established connection, and health probes on new ones, until `finished`.
pub async fn probe(dialer: &Dialer, finished: &CancellationToken) -> Result<()> {
    let connection = dialer.connect().await?;
    let data = Dataset::new("probe/", 1, 10_000);
    let lease = grant(&connection).await?;
    let round = async || {
        connection.kv().put(data.put(0)).await.context("put")?;
        get(&connection, &data, 0).await.context("get")?;
        renew(&connection, &[lease]).await.context("renewal")?;
        let health = dialer.get("/health").await.context("/health")?;
        assert!(health.contains(r#""health":"true""#), "{health}");
        dialer.get("/readyz").await.context("/readyz")
    };
    loop {
        timeout(PATIENCE, round()).await??;
        if finished.run_until_cancelled(sleep(PAUSE)).await.is_none() {
            return Ok(());
        }
    }
}

async fn list_and_renew(
    api: Api,
    data: &Dataset,
    dialer: &Dialer,
    connections: &[Connection],
    lists: usize,
    leases: usize,
) -> Result<()> {
    let leases = all((0..leases).map(|_| grant(&connections[0]))).await?;
    let listed = CancellationToken::new();
    let list = async {
        let connections = connections.iter().cycle().take(lists);
        all(connections.map(|connection| api.list(data, dialer, connection))).await?;
        listed.cancel();
        anyhow::Ok(())
    };
    let keep_alive = async {
        while !leases.is_empty() && !listed.is_cancelled() {
            renew(&connections[0], &leases).await.context("renewal")?;
            listed.run_until_cancelled(sleep(PAUSE)).await;
        }
        Ok(())
    };
    try_join!(list, keep_alive)?;
    Ok(())
}

async fn list_sorted(connection: &Connection, data: &Dataset, sorts: &[Sort]) -> Result<()> {
    let keys = RangeRequest {
        keys_only: true,
        ..data.all()
    };
    let keys = connection.kv().range(keys).await?.into_inner().kvs;
    for sort in sorts {
        let response = connection.kv().range(sort.of(data.all())).await;
        let response = response.with_context(|| format!("{sort:?}"))?;
        sort.assert_response(data, &keys, response.get_ref());
    }
    Ok(())
}

async fn get(connection: &Connection, data: &Dataset, number: usize) -> Result<()> {
    let request = RangeRequest {
        key: data.key(number),
        ..RangeRequest::default()
    };
    let response = connection.kv().range(request).await?;
    data.assert_pairs(number..number + 1, &response.get_ref().kvs);
    Ok(())
}

async fn grant(connection: &Connection) -> Result<i64> {
    let mut client = LeaseClient::new(connection.clone());
    let response = client.lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await;
    Ok(response.context("grant")?.get_ref().id)
}

/// Renews the leases at once, on a new stream.
async fn renew(connection: &Connection, leases: &[i64]) -> Result<()> {
    let requests: Vec<_> = leases.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
    let mut client = LeaseClient::new(connection.clone());
    let mut responses = client
        .lease_keep_alive(stream::iter(requests))
        .await?
        .into_inner();
    for &id in leases {
        let response = responses.message().await?.context("the stream ended")?;
        assert_eq!(response.id, id);
        ensure!(response.ttl == TTL, "the lease has a TTL of {}", response.ttl);
    }
    Ok(())
}

async fn delete(dialer: &Dialer, data: &Dataset, prev_kv: bool) -> Result<()> {
    let RangeRequest { key, range_end, .. } = data.all();
    let request = DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    };
    let response = dialer
        .connect()
        .await?
        .kv()
        .delete_range(request)
        .await?
        .into_inner();
    assert_eq!(response.deleted, data.keys as i64);
    data.assert_pairs(0..if prev_kv { data.keys } else { 0 }, &response.prev_kvs);
    Ok(())
}

async fn contend(dialer: &Dialer, data: &Dataset, turns: usize, is_held: &Cell<bool>) -> Result<()> {
    let connection = dialer.connect().await?;
    let mut locks = LockClient::new(connection.clone());
    let request = LockRequest {
        name: format!("{}lock", data.prefix).into(),
        lease: grant(&connection).await?,
    };
    for _ in 0..turns {
        let key = locks
            .lock(request.clone())
            .await
            .context("lock")?
            .into_inner()
            .key;
        assert!(!is_held.replace(true), "the lock has two holders");
        get(&connection, data, 0).await?;
        is_held.set(false);
        locks.unlock(UnlockRequest { key }).await.context("unlock")?;
    }
    Ok(())
}

/// Downloads a backup, and checks its hash. It pauses after the first message until `resume` is canceled.
async fn back_up(dialer: &Dialer, resume: Option<&CancellationToken>) -> Result<()> {
    let mut client = MaintenanceClient::new(dialer.connect().await?);
    let mut responses = client.snapshot(SnapshotRequest {}).await?.into_inner();
    let mut backup = Vec::new();
    while let Some(response) = responses.message().await? {
        backup.extend_from_slice(&response.blob);
        if let Some(resume) = resume {
            resume.cancelled().await;
        }
    }
    let (database, hash) = backup.split_at(backup.len() - SHA256_OUTPUT_LEN);
    assert_eq!(digest(&SHA256, database).as_ref(), hash, "the backup is damaged");
    Ok(())
}
