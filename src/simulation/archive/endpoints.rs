//! An archiver's view of the model's cluster. It stands in for gRPC and for the lease of the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use pontoon_archive::backup::{BackupStream, Origin};
use pontoon_archive::run::cluster::{Cluster, Member};
use pontoon_archive::run::lock::Lock;
use pontoon_client::ClientError;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{ResponseHeader, SnapshotResponse};
use pontoon_proto::pb::pontoon::client::{FollowRequest, FollowResponse, Parent, StreamStart};
use pontoon_store::state::{ChangeCursor, ReadError};
use rand::RngExt;
use rand::rngs::StdRng;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::store::Store;

pub const LOCATION: &str = "model";
const LATENCY: Duration = Duration::from_millis(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const LOCK_TTL: Duration = Duration::from_secs(3);

pub struct Endpoints {
    pub store: Arc<Mutex<Store>>,
    pub clock_offset_ms: AtomicI64,
    pub rng: Mutex<StdRng>,
}

/// It fails once the cluster has restarted.
#[derive(Clone)]
struct Connection {
    store: Arc<Mutex<Store>>,
    incarnation: u64,
}

impl Connection {
    fn store(&self) -> Result<MutexGuard<'_, Store>> {
        let store = self.store.lock();
        ensure!(store.incarnation == self.incarnation, "the connection was reset");
        Ok(store)
    }
}

impl Endpoints {
    fn connect(&self) -> Connection {
        Connection {
            store: self.store.clone(),
            incarnation: self.store.lock().incarnation,
        }
    }
}

fn header(store: &Store) -> ResponseHeader {
    ResponseHeader {
        cluster_id: store.id,
        revision: store.revision(),
        ..ResponseHeader::default()
    }
}

fn refusal(error: Error) -> ClientError {
    ClientError::Server(tonic::Status::out_of_range(error.text()))
}

fn acknowledge(store: &mut Store, request: FollowRequest) {
    if request.archived_revision > 0 {
        store.report = Some(request);
    } else if let Some(report) = request.report.filter(|report| report.refused_id != 0) {
        store.refused_id = report.refused_id;
    }
}

#[tonic::async_trait]
impl Cluster for Endpoints {
    fn now_ms(&self) -> i64 {
        self.store.lock().true_ms() + self.clock_offset_ms.load(Ordering::Relaxed)
    }

    fn random(&self) -> u64 {
        self.rng.lock().random()
    }

    fn member_count(&self) -> usize {
        1
    }

    fn member(&self, _: usize) -> Result<Box<dyn Member>> {
        Ok(Box::new(self.connect()))
    }

    async fn header(&self) -> Result<ResponseHeader> {
        sleep(LATENCY).await;
        Ok(header(&self.store.lock()))
    }

    async fn try_lock(&self, _: i64) -> Result<Option<Lock>> {
        let connection = self.connect();
        let holder = self.random();
        let mut store = self.store.lock();
        if store.lock.is_some_and(|(_, expiry)| Instant::now() < expiry) {
            return Ok(None);
        }
        store.lock = Some((holder, Instant::now() + LOCK_TTL));
        // As during a NOSPACE alarm, a holder does not notice that another archiver has become active.
        let renew = move || {
            let mut store = connection.store().ok()?;
            let own = store.lock.as_mut().filter(|(current, _)| *current == holder);
            own.into_iter()
                .for_each(|(_, expiry)| *expiry = Instant::now() + LOCK_TTL);
            Some(())
        };
        Ok(Some(Lock::held_during(async move {
            while renew().is_some() {
                sleep(LOCK_TTL / 3).await;
            }
        })))
    }

    async fn revoke_lock(&self, _: i64) {
        self.store.lock().lock = None;
    }
}

struct Stream {
    connection: Connection,
    cursor: ChangeCursor,
    reports: watch::Receiver<FollowRequest>,
    next_heartbeat: Instant,
}

impl Stream {
    fn poll(&mut self) -> Result<Option<FollowResponse>> {
        let mut store = self.connection.store()?;
        if self.reports.has_changed().unwrap_or(false) {
            acknowledge(&mut store, self.reports.borrow_and_update().clone());
        }
        if self.next_heartbeat <= Instant::now() {
            self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            self.cursor.mark_complete(store.now_ms());
        }
        let response = self.cursor.next_response().map_err(|error| match error {
            ReadError::Refused(error) => refusal(error),
            error => panic!("{error:?}"),
        })?;
        let has_news = !response.changes.is_empty() || response.auth.is_some() || response.complete_ms != 0;
        Ok(has_news.then_some(response))
    }
}

#[tonic::async_trait]
impl Member for Connection {
    async fn follow(
        &self,
        request: FollowRequest,
        reports: watch::Receiver<FollowRequest>,
    ) -> Result<BoxStream<'static, Result<FollowResponse>>> {
        sleep(LATENCY).await;
        let mut store = self.store()?;
        ensure!(
            [0, store.id].contains(&request.cluster_id),
            "this member belongs to another cluster"
        );
        let cursor = ChangeCursor::new(store.state.reader(), request.from_revision).map_err(refusal)?;
        acknowledge(&mut store, request);
        let first = FollowResponse {
            header: Some(header(&store)),
            ..cursor.first_response(StreamStart {
                time_ms: store.now_ms(),
                serving_since_ms: store.serving_since_ms,
                archived_locations: store.report.iter().map(|_| LOCATION.to_string()).collect(),
                locations: [(LOCATION.to_string(), store.refused_id)].into(),
                ..StreamStart::default()
            })
        };
        let stream = Stream {
            connection: self.clone(),
            cursor,
            reports,
            next_heartbeat: Instant::now(),
        };
        let rest = futures::stream::try_unfold(stream, async |mut stream| {
            loop {
                match stream.poll()? {
                    Some(response) => return Ok(Some((response, stream))),
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        });
        Ok(futures::stream::iter([Ok(first)]).chain(rest).boxed())
    }

    async fn snapshot(&self) -> Result<BoxStream<'static, Result<SnapshotResponse>>> {
        let mut file = Vec::new();
        let header = {
            let store = self.store()?;
            let source = Parent {
                cluster_id: store.id,
                revision: store.revision(),
                ..Parent::default()
            };
            let origin = Origin {
                source: Some(source),
                ..Origin::default()
            };
            let mut stream = BackupStream::new(store.state.snapshot(), origin, None)?;
            while let Some(chunk) = stream.next_chunk()? {
                file.extend_from_slice(&chunk);
            }
            header(&store)
        };
        // The cluster moves on while the backup is written.
        sleep(50 * LATENCY).await;
        let checksum = Sha256::digest(&file).to_vec();
        let chunk = move |blob: Vec<u8>| {
            Ok(SnapshotResponse {
                header: Some(header),
                blob: blob.into(),
                ..SnapshotResponse::default()
            })
        };
        Ok(futures::stream::iter([file, checksum].map(chunk)).boxed())
    }
}
