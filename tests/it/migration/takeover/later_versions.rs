//! Data that versions of etcd wrote which the tests cannot install.
//!
//! Each fixture has the directories of three members, one of which replaced another, a backup, and etcd's responses.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::cluster::{BINARY, machine};
use crate::support::http;
use crate::support::memory::memory_dir;
use crate::support::process::{PATIENCE, free_port, spawn_logged, wait_for};
use crate::support::tls::Running;

/// Starts a member with the peer URL that etcd stored, and returns its client URL.
fn start(dir: &Path, number: u16) -> (Running, String) {
    let url = format!("http://127.0.0.1:{}", free_port());
    let peer = format!("http://127.0.0.1:{}", 27310 + number);
    let mut command = Command::new(BINARY);
    command.current_dir(dir).args([
        "serve",
        "--founding-wait=0",
        "--listen-client-urls",
        &url,
        "--listen-peer-urls",
        &peer,
    ]);
    command.args([format!("--name=n{number}"), format!("--data-dir=n{number}")]);
    let log = dir.join(format!("n{number}.log"));
    (Running(spawn_logged(&mut command, &log), log), url)
}

async fn assert_serves(url: &str, expected: &Value) {
    let client = Command::new(BINARY)
        .args([
            "get",
            "a",
            "--user=root:secret",
            "--command-timeout=30s",
            "--endpoints",
            url,
        ])
        .output();
    assert!(client.unwrap().status.success());
    let login = r#"{"name": "root", "password": "secret"}"#;
    let token = wait_for(PATIENCE, "a token", || async {
        http::post(url, "/v3/auth/authenticate", login).await.json()["token"]
            .as_str()
            .map(String::from)
    })
    .await;
    for (name, path, request, field) in [
        (
            "keys",
            "kv/range",
            json!({"key": "AA==", "range_end": "AA=="}),
            "kvs",
        ),
        (
            "history",
            "kv/range",
            json!({"key": "AA==", "range_end": "AA==", "revision": 250}),
            "kvs",
        ),
        (
            "lease",
            "lease/timetolive",
            json!({"ID": 77, "keys": true}),
            "keys",
        ),
        ("users", "auth/user/list", json!({}), "users"),
        ("permissions", "auth/role/get", json!({"role": "reader"}), "perm"),
    ] {
        let headers = [("Authorization", token.as_str())];
        let response = http::ask(
            url,
            "POST",
            &format!("/v3/{path}"),
            &headers,
            request.to_string().as_bytes(),
        )
        .await;
        assert_eq!(response.json()[field], expected[name], "{name}");
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn data_of_etcd_3_6_to_3_8_is_taken_over_and_restored() {
    let _machine = machine().await;
    for version in ["3.6.14", "3.7.1", "3.8.0-alpha"] {
        let dir = memory_dir();
        let dir = dir.path();
        let run =
            |command: &mut Command| assert!(command.current_dir(dir).output().unwrap().status.success());
        run(Command::new("tar").arg("-xf").arg(format!(
            "{}/tests/fixtures/etcd-{version}.tar.xz",
            env!("CARGO_MANIFEST_DIR")
        )));
        run(Command::new(BINARY).args([
            "snapshot",
            "restore",
            "snapshot.db",
            "--name=n3",
            "--data-dir=n3",
            "--bump-revision=0",
        ]));
        let expected = serde_json::from_slice(&std::fs::read(dir.join("expected.json")).unwrap()).unwrap();
        // The restored member has the address of one that etcd removed, and is a cluster of its own.
        for (_member, url) in &[1, 2, 3, 4].map(|number| start(dir, number)) {
            assert_serves(url, &expected).await;
        }
    }
}
