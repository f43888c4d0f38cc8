//! Runs `pontoon bench` against real members and checks each report against the workload's effects.

use std::process::Output;

use pontoon::pb::etcdserverpb::{RangeRequest, RangeResponse};
use serde_json::Value;
use tokio::process::Command;

use crate::support::cluster::{BINARY, Cluster, Member, PATIENCE};
use crate::support::process::wait_for;
use crate::support::rpc::{Request, Response, everything};

/// The number of operations per run. `KEYS` is the size of the key space.
const TOTAL: u64 = 400;
const KEYS: &str = "200";

struct Bench {
    endpoints: String,
}

impl Bench {
    fn new(cluster: &Cluster) -> Bench {
        // Without a scheme, as users type them.
        let address = |member: &Member| member.client_url.replace("http://", "");
        let endpoints: Vec<String> = cluster.members.iter().map(address).collect();
        Bench {
            endpoints: endpoints.join(","),
        }
    }

    /// Runs the command asynchronously, because the members reach each other through proxies in this process.
    async fn output(&self, line: &str) -> Output {
        let common = [
            "--endpoints",
            &self.endpoints,
            "--key-space",
            KEYS,
            "--warmup",
            "0s",
        ];
        let mut command = Command::new(BINARY);
        // The options in `line` come last, so they override the common ones.
        let mut words = line.split_whitespace();
        command.arg("bench").args(words.next()).args(common).args(words);
        command.output().await.unwrap()
    }

    /// The report of a run of `TOTAL` operations by four clients.
    async fn report(&self, line: &str) -> Value {
        let (workload, options) = line.split_once(' ').unwrap_or((line, ""));
        let output = self
            .output(&format!(
                "{workload} --clients 4 --total {TOTAL} -w json {options}"
            ))
            .await;
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {errors}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Like `report`, and asserts that no operation failed or missed.
    async fn succeeds(&self, line: &str) -> Value {
        let report = self.report(line).await;
        assert_eq!(report["operations"], TOTAL, "{report:#}");
        assert_eq!(report["latency_ms"]["count"], TOTAL, "{report:#}");
        assert_eq!(report["errors"], serde_json::json!({}), "{report:#}");
        assert_eq!(report["missed"], 0, "{report:#}");
        report
    }
}

/// Runs a count-only range over all keys.
async fn all(cluster: &Cluster) -> RangeResponse {
    let request = RangeRequest {
        count_only: true,
        ..everything()
    };
    match cluster.client(0).call(Request::Range(request)).await {
        Ok(Response::Range(found)) => found,
        other => panic!("not a range: {other:?}"),
    }
}

async fn revision(cluster: &Cluster) -> i64 {
    Response::Range(all(cluster).await).revision()
}

#[test]
#[ignore = "slow"]
async fn every_workload_matches_its_report() {
    let cluster = Cluster::start(3).await;
    let bench = Bench::new(&cluster);
    let before = revision(&cluster).await;
    bench.succeeds("put --distribution sequential --seed 3").await;
    assert_eq!(revision(&cluster).await - before, TOTAL as i64);
    assert_eq!(all(&cluster).await.count.to_string(), KEYS);

    // Preload the keys once for the read workloads.
    bench.succeeds("get --preload all").await;
    let before = revision(&cluster).await;
    bench.succeeds("get --distribution zipf").await;
    bench.succeeds("get --consistency s --rate 4000").await;
    bench
        .succeeds("range --keys 50 --connections 5 --target leader")
        .await;
    assert_eq!(revision(&cluster).await, before);

    let mixed = bench.succeeds("mixed --reads 50 --seed 11").await;
    assert_eq!(mixed["settings"]["seed"], 11);
    let written = revision(&cluster).await - before;
    assert!((1..TOTAL as i64).contains(&written), "{written} of {TOTAL}");

    // Clients can conflict with each other. A missed compare-and-swap writes nothing.
    let before = revision(&cluster).await;
    let swapped = bench.report("txn").await;
    assert_eq!(swapped["operations"], TOTAL, "{swapped:#}");
    let missed = swapped["missed"].as_i64().unwrap();
    assert_eq!(
        revision(&cluster).await - before,
        TOTAL as i64 - missed,
        "{swapped:#}"
    );

    bench.succeeds("lease-grant --ttl 60").await;
    bench.succeeds("lease-keep-alive").await;
}

#[test]
async fn every_watcher_gets_every_event() {
    let cluster = Cluster::start(1).await;
    let report = Bench::new(&cluster)
        .report("watch --watchers 10 --streams 3")
        .await;
    let events = 10 * TOTAL;
    assert_eq!(report["writes"]["operations"], TOTAL, "{report:#}");
    assert_eq!(report["operations"], events, "{report:#}");
    assert_eq!(report["latency_ms"]["count"], events, "{report:#}");
    assert_eq!(report["events_missing"], 0, "{report:#}");
    assert_eq!(report["errors"], serde_json::json!({}), "{report:#}");
}

#[test]
#[ignore = "timing"]
async fn kubernetes_workload_matches_its_report() {
    let cluster = Cluster::start(1).await;
    let bench = Bench::new(&cluster);
    // A list of 600 objects has two pages.
    let workload = "kubernetes --key-space 600 --watchers 2 --seed 1";
    let listed = bench
        .succeeds(&format!("{workload} --lists 10 --compact-every 0s --clients 1"))
        .await;
    assert!(listed["lists"]["operations"].as_u64() > Some(0), "{listed:#}");
    assert_eq!(listed["compactions"], 0, "{listed:#}");

    // At this rate, the run lasts for at least ten compaction intervals.
    let before = revision(&cluster).await;
    let report = bench
        .report(&format!("{workload} --lists 0 --compact-every 200ms --rate 200"))
        .await;
    let written = revision(&cluster).await - before;
    assert_eq!(report["operations"], TOTAL, "{report:#}");
    assert_eq!(report["errors"], serde_json::json!({}), "{report:#}");
    assert_eq!(report["watch_events"]["operations"], 2 * written, "{report:#}");
    assert_eq!(report["events_missing"], 0, "{report:#}");
    assert!(report["compactions"].as_u64() > Some(0), "{report:#}");
    let mut client = cluster.client(0);
    let compacted = RangeRequest {
        revision: before,
        ..everything()
    };
    assert!(client.call(Request::Range(compacted)).await.is_err());

    let Ok(Response::Range(found)) = client.call(Request::Range(everything())).await else {
        panic!("cannot read all keys");
    };
    let (events, objects): (Vec<_>, Vec<_>) = found
        .kvs
        .iter()
        .partition(|kv| kv.key.starts_with(b"/bench/events/"));
    assert!(!events.is_empty() && events.iter().all(|kv| kv.lease != 0));
    assert_eq!(objects.len(), 600);
    assert!(objects.iter().all(|kv| (2048..=8192).contains(&kv.value.len())));
}

#[test]
#[ignore = "timing"]
async fn kubernetes_workload_never_compacts_the_history_of_other_keys() {
    let cluster = Cluster::start(1).await;
    let bench = Bench::new(&cluster);
    let workload = "kubernetes --duration 60s --rate 50 --compact-every 1s";
    let write_during_the_run = async {
        let has_started = || async { (all(&cluster).await.count > 0).then_some(()) };
        wait_for(PATIENCE, "the benchmark to start", has_started).await;
        cluster.client(0).put("mine", "v").await.unwrap()
    };
    let (stopped, written) = tokio::join!(bench.output(workload), write_during_the_run);
    cluster.pontoon(0, &["del", "mine"]).await;
    let refused = bench.output(workload).await;
    for output in [stopped, refused] {
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains("such as \"mine\""),
            "{stderr}"
        );
    }
    let old = cluster
        .pontoon(0, &["get", "mine", "--rev", &written.to_string()])
        .await;
    assert_eq!(old, "mine\nv\n");
}

