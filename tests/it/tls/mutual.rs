//! TLS: three members that trust one CA, and clients with and without a certificate from it.

use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::*;
use pontoon::pb::v3lockpb::LockRequest;
use pontoon::pb::v3lockpb::lock_client::LockClient;
use pontoon::tls::{self, ClientTls, Files};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::support::cluster::{PATIENCE, machine};
use crate::support::process::wait_for;
use crate::support::rpc::enable_auth_with;
use crate::support::tls::{Addresses, Authority, Running, channel, connect, let_in, put, refusal, text};

async fn lock(channel: &Channel) -> Result<(), Status> {
    let request = LockRequest {
        name: "lock".into(),
        ..LockRequest::default()
    };
    LockClient::new(channel.clone()).lock(request).await.map(drop)
}

#[test(multi_thread)]
async fn mutual_tls_accepts_only_certificates_from_the_trusted_ca() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let theirs = Authority::new(dir.path(), "theirs");
    let server = ours.sign("server");
    let peer = ours.sign("peer");
    let flags = [
        ["--cert-file", text(&server.cert)],
        ["--key-file", text(&server.key)],
        ["--trusted-ca-file", text(&server.ca)],
        ["--client-cert-auth", "true"],
        ["--peer-cert-file", text(&peer.cert)],
        ["--peer-key-file", text(&peer.key)],
        ["--peer-trusted-ca-file", text(&peer.ca)],
        ["--peer-client-cert-auth", "true"],
        ["--peer-cert-allowed-cn", "peer"],
    ]
    .concat();
    let addresses = Addresses::choose(3);
    let _running: Vec<Running> = (0..3).map(|at| addresses.start(at, dir.path(), &flags)).collect();

    let root = connect(&addresses.clients[1], ours.sign("root"));
    wait_for(PATIENCE, "a put through TLS", || async { put(&root).await.ok() }).await;

    // Clients with no certificate, with a certificate from another CA, or without TLS are all rejected.
    let only_the_ca = Files {
        ca: ours.ca(),
        ..Files::default()
    };
    let untrusted = Files {
        ca: ours.ca(),
        ..theirs.sign("root")
    };
    for files in [only_the_ca, untrusted] {
        let channel = connect(&addresses.clients[1], files);
        assert!(put(&channel).await.is_err(), "it must be refused");
    }
    let plain = addresses.clients[1].replace("https", "http");
    let endpoint = Endpoint::from_shared(plain).unwrap();
    assert!(put(&tls::channel(&endpoint, None)).await.is_err());
    // A client rejects a server whose certificate is from an untrusted CA.
    let distrustful = connect(&addresses.clients[1], theirs.sign("root"));
    assert!(put(&distrustful).await.is_err());

    check_common_name_is_the_user(&addresses, &ours, &root).await;
    check_certificate_reload(&addresses, &ours, &theirs).await;
}

/// Adds root without a password, and enables authentication.
async fn enable_auth(root: &Channel) -> AuthClient<Channel> {
    enable_auth_with(AuthClient::new(root.clone()), None).await
}

/// A CA that is trusted only for TLS does not authenticate users.
#[test(multi_thread)]
#[ignore = "gate"]
async fn common_name_is_not_a_user_without_client_cert_auth() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let server = ours.sign("server");
    let flags = [
        ["--cert-file", text(&server.cert)],
        ["--key-file", text(&server.key)],
        ["--trusted-ca-file", text(&server.ca)],
        ["--peer-auto-tls", "true"],
    ]
    .concat();
    let addresses = Addresses::choose(1);
    let _running = addresses.start(0, dir.path(), &flags);
    let root = connect(&addresses.clients[0], ours.sign("root"));
    wait_for(PATIENCE, "a put through TLS", || async { put(&root).await.ok() }).await;
    enable_auth(&root).await;
    let refused = put(&root).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: user name is empty");
}

/// With authentication enabled, a request without a token runs as the certificate's common name.
async fn check_common_name_is_the_user(addresses: &Addresses, ours: &Authority, root: &Channel) {
    let mut auth = enable_auth(root).await;
    put(root).await.unwrap();
    lock(root).await.unwrap();
    let other = ours.sign("somebody");
    let other = connect(&addresses.clients[2], other);
    assert_eq!(put(&other).await.unwrap_err().code(), Code::PermissionDenied);
    assert!(lock(&other).await.is_err());
    auth.auth_disable(AuthDisableRequest {}).await.unwrap();
}

/// Replaces the certificate files while the members run. New connections get the new certificate.
async fn check_certificate_reload(addresses: &Addresses, ours: &Authority, theirs: &Authority) {
    let renewed = theirs.sign("server");
    std::fs::copy(&renewed.key, ours.dir.join("server.key")).unwrap();
    std::fs::copy(&renewed.cert, ours.dir.join("server.pem")).unwrap();
    let files = Files {
        ca: theirs.ca(),
        ..ours.sign("late")
    };
    let channel = connect(&addresses.clients[0], files);
    wait_for(PATIENCE, "the renewed certificate", || async {
        put(&channel).await.ok()
    })
    .await;
}

#[test(multi_thread)]
async fn auto_tls_cluster_serves_requests() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let addresses = Addresses::choose(3);
    let flags = ["--auto-tls", "true", "--peer-auto-tls", "true"];
    let _running: Vec<Running> = (0..3).map(|at| addresses.start(at, dir.path(), &flags)).collect();
    let insecure = || ClientTls::trusting_anybody(Files::default()).unwrap();
    for url in &addresses.clients {
        let member = channel(url, insecure());
        wait_for(PATIENCE, "a put through TLS", || async {
            put(&member).await.ok()
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn auto_tls_keeps_its_files_under_fixtures() {
    let _machine = machine().await;
    // No certificate yet, one from etcd, and one from release 0.1.0.
    for existing in [None, Some("fixtures/client"), Some("tls/client")] {
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("n0");
        let existing = existing.map(|path| {
            let files = tls::files::self_signed(&data.join(path), vec!["127.0.0.1".to_string()]);
            std::fs::read(files.unwrap().cert).unwrap()
        });
        let addresses = Addresses::choose(1);
        let _running = addresses.start(0, dir.path(), &["--auto-tls", "--peer-auto-tls"]);
        let peer = data.join("fixtures/peer/cert.pem");
        wait_for(PATIENCE, "the certificates", || async {
            peer.exists().then_some(())
        })
        .await;
        let files = Files {
            cert: data.join("fixtures/client/cert.pem"),
            key: data.join("fixtures/client/key.pem"),
            ca: data.join("fixtures/client/cert.pem"),
            ..Files::default()
        };
        let_in(&addresses.clients[0], files.clone()).await;
        let served = std::fs::read(files.cert).unwrap();
        assert!(existing.is_none_or(|existing| existing == served));
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn incomplete_tls_settings_fail_startup() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let addresses = Addresses::choose(1);
    for (flags, expected) in [
        (vec![], "needs --cert-file and --key-file"),
        (
            vec![
                "--cert-file",
                "/nowhere.pem",
                "--key-file",
                "/nowhere.key",
                "--peer-auto-tls",
            ],
            "/nowhere.pem: no certificate can be read from it",
        ),
        (
            vec!["--auto-tls", "--peer-auto-tls", "--client-cert-auth"],
            "--client-cert-auth: needs --trusted-ca-file",
        ),
    ] {
        let log = refusal(addresses.start(0, dir.path(), &flags)).await;
        assert!(log.contains(expected), "{expected:?} is not in {log}");
    }
}
