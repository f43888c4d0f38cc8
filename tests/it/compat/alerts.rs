//! Evaluates etcd's published alerts against etcd and Pontoon, healthy and with each fault that they name.
//!
//! The rules look back for minutes or hours. So the members are scraped before and during a fault, and the
//! series are extended as if it had lasted: a counter keeps its rate, and a gauge its value. promtool then
//! evaluates the unchanged rules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::join_all;
use pontoon::pb::etcdserverpb::MoveLeaderRequest;
use pontoon::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::json;

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::http;
use crate::support::process::{Process, wait_for};
use crate::support::programs::{etcd_3_5, require};
use crate::support::proxy::Link;
use crate::support::rpc::channel;

/// The minutes before the fault, and during it. The second exceeds every `for` of the rules.
const HEALTHY_MINUTES: u32 = 5;
const FAULTY_MINUTES: u32 = 40;
/// etcd measures the round trips to its peers every 30 s.
const FIRING_LIMIT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    NoQuota,
    MemberDown,
    MajorityDown,
    LeaderChanges,
    SlowNetwork,
    SlowDisk,
    FullQuota,
}

/// The ends of the names of the alerts that each fault must fire.
const FAULTS: [(Fault, &[&str]); 6] = [
    (Fault::MemberDown, &["MembersDown"]),
    (
        Fault::MajorityDown,
        &[
            "InsufficientMembers",
            "NoLeader",
            "FailedGRPCRequests",
            "FailedProposals",
        ],
    ),
    (Fault::LeaderChanges, &["LeaderChanges"]),
    (
        Fault::SlowNetwork,
        &["MemberCommunicationSlow", "GRPCRequestsSlow"],
    ),
    (Fault::SlowDisk, &["HighFsyncDurations", "HighCommitDurations"]),
    (Fault::FullQuota, &["QuotaLowSpace", "ExcessiveDatabaseGrowth"]),
];

/// `PONTOON_ETCD_ALERTS` selects the rules of another release.
fn rules() -> PathBuf {
    let rules =
        std::env::var_os("PONTOON_ETCD_ALERTS").map_or_else(|| etcd_3_5().join("alerts.json"), PathBuf::from);
    assert!(
        rules.is_file(),
        "this test needs etcd's alerts: install them with `just setup`"
    );
    rules
}

/// The samples of all members, with the labels that Prometheus would add.
struct Scrape {
    time: Instant,
    samples: BTreeMap<String, f64>,
}

