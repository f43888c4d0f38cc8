//! Certificates that etcd users have and that plain rustls rejects. Those in `tests/fixtures/certificates`
//! come from common OpenSSL recipes:
//!
//! | file | made by |
//! |---|---|
//! | `version-1.pem` | `openssl x509 -req` without `-extfile`, signed by `ca.pem` |
//! | `own-authority.pem` | `openssl req -x509`, with a P-521 key |

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use pontoon::tls::Files;
use rcgen::IsCa;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned, version};
use tempfile::TempDir;

use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::process::{remove_settings, tail, wait_for};
use crate::support::tls::{Addresses, Authority, connect, flags_of, is_let_in, let_in, put};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/certificates")
        .join(name)
}

fn files(name: &str, ca: &str) -> Files {
    Files {
        cert: fixture(&format!("{name}.pem")),
        key: fixture(&format!("{name}.key")),
        ca: fixture(ca),
        ..Files::default()
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn certificates_that_go_accepts_are_accepted() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let mut addresses = Addresses::choose(1);
    let encrypted = addresses.clients[0].clone();
    // One port serves both TLS and plaintext.
    let plain = encrypted.replace("https", "http");
    addresses.clients[0] = format!("{encrypted},{plain}");
    let mut flags = flags_of("", &files("own-authority", "ca.pem"));
    flags.extend(flags_of("peer-", &files("own-authority", "own-authority.pem")));
    flags.push("--client-cert-auth".to_string());
    let member = addresses.start(0, dir.path(), &flags);

    let_in(&encrypted, files("version-1", "own-authority.pem")).await;
    let plain = pontoon::tls::channel(&tonic::transport::Endpoint::from_shared(plain).unwrap(), None);
    put(&plain).await.unwrap();

    // Other clients are rejected, and the log gives the reason.
    let theirs = Authority::new(dir.path(), "theirs");
    let untrusted = Files {
        ca: fixture("own-authority.pem"),
        ..theirs.sign("alice")
    };
    assert!(!is_let_in(&encrypted, untrusted).await);
    let anonymous = Files {
        ca: fixture("own-authority.pem"),
        ..Files::default()
    };
    assert!(put(&connect(&encrypted, anonymous)).await.is_err());
    for reason in ["not signed by a trusted CA", "presented no certificate"] {
        wait_for(PATIENCE, reason, || async {
            tail(&member.1).contains(reason).then_some(())
        })
        .await;
    }
    // A client that trusts a different CA rejects the server.
    assert!(!is_let_in(&encrypted, files("version-1", "ca.pem")).await);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn trusted_leaf_cannot_sign_for_peers_or_servers() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let alice = Authority::with_constraints(dir.path(), "alice", IsCa::ExplicitNoCa);
    let both = dir.path().join("both.pem");
    let certificates = [ca.ca(), alice.ca()].map(|file| std::fs::read(file).unwrap());
    std::fs::write(&both, certificates.concat()).unwrap();
    let [genuine, forged] = [&ca, &alice].map(|issuer| Files {
        ca: both.clone(),
        ..issuer.sign("member")
    });
    let addresses = Addresses::choose(1);
    let flags = [flags_of("", &forged), flags_of("peer-", &genuine)].concat();
    let member = addresses.start(0, dir.path(), &flags);
    let reason =
        r#"is signed by certificate "CN=alice", which lacks basicConstraints CA:TRUE; have a CA issue it"#;

    let_in(&addresses.peers[0], genuine.clone()).await;
    assert!(!is_let_in(&addresses.peers[0], forged).await);
    wait_for(PATIENCE, "the reason in the log", || async {
        tail(&member.1)
            .contains("which lacks basicConstraints CA:TRUE")
            .then_some(())
    })
    .await;
    let refused = put(&connect(&addresses.clients[0], genuine)).await.unwrap_err();
    assert!(refused.message().ends_with(reason), "{refused:?}");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn client_trusts_system_cas_without_cacert() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let company = Authority::new(dir.path(), "company");
    let other = Authority::new(dir.path(), "other");
    let server = company.sign("server");
    let addresses = Addresses::with_plain_peers();
    let url = &addresses.clients[0];
    let _member = addresses.start(0, dir.path(), &flags_of("", &server)[..2]);
    let_in(url, server).await;
    let put = |url: &str, variable: &str, path: &Path, flags: &[String]| {
        let mut command = Command::new(BINARY);
        remove_settings(&mut command);
        command
            .env_remove("SSL_CERT_FILE")
            .env_remove("SSL_CERT_DIR")
            .env(variable, path);
        command.args([
            "put",
            "key",
            "value",
            "--dial-timeout=30s",
            "--command-timeout=30s",
            "--endpoints",
            url,
        ]);
        let output = command.args(flags).output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    assert_eq!(put(url, "SSL_CERT_FILE", &company.ca(), &[]), "OK\n");
    assert_eq!(put(url, "SSL_CERT_DIR", &company.dir, &[]), "OK\n");
    let cacert = [format!("--cacert={}", other.ca().display())];
    let by_name = url.replace("127.0.0.1", "localhost");
    for (output, reason) in [
        (put(url, "SSL_CERT_FILE", &other.ca(), &[]), "UnknownIssuer"),
        (put(url, "SSL_CERT_FILE", &company.ca(), &cacert), "UnknownIssuer"),
        (
            put(&by_name, "SSL_CERT_FILE", &company.ca(), &[]),
            "not valid for name",
        ),
    ] {
        assert!(output.contains(reason), "{output}");
    }
}

/// A resumed session would skip the checks for expiry and revocation.
#[test(multi_thread)]
#[ignore = "gate"]
async fn client_certificate_is_verified_on_every_connection() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let files = Authority::new(dir.path(), "ca").sign("member");
    let addresses = Addresses::with_plain_peers();
    let _member = addresses.start(0, dir.path(), &flags_of("", &files));
    let_in(&addresses.clients[0], files.clone()).await;
    let certificate = |path| CertificateDer::from_pem_file(path).unwrap();
    for version in [&version::TLS12, &version::TLS13] {
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&files.ca)).unwrap();
        let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
        #[expect(deprecated, reason = "ring is the only provider in the build")]
        let config = ClientConfig::builder_with_protocol_versions(&[version])
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate(&files.cert)], key);
        let config = Arc::new(config.unwrap());
        for _ in 0..2 {
            let host = "127.0.0.1".try_into().unwrap();
            let connection = ClientConnection::new(config.clone(), host).unwrap();
            let socket = std::net::TcpStream::connect(addresses.clients[0].trim_start_matches("https://"));
            let mut stream = StreamOwned::new(connection, socket.unwrap());
            stream
                .write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n")
                .unwrap();
            stream.read_exact(&mut [0]).unwrap();
            assert_ne!(
                stream.conn.handshake_kind(),
                Some(HandshakeKind::Resumed),
                "{version:?}"
            );
        }
    }
}
