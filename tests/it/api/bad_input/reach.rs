//! When a connection fails, both sides report the cause in the first line of the error.

use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::memory::memory_dir;
use crate::support::process::{Process, free_port, tail, wait_for};
use crate::support::tls::{Addresses, Authority, flags_of, let_in, text};

/// The first line that `pontoon` writes to stderr.
fn first_line(args: &[&str]) -> String {
    let output = Command::new(BINARY)
        .args(args)
        .stdin(Stdio::null())
        .env_remove("ETCDCTL_ENDPOINTS")
        .output();
    let output = tokio::task::block_in_place(|| output.unwrap());
    assert!(!output.status.success(), "{args:?}");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    errors.lines().next().unwrap_or_default().to_string()
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn both_sides_report_why_a_connection_failed() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let theirs = Authority::new(dir.path(), "theirs");
    let mut addresses = Addresses::choose(1);
    let encrypted = addresses.clients[0].clone();
    let plain = format!("http://127.0.0.1:{}", free_port());
    addresses.clients[0] = format!("{encrypted},{plain}");
    let mut flags = flags_of("", &ours.sign("server"));
    flags.extend(["--client-cert-auth", "--peer-auto-tls"].map(str::to_string));
    let member = addresses.start(0, dir.path(), &flags);
    let good = ours.sign("client");
    let bad = theirs.sign("client");
    let_in(&encrypted, good.clone()).await;

    let ca = text(&good.ca);
    let foreign_ca = text(&bad.ca);
    let plaintext = encrypted.replace("https", "http");
    let encrypted_to_plain = plain.replace("http", "https");
    let by_another_name = encrypted.replace("127.0.0.1", "localhost");
    let [expired, early] = [2001, 3001].map(|year| ours.sign_for_year(year));
    let [expired, early] = [&expired, &early].map(|files| {
        vec![
            encrypted.as_str(),
            "--cacert",
            ca,
            "--cert",
            text(&files.cert),
            "--key",
            text(&files.key),
        ]
    });
    // Each case: description, client options, expected client error, and expected text in the member's log if
    // the member can detect the cause.
    let cases: [(&str, Vec<&str>, &str, &str); 8] = [
        (
            "an expired certificate",
            expired,
            "certificate",
            "has expired, or a clock is wrong",
        ),
        (
            "a certificate that is not valid yet",
            early,
            "certificate",
            "not valid yet, or a clock is wrong",
        ),
        (
            "plaintext to a TLS port",
            vec![&plaintext],
            "https://",
            "uses TLS, the other does not",
        ),
        (
            "TLS to a plain port",
            vec![&encrypted_to_plain, "--cacert", ca],
            "one side uses TLS, the other does not",
            "",
        ),
        (
            "no certificate",
            vec![&encrypted, "--cacert", ca],
            "certificate",
            "presented no certificate",
        ),
        (
            "a certificate from another CA",
            vec![
                &encrypted,
                "--cacert",
                ca,
                "--cert",
                text(&bad.cert),
                "--key",
                text(&bad.key),
            ],
            "certificate",
            "not signed by a trusted CA",
        ),
        (
            "a CA that the client does not trust",
            vec![&encrypted, "--cacert", foreign_ca],
            "not signed by a trusted CA",
            "does not trust the CA",
        ),
        (
            "a name that the certificate does not have",
            vec![
                &by_another_name,
                "--cacert",
                ca,
                "--cert",
                text(&good.cert),
                "--key",
                text(&good.key),
            ],
            "localhost",
            "",
        ),
    ];
    for (what, options, client, server) in cases {
        let args = [&["put", "a", "b", "--endpoints"], &options[..]].concat();
        let line = first_line(&args);
        assert!(line.contains(client), "{what}: {line}");
        wait_for(PATIENCE, &format!("{what} in the log"), || async {
            tail(&member.1).contains(server).then_some(())
        })
        .await;
    }
}

/// Returns the command for an initial member whose peer is not running yet.
fn initial_member(dir: &Path, client: u16, peer: u16, initial_cluster: &str) -> Command {
    let mut command = Command::new(BINARY);
    command
        .args(["serve", "--name", "n1", "--founding-wait", "0", "--data-dir"])
        .arg(dir);
    for (flag, port) in [
        ("--listen-client-urls", client),
        ("--advertise-client-urls", client),
        ("--listen-peer-urls", peer),
        ("--initial-advertise-peer-urls", peer),
    ] {
        command.args([flag, &format!("http://127.0.0.1:{port}")]);
    }
    command.args(["--initial-cluster", initial_cluster]);
    command
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn waiting_member_names_missing_peers_and_completes_queued_writes() {
    let _machine = machine().await;
    let [client, peer, other_client, other_peer] = [free_port(), free_port(), free_port(), free_port()];
    let all = format!("n1=http://127.0.0.1:{peer},n2=http://127.0.0.1:{other_peer}");
    let dir = memory_dir();
    let data = dir.path().join("data");
    let _first = Process::spawn(initial_member(&data, client, peer, &all), dir);
    let endpoint = format!("127.0.0.1:{client}");
    let missing = format!("n2 (http://127.0.0.1:{other_peer}: Connection refused");
    wait_for(PATIENCE, "the member to report its missing peer", || async {
        let line = first_line(&["endpoint", "status", "--endpoints", &endpoint]);
        (line.contains("not in a cluster yet: waiting for") && line.contains(&missing)).then_some(())
    })
    .await;
    let line = first_line(&[
        "put",
        "a",
        "b",
        "--endpoints",
        &endpoint,
        "--command-timeout",
        "1s",
    ]);
    assert!(line.contains(&missing), "{line}");
    let output = Command::new(BINARY)
        .args(["doctor", "--endpoints", &endpoint])
        .output();
    let stdout = tokio::task::block_in_place(|| output.unwrap().stdout);
    let stdout = String::from_utf8_lossy(&stdout).into_owned();
    assert!(
        stdout.contains("fail  start") && stdout.contains(&missing),
        "{stdout}"
    );

    // A waiting write completes once the other member starts.
    let mut put = Command::new(BINARY)
        .args([
            "put",
            "a",
            "b",
            "--endpoints",
            &endpoint,
            "--command-timeout",
            "30s",
        ])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let dir = memory_dir();
    let mut second = initial_member(&dir.path().join("data"), other_client, other_peer, &all);
    second.args(["--name", "n2"]);
    let _second = Process::spawn(second, dir);
    let done = tokio::task::block_in_place(|| put.wait().unwrap());
    assert!(done.success(), "{done}");
}
