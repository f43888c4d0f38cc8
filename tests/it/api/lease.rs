//! Leases: responses, expiry, and that a lease expires eventually but never early under member faults.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use pontoon::pb::etcdserverpb::{RangeRequest, ResponseHeader};
use pontoon::pb::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::{Leases, attach};
use crate::support::process::wait_for;
use crate::support::rpc::{Client, Request, Response};
use crate::support::{from_env, stressed};

/// Timeout for one call before the client tries another member.
const CALL: Duration = Duration::from_secs(3);

fn leases(cluster: &Cluster, member: usize) -> Leases {
    Leases::new(&cluster.members[member].client_url)
}

async fn put(client: &mut Client, key: &str, lease: i64) -> Result<i64, Status> {
    Ok(client.call(Request::Put(attach(key, lease))).await?.revision())
}

/// Returns the key-value pairs under a prefix, and the revision at which they were read.
async fn range_prefix(client: &mut Client, prefix: &str) -> Result<(Vec<KeyValue>, i64), Status> {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    let request = RangeRequest {
        key: prefix.as_bytes().to_vec().into(),
        range_end: end.into(),
        ..RangeRequest::default()
    };
    match client.call(Request::Range(request)).await? {
        Response::Range(range) => Ok((range.kvs, range.header.map_or(0, |header| header.revision))),
        other => panic!("expected a range response: {other:?}"),
    }
}

/// Tries each running member in turn until one succeeds.
async fn on_any_member<T, F>(cluster: &Cluster, what: &str, act: impl Fn(usize) -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    wait_for(PATIENCE, what, || async {
        for (member, process) in cluster.members.iter().enumerate() {
            if process.is_running()
                && let Ok(Ok(done)) = tokio::time::timeout(CALL, act(member)).await
            {
                return Some(done);
            }
        }
        None
    })
    .await
}

fn refusal<T: std::fmt::Debug>(response: Result<T, Status>) -> (Code, String) {
    let status = response.unwrap_err();
    (status.code(), status.message().to_string())
}

#[test(multi_thread)]
async fn lease_lifecycle_is_the_same_on_every_member() {
    let cluster = Cluster::start(3).await;
    for member in 0..3 {
        let mut here = leases(&cluster, member);
        let mut elsewhere = leases(&cluster, (member + 1) % 3);
        let mut client = cluster.client(member);
        let mut other = cluster.client((member + 1) % 3);
        let granted = here.grant(0, 1000).await.unwrap();
        assert!(granted.id > 0 && granted.ttl == 1000, "{granted:?}");
        let id = granted.id;
        for key in ["k/b", "k/a", "k/c"] {
            put(&mut client, key, id).await.unwrap();
        }
        // Detach one key from the lease and attach another.
        put(&mut client, "k/a", 0).await.unwrap();
        let before = put(&mut client, "k/d", id).await.unwrap();
        let times = elsewhere.times(id, true).await.unwrap();
        let keys: Vec<&[u8]> = times.keys.iter().map(|key| &key[..]).collect();
        assert_eq!(keys, [b"k/b", b"k/c", b"k/d"]);
        assert!(
            (990..=1000).contains(&times.ttl) && times.granted_ttl == 1000,
            "{times:?}"
        );
        let listed = elsewhere.list().await.unwrap();
        assert_eq!(
            listed.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(),
            [id]
        );
        let revoked = elsewhere.revoke(id).await.unwrap();
        assert_eq!(revoked.header.unwrap().revision, before + 1, "one revision");
        let (remaining, _) = range_prefix(&mut other, "k/").await.unwrap();
        assert_eq!(
            remaining.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(),
            [b"k/a"]
        );
        assert_eq!(here.times(id, false).await.unwrap().ttl, -1);
        assert_eq!(here.keep_alive(&[id]).await.unwrap()[0].ttl, 0);
        let unknown = (
            Code::NotFound,
            "etcdserver: requested lease not found".to_string(),
        );
        assert_eq!(refusal(here.revoke(id).await), unknown);
        assert_eq!(refusal(put(&mut client, "k/a", id).await), unknown);
    }
}

