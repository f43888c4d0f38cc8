//! Floods of tiny calls and messages, which take far more memory and time than their size suggests.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use futures::future::{join_all, pending};
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest, WatchProgressRequest, WatchRequest};
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::connection::Dialer;
use super::flood::{Flood, on_own_runtime};
use super::site::Site;
use crate::support::cluster::PATIENCE;
use crate::support::http2::{
    CONNECTION, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, call_headers, frame,
};
use crate::support::leases::Leases;
use crate::support::process::wait_for;

/// Sends calls on each connection without waiting for their responses, and then resets the connections. It writes
/// the frames directly, because a library cannot send them fast enough.
struct Pipeline {
    call: Call,
    connections: usize,
    /// The number of source addresses.
    clients: u8,
    calls_per_connection: u32,
    reads_responses: bool,
    limit: Duration,
}

impl Pipeline {
    fn of(connections: usize, calls_per_connection: u32, call: Call) -> Pipeline {
        Pipeline {
            call,
            connections,
            clients: 1,
            calls_per_connection,
            reads_responses: false,
            limit: Duration::from_secs(8),
        }
    }

    async fn run(self, url: &str) {
        let dialer = |client| Dialer {
            source: Some(Ipv4Addr::new(127, 0, 0, 2 + client)),
            ..Dialer::new(url)
        };
        let dialers = Vec::from_iter((0..self.clients).map(dialer));
        on_own_runtime(async move || {
            let dialers = dialers.iter().cycle().take(self.connections);
            let connections = dialers.map(|dialer| self.use_connection(dialer));
            let _ = timeout(self.limit, join_all(connections)).await;
        })
        .await;
    }

    /// Fails if the member closes the connection, which it may.
    async fn use_connection(&self, dialer: &Dialer) -> std::io::Result<()> {
        let (mut reader, writer) = tokio::io::split(dialer.dial().await.unwrap());
        let mut writer = BufWriter::with_capacity(64 << 10, writer);
        let read = async {
            if self.reads_responses {
                tokio::io::copy(&mut reader, &mut tokio::io::sink()).await?;
            }
            pending().await
        };
        let write = async {
            writer.write_all(PREFACE).await?;
            writer.write_all(&frame(SETTINGS, 0, CONNECTION, &[])).await?;
            if self.reads_responses {
                let window = (1_u32 << 30).to_be_bytes();
                writer
                    .write_all(&frame(WINDOW_UPDATE, 0, CONNECTION, &window))
                    .await?;
            }
            let (head, body) = (call_headers(&self.call.path), self.call.messages.concat());
            for stream in (0..self.calls_per_connection).map(|number| 2 * number + 1) {
                writer
                    .write_all(&frame(HEADERS, END_HEADERS, stream, &head))
                    .await?;
                writer.write_all(&frame(DATA, END_STREAM, stream, &body)).await?;
            }
            writer.flush().await?;
            pending().await
        };
        tokio::select! {
            ended = read => ended,
            ended = write => ended,
        }
    }
}

fn get(key: &str) -> Call {
    let range = RangeRequest {
        key: key.to_string().into(),
        ..RangeRequest::default()
    };
    Call::grpc("/etcdserverpb.KV/Range", &[range])
}

/// A member whose memory is exhausted may drop a scrape on its client port.
async fn await_idle(site: &Site, member: usize) {
    let dialer = Dialer::new(site.url(member));
    wait_for(2 * PATIENCE, "the member to work off the flood", || async {
        let page = dialer.get("/metrics").await.ok()?;
        let mut queues = page
            .lines()
            .filter(|line| line.starts_with("pontoon_admission_waiting{"));
        queues.all(|line| line.ends_with(" 0")).then_some(())
    })
    .await;
    site.await_permits_returned().await;
}

/// Asserts that the calls were valid, and that the member has freed their memory.
async fn assert_worked_off(site: &Site, member: usize, method: &str) {
    await_idle(site, member).await;
    let started = format!(
        "grpc_server_started_total{{grpc_method=\"{method}\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}}"
    );
    let started = site.cluster.metric(member, &started).await;
    assert!(started > 5000, "only {started} calls reached the member");
}

