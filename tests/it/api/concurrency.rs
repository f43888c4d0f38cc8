//! The Lock and Election services: mutual exclusion, FIFO order, and interoperation with client-side
//! implementations.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use pontoon::pb::etcdserverpb::DeleteRangeRequest;
use pontoon::pb::mvccpb::KeyValue;
use pontoon::pb::v3electionpb::election_client::ElectionClient;
use pontoon::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use pontoon::pb::v3lockpb::lock_client::LockClient;
use pontoon::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::leases::{Leases, attach};
use crate::support::process::{kill_and_reap, signal, wait_for};
use crate::support::programs::require;
use crate::support::proxy::Link;
use crate::support::rpc::{Client, Request, Response, channel, everything};

/// A request that waits in a queue has two watchers: on its own key, and on the key before it.
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

/// A client of one member, with its own lease.
#[derive(Clone)]
struct Participant {
    lease: i64,
    lock: LockClient<Channel>,
    election: ElectionClient<Channel>,
}

impl Participant {
    fn at(endpoint: &str, lease: i64) -> Participant {
        Participant {
            lease,
            lock: LockClient::new(channel(endpoint)),
            election: ElectionClient::new(channel(endpoint)),
        }
    }

    async fn with_lease(cluster: &Cluster, member: usize, lease: i64) -> Participant {
        let endpoint = &cluster.members[member].client_url;
        Leases::new(endpoint).grant(lease, 600).await.unwrap();
        Participant::at(endpoint, lease)
    }

    async fn request_lock(&mut self, name: &str) -> Result<LockResponse, Status> {
        let request = LockRequest {
            name: name.as_bytes().to_vec().into(),
            lease: self.lease,
        };
        Ok(self.lock.lock(request).await?.into_inner())
    }

    /// Acquires the lock and returns the key that owns it.
    async fn lock(&mut self, name: &str) -> Result<String, Status> {
        let key = self.request_lock(name).await?.key;
        Ok(String::from_utf8_lossy(&key).into_owned())
    }

    fn locking(&self, name: &'static str) -> JoinHandle<Result<String, Status>> {
        let mut participant = self.clone();
        tokio::spawn(async move { participant.lock(name).await })
    }

    async fn unlock(&mut self, key: &str) -> Result<(), Status> {
        let request = UnlockRequest {
            key: key.as_bytes().to_vec().into(),
        };
        self.lock.unlock(request).await.map(drop)
    }

    async fn campaign(&mut self, name: &str, value: &str) -> Result<LeaderKey, Status> {
        let request = CampaignRequest {
            name: name.as_bytes().to_vec().into(),
            lease: self.lease,
            value: value.as_bytes().to_vec().into(),
        };
        let response = self.election.campaign(request).await?.into_inner();
        Ok(response.leader.unwrap())
    }

    fn campaigning(&self, name: &'static str, value: &'static str) -> JoinHandle<Result<LeaderKey, Status>> {
        let mut participant = self.clone();
        tokio::spawn(async move { participant.campaign(name, value).await })
    }

    async fn proclaim(&mut self, leader: Option<LeaderKey>, value: &str) -> Result<(), Status> {
        let value = value.as_bytes().to_vec().into();
        self.election
            .proclaim(ProclaimRequest { leader, value })
            .await
            .map(drop)
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) -> Result<(), Status> {
        self.election.resign(ResignRequest { leader }).await.map(drop)
    }

    async fn leader(&mut self, name: &str) -> Result<String, Status> {
        let request = LeaderRequest {
            name: name.as_bytes().to_vec().into(),
        };
        Ok(value(&self.election.leader(request).await?.into_inner()))
    }

    async fn observe(&mut self, name: &str) -> Streaming<LeaderResponse> {
        let request = LeaderRequest {
            name: name.as_bytes().to_vec().into(),
        };
        self.election.observe(request).await.unwrap().into_inner()
    }
}

fn value(response: &LeaderResponse) -> String {
    let kv = response.kv.as_ref().unwrap();
    String::from_utf8_lossy(&kv.value).into_owned()
}

/// Returns the value of the next observed leader.
async fn next(observed: &mut Streaming<LeaderResponse>) -> String {
    let next = tokio::time::timeout(PATIENCE, observed.message()).await;
    value(&next.unwrap().unwrap().unwrap())
}

/// Returns all key-value pairs.
async fn pairs(client: &mut Client) -> Vec<KeyValue> {
    match client.call(Request::Range(everything())).await.unwrap() {
        Response::Range(range) => range.kvs,
        other => panic!("expected a range response: {other:?}"),
    }
}

