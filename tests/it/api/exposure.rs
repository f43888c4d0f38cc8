//! The log and `doctor` report a client port that is open to other machines.
//!
//! The members listen on all addresses, so each runs in a network namespace that has only loopback.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::support::cluster::{BINARY, Cluster};
use crate::support::process::remove_settings;
use crate::support::tls::{Authority, flags_of};

const ANONYMOUS: &str = "other machines can read and change all keys without authentication";
const PLAINTEXT: &str = "other machines can send passwords and tokens in plaintext";

/// Starts the member in a new namespace. Its usual client URL stays, and `url` is added.
async fn start_isolated(cluster: &mut Cluster, url: &str, flags: &[String]) {
    let wrapper = cluster.dir().join("isolated");
    let script =
        format!("#!/bin/sh\nexec unshare --net sh -c 'ip link set lo up && exec \"$@\"' - {BINARY} \"$@\"\n");
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    cluster.members[0].binary = wrapper;
    let mut all = vec!["--bcrypt-cost=4", "--listen-client-http-urls", url];
    all.extend(flags.iter().map(String::as_str));
    cluster.set_flags(&all);
    cluster.spawn(0);
    cluster.await_logged(0, "ready to serve client requests").await;
}

/// Runs a command in the member's namespace, and returns its output.
async fn run_inside(cluster: &Cluster, line: &str) -> String {
    let member = &cluster.members[0];
    let mut command = tokio::process::Command::new("nsenter");
    remove_settings(command.as_std_mut());
    command.arg(format!("--net=/proc/{}/ns/net", member.process_id().unwrap()));
    command.args([BINARY, "--endpoints", &member.client_url]);
    let output = command.args(line.split(' ')).output().await.unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// The verdict and the text of the check `access`.
fn access_finding(report: &str) -> String {
    let findings: Vec<Value> = serde_json::from_str(report).unwrap();
    let findings = Vec::from_iter(findings.iter().filter(|finding| finding["check"] == "access"));
    let [finding] = findings[..] else {
        panic!("{report}")
    };
    let [verdict, found] = ["verdict", "found"].map(|name| finding[name].as_str().unwrap());
    format!("{verdict}: {found}")
}

async fn assert_finding(cluster: &Cluster, start: &str) {
    let finding = access_finding(&run_inside(cluster, "doctor -w json").await);
    assert!(finding.starts_with(start), "{finding}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_on_loopback_gets_no_warning() {
    let cluster = Cluster::start(1).await;
    let finding = access_finding(&cluster.pontoon(0, &["doctor", "-w", "json"]).await);
    assert!(finding.starts_with("ok"), "{finding}");
    assert!(!cluster.members[0].log().contains("other machines"));
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn plaintext_port_is_reported_before_and_after_auth_enable() {
    let mut cluster = Cluster::prepare(1, &[]).await;
    start_isolated(&mut cluster, "http://0.0.0.0:2379", &[]).await;
    let log = cluster.members[0].log();
    assert!(log.contains(ANONYMOUS) && !log.contains(PLAINTEXT), "{log}");
    let name = cluster.members[0].name.clone();
    assert_finding(&cluster, &format!("warn: {ANONYMOUS}: {name} on ")).await;

    for line in ["user add root:word", "user grant-role root root", "auth enable"] {
        run_inside(&cluster, line).await;
    }
    // The finding needs no login, so it appears before a password is sent.
    assert_finding(&cluster, &format!("warn: {PLAINTEXT}: {name} on ")).await;
    cluster.terminate(0).await;
    cluster.spawn(0);
    cluster.await_logged(0, PLAINTEXT).await;
    assert_eq!(cluster.members[0].log().matches(ANONYMOUS).count(), 1);
}

#[test(multi_thread)]
#[ignore = "needs root"]
async fn tls_port_is_reported_unless_it_requires_certificates() {
    for requires_certificates in [false, true] {
        let mut cluster = Cluster::prepare(1, &[]).await;
        let mut flags = flags_of("", &Authority::new(cluster.dir(), "ca").sign("member"));
        flags.retain(|flag| requires_certificates || !flag.starts_with("--trusted-ca-file"));
        start_isolated(&mut cluster, "https://0.0.0.0:2379", &flags).await;
        let log = cluster.members[0].log();
        assert_eq!(log.contains(ANONYMOUS), !requires_certificates, "{log}");
        assert_finding(&cluster, if requires_certificates { "ok" } else { "warn" }).await;
    }
}
