//! A benchmark client, which sends one operation after another, built from prepared parts.
//!
//! Failed requests are not retried, so the results reflect the servers alone. A client uses its connections
//! round-robin, so even a single client spreads its load over all endpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::lock_queue::modified_at;
use pontoon_proto::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    PutResponse, RangeRequest, TxnRequest, TxnResponse,
};
use prost::Message;
use tokio::sync::watch;
use tonic::Status;

use super::fan_out::{self, FanOut};
use super::grpc_client::call_timeout::CallTimeout;
use super::grpc_client::connection::{Method, SharedConnection};
use super::grpc_client::wire::FieldCounter;
use super::grpc_client::{BidiStream, GrpcClient};
use super::keys::{DataGenerator, ValuePool};
use super::kubernetes::{self, Kubernetes};
use super::plan::{Plan, Workload};
use super::schedule::{Interval, Schedule};
use super::stats::{LoadStats, Outcome};
use crate::terminal::requests::{get_op, put_op};

/// The pause after a failed operation, so that immediate failures do not cause a busy loop.
const PAUSE: Duration = Duration::from_millis(10);
/// The field `kvs` of RangeResponse.
const RANGE_RESPONSE_KVS: u64 = 2;

pub struct Shared {
    pub plan: Plan,
    pub values: ValuePool,
    pub timeout: Duration,
    /// For `txn` and `kubernetes`: the last known revision of each key.
    pub revisions: Vec<AtomicI64>,
    /// For `watch` and `kubernetes`.
    pub fan_out: Option<Arc<FanOut>>,
    pub kubernetes: Option<Kubernetes>,
    pub last_error: watch::Sender<Option<Status>>,
}

impl Shared {
    pub fn new(plan: Plan, timeout: Duration) -> Shared {
        let revisions = if plan.compares_revisions() {
            plan.space.size
        } else {
            0
        };
        let fan_out = match plan.workload {
            Workload::Watch { watchers, .. } => Some(FanOut::new(watchers, fan_out::MAX_PENDING_WRITES)),
            Workload::Kubernetes(settings) => {
                Some(FanOut::new(settings.watchers, kubernetes::MAX_PENDING_WRITES))
            }
            _ => None,
        };
        let kubernetes = match plan.workload {
            Workload::Kubernetes(settings) => Some(Kubernetes::new(settings, &plan)),
            _ => None,
        };
        Shared {
            values: ValuePool::new(plan.value_sizes(), plan.seed),
            timeout,
            revisions: (0..revisions).map(|_| AtomicI64::new(0)).collect(),
            fan_out: fan_out.map(Arc::new),
            kubernetes,
            last_error: watch::Sender::new(None),
            plan,
        }
    }

    pub fn update_revision(&self, number: u64, revision: i64) {
        if let Some(known) = self.revisions.get(number as usize) {
            known.fetch_max(revision, Ordering::Relaxed);
        }
    }

    fn revision(&self, number: u64) -> i64 {
        let known = self.revisions.get(number as usize);
        known.map_or(0, |known| known.load(Ordering::Relaxed))
    }
}

pub struct Client {
    pub(super) shared: Arc<Shared>,
    grpc_clients: Vec<GrpcClient>,
    /// Index of the last used connection.
    last_used: usize,
    timeout: CallTimeout,
    pub(super) generator: DataGenerator,
    renewal: Option<Renewal>,
    /// For `kubernetes`: the lease of this client's Events.
    pub(super) event_lease: Option<i64>,
}

impl Client {
    /// `first` is the index of the connection to start with.
    pub async fn new(
        shared: Arc<Shared>,
        connections: &[Arc<SharedConnection>],
        first: usize,
        generator: DataGenerator,
    ) -> Client {
        let clients = connections.iter().map(GrpcClient::new);
        Client {
            grpc_clients: futures::future::join_all(clients).await,
            last_used: first % connections.len(),
            timeout: CallTimeout::new(shared.timeout),
            generator,
            renewal: None,
            event_lease: None,
            shared,
        }
    }