async fn keys(client: &mut Client) -> Vec<String> {
    let pairs = pairs(client).await;
    pairs
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
        .collect()
}

/// Waits until a key exists or is deleted, depending on `exists`.
async fn await_key(cluster: &Cluster, key: &str, exists: bool) {
    wait_for(PATIENCE, &format!("{key} to exist: {exists}"), || async {
        let found = keys(&mut cluster.client(0)).await.contains(&key.to_string());
        (found == exists).then_some(())
    })
    .await;
}

fn delete(key: &'static str) -> Request {
    Request::Delete(DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    })
}

async fn ended<T>(waiting: JoinHandle<Result<T, Status>>) -> Result<T, Status> {
    let ended = tokio::time::timeout(PATIENCE, waiting).await;
    ended.unwrap().unwrap()
}

#[test(multi_thread)]
async fn lock_is_granted_in_arrival_order() {
    let cluster = Cluster::start(3).await;
    let mut first = Participant::with_lease(&cluster, 0, 0xa).await;
    let second = Participant::with_lease(&cluster, 1, 0xb).await;
    let third = Participant::with_lease(&cluster, 2, 0xc).await;
    let fourth = Participant::with_lease(&cluster, 0, 0xd).await;
    assert_eq!(first.lock("job").await.unwrap(), "job/a");
    assert_eq!(
        first.lock("job").await.expect("the holder may lock again"),
        "job/a"
    );
    let waiting = second.locking("job");
    await_key(&cluster, "job/b", true).await;
    let canceled = third.locking("job");
    await_key(&cluster, "job/c", true).await;
    let last = fourth.locking("job");
    await_key(&cluster, "job/d", true).await;
    assert!(!waiting.is_finished() && !last.is_finished());
    // A waiter that disconnects leaves the queue without waking another waiter.
    canceled.abort();
    await_key(&cluster, "job/c", false).await;
    first.unlock("job/a").await.unwrap();
    assert_eq!(ended(waiting).await.unwrap(), "job/b");
    assert!(!last.is_finished(), "the lock has two holders");
    // Revoking the holder's lease releases the lock.
    Leases::new(&cluster.members[2].client_url)
        .revoke(0xb)
        .await
        .unwrap();
    assert_eq!(ended(last).await.unwrap(), "job/d");
    assert_eq!(keys(&mut cluster.client(1)).await, ["job/d"]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn waiter_fails_when_its_lease_is_revoked() {
    let cluster = Cluster::start(1).await;
    let mut owner = Participant::with_lease(&cluster, 0, 0xa).await;
    let other = Participant::with_lease(&cluster, 0, 0xb).await;
    owner.lock("job").await.unwrap();
    let leader = owner.campaign("post", "me").await.unwrap();
    let locking = other.locking("job");
    let campaigning = other.campaigning("post", "you");
    await_key(&cluster, "job/b", true).await;
    await_key(&cluster, "post/b", true).await;
    Leases::new(&cluster.members[0].client_url)
        .revoke(0xb)
        .await
        .unwrap();
    let error = |status: Status| (status.code(), status.message().to_string());
    assert_eq!(
        error(ended(locking).await.unwrap_err()),
        (tonic::Code::Unknown, "mutex: session is expired".to_string())
    );
    assert_eq!(
        error(ended(campaigning).await.unwrap_err()),
        (tonic::Code::Unknown, "election: not leader".to_string())
    );
    owner.resign(Some(leader)).await.unwrap();
}

#[test(multi_thread)]
async fn observers_see_each_leader_in_order() {
    let cluster = Cluster::start(3).await;
    let mut first = Participant::with_lease(&cluster, 0, 0xa).await;
    let second = Participant::with_lease(&cluster, 1, 0xb).await;
    let mut early = second.clone().observe("post").await;
    let leader = first.campaign("post", "one").await.unwrap();
    assert_eq!((&leader.key[..], leader.lease), (&b"post/a"[..], 0xa));
    assert_eq!(next(&mut early).await, "one");
    let mut late = Participant::at(&cluster.members[2].client_url, 0)
        .observe("post")
        .await;
    assert_eq!(next(&mut late).await, "one");
    let waiting = second.campaigning("post", "other");
    await_key(&cluster, "post/b", true).await;
    first.proclaim(Some(leader.clone()), "two").await.unwrap();
    let again = first
        .campaign("post", "three")
        .await
        .expect("the leader may campaign again");
    assert_eq!(again, leader);
    for observed in [&mut early, &mut late] {
        assert_eq!(next(observed).await, "two");
        assert_eq!(next(observed).await, "three");
    }
    assert_eq!(first.leader("post").await.unwrap(), "three");
    let mut stale = leader.clone();
    stale.rev += 1;
    let refused = first.proclaim(Some(stale.clone()), "four").await.unwrap_err();
    assert_eq!(refused.message(), "election: not leader");
    first
        .resign(Some(stale))
        .await
        .expect("resigning with a stale key is a no-op");
    assert!(!waiting.is_finished());
    first.resign(Some(leader)).await.unwrap();
    let leader = ended(waiting).await.unwrap();
    for observed in [&mut early, &mut late] {
        assert_eq!(next(observed).await, "other");
    }
    first
        .resign(Some(leader))
        .await
        .expect("any client with the leader key may resign");
    let refused = first.leader("post").await.unwrap_err();
    assert_eq!(refused.message(), "election: no leader");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn lock_passes_to_the_next_waiter_after_a_leader_kill() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let here = (leader + 1) % 3;
    let there = (leader + 2) % 3;
    let mut owner = Participant::with_lease(&cluster, here, 0xa).await;
    let other = Participant::with_lease(&cluster, there, 0xb).await;
    owner.lock("job").await.unwrap();
    let waiting = other.locking("job");
    await_key(&cluster, "job/b", true).await;
    let mut observed = Participant::at(&cluster.members[there].client_url, 0)
        .observe("post")
        .await;
    cluster.kill(leader);
    let post = owner.campaign("post", "one").await;
    let post = post.expect("an idempotent transaction must survive a failover");
    assert_eq!(next(&mut observed).await, "one");
    assert!(!waiting.is_finished(), "the lock has two holders");
    owner.unlock("job/a").await.unwrap();
    assert_eq!(ended(waiting).await.unwrap(), "job/b");
    owner.resign(Some(post)).await.unwrap();
}

#[test]
async fn lock_keeps_the_value_of_an_existing_key() {
    let cluster = Cluster::start(1).await;
    let mut holder = Participant::with_lease(&cluster, 0, 0xa).await;
    holder.campaign("job", "address").await.unwrap();
    assert_eq!(holder.lock("job").await.unwrap(), "job/a");
    assert_eq!(holder.leader("job").await.unwrap(), "address");
}

/// The cleanup of a canceled request must not affect the queue position of a later request.
#[test(multi_thread)]
#[ignore = "timing"]
async fn waiter_keeps_its_position_in_a_pause_and_leaves_at_a_shutdown() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let paused = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let mut first = Participant::with_lease(&cluster, other, 0xa).await;
    let second = Participant::with_lease(&cluster, paused, 0xb).await;
    let third = Participant::with_lease(&cluster, leader, 0xc).await;
    first.lock("job").await.unwrap();
    let pending = second.locking("job");
    await_key(&cluster, "job/b", true).await;
    let stopped = third.locking("job");
    await_key(&cluster, "job/c", true).await;

    cluster.await_metric(paused, WATCHERS, 2).await;
    cluster.pause(paused);
    pending.abort();
    let elsewhere = |member: usize, lease| Participant::at(&cluster.members[member].client_url, lease);
    let mut second = elsewhere(other, 0xb);
    let retried = second.locking("job");
    first.unlock("job/a").await.unwrap();
    assert_eq!(ended(retried).await.unwrap(), "job/b");
    cluster.resume(paused);
    cluster.await_serving(paused).await;
    // The member proposes its cleanup when it drops the first request, so a later write is applied after it.
    cluster.await_metric(paused, WATCHERS, 0).await;
    let mut client = cluster.client(paused);
    client.call(delete("no such key")).await.unwrap();
    assert_eq!(keys(&mut client).await, ["job/b", "job/c"]);
    assert!(!stopped.is_finished(), "the lock has two holders");

    let mut third = elsewhere(other, 0xc);
    let survivor = cluster.client(other);
    let began = Instant::now();
    let deletion = wait_for(PATIENCE, "the deletion of job/c", || async {
        (keys(&mut survivor.clone()).await == ["job/b"]).then(|| began.elapsed())
    });
    let (_, grace) = tokio::join!(cluster.terminate(leader), deletion);
    assert!(
        grace >= Duration::from_millis(500),
        "the waiter had {grace:?} to retry"
    );
    let status = ended(stopped).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    let in_queue = keys(&mut cluster.client(other)).await;
    assert_eq!(in_queue, ["job/b"]);
    second.unlock("job/b").await.unwrap();
    assert_eq!(third.lock("job").await.unwrap(), "job/c");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn canceled_campaign_does_not_overwrite_a_later_proclamation() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let partitioned = (leader + 1) % 3;
    let mut candidate = Participant::with_lease(&cluster, leader, 0xa).await;
    let mut first = Participant::at(&cluster.members[partitioned].client_url, 0xa);
    first.leader("post").await.unwrap_err();
    // The member starts the campaign, and cannot forward its first step until the campaign has been canceled.
    cluster.set_link(leader, Link::Late(Duration::from_millis(400)));
    let canceled = tokio::time::timeout(Duration::from_millis(100), first.campaign("post", "old")).await;
    assert!(canceled.is_err());
    let key = candidate.campaign("post", "old").await.unwrap();
    candidate.proclaim(Some(key), "new").await.unwrap();
    // This read takes the same link, behind whatever the member has sent for the campaign.
    assert_eq!(first.leader("post").await.unwrap(), "new");
    assert_eq!(candidate.leader("post").await.unwrap(), "new");
}

/// Makes a fixed series of calls to Pontoon or etcd and returns the responses.
async fn script(endpoint: &str) -> Vec<String> {
    let mut leases = Leases::new(endpoint);
    for id in [7, 8] {
        leases.grant(id, 600).await.unwrap();
    }
    let mut client = Client::new(endpoint);
    let mut transcript = Vec::new();
    let mut record = |what: &str, answer: Result<String, Status>| {
        let answer = answer.map_err(|status| (status.code(), status.message().to_string()));
        transcript.push(format!("{what}: {answer:?}"));
    };
    let none = |answer: Result<(), Status>| answer.map(|()| "done".to_string());
    let mut seven = Participant::at(endpoint, 7);
    let mut unknown = Participant::at(endpoint, 99);
    record("lock", seven.lock("job").await);
    record("lock again", seven.lock("job").await);
    record("nameless", seven.lock("").await);
    record("unknown lease", unknown.lock("job").await);
    record("unlock an empty key", none(seven.unlock("").await));
    record("unlock a missing key", none(seven.unlock("no/key").await));
    record("unlock", none(seven.unlock("job/7").await));
    // Omit revisions: on a repeated request, Pontoon puts the key again and etcd doesn't.
    let plain = |LeaderKey { name, key, lease, .. }: LeaderKey| format!("{name:?} {key:?} {lease}");
    let elected = seven.campaign("post", "one").await;
    let leader = elected.as_ref().ok().cloned();
    record("campaign", elected.map(plain));
    record("campaign again", seven.campaign("post", "one").await.map(plain));
    record(
        "campaign with another value",
        seven.campaign("post", "two").await.map(plain),
    );
    record(
        "campaign with an unknown lease",
        unknown.campaign("post", "x").await.map(plain),
    );
    record("leader", seven.leader("post").await);
    record("no leader", seven.leader("nobody").await);
    let changed = |change: &dyn Fn(&mut LeaderKey)| {
        let mut key = leader.clone().unwrap();
        change(&mut key);
        Some(key)
    };
    record("proclaim", none(seven.proclaim(changed(&|_| ()), "three").await));
    record(
        "proclaim without a leader key",
        none(seven.proclaim(None, "x").await),
    );
    record(
        "proclaim with an empty leader key",
        none(seven.proclaim(Some(LeaderKey::default()), "x").await),
    );
    record(
        "proclaim with a stale revision",
        none(seven.proclaim(changed(&|key| key.rev -= 1), "x").await),
    );
    record(
        "proclaim with an unknown lease",
        none(seven.proclaim(changed(&|key| key.lease = 99), "x").await),
    );
    record(
        "proclaim with another lease",
        none(seven.proclaim(changed(&|key| key.lease = 8), "four").await),
    );
    let pairs = pairs(&mut client).await.into_iter();
    let pairs: Vec<_> = pairs.map(|kv| (kv.key, kv.value, kv.lease)).collect();
    record("pairs", Ok(format!("{pairs:?}")));
    record("resign without a leader key", none(seven.resign(None).await));
    record(
        "resign without a key",
        none(seven.resign(changed(&|key| key.key.clear())).await),
    );
    record(
        "resign with a stale revision",
        none(seven.resign(changed(&|key| key.rev -= 1)).await),
    );
    record("leader", seven.leader("post").await);
    record(
        "resign",
        none(seven.resign(changed(&|key| key.name.clear())).await),
    );
    record("leader", seven.leader("post").await);
    // Without a lease in the request, the server grants one with a TTL of one minute.
    let mut leaseless = Participant::at(endpoint, 0);
    record(
        "lock without a lease",
        leaseless.lock("free").await.map(|key| key[..5].to_string()),
    );
    let listed = leases.list().await.unwrap().leases;
    let ids = listed
        .into_iter()
        .map(|lease| lease.id)
        .filter(|id| ![7, 8].contains(id));
    for id in ids {
        record(
            "its lease",
            Ok(leases.times(id, false).await.unwrap().granted_ttl.to_string()),
        );
    }
    transcript
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn responses_match_etcd() {
    crate::support::etcd::answers_are_etcds(script).await;
}

/// A running etcdctl process, killed on drop.
struct Etcdctl {
    child: Child,
    lines: BufReader<std::process::ChildStdout>,
}

impl Etcdctl {
    fn start(cluster: &Cluster, args: &[&str]) -> Etcdctl {
        let endpoints: Vec<&str> = cluster.members.iter().map(|member| &*member.client_url).collect();
        let mut command = Command::new(require("etcdctl"));
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &endpoints.join(",")])
            .args(args);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Etcdctl { child, lines }
    }

    /// Waits for the next line of output.
    fn line(&mut self) -> String {
        let mut line = String::new();
        tokio::task::block_in_place(|| self.lines.read_line(&mut line)).unwrap();
        line.trim_end().to_string()
    }

    /// Reads the remaining output until the process exits.
    fn rest(&mut self) -> String {
        let mut rest = String::new();
        tokio::task::block_in_place(|| self.lines.read_to_string(&mut rest)).unwrap();
        rest
    }

    fn interrupt(&self) {
        signal(&self.child, "INT");
    }
}

