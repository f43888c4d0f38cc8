//! The scheme of each URL selects TLS or plaintext, and TLS versions and cipher suites follow the settings.

use std::time::{SystemTime, UNIX_EPOCH};

use http::{Request, StatusCode};
use pontoon::tls::{ClientTls, Files, Options, Protocol};
use tempfile::TempDir;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use crate::support::cluster::machine;
use crate::support::http::get;
use crate::support::process::free_port;
use crate::support::tls::{Addresses, Authority, Running, channel, flags_of, is_let_in, let_in, refusal};

/// Returns the same address with the other scheme.
fn other_scheme(url: &str) -> String {
    match url.strip_prefix("https") {
        Some(rest) => format!("http{rest}"),
        None => url.replace("http", "https"),
    }
}

fn protocol(min: &str, max: &str, suites: &[&str]) -> Protocol {
    let suites: Vec<String> = suites.iter().map(ToString::to_string).collect();
    Protocol::new(min, max, &suites).unwrap()
}

async fn status(url: &str, path: &str, files: &Files) -> Option<StatusCode> {
    let mut member = channel(url, ClientTls::new(files.clone()).unwrap());
    let request = Request::get(format!("{url}{path}")).body(Body::empty()).unwrap();
    let ready = member.ready().await.ok()?;
    Some(ready.call(request).await.ok()?.status())
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn url_scheme_selects_tls_for_each_listener() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let files = ours.sign("server");
    let url = |scheme: &str| format!("{scheme}://127.0.0.1:{}", free_port());
    let clients = [url("http"), url("https")];
    let metrics = [url("http"), url("https")];
    let mut addresses = Addresses::choose(1);
    addresses.clients[0] = clients.join(",");
    let mut flags = [flags_of("", &files), flags_of("peer-", &files)].concat();
    flags.push(format!("--listen-metrics-urls={}", metrics.join(",")));
    let _running = addresses.start(0, dir.path(), &flags);

    let anonymous = Files {
        ca: ours.ca(),
        ..Files::default()
    };
    for url in &clients {
        let_in(url, files.clone()).await;
        assert!(
            !is_let_in(&other_scheme(url), files.clone()).await,
            "{url} accepted the other scheme"
        );
        assert_eq!(
            is_let_in(url, anonymous.clone()).await,
            url.starts_with("http://")
        );
    }
    for url in &metrics {
        for path in ["/health", "/metrics"] {
            assert_eq!(
                status(url, path, &files).await,
                Some(StatusCode::OK),
                "{url}{path}"
            );
            assert_eq!(
                status(&other_scheme(url), path, &files).await,
                None,
                "{url} accepted the other scheme"
            );
            let is_served = status(url, path, &anonymous).await.is_some();
            assert_eq!(
                is_served,
                url.starts_with("http://"),
                "{url}{path} without a client certificate"
            );
        }
    }
    // Both ports export their certificate's expiry time, which is in the future.
    let page = get(&metrics[0], "/metrics").await.text();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    for port in ["client", "peer"] {
        let name = format!("pontoon_certificate_expiry_timestamp_seconds{{port=\"{port}\",kind=\"own\"}} ");
        let ends = page.lines().find_map(|line| line.strip_prefix(&name));
        let ends: u64 = ends.and_then(|ends| ends.parse().ok()).unwrap();
        assert!(ends > now.as_secs(), "{port}: {ends}");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peers_with_different_schemes_form_a_cluster() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let files = Authority::new(dir.path(), "ours").sign("member");
    let mut addresses = Addresses::choose(3);
    addresses.peers[0] = other_scheme(&addresses.peers[0]);
    addresses.clients = addresses.clients.iter().map(|url| other_scheme(url)).collect();
    let flags = flags_of("peer-", &files);
    let _running: Vec<Running> = (0..3).map(|at| addresses.start(at, dir.path(), &flags)).collect();
    for url in &addresses.clients {
        let_in(url, Files::default()).await;
    }
    for url in &addresses.peers {
        let_in(url, files.clone()).await;
        assert!(
            !is_let_in(&other_scheme(url), files.clone()).await,
            "{url} accepted the other scheme"
        );
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn tls_versions_and_cipher_suites_apply_to_both_ports() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let files = Authority::new(dir.path(), "ours").sign("member");
    let chosen = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let another = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let tls12 = protocol("", "TLS1.2", &[]);
    let tls13 = protocol("TLS1.3", "", &[]);
    let with_chosen = protocol("", "TLS1.2", &[chosen]);
    let with_another = protocol("", "TLS1.2", &[another]);
    let cases = [
        (
            vec!["--tls-min-version=TLS1.3".to_string()],
            vec![&tls13],
            vec![&tls12],
        ),
        (
            vec!["--tls-max-version=TLS1.2".to_string()],
            vec![&tls12],
            vec![&tls13],
        ),
        (
            vec![format!("--cipher-suites={chosen}")],
            vec![&with_chosen, &tls13],
            vec![&with_another],
        ),
    ];
    for (at, (flags, accepted, rejected)) in cases.into_iter().enumerate() {
        // Three members, so that the settings are also tested between peers.
        let addresses = Addresses::choose(3);
        let dir = dir.path().join(at.to_string());
        std::fs::create_dir(&dir).unwrap();
        let flags = [flags, flags_of("", &files), flags_of("peer-", &files)].concat();
        let _running: Vec<Running> = (0..3).map(|at| addresses.start(at, &dir, &flags)).collect();
        for url in [&addresses.clients[0], &addresses.peers[0]] {
            let with = |protocol: &Protocol| Options {
                protocol: protocol.clone(),
                ..files.clone().into()
            };
            for protocol in &accepted {
                let_in(url, with(protocol)).await;
            }
            for protocol in &rejected {
                assert!(
                    !is_let_in(url, with(protocol)).await,
                    "{flags:?}: {protocol:?} at {url}"
                );
            }
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn unsupported_tls_version_or_cipher_suite_fails_startup() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let addresses = Addresses::choose(1);
    for (flags, expected) in [
        (
            &["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"][..],
            "--cipher-suites \"TLS_RSA_WITH_AES_128_CBC_SHA\": unknown or insecure",
        ),
        (
            &["--tls-min-version=TLS1.0"],
            "--tls-min-version \"TLS1.0\" (flag): expected TLS1.2 or TLS1.3",
        ),
        (
            &[
                "--tls-min-version=TLS1.3",
                "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
            ],
            "cannot be configured when only TLS1.3 is enabled",
        ),
    ] {
        let flags = [&["--auto-tls", "--peer-auto-tls"][..], flags].concat();
        let log = refusal(addresses.start(0, dir.path(), &flags)).await;
        assert!(log.contains(expected), "{expected:?} is not in {log}");
    }
}