impl Scrape {
    async fn of(cluster: &Cluster) -> Scrape {
        let rules = std::fs::read_to_string(rules()).unwrap();
        let mut samples = BTreeMap::new();
        for member in &cluster.members {
            let mut page = format!("up {}\n", u8::from(member.is_running()));
            if member.is_running() {
                page += &http::get(&member.client_url, "/metrics").await.text();
            }
            let lines = page.lines().filter(|line| !line.starts_with('#'));
            for (series, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
                let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
                // The unused methods would make promtool slow.
                let is_used = !labels.contains("grpc_method") || labels.contains("etcdserverpb.KV");
                if is_used && rules.contains(name) {
                    let series = format!(r#"{name}{{job="etcd",instance="{}",{labels}"#, member.name);
                    samples.insert(series, value.parse().unwrap());
                }
            }
        }
        Scrape {
            time: Instant::now(),
            samples,
        }
    }

    /// The names of the alerts that fire at some time, if the change from this scrape to `later` lasts.
    fn firing(&self, later: &Scrape, dir: &Path) -> BTreeSet<String> {
        let minutes = (later.time - self.time).as_secs_f64() / 60.0;
        let series = later.samples.iter().map(|(series, last)| {
            let first = self.samples.get(series).copied().unwrap_or(0.0);
            let is_counter = series.contains("_total{") || series.contains("_bucket{");
            let (start, step) = if is_counter {
                (first, (last - first) / minutes)
            } else {
                (*last, 0.0)
            };
            let values = format!("{first}+0x{HEALTHY_MINUTES} {start}+{step}x{FAULTY_MINUTES}");
            json!({"series": series, "values": values})
        });
        // promtool prints a result only if it is unexpected, so the test expects none.
        let query = json!({
            "expr": r#"count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))"#,
            "eval_time": format!("{}m", HEALTHY_MINUTES + FAULTY_MINUTES),
        });
        let test =
            json!({"interval": "1m", "input_series": Vec::from_iter(series), "promql_expr_test": [query]});
        let file = dir.join("alerts-test.json");
        std::fs::write(
            &file,
            json!({"rule_files": [rules()], "tests": [test]}).to_string(),
        )
        .unwrap();
        let output = Command::new(require("promtool"))
            .args(["test", "rules"])
            .arg(file)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let names = text
            .split("alertname=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        let firing = BTreeSet::from_iter(names.map(str::to_string));
        assert_eq!(output.status.success(), firing.is_empty(), "{text}");
        firing
    }
}

async fn start(binary: &Path, fault: Fault) -> Cluster {
    let quota = match fault {
        Fault::NoQuota => "--quota-backend-bytes=-1",
        Fault::FullQuota => "--quota-backend-bytes=16777216",
        _ => "--quota-backend-bytes=2147483648",
    };
    let mut cluster = Cluster::prepare_alone(3, &["--metrics=extensive", quota]).await;
    for member in 0..3 {
        cluster.members[member].binary = binary.into();
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    transfer_leadership(&cluster, 0).await;
    cluster
}

async fn transfer_leadership(cluster: &Cluster, to: usize) {
    let target_id = cluster.member_id(to).await;
    let url = &cluster.members[cluster.leader().await].client_url;
    let mut leader = MaintenanceClient::new(channel(url));
    leader.move_leader(MoveLeaderRequest { target_id }).await.unwrap();
}

/// Begins a fault. Member 0 is the leader, and keeps running.
async fn inject(cluster: &mut Cluster, fault: Fault) -> Option<Process> {
    match fault {
        Fault::MemberDown => cluster.kill(1),
        Fault::MajorityDown => (1..3).for_each(|member| cluster.kill(member)),
        Fault::SlowNetwork => {
            (0..3).for_each(|member| cluster.set_link(member, Link::Late(Duration::from_millis(150))));
        }
        Fault::SlowDisk => {
            // Pontoon's commits do not sync, so the writes must be slow too.
            let mut command = Command::new("strace");
            command.args(["-f", "--output=/dev/null", "--trace=fsync,fdatasync,pwrite64"]);
            command.arg("--inject=fsync,fdatasync,pwrite64:delay_enter=1200ms");
            command.arg(format!("--attach={}", cluster.members[1].process_id().unwrap()));
            let strace = Process::spawn(command, tempfile::tempdir().unwrap());
            let is_attached = || std::future::ready(strace.log_tail().contains("attached").then_some(()));
            wait_for(PATIENCE, "strace to attach", is_attached).await;
            return Some(strace);
        }
        Fault::FullQuota => {
            let value = "v".repeat(50_000);
            let mut number = 0;
            while cluster
                .client(0)
                .put(&format!("large/{number}"), &value)
                .await
                .is_ok()
            {
                number += 1;
            }
        }
        Fault::LeaderChanges => {
            for member in [1, 2, 0] {
                transfer_leadership(cluster, member).await;
            }
        }
        Fault::None | Fault::NoQuota => {}
    }
    None
}

/// Sends concurrent puts, of which some fail during a fault.
async fn work(cluster: &Cluster) {
    let client = cluster.client(0);
    join_all((0..100).map(async |_| client.clone().put("key", "value").await)).await;
}

fn servers() -> [PathBuf; 2] {
    [etcd_3_5().join("etcd"), BINARY.into()]
}

#[test]
#[ignore = "needs etcd"]
async fn every_alert_of_etcd_has_a_fault() {
    let rules: serde_json::Value = serde_json::from_slice(&std::fs::read(rules()).unwrap()).unwrap();
    for rule in rules["groups"][0]["rules"].as_array().unwrap() {
        let name = rule["alert"].as_str().unwrap();
        let mut covered = FAULTS.iter().flat_map(|(_, alerts)| *alerts);
        assert!(covered.any(|end| name.ends_with(end)), "{name}");
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn healthy_members_fire_the_same_alerts_as_etcd() {
    for fault in [Fault::None, Fault::NoQuota] {
        let mut results = Vec::new();
        for server in servers() {
            let cluster = start(&server, fault).await;
            let before = Scrape::of(&cluster).await;
            for _ in 0..200 {
                cluster.client(0).put("key", "value").await.unwrap();
            }
            results.push(before.firing(&Scrape::of(&cluster).await, cluster.dir()));
        }
        assert_eq!(results[0], results[1], "{fault:?}: etcd (left) and Pontoon");
        // Later rules predict that any database exceeds a quota of -1.
        let is_excused = |name: &String| fault == Fault::NoQuota && name.ends_with("DatabaseGrowth");
        assert!(results[1].iter().all(is_excused), "{fault:?}: {results:?}");
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn lost_members_and_leaders_fire_alerts() {
    assert_fire(&FAULTS[..3]).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd and strace"]
async fn slow_or_full_members_fire_alerts() {
    assert_fire(&FAULTS[3..]).await;
}

async fn assert_fire(faults: &[(Fault, &[&str])]) {
    let mut missed = Vec::new();
    for &(fault, expected) in faults {
        for server in servers() {
            let mut cluster = start(&server, fault).await;
            let before = Scrape::of(&cluster).await;
            let _injector = inject(&mut cluster, fault).await;
            let (firing, is_complete) = loop {
                work(&cluster).await;
                let firing = before.firing(&Scrape::of(&cluster).await, cluster.dir());
                let is_complete = expected
                    .iter()
                    .all(|end| firing.iter().any(|name| name.ends_with(end)));
                if is_complete || before.time.elapsed() > FIRING_LIMIT {
                    break (firing, is_complete);
                }
            };
            let report = format!("{fault:?} with {}: {firing:?}", server.display());
            println!("{report}");
            missed.extend((!is_complete).then_some(report));
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