impl Drop for Etcdctl {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn etcdctl_shares_lock_and_election_queues() {
    let cluster = Cluster::start(3).await;
    let mut participant = Participant::with_lease(&cluster, 0, 0xa).await;
    // etcdctl holds the lock and our client waits.
    let mut owner = Etcdctl::start(&cluster, &["lock", "job"]);
    let key = owner.line();
    assert!(key.starts_with("job/"), "{key}");
    let waiting = participant.locking("job");
    await_key(&cluster, "job/a", true).await;
    cluster.await_metric(0, WATCHERS, 2).await;
    assert!(!waiting.is_finished(), "the lock has two holders");
    owner.interrupt();
    assert_eq!(ended(waiting).await.unwrap(), "job/a");
    assert_eq!(owner.rest().trim(), "");
    // Our client holds the lock and etcdctl waits.
    let mut waiter = Etcdctl::start(&cluster, &["lock", "job", "echo", "mine"]);
    wait_for(PATIENCE, "etcdctl to wait", || async {
        (keys(&mut cluster.client(0)).await.len() == 2).then_some(())
    })
    .await;
    participant.unlock("job/a").await.unwrap();
    assert_eq!(waiter.line(), "mine");
    assert_eq!(waiter.rest(), "");
    // The same for elections.
    let mut candidate = Etcdctl::start(&cluster, &["elect", "post", "etcdctl"]);
    let key = candidate.line();
    assert!(key.starts_with("post/"), "{key}");
    assert_eq!(candidate.line(), "etcdctl");
    let waiting = participant.campaigning("post", "party");
    await_key(&cluster, "post/a", true).await;
    let mut observer = Etcdctl::start(&cluster, &["elect", "-l", "post"]);
    assert_eq!((observer.line(), observer.line()), (key, "etcdctl".to_string()));
    candidate.interrupt();
    let leader = ended(waiting).await.unwrap();
    assert_eq!(
        (observer.line(), observer.line()),
        ("post/a".to_string(), "party".to_string())
    );
    participant.resign(Some(leader)).await.unwrap();
}

/// Unrelated keys under the lock's prefix count too: the key that was created first is the head of the queue.
#[test(multi_thread)]
#[ignore = "gate"]
async fn any_key_under_the_prefix_joins_the_queue() {
    let cluster = Cluster::start(1).await;
    let mut participant = Participant::with_lease(&cluster, 0, 0xa).await;
    let mut client = cluster.client(0);
    client.call(Request::Put(attach("job/foreign", 0))).await.unwrap();
    // Modifying the head key does not release the lock. Only deleting it does.
    let waiting = tokio::spawn(async move { participant.request_lock("job").await });
    cluster.await_metric(0, WATCHERS, 2).await;
    client.call(Request::Put(attach("job/foreign", 0))).await.unwrap();
    client.call(Request::Put(attach("job0", 0))).await.unwrap();
    assert!(!waiting.is_finished());
    let deleted_at = client.call(delete("job/foreign")).await.unwrap().revision();
    let granted = ended(waiting).await.unwrap();
    assert_eq!(granted.key, "job/a");
    assert_eq!(
        granted.header.unwrap().revision,
        deleted_at,
        "the lock was granted too early"
    );
}