async fn withstand(members: usize, memory_mib: u64, pipeline: Pipeline) {
    let site = Site::with_memory(members, memory_mib, 1024, 1280).await;
    let leader = site.cluster.leader().await;
    let method = pipeline.call.path.rsplit('/').next().unwrap().to_string();
    site.withstand(async {
        pipeline.run(site.url(leader)).await;
        assert_worked_off(&site, leader, &method).await;
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn tiny_puts_stay_within_memory() {
    withstand(3, 512, Pipeline::of(400, 1000, Call::put("k", 16))).await;
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn tiny_reads_stay_within_little_memory() {
    withstand(1, 128, Pipeline::of(200, 500, get("k"))).await;
}

/// Each connection grows a little, even if all its requests are refused.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn tiny_reads_on_a_thousand_connections_stay_within_little_memory() {
    let lasting = Pipeline {
        limit: Duration::from_secs(20),
        ..Pipeline::of(1000, 1000, get("k"))
    };
    withstand(1, 128, lasting).await;
}

/// Each of these clients has as much right to a turn as a bystander, so there is none.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn tiny_reads_of_many_clients_stay_within_little_memory() {
    let site = Site::with_memory(1, 128, 1024, 1280).await;
    let herd = Pipeline {
        clients: 250,
        ..Pipeline::of(1000, 1000, get("k"))
    };
    let flood = async {
        herd.run(site.url(0)).await;
        assert_worked_off(&site, 0, "Range").await;
    };
    tokio::select! {
        biased;
        never = site.monitor() => never,
        () = flood => println!("anonymous memory peaked at {} MiB", site.peak_mib()),
    }
}

/// An error has no body, so its request ends while the response is still queued.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn unread_errors_stay_within_memory() {
    // The error repeats the name, so it soon fills the socket's buffers.
    let unknown = Call::grpc(&format!("/etcdserverpb.KV/{}", "X".repeat(4000)), &[()]);
    let endless = Pipeline {
        limit: PATIENCE,
        ..Pipeline::of(1, u32::MAX / 2, unknown)
    };
    let site = Site::with_memory(1, 128, 1024, 1280).await;
    site.withstand(endless.run(site.url(0))).await;
    await_idle(&site, 0).await;
    assert!(site.peak_mib() > 64, "the errors did not pile up");
}

/// With few connections, the streams fill their buffers, and h2 holds the rest of their windows.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn packed_watch_requests_stay_within_memory() {
    let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let progress = Call::grpc("/etcdserverpb.Watch/Watch", &[WatchRequest { request_union }]);
    let thousand = progress.repeated(1000).packed();
    for (connections, frames) in [(300, 100), (36, 1200)] {
        let site = Site::with_memory(1, 256, 1024, 1280).await;
        let flood = Flood::of(connections, thousand.clone().repeated(frames));
        site.withstand(flood.run(site.url(0))).await;
        assert!(site.peak_mib() > 128, "the requests did not pile up");
    }
}

/// Renews a lease with the minimum TTL through a member, until `floods` has ended.
async fn keep_shortest_lease(site: &Site, member: usize, floods: impl Future<Output = ()>) {
    const TTL: i64 = 2;
    // As in etcd's clients.
    let interval = Duration::from_secs(TTL as u64) / 3;
    let mut leases = Leases::new(site.url(member));
    let mut stream = leases.open().await.unwrap();
    let lease = leases.grant(0, TTL).await.unwrap().id;
    let renewals = async {
        loop {
            let began = Instant::now();
            let ttl = stream.renew(lease).await.unwrap().ttl;
            let took = began.elapsed();
            assert!(ttl == TTL && took < interval, "a TTL of {ttl} after {took:?}");
            sleep(interval - took).await;
        }
    };
    tokio::select! {
        () = site.withstand(floods) => {}
        () = renewals => {}
    }
}

/// With this much memory, no call waits for it.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn tiny_puts_do_not_delay_renewals() {
    let site = Site::with_memory(3, 2048, 1024, 1280).await;
    let leader = site.cluster.leader().await;
    let floods = async {
        for reads_responses in [false, true] {
            let pipeline = Pipeline {
                reads_responses,
                ..Pipeline::of(400, 1000, Call::put("k", 16))
            };
            pipeline.run(site.url(leader)).await;
            assert_worked_off(&site, leader, "Put").await;
        }
    };
    keep_shortest_lease(&site, leader, floods).await;
}

/// The first connections that close free the memory for all that the others have buffered.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn packed_renewals_do_not_delay_those_of_another_client() {
    let site = Site::with_memory(1, 128, 1024, 1280).await;
    let renewal = Call::grpc(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        &[LeaseKeepAliveRequest { id: 1 }],
    );
    let flood = Flood {
        limit: Duration::from_secs(5),
        ..Flood::of(300, renewal.repeated(1000).packed().repeated(100))
    };
    let floods = async {
        for _ in 0..3 {
            flood.clone().run(site.url(0)).await;
            await_idle(&site, 0).await;
        }
    };
    keep_shortest_lease(&site, 0, floods).await;
}
