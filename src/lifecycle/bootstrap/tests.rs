//! Tests of discovery and bootstrap: table tests for the preconditions, and members that connect over
//! loopback.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use tokio::net::TcpListener;
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;
use tokio_stream::wrappers::TcpListenerStream;

use super::discover::{DiscoveredPeers, discover_peers};
use super::new_cluster::{bootstrap_cluster, check_can_bootstrap};
use super::steps::{QuietPeriod, bootstrap_step, describe_wait};
use super::*;
use crate::raft::Timing;
use crate::raft::identity::Identity;
use crate::raft::peer_service::{LeaseClock, MembershipRequest, PeerInfo, PeerService};
use crate::raft::replica::{Options, Replica};
use crate::server::StartupStatus;
use crate::state::FEATURE_LEVEL;
use crate::storage::EngineDirs;
use crate::storage::fs::RealFs;
use crate::storage::wal::WalOptions;

const ME: u64 = 7;

fn config() -> BootstrapConfig {
    let url = |name: &str| (name.to_string(), vec![format!("http://{name}")]);
    BootstrapConfig {
        peer_info: PeerInfo {
            name: "a".to_string(),
            token: String::new(),
            initial_cluster: "a,b".to_string(),
            restored: String::new(),
            feature_level: FEATURE_LEVEL,
        },
        members: BTreeMap::from(["a", "b"].map(url)),
        is_discovered: false,
        peer_urls: Vec::new(),
        existing_only: false,
        founding_wait: Duration::from_secs(2),
        join: Vec::new(),
        pod: None,
        is_read_replica: false,
        restored: None,
        takeover: None,
        status: StartupStatus::default(),
    }
}

fn reply(name: &str, member_id: u64) -> peer::IdentifyReply {
    peer::IdentifyReply {
        name: name.to_string(),
        member_id,
        initial_cluster: "a,b".to_string(),
        ..Default::default()
    }
}

/// Returns why member `a`, which has `cluster_id`, can't bootstrap a cluster with the members that sent these
/// replies.
fn objection(cluster_id: u64, replies: &[peer::IdentifyReply]) -> String {
    let named = replies.iter().map(|reply| {
        let url = format!("http://{}", reply.name);
        (reply.name.clone(), (url, reply.clone()))
    });
    let peers = DiscoveredPeers {
        named: named.collect(),
        ..DiscoveredPeers::default()
    };
    let identity = Identity::new(ME, cluster_id, Box::new(|_| Ok(())));
    check_can_bootstrap(&identity, &config(), &peers)
        .err()
        .unwrap_or_default()
}

#[test]
fn bootstrap_requires_all_members_and_no_conflict() {
    let mine = Identity::new(ME, 0, Box::new(|_| Ok(()))).bootstrap_cluster_id();
    let a = reply("a", ME);
    let b = reply("b", 8);
    let of_cluster = |cluster_id| peer::IdentifyReply {
        cluster_id,
        ..b.clone()
    };
    let sought = |sought_by| peer::IdentifyReply {
        sought_by,
        ..b.clone()
    };
    let restored = peer::IdentifyReply {
        restored: "state".to_string(),
        ..b.clone()
    };
    for (cluster_id, replies, expected) in [
        (0, vec![a.clone(), b.clone()], ""),
        (0, vec![a.clone()], "waiting for b"),
        (
            0,
            vec![reply("a", 9), b.clone()],
            "another process responds at http://a",
        ),
        (
            0,
            vec![a.clone(), restored],
            "waiting for the bootstrapping member",
        ),
        (
            0,
            vec![a.clone(), sought(5)],
            "cluster 5 expects a member at http://b",
        ),
        // The bootstrapping member was interrupted earlier, and other members have already adopted its id.
        (mine, vec![a.clone(), of_cluster(mine)], ""),
        (mine, vec![a.clone(), sought(mine)], ""),
        (mine, vec![a.clone(), of_cluster(5)], "belongs to cluster 5"),
    ] {
        let message = objection(cluster_id, &replies);
        let fits = message.contains(expected) && message.is_empty() == expected.is_empty();
        assert!(fits, "{expected:?}: {message:?}");
    }
}

/// A lease clock without leases.
struct NoClock;

#[tonic::async_trait]
impl LeaseClock for NoClock {
    async fn respond(&self, _: peer::LeaseClockRequest) -> peer::LeaseClockReply {
        peer::LeaseClockReply::default()
    }
}