    /// Prepares what the workload needs before it starts.
    pub async fn prepared(mut self) -> Result<Client, Status> {
        if self.shared.plan.workload == Workload::LeaseKeepAlive {
            self.renewal = Some(self.start_renewing().await?);
        }
        Ok(self)
    }

    /// Runs operations until the schedule has no more.
    pub async fn run(mut self, schedule: Arc<Schedule>, stats: Arc<Mutex<LoadStats>>) {
        let interval = &schedule.interval;
        loop {
            if let Some(fan_out) = &self.shared.fan_out {
                fan_out.wait_for_capacity().await;
            }
            let started = match schedule.next().await {
                Some(due) if self.shared.plan.measures_queueing => due,
                Some(_) => Instant::now(),
                None => break,
            };
            let outcome = match self.run_operation(started, interval).await {
                Ok(outcome) => outcome,
                Err(status) => {
                    let code = status.code();
                    self.shared.last_error.send_replace(Some(status));
                    Outcome::Failed(code)
                }
            };
            stats.lock().record(interval, started, Instant::now(), outcome);
            if matches!(outcome, Outcome::Failed(_)) {
                tokio::time::sleep(PAUSE).await;
            }
        }
        if let Some(fan_out) = &self.shared.fan_out {
            fan_out.release_capacity();
        }
    }

    async fn run_operation(&mut self, started: Instant, interval: &Interval) -> Result<Outcome, Status> {
        match self.shared.plan.workload {
            Workload::Put => self.put().await,
            Workload::Get => self.get().await,
            Workload::Range { keys } => self.range(keys).await,
            Workload::Txn => {
                let value = self.generator.value(&self.shared.values);
                self.compare_and_swap(value).await
            }
            Workload::Mixed { reads } if self.generator.chance(reads) => self.get().await,
            Workload::Mixed { .. } => self.put().await,
            Workload::Watch { .. } => self.put_watched(started).await,
            Workload::LeaseGrant => self.grant().await.map(|_| Outcome::Done),
            Workload::LeaseKeepAlive => self.renew().await,
            Workload::Kubernetes(_) => {
                let shared = self.shared.clone();
                let (Some(kubernetes), Some(fan_out)) = (&shared.kubernetes, &shared.fan_out) else {
                    return Err(Status::internal("no watchers are running"));
                };
                kubernetes.run_operation(self, fan_out, started, interval).await
            }
        }
    }

    /// Sends a request on the next connection, and decodes the response.
    pub(super) async fn call<T: Message + Default>(
        &mut self,
        method: Method,
        request: &impl Message,
    ) -> Result<T, Status> {
        let at = self.next_connection();
        let response = self.grpc_clients[at].call_unary(method, request);
        self.timeout.apply(response).await
    }

    fn next_connection(&mut self) -> usize {
        self.last_used = (self.last_used + 1) % self.grpc_clients.len();
        self.last_used
    }

    fn put_request(&mut self, key: Bytes) -> PutRequest {
        PutRequest {
            key,
            value: self.generator.value(&self.shared.values),
            ..PutRequest::default()
        }
    }

    fn next_key(&mut self) -> Bytes {
        self.shared.plan.space.key(self.generator.next_key_number())
    }

    async fn put(&mut self) -> Result<Outcome, Status> {
        let key = self.next_key();
        let request = self.put_request(key);
        self.send_put(request).await
    }

    pub(super) async fn send_put(&mut self, request: PutRequest) -> Result<Outcome, Status> {
        let _: PutResponse = self.call(Method::Put, &request).await?;
        Ok(Outcome::Done)
    }

    async fn get(&mut self) -> Result<Outcome, Status> {
        let key = self.next_key();
        self.read(key, Bytes::new(), 1).await
    }

    async fn range(&mut self, keys: u64) -> Result<Outcome, Status> {
        let (key, end) = self
            .shared
            .plan
            .space
            .range(self.generator.next_key_number(), keys);
        self.read(key, end, keys).await
    }

