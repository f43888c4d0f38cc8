//! A well-behaved client. It holds a lock, and sends small requests to every member without any retries.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::v3lockpb::lock_client::LockClient;
use pontoon::pb::v3lockpb::{LockRequest, UnlockRequest};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::call::range_of;
use super::site::{Site, fill};
use crate::support::http;
use crate::support::leases::Leases;
use crate::support::rpc::{channel, put_request};
use crate::support::watcher::{WatchStream, watch};

pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

const TTL: i64 = 5;
/// The longest that a request may take. Unoptimized members on a very busy machine need almost four seconds.
pub const MAX_LATENCY: Duration = Duration::from_secs(5);
/// The published goal for the p99 of a release build. The less optimized members of these tests must meet it
/// for the p90.
const GOAL: Duration = Duration::from_millis(250);
const LISTED_KEYS: usize = 100;
const PAUSE: Duration = Duration::from_millis(200);

pub struct Bystander<'a> {
    site: &'a Site,
    lease: i64,
    lock_key: Bytes,
    latencies: RefCell<Vec<Duration>>,
    is_done: Cell<bool>,
}

impl<'a> Bystander<'a> {
    pub async fn connect(site: &'a Site) -> Bystander<'a> {
        fill(&site.cluster.client(0), "good/list/", LISTED_KEYS, 100).await;
        let lease = Leases::new(site.url(0)).grant(0, TTL).await.unwrap().id;
        let name = "good/held".into();
        let lock = LockClient::new(channel(site.url(0)))
            .lock(LockRequest { name, lease })
            .await;
        Bystander {
            site,
            lease,
            lock_key: lock.unwrap().into_inner().key,
            latencies: RefCell::default(),
            is_done: Cell::default(),
        }
    }

    /// Works until `floods` has ended. Panics at a slow request, and at any failure but a justified NOSPACE.
    pub async fn work_during<T>(self, floods: impl Future<Output = T>) -> T {
        let floods = async {
            let result = floods.await;
            self.is_done.set(true);
            result
        };
        let requests = join_all((0..self.site.size()).map(|member| self.use_member(member)));
        let (result, _) = tokio::select! {
            done = futures::future::join(floods, requests) => done,
            never = self.renew() => never,
            never = self.observe_space() => never,
        };
        let mut latencies = self.latencies.take();
        latencies.sort();
        let p90 = latencies[latencies.len() * 9 / 10];
        println!("the bystander's p90: {p90:?}, maximum: {:?}", latencies.last());
        assert!(p90 <= GOAL, "the bystander's requests were slow");
        Leases::new(self.site.url(0)).revoke(self.lease).await.unwrap();
        result
    }

    async fn renew(&self) -> ! {
        let mut streams = Vec::new();
        for member in 0..self.site.size() {
            streams.push(Leases::new(self.site.url(member)).open().await.unwrap());
        }
        loop {
            for stream in &mut streams {
                let renewed = self.expect("renewal", stream.renew(self.lease)).await;
                assert_eq!(renewed.unwrap().ttl, TTL, "the bystander's lease expired");
                sleep(PAUSE).await;
            }
        }
    }

    async fn observe_space(&self) -> ! {
        loop {
            self.site.observe_space().await;
            sleep(PAUSE).await;
        }
    }

    async fn use_member(&self, member: usize) {
        let url = self.site.url(member);
        let connection = channel(url);
        let mut kv = KvClient::new(connection.clone());
        let mut locks = LockClient::new(connection);
        let key = format!("good/key/{member}");
        let mut events = WatchStream::open(url).await.unwrap();
        assert!(!events.create(watch(&key, "", 0)).await.canceled);
        loop {
            if self
                .expect("put", kv.put(put_request(key.as_bytes(), b"value")))
                .await
                .is_some()
            {
                let response = self.expect("watch", events.next()).await.unwrap();
                if response.canceled {
                    // Any client may compact a revision that is not delivered yet.
                    assert_ne!(response.compact_revision, 0, "{response:?}");
                    assert!(!events.create(watch(&key, "", 0)).await.canceled);
                }
            }
            let listed = self.expect("list", kv.range(range_of("good/list/"))).await;
            assert_eq!(listed.unwrap().get_ref().kvs.len(), LISTED_KEYS);
            let lock = LockRequest {
                name: format!("good/lock/{member}").into(),
                lease: self.lease,
            };
            if let Some(locked) = self.expect("lock", locks.lock(lock)).await {
                let key = locked.into_inner().key;
                self.expect("unlock", locks.unlock(UnlockRequest { key }))
                    .await
                    .unwrap();
            }
            let holders = self
                .expect("get", kv.range(range_of("good/held/")))
                .await
                .unwrap();
            let holder = holders.get_ref().kvs.first().map(|kv| &kv.key);
            assert_eq!(holder, Some(&self.lock_key), "the bystander lost its lock");
            let probe = async { Ok(http::get(url, "/readyz").await) };
            let probe = self.expect("probe", probe).await.unwrap();
            assert_eq!(probe.status, 200, "{}", probe.text());
            sleep(PAUSE).await;
            if self.is_done.get() {
                return;
            }
        }
    }

    /// Returns the response, or `None` for NOSPACE.
    async fn expect<T>(
        &self,
        what: &'static str,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Option<T> {
        let began = Instant::now();
        let response = timeout(MAX_LATENCY, request).await;
        self.latencies.borrow_mut().push(began.elapsed());
        match response.unwrap_or_else(|_| panic!("the bystander's {what} took more than {MAX_LATENCY:?}")) {
            Ok(response) => Some(response),
            Err(status) if status.message() == NO_SPACE => {
                self.site
                    .assert_recently_full(&format!("the bystander's {what}"))
                    .await;
                None
            }
            Err(status) => panic!("the bystander's {what} failed: {status:?}"),
        }
    }
}
