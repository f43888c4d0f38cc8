//! `pontoon doctor` diagnoses problems, and `pontoon explain` describes errors.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::process::{Command, Output};

use serde_json::Value;

use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::etcd::Etcd;
use crate::support::http::get;
use crate::support::playground::Playground;
use crate::support::process::{free_port, wait_for};
use crate::support::proxy::Link;

pub(super) fn pontoon(endpoints: &str, args: &[&str]) -> Output {
    Command::new(BINARY)
        .args(args)
        .args(["--endpoints", endpoints])
        .env_remove("ETCDCTL_ENDPOINTS")
        .output()
        .unwrap()
}

/// The verdict, the finding and the advice of each check.
type Findings = BTreeMap<String, (String, String, String)>;

/// Returns the findings and the exit code.
fn doctor(endpoints: &str, args: &[&str]) -> (Findings, Option<i32>) {
    let args = [&["doctor", "-w", "json"][..], args].concat();
    let output = tokio::task::block_in_place(|| pontoon(endpoints, &args));
    let findings: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("no JSON: {}", String::from_utf8_lossy(&output.stderr)));
    let text = |finding: &Value, name: &str| finding[name].as_str().unwrap().to_string();
    let parse = |finding: &Value| {
        let rest = ["verdict", "found", "next"].map(|name| text(finding, name));
        (text(finding, "check"), rest.into())
    };
    let findings = findings.as_array().unwrap().iter().map(parse).collect();
    (findings, output.status.code())
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn quorum_check_warns_and_then_fails_as_members_die() {
    let mut cluster = Cluster::start(3).await;
    let endpoint = cluster.members[0].client_url.clone();
    let dir = cluster.dir().join("new");
    // Members count their open files every few seconds.
    let (findings, code) = wait_for(PATIENCE, "the count of open files", || async {
        Some(doctor(&endpoint, &[])).filter(|(findings, _)| findings.contains_key("open"))
    })
    .await;
    for check in [
        "quorum", "reach", "leader", "election", "serving", "health", "lag", "alarms", "versions", "clocks",
        "open",
    ] {
        assert_eq!(findings[check].0, "ok", "{findings:#?}");
    }
    assert!(
        findings.contains_key("files") && findings.contains_key("syncs"),
        "{findings:#?}"
    );
    let version = format!("all run pontoon {}, feature level ", env!("CARGO_PKG_VERSION"));
    assert!(findings["versions"].1.starts_with(&version), "{findings:#?}");
    assert_eq!(code, Some(0), "{findings:#?}");

    // The disk's speed varies, so check only that it was measured and that the probe left no files.
    let (findings, _) = doctor(&endpoint, &["--data-dir", &dir.to_string_lossy()]);
    assert!(findings["disk"].1.contains("p99"), "{findings:#?}");
    assert!(
        findings["space"].1.contains("free") && !dir.exists(),
        "{findings:#?}"
    );

    cluster.kill(2);
    let (findings, code) = doctor(&endpoint, &[]);
    let (verdict, found, _) = &findings["reach"];
    assert!(verdict == "warn" && found.starts_with("n3"), "{findings:#?}");
    assert!(found.ends_with("one more failure loses quorum"), "{found}");
    assert_eq!(code, Some(0));
    cluster.kill(1);
    let (findings, code) = doctor(&endpoint, &["--command-timeout", "2s"]);
    assert_eq!(findings["quorum"].0, "fail", "{findings:#?}");
    assert_eq!(code, Some(1));
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn degraded_leader_is_diagnosed_with_advice() {
    let _machine = machine().await;
    let playground = Playground::start();
    // The quickest failover comes first. A member that has only just caught up would pass leadership on again.
    for (device, mode, healed, advice) in [
        ("firewall", "outbound", "open", "allow outgoing connections"),
        ("firewall", "inbound", "open", "allow incoming connections"),
        ("disk", "hung", "ok", "check the disk"),
    ] {
        let faulty = playground.leader().await;
        let name = format!("node{faulty}");
        let healthy = playground.url(faulty % 3 + 1);
        playground.set(faulty, device, mode).await;
        let (findings, code) = wait_for(PATIENCE, mode, || async {
            // A hung disk only shows once there is something to sync.
            tokio::task::block_in_place(|| pontoon(&healthy, &["put", "k", "v", "--command-timeout", "1s"]));
            let (findings, code) = doctor(&healthy, &["--command-timeout", "2s"]);
            println!("{mode}: {findings:#?}");
            let is_diagnosed = findings.get("serving")?.2.contains(advice)
                && findings["serving"].0 == "fail"
                && findings.get("election")?.1.starts_with(&format!("{name} "))
                && findings["election"].1.contains("was elected after");
            is_diagnosed.then_some((findings, code))
        })
        .await;
        assert_eq!(code, Some(1), "{findings:#?}");
        assert!(
            findings["serving"].1.starts_with(&format!("{name} cannot serve")),
            "{findings:#?}"
        );
        assert!(
            findings["election"].1.contains(" because "),
            "no cause: {findings:#?}"
        );

        playground.set(faulty, device, healed).await;
        wait_for(PATIENCE, "a healthy cluster", || async {
            let (findings, code) = doctor(&healthy, &[]);
            (findings.get("health")?.0 == "ok" && code == Some(0)).then_some(())
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn partitioned_read_replica_is_not_a_lost_leader() {
    let mut cluster = Cluster::start(1).await;
    let replica = cluster.add_read_replica(&[]).await;
    let replica_url = &cluster.members[replica].client_url;
    let await_text = |path: &'static str, text: &'static str| {
        wait_for(PATIENCE, text, move || async move {
            get(replica_url, path).await.text().contains(text).then_some(())
        })
    };
    wait_for(PATIENCE, "the replica to record its leader", || async {
        let journals = get(replica_url, "/ui/journal").await.text();
        (journals.matches("leader-elected").count() >= 2).then_some(())
    })
    .await;
    cluster.set_link(0, Link::Cut);
    cluster.set_link(replica, Link::Cut);
    await_text("/ui/journal", "leader-lost").await;
    await_text("/ui/state", "unavailable").await;

    let (findings, _) = doctor(replica_url, &["--command-timeout", "2s"]);
    let headline = &findings["election"].1;
    assert!(
        headline.starts_with("n1 has been the leader since"),
        "{findings:#?}"
    );
    assert!(
        findings["replicas"].1.contains("n2 cannot serve"),
        "{findings:#?}"
    );
    let events = cluster.pontoon(replica, &["events"]).await;
    assert!(events.starts_with("n1 has been the leader since"), "{events}");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn closed_port_is_distinguished_from_another_service() {
    let free = format!("127.0.0.1:{}", free_port());
    let (findings, code) = doctor(&free, &[]);
    assert!(
        findings["reach"].1.contains("connection refused"),
        "{findings:#?}"
    );
    assert!(findings["reach"].2.contains("pontoon serve"), "{findings:#?}");
    assert_eq!(code, Some(1));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let (findings, _) = doctor(&address, &["--command-timeout", "1s"]);
    assert!(findings["reach"].1.contains("the port is open"), "{findings:#?}");
    let output = tokio::task::block_in_place(|| pontoon(&free, &["doctor"]));
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        lines.contains("fail  reach ") && lines.contains("next: "),
        "{lines}"
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn untrusted_certificate_is_named_as_the_cause() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    let secure = format!("https://127.0.0.1:{}", free_port());
    let urls = format!("--listen-client-urls={},{secure}", cluster.members[0].client_url);
    cluster.set_flags(&[&urls, "--auto-tls"]);
    cluster.spawn(0);
    cluster.await_ready().await;
    let (findings, code) = doctor(&secure, &[]);
    assert!(findings["reach"].1.contains("certificate"), "{findings:#?}");
    assert_eq!(code, Some(1));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unreachable_advertised_url_is_named_as_the_cause() {
    let advertised = format!("http://127.0.0.1:{}", free_port());
    let cluster = Cluster::start_with(1, &["--advertise-client-urls", &advertised]).await;
    let (findings, code) = doctor(&cluster.members[0].client_url, &[]);
    let (verdict, found, next) = &findings["urls"];
    assert!(verdict == "warn" && found.contains(&advertised), "{findings:#?}");
    assert!(next.contains("--advertise-client-urls"), "{next}");
    assert_eq!((&findings["quorum"].0[..], code), ("ok", Some(0)));
}

/// As inside a container of Docker Compose, where `localhost:2379` is the container's own member.
#[test(multi_thread)]
#[ignore = "gate"]
async fn members_are_identified_by_id_instead_of_by_url() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    let endpoint = cluster.members[1].client_url.clone();
    let nowhere = || format!("http://127.0.0.1:{}", free_port());
    let all = cluster.initial_cluster();
    for (member, url) in [endpoint.clone(), nowhere(), nowhere()].iter().enumerate() {
        cluster.set_bootstrap_flags(
            member,
            &["--initial-cluster", &all, "--advertise-client-urls", url],
        );
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    let await_finding = async |check: &str, found: &str| {
        wait_for(PATIENCE, found, || async {
            let (findings, code) = doctor(&endpoint, &[]);
            (code == Some(0) && findings.get(check)?.1.contains(found)).then_some(findings)
        })
        .await
    };
    await_finding("quorum", "3 of 3 voters are reachable").await;
    cluster.kill(0);
    let findings = await_finding("reach", "2 of 3 voters are reachable").await;
    let cause = format!("n1 is not responding ({endpoint} leads to n2)");
    assert!(findings["reach"].1.starts_with(&cause), "{findings:#?}");
    assert!(!findings["leader"].1.starts_with("n1"), "{findings:#?}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn only_a_prefix_with_a_large_share_is_named() {
    type Key = fn(u32) -> String;
    let cases: [(Key, &str); 5] = [
        (|number| format!("session:{number}"), "session: retains"),
        (
            |number| format!("{}{number}", ["cfg/", "job:", "job:"][number as usize % 3]),
            "job: retains",
        ),
        (|number| number.to_string(), "no prefix that"),
        (|number| format!("app/user{number}"), "app/user retains"),
        (|number| format!("{:x}-{number}", number % 16), "no prefix that"),
    ];
    for (key, expected) in cases {
        let cluster = Cluster::start_with(1, &["--quota-backend-bytes=2MiB"]).await;
        let mut client = cluster.client(0);
        client.put("config/a", &"v".repeat(40_000)).await.unwrap();
        let mut number = 0;
        while client.put(&key(number), &"v".repeat(10_000)).await.is_ok() {
            number += 1;
        }
        let (findings, _) = doctor(&cluster.members[0].client_url, &[]);
        let cause = format!("; {expected}");
        assert!(findings["alarms"].1.contains(&cause), "{findings:#?}");
    }
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_cluster_passes_the_checks() {
    let etcd = Etcd::start(&Etcd::binary()).await;
    let (findings, code) = wait_for(PATIENCE, "a leader", || async {
        let result = doctor(&etcd.endpoint, &[]);
        (result.0.get("quorum")?.0 == "ok").then_some(result)
    })
    .await;
    assert_eq!(findings["versions"].1, format!("all run etcd {}", etcd.version));
    assert_eq!(code, Some(0), "{findings:#?}");
}

#[test(multi_thread)]
async fn missing_and_wrong_credentials_are_reported() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let endpoint = &cluster.members[0].client_url;
    for line in ["user add root:r", "user grant-role root root", "auth enable"] {
        let args: Vec<&str> = line.split(' ').collect();
        let done = tokio::task::block_in_place(|| pontoon(endpoint, &args));
        assert!(done.status.success(), "{line}");
    }
    let (findings, code) = doctor(endpoint, &[]);
    assert!(findings["login"].2.contains("--user"), "{findings:#?}");
    assert_eq!((findings.contains_key("quorum"), code), (false, Some(1)));
    for credentials in [["--user", "root:wrong"], ["--auth-jwt-token", "wrong"]] {
        let (findings, code) = doctor(endpoint, &credentials);
        assert_eq!((findings.get("reach"), code), (None, Some(1)));
        assert!(findings["login"].1.contains("rejected"), "{findings:#?}");
    }
    let (findings, code) = doctor(endpoint, &["--user", "root:r"]);
    assert_eq!(
        (&findings["quorum"].0[..], code),
        ("ok", Some(0)),
        "{findings:#?}"
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn error_names_its_explain_code() {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    let refused = tokio::task::block_in_place(|| pontoon(endpoint, &["get", "a", "--rev", "1000"]));
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        stderr.contains("What it means: pontoon explain future-revision"),
        "{stderr}"
    );
    let explain = |args: &[&str]| {
        let output = Command::new(BINARY).arg("explain").args(args).output().unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    };
    let by_code = explain(&["future-revision"]);
    assert_eq!(by_code.0, Some(0));
    for part in [
        "Meaning: ",
        "Usually: ",
        "Next:    ",
        "mvcc: required revision is a future revision (OutOfRange)",
    ] {
        assert!(by_code.1.contains(part), "{}", by_code.1);
    }
    let by_text = explain(&["etcdserver: mvcc: required revision is a future revision"]);
    assert_eq!(by_text, by_code);
    assert!(explain(&[]).1.lines().count() > 50);
    assert_eq!(explain(&["no-such-code"]).0, Some(128));
}
