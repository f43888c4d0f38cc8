//! Tests of discovery and bootstrap, with members that connect over loopback.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer;
use pontoon_store::state::FEATURE_LEVEL;
use pontoon_store::storage::EngineDirs;
use pontoon_store::storage::fs::RealFs;
use pontoon_store::storage::wal::WalOptions;
use tokio::net::TcpListener;
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;
use tokio_stream::wrappers::TcpListenerStream;

use super::new_cluster::bootstrap_cluster;
use super::steps::{describe_wait, rejoin};
use super::*;
use crate::lifecycle::decision::{Data, Decision, Survey, Wait, decide};
use crate::raft::Timing;
use crate::raft::identity::Identity;
use crate::raft::peer_service::{LeaseClock, MembershipRequest, PeerInfo, PeerService};
use crate::raft::recovery::open::Options;
use crate::raft::replica::Replica;
use crate::raft::resources::disk_space::DiskConfig;
use crate::server::StartupStatus;
use crate::server::member_status::StatusReporter;

const ME: u64 = 7;

fn config() -> BootstrapConfig {
    let url = |name: &str| (name.to_string(), vec![format!("http://{name}")]);
    BootstrapConfig {
        peer_info: PeerInfo {
            name: "a".to_string(),
            initial_cluster: "a,b".to_string(),
            feature_level: FEATURE_LEVEL,
            ..PeerInfo::default()
        },
        members: BTreeMap::from(["a", "b"].map(url)),
        is_discovered: false,
        peer_urls: Vec::new(),
        existing_only: false,
        founding_wait: Duration::from_secs(2),
        join: Vec::new(),
        join_token: String::new(),
        pod: None,
        is_read_replica: false,
        restored: None,
        archive: None,
        takeover: None,
        status: StartupStatus::default(),
    }
}

async fn survey_of(replica: &Replica, config: &BootstrapConfig) -> anyhow::Result<Survey> {
    survey::survey(replica, config, config.addresses().await.unwrap()).await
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
        is_adaptive: false,
    };
    let options = Options {
        wal_dir: dir.join(name).join("wal"),
        has_log: false,
        snapshot_dir: dir.join(name).join("snapshots"),
        engines: EngineDirs::small(dir.join(name).join("state")),
        disk: DiskConfig::unlimited(),
        wal: WalOptions::default(),
        store: pontoon_store::state::Options::small(),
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
        stage_bytes: 32 << 20,
        memory_pool: Arc::new(|| u64::MAX),
        voter_pools: BTreeMap::new(),
        journal: Arc::default(),
    };
    let replica = Replica::open(options).await.unwrap();
    let peer_info = PeerInfo {
        name: name.to_string(),
        ..config().peer_info
    };
    let (requests, join_requests) = tokio::sync::mpsc::channel(1);
    let service = PeerService::server(
        replica.clone(),
        peer_info,
        requests,
        Arc::new(NoClock),
        tokio::runtime::Handle::current(),
        Arc::new(StatusReporter {
            replica: replica.clone(),
            archives: Arc::default(),
            resources: Arc::new(Default::default),
            client_sockets: Arc::default(),
        }),
    );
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

#[test(multi_thread)]
async fn paused_bootstrap_cannot_claim_members_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (a, a_url, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (b, b_url, _) = member_without_cluster(dir.path(), "b", 8).await;
    let config = at(&[("a", &a_url), ("b", &b_url)]);
    let survey = survey_of(&a, &config).await.unwrap();
    assert_eq!(decide(&config.member(Data::Empty), &survey), Decision::Bootstrap);
    // While `a` is paused, another bootstrapping member bootstraps a cluster.
    b.identity().adopt(5).unwrap();
    let refusal = bootstrap_cluster(&a, &PeerInfo::default(), &survey, None)
        .await
        .unwrap_err();
    assert!(refusal.contains("reached cluster 5"), "{refusal}");
    assert!(!a.is_initialized().await, "bootstrap has not started");
    // If that bootstrapping member is lost before its cluster starts, `b` reports how to recover.
    let message = describe_wait(&b, &config).await;
    assert!(message.contains("If that cluster is gone, restart"), "{message}");
}

#[test(multi_thread)]
async fn empty_members_with_swapped_addresses_wait() {
    let dir = tempfile::tempdir().unwrap();
    let (a, a_url, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (_b, b_url, _) = member_without_cluster(dir.path(), "b", 8).await;
    let mut config = at(&[("a", &b_url), ("b", &a_url)]);
    config.peer_urls = vec![b_url];
    let survey = survey_of(&a, &config).await.unwrap();
    let silent = vec![("b".to_string(), format!("{a_url}: this is a"))];
    let decision = decide(&config.member(Data::Empty), &survey);
    assert_eq!(decision, Decision::Wait(Wait::InitialMembers(silent)));
}

#[test(multi_thread)]
async fn a_member_with_an_empty_directory_rejoins_through_any_member() {
    let dir = tempfile::tempdir().unwrap();
    let (a, a_url, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (b, b_url, _) = member_without_cluster(dir.path(), "b", 8).await;
    // `d` has moved to the address that the flags give for `c`.
    let (d, d_url, mut join_requests) = member_without_cluster(dir.path(), "d", 9).await;
    let mut config = at(&[("a", &a_url), ("b", &b_url), ("c", &d_url)]);
    let places = survey_of(&a, &config).await.unwrap().places;
    assert_eq!(
        places[2].report.as_ref().err(),
        Some(&format!("{d_url}: this is d"))
    );
    config.peer_info.initial_cluster = "a,b,c".to_string();
    let wrong = survey_of(&a, &config).await.err().unwrap();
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
    survey_of(&a, &config).await.unwrap();
    let urls = [b_url, d_url];
    let other = rejoin(&a, &config, &urls).await.unwrap_err();
    assert!(other.contains("was added as 3"), "{other}");
    assert_eq!(a.identity().cluster_id(), 0);
    assert_eq!(rejoin(&a, &config, &urls).await, Ok(()));
    assert_eq!(a.identity().cluster_id(), 5);
}

#[test(multi_thread)]
async fn another_process_with_this_name_prevents_a_bootstrap() {
    let dir = tempfile::tempdir().unwrap();
    let (a, _, _) = member_without_cluster(dir.path(), "a", ME).await;
    let (_twin, twin_url, _) = member_without_cluster(&dir.path().join("twin"), "a", 9).await;
    let config = at(&[("a", &twin_url)]);
    let decision = decide(
        &config.member(Data::Empty),
        &survey_of(&a, &config).await.unwrap(),
    );
    assert!(
        format!("{decision:?}").contains("another process responds"),
        "{decision:?}"
    );
}

#[test]
fn quiet_period_restarts_after_any_other_decision() {
    let start = Instant::now();
    let mut quiet_period = QuietPeriod::new(Duration::from_secs(2));
    let mut acts_at = |seconds, decision: Decision| {
        quiet_period.confirm(decision.clone(), start + Duration::from_secs(seconds)) == decision
    };
    assert!(!acts_at(0, Decision::Bootstrap));
    assert!(acts_at(1, Decision::Join(Vec::new())));
    assert!(!acts_at(2, Decision::Bootstrap));
    assert!(!acts_at(3, Decision::Bootstrap));
    assert!(acts_at(4, Decision::Bootstrap));
    assert!(!acts_at(5, Decision::Recover));
    let at_once = QuietPeriod::new(Duration::ZERO).confirm(Decision::Restore, start);
    assert_eq!(at_once, Decision::Restore);
}