    async fn read(&mut self, key: Bytes, range_end: Bytes, expected: u64) -> Result<Outcome, Status> {
        let request = RangeRequest {
            key,
            range_end,
            serializable: self.shared.plan.serializable,
            ..RangeRequest::default()
        };
        let at = self.next_connection();
        let mut found = FieldCounter::of(RANGE_RESPONSE_KVS);
        let response = self.grpc_clients[at].call(Method::Range, &request, &mut found);
        self.timeout.apply(response).await?;
        Ok(if found.count()? == expected {
            Outcome::Done
        } else {
            Outcome::Missed
        })
    }

    pub(super) async fn compare_and_swap(&mut self, value: Bytes) -> Result<Outcome, Status> {
        let number = self.generator.next_key_number();
        let key = self.shared.plan.space.key(number);
        // Kubernetes reads the whole object on a conflict, to apply its change again.
        let keys_only = self.shared.kubernetes.is_none();
        let request = compare_and_swap_request(key, self.shared.revision(number), value, keys_only);
        let response: TxnResponse = self.call(Method::Txn, &request).await?;
        self.shared.update_revision(number, revision_of(&response));
        Ok(if response.succeeded {
            Outcome::Done
        } else {
            Outcome::Missed
        })
    }

    async fn put_watched(&mut self, started: Instant) -> Result<Outcome, Status> {
        let Some(fan_out) = self.shared.fan_out.clone() else {
            return Err(Status::internal("no watchers are running"));
        };
        let mut request = self.put_request(self.shared.plan.space.key(0));
        request.value = fan_out.with_timestamp(started, &request.value);
        let written = self.send_put(request).await;
        fan_out.record_write(written.is_ok());
        written
    }

    pub(super) async fn grant(&mut self) -> Result<i64, Status> {
        let ttl = self.shared.plan.ttl_s;
        let request = LeaseGrantRequest { ttl, id: 0 };
        let response: LeaseGrantResponse = self.call(Method::Grant, &request).await?;
        Ok(response.id)
    }

    async fn renew(&mut self) -> Result<Outcome, Status> {
        let mut renewal = match self.renewal.take() {
            Some(renewal) => renewal,
            None => self.start_renewing().await?,
        };
        let ttl = self.timeout.apply(renewal.renew()).await?;
        // After an error the next operation starts with a new lease.
        self.renewal = Some(renewal);
        Ok(if ttl > 0 { Outcome::Done } else { Outcome::Missed })
    }

    /// Grants a lease and opens a stream to renew it.
    async fn start_renewing(&mut self) -> Result<Renewal, Status> {
        let id = self.grant().await?;
        let request = LeaseKeepAliveRequest { id };
        let stream = self.grpc_clients[self.last_used].open_stream(Method::KeepAlive, &request);
        let stream = self.timeout.apply(stream).await?;
        let mut renewal = Renewal { request, stream };
        self.timeout.apply(renewal.next_ttl()).await?;
        Ok(renewal)
    }
}

struct Renewal {
    request: LeaseKeepAliveRequest,
    stream: BidiStream,
}

impl Renewal {
    /// Returns the new TTL.
    async fn renew(&mut self) -> Result<i64, Status> {
        self.stream.send(&self.request)?;
        self.next_ttl().await
    }

    async fn next_ttl(&mut self) -> Result<i64, Status> {
        let response: Option<LeaseKeepAliveResponse> = self.stream.next().await?;
        let ended = || Status::unavailable("the stream has ended");
        Ok(response.ok_or_else(ended)?.ttl)
    }
}

/// Builds a transaction that puts `value` if the key's revision is `known`, and otherwise reads the key.
fn compare_and_swap_request(key: Bytes, known: i64, value: Bytes, keys_only: bool) -> TxnRequest {
    TxnRequest {
        compare: vec![modified_at(&key, known)],
        success: vec![put_op(key.clone(), value, 0)],
        failure: vec![get_op(key, keys_only)],
    }
}

/// The key's revision after [`compare_and_swap_request`].
fn revision_of(response: &TxnResponse) -> i64 {
    if response.succeeded {
        return response.header.as_ref().map_or(0, |header| header.revision);
    }
    match response.responses.first().and_then(|op| op.response.as_ref()) {
        Some(OpResponse::ResponseRange(found)) => found.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => 0,
    }
}
