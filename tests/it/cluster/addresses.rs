//! Wildcard addresses, IPv6, and the host names of members.

use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::http::{self, Http};
use crate::support::process::{free_port, spawn_logged, tail, wait_for};
use crate::support::tls::{Addresses, Authority, Running, flags_of, is_let_in, let_in};

fn port_of(url: &str) -> u16 {
    url.rsplit(':').next().unwrap().parse().unwrap()
}

async fn await_logged(member: &Running, text: &str) {
    wait_for(PATIENCE, text, || async {
        tail(&member.1).contains(text).then_some(())
    })
    .await;
}

/// Starts one member with these client URLs, and waits until it serves.
async fn start_listening(dir: &TempDir, client_urls: String, flags: &[&str]) -> Running {
    let mut addresses = Addresses::with_plain_peers();
    addresses.clients[0] = client_urls;
    let member = addresses.start(0, dir.path(), flags);
    await_logged(&member, "ready to serve").await;
    member
}

#[test(multi_thread)]
#[ignore = "needs IPv6"]
async fn wildcards_accept_both_families() {
    let _machine = machine().await;
    let lists: [&[&str]; 6] = [
        &["0.0.0.0"],
        &["[::]"],
        &["0.0.0.0", "[::]"],
        &["[::]", "0.0.0.0"],
        &["0.0.0.0", "[::1]"],
        &["[::]", "127.0.0.1"],
    ];
    let lists = lists.map(|hosts| (hosts, free_port()));
    let urls = lists
        .iter()
        .flat_map(|(hosts, port)| hosts.iter().map(move |host| format!("http://{host}:{port}")));
    let dir = TempDir::new().unwrap();
    let flags = ["--host-whitelist=127.0.0.1,::1"];
    let _member = start_listening(&dir, Vec::from_iter(urls).join(","), &flags).await;
    for (hosts, port) in lists {
        for (address, host, status) in [
            ("127.0.0.1", "127.0.0.1", 200),
            ("127.0.0.1", "[::ffff:127.0.0.1]", 200),
            ("[::1]", "[::1]", 200),
            ("[::1]", "[::2]", 421),
        ] {
            let mut http = Http::connect(&format!("http://{address}:{port}")).await;
            http.send(format!("GET /version HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n"))
                .await;
            assert_eq!(http.answer().await.unwrap().status, status, "{hosts:?}: {host}");
        }
    }
}

#[test(multi_thread)]
#[ignore = "needs IPv6"]
async fn wildcard_keeps_ipv4_if_the_ipv6_port_is_in_use() {
    let _machine = machine().await;
    let port = free_port();
    let _taken = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await.unwrap();
    let dir = TempDir::new().unwrap();
    let member = start_listening(&dir, format!("http://0.0.0.0:{port}"), &[]).await;
    assert_eq!(
        http::get(&format!("http://127.0.0.1:{port}"), "/version")
            .await
            .status,
        200
    );
    assert!(
        std::fs::read_to_string(&member.1)
            .unwrap()
            .contains("listening on IPv4 only")
    );
}

#[test(multi_thread)]
#[ignore = "needs IPv6"]
async fn members_on_the_ipv4_wildcard_form_a_cluster_over_ipv6() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    for member in &mut cluster.members {
        let port = port_of(&member.listen_peer_url);
        member.listen_peer_url = format!("http://0.0.0.0:{port}");
        member.peer_url = format!("http://[::1]:{port}");
    }
    start_prepared(&mut cluster).await;
    cluster.client(0).put("key", "value").await.unwrap();
}

/// Also passes on a host without IPv6, where `[::]` falls back to IPv4.
#[test(multi_thread)]
#[ignore = "gate"]
async fn ipv4_peer_of_a_wildcard_is_checked_and_logged_as_ipv4() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let files = ours.sign("member");
    let mut addresses = Addresses::choose(1);
    let url = addresses.peers[0].clone();
    addresses.peers[0] = url.replace("127.0.0.1", "[::]");
    let flags = [flags_of("", &files), flags_of("peer-", &files)].concat();
    let member = addresses.start(0, dir.path(), &flags);
    let_in(&url, files).await;
    assert!(!is_let_in(&url, ours.sign_for("elsewhere", &["127.0.0.2"])).await);
    await_logged(&member, r#""client":"127.0.0.1:"#).await;
}