#[test]
#[ignore = "timing"]
async fn report_includes_server_resource_usage() {
    let cluster = Cluster::start(1).await;
    let bench = Bench::new(&cluster);
    let process = cluster.members[0].process_id().unwrap();
    let report = bench.succeeds(&format!("put --pids {process}")).await;
    let servers = &report["servers"];
    assert_eq!(servers["processes"][0]["pid"], process);
    assert!(servers["resident_bytes"].as_u64() > Some(1 << 20), "{report:#}");

    let output = bench.output("put --total 20").await;
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && table.contains("errors |"), "{table}");
}

#[test]
#[ignore = "timing"]
async fn errors_are_counted_by_code_and_reported() {
    let cluster = Cluster::start_with(1, &["--max-request-bytes", "1000"]).await;
    let output = Bench::new(&cluster)
        .output("put --total 3 --value-size 2000 -w json")
        .await;
    assert_eq!(output.status.code(), Some(1));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["operations"], 0, "{report:#}");
    assert_eq!(report["errors"]["InvalidArgument"], 3, "{report:#}");

    let output = Bench::new(&cluster)
        .output("put --total 3 --pids 4294967295")
        .await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot read process 4294967295"));
}

#[test]
#[ignore = "gate"]
async fn unoptimized_builds_cause_warnings() {
    let cluster = Cluster::start(1).await;
    let output = Bench::new(&cluster).output("put --total 3 -w json").await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    for subject in ["warning: this benchmark client", "warning: the server at"] {
        let is_warning = |line: &str| line.starts_with(subject) && line.contains("cargo build --release");
        assert_eq!(stderr.lines().any(is_warning), cfg!(debug_assertions), "{stderr}");
    }
    serde_json::from_slice::<Value>(&output.stdout).unwrap();
}

#[test]
#[ignore = "gate"]
async fn kubernetes_workload_does_not_claim_keys_that_start_with_a_digit() {
    let cluster = Cluster::start(1).await;
    // Each key sorts before the last, so that the error names it.
    for key in [
        "/bench/events/1",
        "/bench/2024-results",
        "/bench/1",
        "/bench/007",
        "/bench/0",
    ] {
        let revision = cluster.client(0).put(key, "mine").await.unwrap();
        let output = Bench::new(&cluster).output("kubernetes --total 1").await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(&format!("such as {key:?}")), "{stderr}");
        assert_eq!(self::revision(&cluster).await, revision);
    }
}
