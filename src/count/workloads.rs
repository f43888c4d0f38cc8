//! The workloads. Like those of `pontoon bench`, they use all members in turn, over one connection to each.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::BoxFuture;
use pontoon_proto::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::kv_client::KvClient;
use pontoon_proto::pb::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, request_op,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{MEMBERS, client_url};

const KEYS: usize = 20_000;
const KEYS_PER_PRELOAD: usize = 100;
const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);
const WATCHERS: usize = 1000;

pub const WORKLOADS: [Workload; 7] = [
    Workload::new("put, 1", Kind::Put, 1, 1200),
    Workload::new("put, 128", Kind::Put, 128, 80),
    Workload::new("compare-and-swap, 128", Kind::CompareAndSwap, 128, 80),
    Workload::new("linearizable get, 128", Kind::Get, 128, 80),
    Workload::new("90/10 mixed, 128", Kind::Mixed, 128, 80),
    Workload::new("watch event, 1,000 watchers", Kind::WatchedPut, 1, 30),
    Workload::new("idle second", Kind::Idle, 1, 10),
];

#[derive(Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    kind: Kind,
    clients: usize,
    /// Per client.
    requests: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Put,
    CompareAndSwap,
    Get,
    Mixed,
    WatchedPut,
    Idle,
}

impl Workload {
    const fn new(name: &'static str, kind: Kind, clients: usize, requests: usize) -> Workload {
        Workload {
            name,
            kind,
            clients,
            requests,
        }
    }
}

#[derive(Clone)]
pub struct Clients(Vec<Channel>);

impl Clients {
    /// Connects to all members, and writes all keys.
    pub async fn preload() -> Result<Clients> {
        let mut clients = Clients(Vec::new());
        for member in 0..MEMBERS {
            clients
                .0
                .push(Endpoint::from_shared(client_url(member))?.connect().await?);
        }
        for first in (0..KEYS).step_by(KEYS_PER_PRELOAD) {
            let request = TxnRequest {
                success: (first..first + KEYS_PER_PRELOAD).map(put_op).collect(),
                ..TxnRequest::default()
            };
            KvClient::new(clients.channel(first)).txn(request).await?;
        }
        Ok(clients)
    }

    /// Sets a workload up. The returned future runs it, and returns the number of operations.
    pub async fn prepare(self, workload: Workload) -> Result<BoxFuture<'static, Result<usize>>> {
        let mut tasks = JoinSet::new();
        if workload.kind == Kind::WatchedPut {
            for watcher in 0..WATCHERS {
                tasks.spawn(receive_events(self.watch(watcher).await?, workload.requests));
            }
        }
        let operations = workload.requests * workload.clients * tasks.len().max(1);
        wait_for_persistence().await;
        Ok(Box::pin(async move {
            for client in 0..workload.clients {
                tasks.spawn(self.clone().send_requests(workload, client));
            }
            while let Some(result) = tasks.join_next().await {
                result??;
            }
            wait_for_persistence().await;
            Ok(operations)
        }))
    }

    fn channel(&self, turn: usize) -> Channel {
        self.0[turn % MEMBERS].clone()
    }

    async fn send_requests(self, workload: Workload, client: usize) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(client as u64);
        for turn in client..client + workload.requests {
            let mut kv = KvClient::new(self.channel(turn));
            let number = rng.random_range(0..KEYS);
            match workload.kind {
                Kind::Put => drop(kv.put(put(number)).await?),
                Kind::WatchedPut => drop(kv.put(put(0)).await?),
                Kind::Mixed if rng.random_ratio(1, 10) => drop(kv.put(put(number)).await?),
                Kind::Mixed | Kind::Get => ensure!(kv.range(get(number)).await?.get_ref().count == 1),
                Kind::Idle => tokio::time::sleep(Duration::from_secs(1)).await,
                Kind::CompareAndSwap => ensure!(kv.txn(swap(number)).await?.get_ref().succeeded),
            }
        }
        Ok(())
    }

    async fn watch(&self, watcher: usize) -> Result<Streaming<WatchResponse>> {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: key(0),
                ..WatchCreateRequest::default()
            })),
        };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut responses = WatchClient::new(self.channel(watcher))
            .watch(requests)
            .await?
            .into_inner();
        ensure!(responses.message().await?.is_some_and(|first| first.created));
        Ok(responses)
    }
}

/// Lets the persist threads catch up, so that a workload is charged for exactly its own writes.
async fn wait_for_persistence() {
    tokio::time::sleep(Duration::from_millis(210)).await;
}

async fn receive_events(mut responses: Streaming<WatchResponse>, mut expected: usize) -> Result<()> {
    while expected > 0 {
        expected -= responses.message().await?.context("a watch ended")?.events.len();
    }
    Ok(())
}

fn key(number: usize) -> Bytes {
    format!("/bench/{number:025}").into()
}

fn get(number: usize) -> RangeRequest {
    RangeRequest {
        key: key(number),
        ..RangeRequest::default()
    }
}

fn put(number: usize) -> PutRequest {
    PutRequest {
        key: key(number),
        value: VALUE,
        ..PutRequest::default()
    }
}

fn put_op(number: usize) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestPut(put(number))),
    }
}

fn swap(number: usize) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            key: key(number),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(VALUE)),
            ..Compare::default()
        }],
        success: vec![put_op(number)],
        ..TxnRequest::default()
    }
}