/// Starts all members, after a test has changed their peer URLs.
async fn start_prepared(cluster: &mut Cluster) {
    let all = cluster.initial_cluster();
    for member in 0..cluster.members.len() {
        cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
}

/// Gives the members the host name `member.test`, and a private `/etc/hosts` as their only source of names.
/// Returns the path of that file.
fn use_host_names(cluster: &mut Cluster, hosts: &str) -> PathBuf {
    let dir = cluster.dir().to_path_buf();
    std::fs::write(dir.join("hosts"), hosts).unwrap();
    std::fs::write(dir.join("nsswitch.conf"), "hosts: files\n").unwrap();
    std::fs::write(dir.join("host.conf"), "multi on\n").unwrap();
    let mounts = ["hosts", "nsswitch.conf", "host.conf"]
        .map(|file| format!("mount --bind {} /etc/{file}", dir.join(file).display()))
        .join(" && ");
    let script = format!("#!/bin/sh\nexec unshare -m sh -c '{mounts} && exec \"$@\"' - {BINARY} \"$@\"\n");
    let launcher = dir.join("launcher");
    std::fs::write(&launcher, script).unwrap();
    std::fs::set_permissions(&launcher, std::fs::Permissions::from_mode(0o755)).unwrap();
    for member in &mut cluster.members {
        member.binary.clone_from(&launcher);
        member.peer_url = member.listen_peer_url.replace("127.0.0.1", "member.test");
    }
    dir.join("hosts")
}

/// A listener with a full accept queue, so the kernel drops connection requests.
async fn silent_listener(address: SocketAddr) -> impl Sized {
    let socket = TcpSocket::new_v6().unwrap();
    socket.bind(address).unwrap();
    let listener = socket.listen(1).unwrap();
    let mut queued = Vec::new();
    while let Ok(stream) = tokio::time::timeout(Duration::from_millis(50), TcpStream::connect(address)).await
    {
        queued.push(stream.unwrap());
    }
    (listener, queued)
}

#[test(multi_thread)]
#[ignore = "needs root and IPv6"]
async fn silent_ipv6_address_does_not_hide_the_ipv4_address() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    use_host_names(&mut cluster, "::1 member.test\n127.0.0.1 member.test\n");
    let mut silent = Vec::new();
    for member in &cluster.members {
        silent.push(silent_listener((Ipv6Addr::LOCALHOST, port_of(&member.peer_url)).into()).await);
    }
    start_prepared(&mut cluster).await;
    cluster.client(0).put("key", "value").await.unwrap();
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn only_a_specific_address_replaces_the_stored_peer_url() {
    let mut cluster = Cluster::start(1).await;
    cluster.terminate(0).await;
    let member = &cluster.members[0];
    let wildcard = member.listen_peer_url.replace("127.0.0.1", "0.0.0.0");
    for (listen, expected, outcome) in [
        (&wildcard, &member.peer_url, "kept the stored peer URLs"),
        (&member.listen_peer_url, &member.listen_peer_url, "ready to serve"),
    ] {
        let mut command = std::process::Command::new(&member.binary);
        command.args(["serve", "--name", &member.name, "--listen-peer-urls", listen]);
        command.args(["--listen-client-urls", &member.client_url, "--data-dir"]);
        let log = cluster.dir().join(outcome);
        let running = Running(spawn_logged(command.arg(member.data_dir()), &log), log);
        await_logged(&running, outcome).await;
        wait_for(PATIENCE, expected, || async {
            let list = cluster.member_list(0).await.ok()?;
            (list.members[0].peer_ur_ls == [expected.as_str()]).then_some(())
        })
        .await;
    }
}