/// Returns the revision, the only header field that is comparable between clusters and over time.
fn plain(header: Option<ResponseHeader>) -> i64 {
    header.unwrap().revision
}

/// Makes a fixed series of calls and returns the responses.
async fn script(endpoint: &str) -> Vec<String> {
    let mut leases = Leases::new(endpoint);
    let mut client = Client::new(endpoint);
    let mut transcript = Vec::new();
    let mut record = |what: &str, response: String| transcript.push(format!("{what}: {response}"));
    for (id, ttl) in [
        (7, 100),
        (7, 100),
        (8, 0),
        (9, -5),
        (10, 1),
        (11, 9_000_000_000),
        (12, 9_000_000_001),
        (-3, 50),
        (i64::MAX, 60),
        (13, i64::MIN),
        (14, 3),
    ] {
        let response = leases.grant(id, ttl).await;
        let response =
            response.map(|granted| (plain(granted.header), granted.id, granted.ttl, granted.error));
        record(
            &format!("grant {id} {ttl}"),
            format!("{:?}", response.map_err(|s| (s.code(), s.message().to_string()))),
        );
    }
    for (key, lease) in [("a", 7), ("b", 7), ("c", -3), ("d", 99), ("a", -3), ("e", 7)] {
        let response = put(&mut client, key, lease).await;
        record(
            &format!("put {key} {lease}"),
            format!("{:?}", response.map_err(|s| (s.code(), s.message().to_string()))),
        );
    }
    for id in [7, -3, 99, 0, 8, 9, 10, 11, 13] {
        let times = leases.times(id, true).await.unwrap();
        let mut keys = times.keys;
        keys.sort();
        // A second may have passed since the grant.
        let ttl = if times.ttl > 0 {
            times.granted_ttl - times.ttl <= 5
        } else {
            times.ttl == 0
        };
        record(
            &format!("times {id}"),
            format!(
                "{:?}",
                (
                    plain(times.header),
                    times.id,
                    times.ttl.min(0),
                    ttl,
                    times.granted_ttl,
                    keys
                )
            ),
        );
    }
    let renewed = leases.keep_alive(&[7, 99, -3, 7, 0]).await.unwrap();
    for response in renewed {
        record(
            "keep alive",
            format!("{:?}", (plain(response.header), response.id, response.ttl)),
        );
    }
    let (pairs, _) = range_prefix(&mut client, "a").await.unwrap();
    record("a", format!("{pairs:?}"));
    for id in [7, 7, 99, 0, -3, 8] {
        let response = leases.revoke(id).await.map(|revoked| plain(revoked.header));
        record(
            &format!("revoke {id}"),
            format!("{:?}", response.map_err(|s| (s.code(), s.message().to_string()))),
        );
        let (pairs, revision) = range_prefix(&mut client, "a").await.unwrap();
        record("left", format!("{pairs:?} at {revision}"));
    }
    let listed = leases.list().await.unwrap();
    // 9, 10, 13 and 14 are about to expire.
    let long: Vec<i64> = listed
        .leases
        .iter()
        .map(|lease| lease.id)
        .filter(|id| [11, i64::MAX].contains(id))
        .collect();
    record("list", format!("{long:?}"));
    transcript
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn responses_match_etcd() {
    crate::support::etcd::answers_are_etcds(script).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn expiry_deletes_all_keys_in_one_revision() {
    let cluster = Cluster::start(3).await;
    let mut leases = leases(&cluster, 0);
    let mut client = cluster.client(1);
    let began = Instant::now();
    leases.grant(7, 2).await.unwrap();
    for key in ["k/1", "k/2", "k/3"] {
        put(&mut client, key, 7).await.unwrap();
    }
    put(&mut client, "other", 0).await.unwrap();
    let (_, before) = range_prefix(&mut client, "k/").await.unwrap();
    let mut open = leases.open().await.unwrap();
    assert_eq!(open.renew(7).await.unwrap().ttl, 2);
    let renewed = Instant::now();
    let (pairs, revision) = wait_for(PATIENCE, "the keys to be deleted", || async {
        let (pairs, revision) = range_prefix(&mut cluster.client(1), "k/").await.ok()?;
        (pairs.len() < 3).then_some((pairs, revision))
    })
    .await;
    println!(
        "gone {:?} after the renewal, {:?} after the grant",
        renewed.elapsed(),
        began.elapsed()
    );
    assert!(
        began.elapsed() >= Duration::from_secs(2),
        "the lease expired early"
    );
    assert_eq!((pairs.len(), revision), (0, before + 1), "all in one revision");
    let response = open.renew(7).await.unwrap();
    assert_eq!((response.ttl, response.id), (0, 7));
    assert_eq!(plain(response.header), before + 1);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn keep_alive_works_through_any_member_after_a_leader_kill() {
    let mut cluster = Cluster::start(3).await;
    leases(&cluster, 0).grant(7, 4).await.unwrap();
    put(&mut cluster.client(0), "held", 7).await.unwrap();
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let until = Instant::now() + Duration::from_secs(6);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for member in others.iter().cycle() {
        let ttl = leases(&cluster, *member).keep_alive_within(PATIENCE, 7).await;
        assert_eq!(ttl.unwrap(), 4, "through member {member}");
        if Instant::now() > until {
            break;
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    let (held, _) = range_prefix(&mut cluster.client((leader + 1) % 3), "held")
        .await
        .unwrap();
    assert_eq!(held.len(), 1);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn keep_alive_stream_fails_without_a_leader() {
    let mut cluster = Cluster::start(3).await;
    leases(&cluster, 0).grant(7, 1000).await.unwrap();
    let mut open = leases(&cluster, 0).open().await.unwrap();
    assert_eq!(open.renew(7).await.unwrap().ttl, 1000);
    cluster.kill(1);
    cluster.kill(2);
    let status = open.renew(7).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn shutdown_closes_keep_alive_streams() {
    let mut cluster = Cluster::start(3).await;
    leases(&cluster, 0).grant(7, 1000).await.unwrap();
    let mut open = leases(&cluster, 1).open().await.unwrap();
    assert_eq!(open.renew(7).await.unwrap().ttl, 1000);
    let ended = tokio::spawn(async move { open.end().await });
    assert_eq!(cluster.terminate(1).await.code(), Some(0));
    let status = ended.await.unwrap();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn deposed_leader_does_not_renew_leases() {
    let cluster = Cluster::start(3).await;
    leases(&cluster, 0).grant(7, 1000).await.unwrap();
    let leader = cluster.leader().await;
    // Connect before the pause, so that the renewal waits in the paused process's socket buffer.
    let mut waiting = leases(&cluster, leader).open().await.unwrap();
    assert_eq!(waiting.renew(7).await.unwrap().ttl, 1000);
    cluster.pause(leader);
    let renewal = tokio::spawn(async move { waiting.renew(7).await });
    let other = (leader + 1) % 3;
    wait_for(PATIENCE, "another member to revoke", || async {
        let revoke = async { leases(&cluster, other).revoke(7).await };
        match tokio::time::timeout(CALL, revoke).await {
            Ok(Ok(_)) => Some(()),
            // An earlier attempt succeeded.
            Ok(Err(status)) if status.code() == Code::NotFound => Some(()),
            _ => None,
        }
    })
    .await;
    cluster.resume(leader);
    if let Ok(response) = renewal.await.unwrap() {
        assert_eq!(
            response.ttl, 0,
            "the lease was revoked before the deposed leader could respond"
        );
    }
}

/// Returns the remaining TTL of lease 7 from any member that responds.
async fn remaining(cluster: &Cluster) -> i64 {
    let times = |member: usize| async move { leases(cluster, member).times(7, false).await };
    on_any_member(cluster, "the time left", times).await.ttl
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn remaining_ttl_survives_failover_and_restart() {
    let mut cluster = Cluster::start_with(3, &["--lease-checkpoint-interval", "1s"]).await;
    leases(&cluster, 0).grant(7, 60).await.unwrap();
    // Let enough time pass that one checkpoint interval, one election timeout and rounding can't hide a
    // reset.
    let seen = wait_for(PATIENCE, "some of the time to pass", || async {
        Some(remaining(&cluster).await).filter(|remaining| *remaining <= 56)
    })
    .await;
    let leader = cluster.leader().await;
    let bound = seen + 3;
    cluster.kill(leader);
    let after_kill = remaining(&cluster).await;
    assert!(
        after_kill <= bound,
        "{after_kill} s after a failover, {seen} s before"
    );
    assert!(after_kill > 0);
    cluster.restart(leader).await;
    for member in 0..3 {
        cluster.kill(member);
    }
    for member in 0..3 {
        cluster.spawn(member);
    }
    let after_restart = remaining(&cluster).await;
    // The intermediate leader may or may not have written a new checkpoint.
    assert!(
        after_restart <= bound + 2,
        "{after_restart} s after a full restart, {seen} s before"
    );
    // A renewal clears the checkpoint, so no later leader falls back to it.
    let renew = |member: usize| {
        let mut here = leases(&cluster, member);
        async move { here.keep_alive_within(CALL, 7).await }
    };
    assert_eq!(on_any_member(&cluster, "a renewal", renew).await, 60);
    let renewed = Instant::now();
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let after_renewal = remaining(&cluster).await;
    let passed = renewed.elapsed().as_secs() as i64 + 1;
    assert!(
        after_renewal >= 60 - passed,
        "{after_renewal} s left {passed} s after a renewal"
    );
}

/// The observations of one lease's client.
#[derive(Default)]
struct Seen {
    /// The send time of each acknowledged renewal.
    renewed: Vec<Instant>,
    /// When the lease was first seen to be gone.
    gone: Option<Instant>,
}

/// Renews a lease through random members for `length`, then stops and waits for it to expire.
async fn keep(endpoints: Vec<String>, id: i64, ttl: i64, length: Duration, seed: u64) -> Seen {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut seen = Seen::default();
    let key = format!("lease {id}");
    let began = Instant::now();
    while seen.gone.is_none() {
        let endpoint = &endpoints[rng.random_range(0..endpoints.len())];
        let sent = Instant::now();
        if began.elapsed() < length {
            match Leases::new(endpoint).keep_alive_within(CALL, id).await {
                Ok(0) => seen.gone = Some(Instant::now()),
                Ok(answered) if answered > 0 => seen.renewed.push(sent),
                _ => {}
            }
        }
        let read = tokio::time::timeout(CALL, async { Client::new(endpoint).get(&key).await });
        if let Ok(Ok(None)) = read.await {
            seen.gone.get_or_insert(Instant::now());
        }
        assert!(
            began.elapsed() < length + PATIENCE + Duration::from_secs(ttl as u64),
            "lease {id} does not expire"
        );
        // Sometimes wait until just before expiry.
        let pause = rng.random_range(100..ttl as u64 * 900);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    seen
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn no_lease_expires_early_under_member_faults() {
    let seed = from_env("PONTOON_SEED", 1);
    let faults = stressed(3);
    println!("PONTOON_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let flags = ["--snapshot-count", "100", "--lease-checkpoint-interval", "1s"];
    let mut cluster = Cluster::start_with(3, &flags).await;
    let endpoints = cluster.client_urls();
    // A mix of TTLs, so that some leases are checkpointed and some are not.
    let ttls: Vec<i64> = (0..12).map(|id| 2 + id % 4).collect();
    for (id, ttl) in (1..).zip(&ttls) {
        leases(&cluster, 0).grant(id, *ttl).await.unwrap();
        // The key shows whether the lease is alive. This put fails if the lease has already expired, which
        // would make it useless for the test.
        put(&mut cluster.client(0), &format!("lease {id}"), id)
            .await
            .unwrap();
    }
    let length = Duration::from_millis(2500 * faults);
    let keepers = (1..)
        .zip(&ttls)
        .map(|(id, ttl)| tokio::spawn(keep(endpoints.clone(), id, *ttl, length, seed + id as u64)));
    let keepers: Vec<_> = keepers.collect();
    for _ in 0..faults {
        let victim = match rng.random_range(0..3) {
            0 => rng.random_range(0..3),
            _ => cluster.leader().await,
        };
        let down = Duration::from_millis(rng.random_range(200..2500));
        if rng.random_bool(0.4) {
            println!("pausing {victim} for {down:?}");
            cluster.pause(victim);
            tokio::time::sleep(down).await;
            cluster.resume(victim);
        } else {
            println!("killing {victim} for {down:?}");
            cluster.kill(victim);
            tokio::time::sleep(down).await;
            cluster.spawn(victim);
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..800))).await;
    }
    let seen = join_all(keepers).await;
    let mut renewals = 0;
    for ((id, ttl), seen) in (1..).zip(&ttls).zip(seen) {
        let seen: Seen = seen.unwrap();
        let gone = seen.gone.unwrap();
        renewals += seen.renewed.len();
        for sent in seen.renewed {
            let lived = gone.saturating_duration_since(sent);
            let promised = Duration::from_secs(*ttl as u64);
            assert!(
                gone < sent || lived >= promised,
                "lease {id} was gone {lived:?} after a renewal of {promised:?}"
            );
            assert!(gone >= sent, "lease {id} was renewed after it was gone");
        }
    }
    println!("{renewals} renewals");
    assert!(renewals > 12, "too few renewals");
}

/// Returns a member's resident memory in KiB.
fn memory(cluster: &Cluster, member: usize) -> u64 {
    let path = format!("/proc/{}/status", cluster.members[member].process_id().unwrap());
    let status = std::fs::read_to_string(path).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace()
        .nth(1)
        .and_then(|kib| kib.parse().ok())
        .unwrap()
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn many_leases_are_granted_listed_and_renewed() {
    let count = stressed(5000) as i64;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let before = memory(&cluster, leader);
    let began = Instant::now();
    let client = leases(&cluster, leader);
    let grants = futures::stream::iter(1..=count).map(|id| {
        let mut client = client.clone();
        async move { client.grant(id, 10_000 + id).await.unwrap().id }
    });
    let granted: Vec<i64> = grants.buffered(256).collect().await;
    let granting = began.elapsed();
    let after = memory(&cluster, leader);
    println!(
        "{count} leases granted in {granting:?}; leader memory {before} to {after} KiB, {} bytes per lease",
        after.saturating_sub(before) * 1024 / count as u64
    );
    let follower = (leader + 1) % 3;
    let began = Instant::now();
    let listed = leases(&cluster, follower).list().await.unwrap();
    println!("listed in {:?}", began.elapsed());
    let listed: Vec<i64> = listed.leases.iter().map(|lease| lease.id).collect();
    assert_eq!(listed, granted, "in the order of their expiry");
    let began = Instant::now();
    let renewed = leases(&cluster, follower).keep_alive(&granted).await.unwrap();
    println!("renewed in {:?} through a follower", began.elapsed());
    let order: Vec<i64> = renewed.iter().map(|response| response.id).collect();
    assert_eq!(order, granted, "one response each, in order");
    assert!(
        renewed
            .iter()
            .all(|response| response.ttl == 10_000 + response.id)
    );
}
