//! Certificates from a trusted CA that are still rejected: revoked ones, and those with the wrong name or
//! address.

use std::path::Path;

use pontoon::tls::{Admission, Files, Options};
use tempfile::TempDir;

use crate::support::cluster::{PATIENCE, machine};
use crate::support::process::{tail, wait_for};
use crate::support::tls::{Addresses, Authority, Running, flags_of, is_let_in, let_in, refusal};

/// Starts one member that uses these certificate files on both ports.
fn start(addresses: &Addresses, dir: &Path, files: &Files, more: &[String]) -> Running {
    let flags = [&flags_of("", files)[..], &flags_of("peer-", files), more].concat();
    addresses.start(0, dir, &flags)
}

async fn await_rejected(url: &str, files: &Files) {
    wait_for(PATIENCE, &format!("{url} to reject {files:?}"), || async {
        (!is_let_in(url, files.clone()).await).then_some(())
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn member_reports_that_its_certificate_is_refused() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let foreign = Files {
        ca: ours.ca(),
        ..Authority::new(dir.path(), "theirs").sign("member")
    };
    let mut addresses = Addresses::choose(3);
    addresses
        .clients
        .iter_mut()
        .for_each(|url| *url = url.replace("https", "http"));
    let mut flags = flags_of("peer-", &ours.sign("member"));
    flags.push("--peer-cert-allowed-cn=member".to_string());
    let _first = addresses.start(0, dir.path(), &flags);
    let_in(&addresses.peers[0], ours.sign("member")).await;
    for (at, files, reason) in [
        (
            1,
            ours.sign("stranger"),
            "refused the certificate presented to it",
        ),
        (
            2,
            foreign,
            "does not trust the CA of the certificate presented to it",
        ),
    ] {
        let member = addresses.start(at, dir.path(), &flags_of("peer-", &files));
        let first_report = wait_for(PATIENCE, "a report", || async {
            let log = std::fs::read_to_string(&member.1).unwrap();
            log.lines()
                .find(|line| line.contains("not yet in a cluster"))
                .map(String::from)
        });
        let report = first_report.await;
        assert!(report.contains(reason), "{report}");
    }
}

#[test(multi_thread)]
async fn revoked_certificate_is_rejected() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let client_crl = dir.path().join("clients.crl");
    let peer_crl = dir.path().join("peers.crl");
    // etcd users have CRLs in both PEM and DER format.
    let revoke_client = |names: &[&str]| std::fs::write(&client_crl, ours.revoke(names).pem().unwrap());
    let revoke_peer = |names: &[&str]| std::fs::write(&peer_crl, ours.revoke(names).der());
    revoke_client(&["lost"])
        .and_then(|()| revoke_peer(&["lost"]))
        .unwrap();
    let lists = [
        format!("--client-crl-file={}", client_crl.display()),
        format!("--peer-crl-file={}", peer_crl.display()),
    ];
    let addresses = Addresses::choose(1);
    let _running = start(&addresses, dir.path(), &ours.sign("member"), &lists);

    let valid = ours.sign("sound");
    let lost = ours.sign("lost");
    let stolen = ours.sign("stolen");
    for url in [&addresses.clients[0], &addresses.peers[0]] {
        let_in(url, valid.clone()).await;
        let_in(url, stolen.clone()).await;
        await_rejected(url, &lost).await;
    }
    // A revocation takes effect on the next connection, without a restart.
    revoke_client(&["lost", "stolen"]).unwrap();
    await_rejected(&addresses.clients[0], &stolen).await;
    let_in(&addresses.peers[0], stolen.clone()).await;
    revoke_peer(&["lost", "stolen"]).unwrap();
    for url in [&addresses.clients[0], &addresses.peers[0]] {
        await_rejected(url, &stolen).await;
        let_in(url, valid.clone()).await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn revocation_fails_closed() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let member = ours.sign("member");
    let alice = ours.sign("alice");
    let bob = ours.sign("bob");
    let list = dir.path().join("clients.crl");
    // Every version has the same modification time, as after `cp -p`.
    let replace = |content: &[u8]| {
        std::fs::write(&list, content).unwrap();
        let file = std::fs::File::open(&list).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    };
    replace(ours.revoke(&[]).der());
    let addresses = Addresses::choose(1);
    let url = &addresses.clients[0];
    let running = start(
        &addresses,
        dir.path(),
        &member,
        &[format!("--client-crl-file={}", list.display())],
    );
    let_in(url, alice.clone()).await;

    replace(b"not a list");
    assert!(!is_let_in(url, alice.clone()).await);
    // A partly rotated server certificate does not delay loading the new CRL.
    std::fs::write(&member.key, "").unwrap();
    replace(ours.revoke(&["alice"]).der());
    let_in(url, bob).await;
    assert!(!is_let_in(url, alice).await);
    for reason in ["clients.crl: no revocation list", "has the revoked serial number"] {
        wait_for(PATIENCE, reason, || async {
            tail(&running.1).contains(reason).then_some(())
        })
        .await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn each_crl_in_a_file_applies_only_to_its_own_ca() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let first = Authority::new(dir.path(), "first");
    let second = Authority::new(dir.path(), "second");
    let ca = dir.path().join("both.pem");
    let list = dir.path().join("both.crl");
    let cas = [first.ca(), second.ca()].map(|file| std::fs::read(file).unwrap());
    std::fs::write(&ca, cas.concat()).unwrap();
    let lists = [first.revoke(&[]), second.revoke(&["alice"])].map(|list| list.pem().unwrap());
    std::fs::write(&list, lists.concat()).unwrap();
    let trusting_both = |files| Files {
        ca: ca.clone(),
        ..files
    };
    let addresses = Addresses::choose(1);
    let flags = [format!("--client-crl-file={}", list.display())];
    let _running = start(
        &addresses,
        dir.path(),
        &trusting_both(first.sign("member")),
        &flags,
    );
    // Both certificates have the same serial number.
    let_in(&addresses.clients[0], trusting_both(first.sign("alice"))).await;
    assert!(!is_let_in(&addresses.clients[0], trusting_both(second.sign("alice"))).await);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn invalid_crl_fails_startup() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let addresses = Addresses::choose(1);
    for text in ["", "nothing"] {
        let list = dir.path().join("a.crl");
        std::fs::write(&list, text).unwrap();
        for flag in ["--client-crl-file", "--peer-crl-file"] {
            let more = [format!("{flag}={}", list.display())];
            let log = refusal(start(&addresses, dir.path(), &ours.sign("member"), &more)).await;
            assert!(
                log.contains("a.crl: no revocation list can be read from it"),
                "{log}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peer_address_must_match_its_certificate() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let member = ours.sign("member");
    let elsewhere = ours.sign_for("elsewhere", &["127.0.0.2"]);
    let addresses = Addresses::choose(1);
    let client = &addresses.clients[0];
    let peer = &addresses.peers[0];

    let running = start(&addresses, dir.path(), &member, &[]);
    for (name, hosts) in [
        ("address", &["127.0.0.1"][..]),
        ("name", &["localhost"]),
        ("both", &["127.0.0.2", "localhost"]),
        ("nothing", &[]),
    ] {
        let_in(peer, ours.sign_for(name, hosts)).await;
    }
    for (name, hosts) in [
        ("others", &["127.0.0.2", "::2"][..]),
        ("unknown", &["nowhere.invalid"]),
    ] {
        await_rejected(peer, &ours.sign_for(name, hosts)).await;
    }
    await_rejected(peer, &elsewhere).await;
    // Client addresses are not checked.
    let_in(client, elsewhere.clone()).await;
    drop(running);

    for flag in [
        "--peer-skip-client-san-verification",
        "--experimental-peer-skip-client-san-verification",
    ] {
        let _running = start(&addresses, dir.path(), &member, &[flag.to_string()]);
        let_in(peer, elsewhere.clone()).await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn allowed_cn_and_hostname_restrict_certificates() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let ours = Authority::new(dir.path(), "ours");
    let member = ours.sign_for("member", &["127.0.0.1", "member.invalid"]);
    let client = ours.sign_for("client", &["127.0.0.1", "client.invalid"]);
    for (at, flag, rule) in [
        (
            0,
            "--peer-cert-allowed-hostname=other.invalid,member.invalid",
            Admission {
                hosts: vec!["member.invalid".to_string()],
                ..Admission::default()
            },
        ),
        (
            1,
            "--peer-cert-allowed-cn=other,member",
            Admission {
                common_names: vec!["member".to_string()],
                ..Admission::default()
            },
        ),
    ] {
        let addresses = Addresses::choose(3);
        let dir = dir.path().join(at.to_string());
        std::fs::create_dir(&dir).unwrap();
        let mut flags = [flags_of("", &member), flags_of("peer-", &member)].concat();
        flags.extend([flag, "--client-cert-allowed-hostname=client.invalid"].map(String::from));
        let running: Vec<Running> = (0..3).map(|at| addresses.start(at, &dir, &flags)).collect();
        // The cluster has a leader, so the members accept each other. The client port rejects their
        // certificate.
        for url in &addresses.clients {
            let_in(url, client.clone()).await;
            await_rejected(url, &member).await;
        }
        for url in &addresses.peers {
            let_in(url, member.clone()).await;
            await_rejected(url, &client).await;
        }
        drop(running);
        // The connecting side checks the name too. This member presents the client's certificate.
        let addresses = Addresses::choose(1);
        let dir = dir.join("strangers");
        std::fs::create_dir(&dir).unwrap();
        let _running = start(&addresses, &dir, &client, &[]);
        let_in(&addresses.peers[0], member.clone()).await;
        let strict = Options {
            admission: rule,
            ..member.clone().into()
        };
        assert!(!is_let_in(&addresses.peers[0], strict).await, "{flag}");
    }
}
