//! The lifetime of tokens, which are stored in the replicated state.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::compat::clients::python;
use crate::support::author::Author;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::files::all_files_below;
use crate::support::http::ask;
use crate::support::process::wait_for;
use crate::support::rpc::enable_auth;

async fn start(size: usize, flags: &[&str]) -> (Cluster, Author) {
    let cluster = Cluster::start_with(size, &[&["--bcrypt-cost=4"], flags].concat()).await;
    cluster.await_metric(0, "pontoon_feature_level", 8).await;
    let url = &cluster.members[0].client_url;
    enable_auth(url, "word").await;
    let root = Author::log_in(url, "root").await;
    (cluster, root)
}

/// Waits until a member accepts or refuses the token.
pub async fn is_valid(cluster: &Cluster, member: usize, token: &str) -> bool {
    let url = &cluster.members[member].client_url;
    wait_for(PATIENCE, "a member to check a token", || async {
        tokio::net::TcpStream::connect(url.trim_start_matches("http://"))
            .await
            .ok()?;
        match ask(url, "GET", "/kv/a?prefix", &[("authorization", token)], b"")
            .await
            .status
        {
            200 => Some(true),
            401 => Some(false),
            _ => None,
        }
    })
    .await
}

#[test(multi_thread)]
async fn token_survives_restarts_until_its_password_changes() {
    let (mut cluster, root) = start(3, &[]).await;
    let ann = root.add_user("ann").await;
    for member in 0..3 {
        cluster.kill(member);
        assert!(is_valid(&cluster, (member + 1) % 3, ann.token()).await);
        cluster.spawn(member);
        assert!(is_valid(&cluster, member, ann.token()).await);
    }
    (0..3).for_each(|member| cluster.kill(member));
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        assert!(is_valid(&cluster, member, ann.token()).await);
    }

    root.call(
        "/v3/auth/user/changepw",
        json!({"name": "ann", "password": "new"}),
    )
    .await;
    for member in 0..3 {
        assert!(!is_valid(&cluster, member, ann.token()).await);
        assert!(is_valid(&cluster, member, root.token()).await);
    }
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn use_on_one_member_keeps_a_token_valid_on_all() {
    let (cluster, used) = start(3, &["--auth-token-ttl=2"]).await;
    let idle = Author::log_in(&cluster.members[0].client_url, "root").await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(6) {
        assert!(is_valid(&cluster, 1, used.token()).await);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    for member in 0..3 {
        assert!(is_valid(&cluster, member, used.token()).await);
        assert!(!is_valid(&cluster, member, idle.token()).await);
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn logins_work_under_nospace_and_reads_add_no_entries() {
    let (cluster, root) = start(1, &["--auto-recover-space=false"]).await;
    let status = async || root.call("/v3/maintenance/status", json!({})).await;
    let id = status().await["header"]["member_id"].clone();
    let alarm = json!({"action": "ACTIVATE", "memberID": id, "alarm": "NOSPACE"});
    root.call("/v3/maintenance/alarm", alarm).await;
    let late = Author::log_in(&cluster.members[0].client_url, "root").await;

    let index = async || {
        status().await["raftIndex"]
            .as_str()
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let before = index().await;
    for _ in 0..100 {
        assert!(is_valid(&cluster, 0, late.token()).await);
    }
    assert!(index().await < before + 5);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn token_is_in_no_file_and_is_invalid_after_a_restore() {
    let (cluster, root) = start(1, &["--log-level=debug"]).await;
    let backup = cluster.dir().join("backup.db").display().to_string();
    cluster
        .pontoon(0, &["snapshot", "save", &backup, "--user=root:word"])
        .await;
    let (secret, _) = root.token().split_once('.').unwrap();
    for file in all_files_below(cluster.dir()) {
        let bytes = std::fs::read(&file).unwrap_or_default();
        assert!(
            !String::from_utf8_lossy(&bytes).contains(secret),
            "{}",
            file.display()
        );
    }

    let mut restored = Cluster::prepare(1, &[]).await;
    let dir = restored.members[0].data_dir().display().to_string();
    cluster
        .pontoon(0, &["snapshot", "restore", &backup, "--data-dir", &dir])
        .await;
    restored.spawn(0);
    assert!(!is_valid(&restored, 0, root.token()).await);
}

/// aetcd logs in only once.
#[test(multi_thread)]
#[ignore = "needs the client programs"]
async fn python_client_stays_logged_in_through_rolling_and_full_restarts() {
    let (mut cluster, root) = start(3, &[]).await;
    let mut client = tokio::process::Command::new(python())
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/clients/with_password.py"
        ))
        .args(cluster.members.iter().map(|member| &member.client_url))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut input = client.stdin.take().unwrap();
    let mut lines = BufReader::new(client.stdout.take().unwrap()).lines();
    for members in [&[][..], &[0], &[1], &[2], &[0, 1, 2]] {
        for member in members {
            cluster.terminate(*member).await;
        }
        members.iter().for_each(|member| cluster.spawn(*member));
        assert!(is_valid(&cluster, 0, root.token()).await);
        input.write_all(b"write\n").await.unwrap();
        assert_eq!(
            lines.next_line().await.unwrap().as_deref(),
            Some("written"),
            "{members:?}"
        );
    }
}