/// Starts a member that has no cluster and serves its peers. Returns its replica, its URL, and the join
/// requests that it receives.
async fn member_without_cluster(
    dir: &Path,
    name: &str,
    member_id: u64,
) -> (Replica, String, Receiver<MembershipRequest>) {
    let timing = Timing {
        heartbeat: Duration::from_millis(100),
        election: Duration::from_secs(1),
    };
    let options = Options {
        wal_dir: dir.join(name).join("wal"),
        has_log: false,
        snapshot_dir: dir.join(name).join("snapshots"),
        engines: EngineDirs::on_sled(dir.join(name).join("state")),
        wal: WalOptions::default(),
        store: Default::default(),
        purge_limits: Default::default(),
        fs: Arc::new(RealFs),
        trust_state: true,
        verify_snapshot: false,
        timing,
        leader_priority: 0,
        peer_tls: None,
        dial_overrides: BTreeMap::new(),
        consensus: tokio::runtime::Handle::current(),
        snapshot_count: 0,
        identity: Arc::new(Identity::new(member_id, 0, Box::new(|_| Ok(())))),
        lease_sink: Arc::new(|_| {}),
        feature_level_sink: Arc::new(|_| Ok(())),
        token_sink: Arc::new(|_| {}),
        metrics: Arc::default(),
        resources: Arc::new(Default::default),
    };
    let replica = Replica::open(options).await.unwrap();
    let peer_info = PeerInfo {
        name: name.to_string(),
        ..config().peer_info
    };
    let (requests, join_requests) = tokio::sync::mpsc::channel(1);
    let service = PeerService::server(replica.clone(), peer_info, requests, Arc::new(NoClock));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let connections = TcpListenerStream::new(listener);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(connections));
    (replica, url, join_requests)
}

fn at(members: &[(&str, &str)]) -> BootstrapConfig {
    let members = members.iter();
    BootstrapConfig {
        members: members
            .map(|(name, url)| (name.to_string(), vec![url.to_string()]))
            .collect(),
        ..config()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_bootstrap_cannot_claim_members_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (a, a_url, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (b, b_url, _) = member_without_cluster(dir.path(), "b", 8).await;
    let config = at(&[("a", &a_url), ("b", &b_url)]);
    let peers = discover_peers(&a, &config).await.unwrap();
    assert_eq!(check_can_bootstrap(a.identity(), &config, &peers), Ok(()));
    // While `a` is paused, another bootstrapping member bootstraps a cluster.
    b.identity().adopt(5).unwrap();
    let refusal = bootstrap_cluster(&a, &config, &peers.named).await.unwrap_err();
    assert!(refusal.contains("reached cluster 5"), "{refusal}");
    assert!(!a.is_initialized().await, "bootstrap has not started");
    // If that bootstrapping member is lost before its cluster starts, `b` reports how to recover.
    let message = describe_wait(&b).await;
    assert!(
        message.contains("cluster 5; if that cluster has never served"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_empty_directory_rejoins_through_any_member() {
    let dir = tempfile::tempdir().unwrap();
    let (a, a_url, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (b, b_url, _) = member_without_cluster(dir.path(), "b", 8).await;
    // `d` has moved to the address that the flags give for `c`.
    let (d, d_url, mut join_requests) = member_without_cluster(dir.path(), "d", 9).await;
    let config = at(&[("a", &a_url), ("b", &b_url), ("c", &d_url)]);
    let wrong = discover_peers(&a, &config).await.err().unwrap();
    assert!(wrong.to_string().contains("the member there is \"d\""), "{wrong}");

    b.identity().adopt(5).unwrap();
    d.identity().adopt(5).unwrap();
    tokio::spawn(async move {
        for member_id in [3, ME] {
            if let Some(MembershipRequest::Join(_, answer)) = join_requests.recv().await {
                let reply = peer::JoinReply {
                    cluster_id: 5,
                    member_id,
                    ..Default::default()
                };
                answer.send(reply).unwrap();
            }
        }
    });
    // `b` is tried first, and can't admit the member.
    let peers = discover_peers(&a, &config).await.unwrap();
    let mut quiet_period = QuietPeriod::default();
    let other = bootstrap_step(&a, &config, &peers, &mut quiet_period)
        .await
        .unwrap_err();
    assert!(other.contains("was added as 3"), "{other}");
    assert_eq!(a.identity().cluster_id(), 0);
    assert_eq!(
        bootstrap_step(&a, &config, &peers, &mut quiet_period).await,
        Ok(())
    );
    assert_eq!(a.identity().cluster_id(), 5);
}

#[test]
fn quiet_period_restarts_after_objection() {
    let start = Instant::now();
    let wait = Duration::from_secs(2);
    let mut quiet_period = QuietPeriod::default();
    let mut at = |seconds, objection: Result<(), &str>| {
        let objection = objection.map_err(str::to_string);
        let now = start + Duration::from_secs(seconds);
        quiet_period.check_elapsed(objection, now, wait).is_ok()
    };
    assert!(!at(0, Ok(())));
    assert!(!at(1, Err("a cluster calls")));
    assert!(!at(2, Ok(())));
    assert!(!at(3, Ok(())));
    assert!(at(4, Ok(())));
    assert!(!at(5, Err("a cluster calls")));
    assert_eq!(
        QuietPeriod::default().check_elapsed(Ok(()), start, Duration::ZERO),
        Ok(())
    );
}
