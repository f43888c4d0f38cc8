//! The archive's guarantees under load, while members, archivers and the bucket fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, TxnRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::s3::Bucket;
use super::*;
use crate::support::from_env;
use crate::support::proxy::Link;
use crate::support::rpc::{Request, channel, op, put_request};

const LEASE: i64 = 7;

/// Random writes through every member, until it is dropped.
struct Load {
    /// The newest acknowledged revision.
    acknowledged: Arc<AtomicI64>,
    _writers: JoinSet<()>,
}

impl Load {
    async fn start(cluster: &Cluster, rng: &mut StdRng) -> Load {
        let mut leases = LeaseClient::new(channel(&cluster.members[0].client_url));
        leases
            .lease_grant(LeaseGrantRequest { id: LEASE, ttl: 5000 })
            .await
            .unwrap();
        let acknowledged = Arc::new(AtomicI64::new(1));
        let mut writers = JoinSet::new();
        for member in 0..cluster.members.len() {
            let mut client = cluster.client(member);
            let mut rng = StdRng::from_rng(rng);
            let acknowledged = acknowledged.clone();
            writers.spawn(async move {
                loop {
                    let request = random_write(&mut rng);
                    if let Ok(response) = client.call_within(Duration::from_secs(1), request).await {
                        acknowledged.fetch_max(response.revision(), Ordering::Relaxed);
                    }
                    // Leave CPU time for the archiver.
                    sleep(Duration::from_millis(10)).await;
                }
            });
        }
        Load {
            acknowledged,
            _writers: writers,
        }
    }

    fn newest(&self) -> i64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits for more writes, and returns the newest revision.
    async fn advance(&self, revisions: i64) -> i64 {
        let goal = self.newest() + revisions;
        wait_for(PATIENCE, "more writes", || async {
            Some(self.newest()).filter(|newest| *newest >= goal)
        })
        .await
    }
}

fn random_write(rng: &mut StdRng) -> Request {
    let number = rng.random_range(0..200);
    let key = |number: i32| format!("key/{number:03}");
    let value = vec![rng.random(); rng.random_range(0..700)];
    let put = |number| put_request(key(number).as_bytes(), &value);
    match rng.random_range(0..10) {
        0 => Request::Delete(DeleteRangeRequest {
            key: key(number).into(),
            range_end: key(number + 5).into(),
            ..Default::default()
        }),
        1 => Request::Txn(TxnRequest {
            success: (number..number + 4)
                .map(|number| op(Op::RequestPut(put(number))))
                .collect(),
            ..Default::default()
        }),
        2 => Request::Put(PutRequest {
            lease: LEASE,
            ..put(number)
        }),
        _ => Request::Put(put(number)),
    }
}

fn seeded() -> StdRng {
    let seed = from_env("PONTOON_SEED", 1);
    println!("seed {seed}");
    StdRng::seed_from_u64(seed)
}

#[test(multi_thread)]
#[ignore = "needs rclone"]
async fn extracts_equal_reads_despite_faults() {
    let mut rng = seeded();
    let mut cluster = Cluster::start(3).await;
    let bucket = Bucket::start().await;
    let archive = bucket.archive(&cluster);
    let args = ["--interval", "300ms", "--base-interval", "3s"];
    let mut archiver = archive.start(&args);
    archiver.await_logged("stored a base").await;
    let load = Load::start(&cluster, &mut rng).await;
    let mut reads = Vec::new();
    let mut compacted = 1;
    for round in 0..crate::support::stressed(5) {
        match round % 5 {
            0 | 3 => {
                let leader = cluster.leader().await;
                cluster.kill(leader);
                load.advance(100).await;
                cluster.restart(leader).await;
            }
            1 => {
                load.advance(50).await;
                drop(std::mem::replace(&mut archiver, archive.start(&args)));
            }
            2 => {
                bucket.proxy.set(Link::Cut);
                archiver.await_logged("uploads are failing").await;
            }
            _ => bucket.proxy.set(Link::Hold),
        }
        let newest = load.advance(100).await;
        bucket.proxy.set(Link::Up);
        for _ in 0..20 {
            let revision = rng.random_range(compacted..=newest);
            reads.push((revision, read_at(&cluster, revision).await));
        }
        // Compacting revisions that are not archived would leave a gap.
        archive.await_revision(newest).await;
        succeeds(archive.pontoon(&["compaction", &newest.to_string()])).await;
        compacted = newest;
    }
    drop(load);
    archiver.terminate().await;
    destroy(&mut cluster);
    println!("{}", succeeds(archive.command("verify", &[])).await);
    for (revision, expected) in reads {
        let file = archive.extract(&["--rev", &revision.to_string()]).await;
        assert!(
            pairs_in(&file) == expected,
            "the extract differs at revision {revision}"
        );
    }
}

/// Uses the default interval. The active archiver is killed shortly before an upload, and the standby takes
/// bases continually.
///
/// The age of a write is counted in polls of the archive. On a busy machine, polls slow down together with
/// the archiver, as they run the same binary against the same bucket.
#[test(multi_thread)]
#[ignore = "needs rclone"]
async fn destroying_all_disks_loses_no_write_older_than_15_seconds() {
    const POLL_INTERVAL: Duration = Duration::from_millis(250);
    const POLLS_IN_15_SECONDS: usize = 60;
    let mut cluster = Cluster::start(3).await;
    let bucket = Bucket::start().await;
    let archive = bucket.archive(&cluster);
    let active = archive.start_with_defaults(&[]);
    active.await_logged("stored a base").await;
    let standby = archive.start_with_defaults(&["--base-interval", "2s"]);
    standby.await_logged("became a standby").await;
    let load = Load::start(&cluster, &mut seeded()).await;
    let started = Instant::now();
    let mut active = Some(active);
    // The start of each poll, and the newest acknowledged revision then, until that revision is archived.
    let mut unarchived = Vec::new();
    let mut revision_at_takeover = None;
    // The bound must hold at every moment, not only when the disks are destroyed.
    let archived = loop {
        let now = Instant::now();
        unarchived.push((now, load.newest()));
        let status = archive.status().await;
        let archived = status["periods"][0]["last_revision"].as_i64().unwrap();
        unarchived.retain(|(_, revision)| *revision > archived);
        assert!(
            unarchived.len() < POLLS_IN_15_SECONDS,
            "the writes after revision {archived} were not archived in time"
        );
        let is_upload_near = |(oldest, _): &(Instant, i64)| now - *oldest >= Duration::from_secs(4);
        // Slow polls can miss that moment every time.
        active.take_if(|_| unarchived.first().is_some_and(is_upload_near) || started.elapsed() > PATIENCE);
        // The standby uploads its backlog at once, so continue until it has archived later writes too.
        let has_taken_over = active.is_none() && standby.has_logged("became the active archiver");
        if has_taken_over && archived > *revision_at_takeover.get_or_insert(load.newest()) + 100 {
            break archived;
        }
        assert!(started.elapsed() < 4 * PATIENCE, "the standby did not take over");
        sleep_until((now + POLL_INTERVAL).into()).await;
    };
    let expected = read_at(&cluster, archived).await;
    // Without its last flush, as if it had been on one of the machines.
    drop(standby);
    destroy(&mut cluster);

    restore(
        &mut cluster,
        &archive.extract(&["--rev", &archived.to_string()]).await,
    )
    .await;
    assert_eq!(read_at(&cluster, archived).await, expected);
}
