//! Settings and commands as etcd's units, manifests and scripts use them.

use std::os::unix::process::CommandExt;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::memory::memory_dir;
use crate::support::process::{Process, free_port, tail, wait_for};

/// Runs the binary under this name. Returns stdout on success, and stderr on failure.
fn run(name: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(BINARY)
        .arg0(name)
        .args(args)
        .env_clear()
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

#[test]
fn print_config_rejects_invalid_settings() {
    for flag in [
        "--heartbeat-interval=often",
        "--log-level=warning",
        "--election-timeout=200",
        "--auto-tls",
    ] {
        let error = run("pontoon", &["serve", "--print-config", flag]).expect_err(flag);
        assert!(error.starts_with("pontoon: --"), "{flag}: {error}");
    }
}

#[test]
#[ignore = "gate"]
async fn feature_gate_of_etcd_3_8_is_accepted() {
    let cluster = Cluster::start_with(1, &["--feature-gates=NonBlockingDefrag=true"]).await;
    let name = r#"etcd_server_feature_enabled{name="NonBlockingDefrag",stage="BETA"}"#;
    assert_eq!(cluster.metric(0, name).await, 1);
}

#[test]
#[ignore = "gate"]
async fn status_fields_are_those_of_etcd_3_5_37() {
    let cluster = Cluster::start(1).await;
    let fields = cluster.pontoon(0, &["endpoint", "status", "-w", "fields"]).await;
    assert!(fields.contains(r#""Version" : "3.5.37""#), "{fields}");
    assert_eq!(fields.matches("RaftTerm").count(), 1, "{fields}");
}

#[test]
#[ignore = "gate"]
fn etcd_version_is_the_first_line() {
    let version = run("etcd", &["--version"]).unwrap();
    assert!(
        version.starts_with("etcd Version: 3.5.") && version.contains("\npontoon Version: "),
        "{version}"
    );
}

#[test]
#[ignore = "gate"]
fn offline_defrag_succeeds_without_client_certificates() {
    let dir = memory_dir();
    let data_dir = format!("--data-dir={}", dir.path().display());
    run("etcdutl", &["defrag", &data_dir]).unwrap();
    run("etcdctl", &["defrag", &data_dir, "--cacert=missing.pem"]).unwrap();
}

#[test]
fn data_in_the_working_directory_outranks_the_default_of_the_image() {
    let dir = memory_dir();
    let uses_default = || {
        let output = Command::new(BINARY)
            .args(["serve", "--print-config"])
            .env_clear()
            .env("PONTOON_DEFAULT_DATA_DIR", "image-volume")
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).contains("image-volume")
    };
    assert!(uses_default());
    std::fs::create_dir_all(dir.path().join("default.pontoon/member")).unwrap();
    assert!(!uses_default());
}

#[test]
fn first_argument_can_name_an_etcd_program() {
    for (args, expected) in [
        (["etcd", "--version"], "etcd Version: "),
        (["/usr/local/bin/etcd", "-version"], "etcd Version: "),
        (["/usr/local/bin/etcdctl", "version"], "etcdctl version: "),
        (["--cacert=/etc/etcd", "--version"], "pontoon "),
    ] {
        let printed = run("pontoon", &args).unwrap();
        assert!(printed.starts_with(expected), "{args:?}: {printed}");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn standalone_member_logs_serving_without_the_founding_wait() {
    let dir = memory_dir();
    let log_file = dir.path().join("log");
    let mut command = Command::new(BINARY);
    command
        .args(["etcd", "--listen-peer-urls=http://127.0.0.1:0"])
        // The wait would be twice as long as this.
        .arg(format!("--election-timeout={}", PATIENCE.as_millis()))
        .arg(format!("--listen-client-urls=http://127.0.0.1:{}", free_port()))
        .current_dir(dir.path());
    let _member = Process::spawn(command, dir);
    wait_for(PATIENCE, "the member to log that it is serving", || async {
        let log = std::fs::read_to_string(&log_file).ok()?;
        log.contains(r#""status":"SERVING""#).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn del_accepts_range_flag() {
    let cluster = Cluster::start(1).await;
    for key in ["a", "b", "c"] {
        cluster.client(0).put(key, "v").await.unwrap();
    }
    let endpoint = &cluster.members[0].client_url;
    let deleted = run("etcdctl", &["--endpoints", endpoint, "del", "--range", "a", "c"]);
    assert_eq!(deleted.as_deref(), Ok("2\n"));
}

#[cfg(target_os = "linux")]
#[test(multi_thread)]
#[ignore = "gate"]
async fn readiness_reaches_an_abstract_notify_socket_whose_queue_was_full() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let cluster = Cluster::prepare(1, &[]).await;
    let name = format!("pontoon-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let systemd = UnixDatagram::bind_addr(&address).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let filler = UnixDatagram::unbound().unwrap();
    filler.set_nonblocking(true).unwrap();
    while filler.send_to_addr(b"STATUS=other", &address).is_ok() {}
    let mut command = cluster.command(0);
    command.env("NOTIFY_SOCKET", format!("@{name}"));
    let _member = Process::spawn(command, memory_dir());
    cluster.await_serving(0).await;
    let mut message = [0; 4096];
    while !message.starts_with(b"READY=1\n") {
        tokio::task::block_in_place(|| systemd.recv(&mut message)).unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_with_data_ignores_an_outdated_initial_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.client(0).put("k", "v").await.unwrap();
    cluster.kill(0);
    let other = format!("other={}", cluster.members[0].peer_url);
    cluster.set_bootstrap_flags(0, &["--initial-cluster", &other]);
    cluster.restart(0).await;
    assert_eq!(cluster.client(0).get("k").await.unwrap().as_deref(), Some("v"));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn leftover_force_new_cluster_flag_names_pontoon_recover() {
    let mut cluster = Cluster::prepare(1, &["--force-new-cluster"]).await;
    let log = cluster.members[0].log_file();
    cluster.spawn(0);
    assert!(!cluster.ends(0).await.success());
    assert!(tail(&log).contains("pontoon recover"), "{}", tail(&log));

    // Bootstrap, apply the flag, and then restart with the flag still set.
    for flags in [&[][..], &["--force-new-cluster"], &["--force-new-cluster"]] {
        std::fs::write(&log, "").unwrap();
        cluster.set_flags(flags);
        cluster.restart(0).await;
        cluster.kill(0);
    }
    let log = std::fs::read_to_string(&log).unwrap();
    assert!(log.contains("pontoon recover"), "{log}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn public_key_is_read_from_a_utf16_file() {
    let cluster = Cluster::start(1).await;
    let endpoints = format!("--endpoints={}", cluster.members[0].client_url);
    let key = BASE64_STANDARD.encode([&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[9; 32]].concat());
    let text = format!("\u{feff}ssh-ed25519 {key}\r\n");
    let file = cluster.dir().join("key.pub");
    std::fs::write(
        &file,
        text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();
    run("pontoon", &[&endpoints, "user", "add", "alice", "--no-password"]).unwrap();
    run(
        "pontoon",
        &[&endpoints, "user", "add-key", "alice", &file.to_string_lossy()],
    )
    .unwrap();
}
