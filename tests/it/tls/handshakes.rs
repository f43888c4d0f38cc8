//! Expensive handshakes on peer connections do not run on the consensus thread.

use std::path::Path;
use std::sync::Arc;

use pontoon::tls::{ClientTls, Files, ServerTls, dial};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ECDSA_P384_SHA384};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::support::cluster::{PATIENCE, machine};
use crate::support::process::{free_listener, tail, wait_for};
use crate::support::tls::{Addresses, Running, flags_of};

const HANDSHAKES: usize = 3;

/// Issues two certificates under one root: one directly, and one through 60 intermediate CAs.
fn short_and_long_chain(dir: &Path) -> (Files, Files) {
    let new = |name: &str, is_ca| {
        let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        (params, KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap())
    };
    let is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issue = |name: &str, issuer: &Issuer<'_, KeyPair>, chain: &str| {
        let (params, key) = new(name, IsCa::NoCa);
        let files = Files {
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
            ca: dir.join("ca.pem"),
            ..Files::default()
        };
        std::fs::write(&files.cert, params.signed_by(&key, issuer).unwrap().pem() + chain).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    };
    let (params, key) = new("root", is_ca);
    std::fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    let mut issuer = Issuer::new(params, key);
    let short = issue("short", &issuer, "");
    let mut chain = String::new();
    for depth in 0..60 {
        let (params, key) = new(&depth.to_string(), is_ca);
        chain.insert_str(0, &params.signed_by(&key, &issuer).unwrap().pem());
        issuer = Issuer::new(params, key);
    }
    (short, issue("long", &issuer, &chain))
}

/// The CPU time, in nanoseconds, of the member's threads whose names start with `prefix`.
fn cpu_time(member: &Running, prefix: &str) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", member.0.id())).unwrap();
    let times = threads.filter_map(|thread| {
        let thread = thread.ok()?.path();
        let read = |file| std::fs::read_to_string(thread.join(file)).ok();
        read("comm").filter(|name| name.starts_with(prefix))?;
        read("schedstat")?.split(' ').next()?.parse::<u64>().ok()
    });
    times.sum()
}

/// Asserts that the consensus thread uses less than half of the member's CPU time during `work`. Unlike a
/// duration, that share does not depend on the machine's speed or load.
async fn assert_runs_off_the_consensus_thread(member: &Running, work: impl Future<Output = ()>) {
    let consensus_before = cpu_time(member, "consensus");
    let total_before = cpu_time(member, "");
    tokio::time::timeout(PATIENCE, work).await.unwrap();
    let consensus = cpu_time(member, "consensus").saturating_sub(consensus_before);
    let total = cpu_time(member, "").saturating_sub(total_before);
    assert!(
        consensus < total / 2,
        "the consensus thread used {consensus} of {total} ns"
    );
}

fn start(addresses: &mut Addresses, dir: &Path, files: &Files) -> Running {
    addresses.clients[0] = addresses.clients[0].replace("https", "http");
    addresses.start(0, dir, &flags_of("peer-", files))
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn accepted_handshakes_run_off_the_consensus_thread() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let (short, long) = short_and_long_chain(dir.path());
    let mut addresses = Addresses::choose(1);
    let member = start(&mut addresses, dir.path(), &short);
    wait_for(PATIENCE, "the member to start", || async {
        tail(&member.1).contains("ready to serve").then_some(())
    })
    .await;
    let url = addresses.peers[0].parse().unwrap();
    let tls = Arc::new(ClientTls::new(long).unwrap());
    let handshakes = async {
        for _ in 0..HANDSHAKES {
            let mut stream = dial(&url, Some(tls.clone())).await.unwrap();
            // The server responds to the HTTP/2 preface only after it has accepted the certificate.
            stream
                .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                .await
                .unwrap();
            stream.flush().await.unwrap();
            stream.read_u8().await.unwrap();
        }
    };
    assert_runs_off_the_consensus_thread(&member, handshakes).await;
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn dialed_handshakes_run_off_the_consensus_thread() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let (short, long) = short_and_long_chain(dir.path());
    let listener = free_listener();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let mut addresses = Addresses::choose(2);
    addresses.peers[1] = format!("https://{}", listener.local_addr().unwrap());
    let member = start(&mut addresses, dir.path(), &short);
    let tls = Arc::new(ServerTls::new(long.into()).unwrap());
    // Each connection is closed after its handshake, so the member dials again.
    let accept = async || while tls.accept(listener.accept().await.unwrap().0).await.is_err() {};
    tokio::time::timeout(PATIENCE, accept()).await.unwrap();
    let handshakes = async {
        for _ in 0..HANDSHAKES {
            accept().await;
        }
    };
    assert_runs_off_the_consensus_thread(&member, handshakes).await;
}
