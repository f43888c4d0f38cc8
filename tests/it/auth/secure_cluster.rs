//! The clusters of `pontoon init`, their certificates, and profiles. `docs::manual` runs the commands of the manual.

#![cfg(target_os = "linux")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{SinkExt, StreamExt};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::support::cluster::machine;
use crate::support::files::all_files_below;
use crate::support::process::{PATIENCE, wait_for};
use crate::support::programs::{etcd_3_5, require};
use crate::support::secure_site::SecureSite;

const ADD_TEAM: &str =
    "pontoon user add orders --no-password --grant-prefix orders/; pontoon cert user orders";

async fn start(count: usize, flags: &[&str]) -> SecureSite {
    let mut site = SecureSite::init(count);
    (1..=count).for_each(|number| site.spawn(number, flags));
    for number in 1..=count {
        site.await_ready(number).await;
    }
    site
}

/// The profile is replaced too, so each put makes a new connection with the newest certificates.
#[test(multi_thread)]
#[ignore = "gate"]
async fn cluster_grows_and_renews_every_certificate_under_load() {
    let _machine = machine().await;
    let mut site = start(3, &[]).await;
    site.run(ADD_TEAM);
    site.run(&format!("pontoon cert member n4 {}", site.address(4)));
    site.spawn(4, &[]);
    site.await_ready(4).await;

    let is_renewed = AtomicBool::new(false);
    let write = || {
        let mut count = 0;
        while !is_renewed.load(Ordering::Relaxed) || count < 5 {
            count += 1;
            site.run(&format!(
                "pontoon put orders/{count} v --profile orders.profile --command-timeout 30s"
            ));
        }
        count
    };
    let renew = "pontoon cert ca
        for n in n1 n2 n3 n4; do pontoon cert member $n --days 5; done
        for user in root orders; do pontoon cert user $user; done";
    let count = std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let renewed = site.try_run(renew);
        is_renewed.store(true, Ordering::Relaxed);
        assert!(renewed.status.success(), "{renewed:?}");
        writer.join().unwrap()
    });

    // The short validity shows that each member has loaded the new files.
    wait_for(PATIENCE, "a warning about each member's certificates", || async {
        let report = String::from_utf8(site.try_run("pontoon doctor").stdout).unwrap();
        let warnings = report.lines().filter(|line| line.contains("certificate"));
        let warnings = String::from_iter(warnings);
        ["n1", "n2", "n3", "n4"]
            .iter()
            .all(|name| warnings.contains(name))
            .then_some(())
    })
    .await;

    site.kill();
    (1..=4).for_each(|number| site.spawn(number, &[]));
    site.await_ready(4).await;
    let keys = site.run("pontoon get orders/ --prefix --print-value-only --profile orders.profile");
    assert_eq!(keys, "v\n".repeat(count));
    assert_eq!(site.run("pontoon member list").lines().count(), 4);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn new_ca_keys_invalidate_old_profiles_without_a_restart() {
    let mut site = start(2, &[]).await;
    site.run(
        "cp root.profile leaked.profile; pontoon cert ca --new-keys
        pontoon cert member n1; pontoon cert member n2; pontoon cert user root",
    );
    site.await_ready(1).await;
    site.await_ready(2).await;
    site.run("pontoon profile; pontoon profile --profile leaked.profile");
    site.refusal("pontoon get a --cert leaked.profile.d/client.crt --key leaked.profile.d/client.key");

    // The running members must accept a new peer, and it must accept them.
    site.run(&format!("pontoon cert member n3 {}", site.address(3)));
    site.spawn(3, &[]);
    site.await_ready(3).await;
}

#[test(multi_thread)]
async fn only_a_users_certificate_gives_access() {
    let site = start(1, &[]).await;
    site.run(ADD_TEAM);
    site.run("pontoon put orders/a 1 --profile orders.profile");
    let denied = site.refusal("pontoon get other --profile orders.profile");
    assert!(denied.contains("permission denied"), "{denied}");
    let history = site.run("pontoon history orders/a");
    assert!(
        history.contains("orders") && history.contains("127.0.0.1"),
        "{history}"
    );

    let get = format!(
        "PONTOONCTL_PROFILE= pontoon get orders/a --command-timeout 2s --cacert n1/client-ca.crt --endpoints https://{}",
        site.address(1)
    );
    for certificate in [
        "",
        "--cert n1/server.pem --key n1/server.pem",
        "--cert n1/peer.pem --key n1/peer.pem",
    ] {
        site.refusal(&format!("{get} {certificate}"));
    }
    site.run(&format!(
        "pontoon profile; {get} --cert root.profile.d/client.crt --key root.profile.d/client.key"
    ));
    // Root has no password, not even an empty one.
    site.refusal("pontoon get other --profile orders.profile --user root --password ''");
}

#[test]
fn init_overwrites_nothing_and_keeps_the_ca_keys_from_members() {
    let site = SecureSite::init(2);
    let contents = |dir: &str| {
        let files = all_files_below(&site.path(dir)).into_iter();
        Vec::from_iter(files.map(|file| std::fs::read_to_string(file).unwrap()))
    };
    let before = contents("");
    for script in [
        "pontoon init other=127.0.0.9",
        "pontoon cert member n1 127.0.0.9",
        "pontoon cert user ../root",
    ] {
        site.refusal(script);
        assert_eq!(contents(""), before, "{script}");
    }
    for ca in ["client", "peer"] {
        let key = std::fs::read_to_string(site.path(&format!("ca/{ca}-ca.key"))).unwrap();
        assert!(contents("n1").iter().all(|text| !text.contains(&key)));
    }
    assert_eq!(site.run("find ca n1 n2 root.profile -perm /077"), "");
}

#[test]
#[ignore = "gate"]
fn install_service_updates_only_certificates_and_refuses_other_data() {
    let site = SecureSite::init(2);
    // These stand in for the programs that need root or a running systemd.
    site.run(
        r#"mkdir bin; printf '#!/bin/sh\n' | tee bin/id > bin/useradd
        printf '#!/bin/sh\necho "$*" >> "$DESTDIR/calls"; [ "$1" != cat ]\n' > bin/systemctl
        printf '#!/bin/sh\nexec %s $(echo "$*" | sed "s/-g pontoon//")\n' "$(command -v install)" > bin/install
        chmod +x bin/*"#,
    );
    let install = |name: &str| format!("DESTDIR=$PWD/machine PATH=$PWD/bin:$PATH {name}/install-service");
    site.run(&install("n1"));
    assert!(site.run("cat machine/calls").contains("enable --now"));
    let settings = site.run("pontoon serve --print-config --config-file machine/etc/pontoon/pontoon.toml");
    assert!(settings.contains("/var/lib/pontoon/data"), "{settings}");
    assert!(settings.contains("machine/etc/pontoon/server.pem"), "{settings}");

    site.run("mkdir -p machine/var/lib/pontoon/data; echo '# mine' >> machine/etc/pontoon/pontoon.toml");
    site.run(&format!("pontoon cert member n1; {}", install("n1")));
    assert!(site.refusal(&install("n2")).contains("data of another member"));
    site.run("cmp n1/peer.pem machine/etc/pontoon/peer.pem; grep mine machine/etc/pontoon/pontoon.toml");
}

/// etcdctl has Go's verifier. The flags are the defaults of Python 3.13.
#[test(multi_thread)]
#[ignore = "needs etcdctl, python3 and openssl"]
async fn strict_verifiers_accept_the_certificates() {
    require("python3");
    require("openssl");
    let site = start(1, &[]).await;
    let python = r#"
import os, ssl, urllib.request
context = ssl.create_default_context(cafile=os.environ["ETCDCTL_CACERT"])
context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
context.load_cert_chain(os.environ["ETCDCTL_CERT"], os.environ["ETCDCTL_KEY"])
print(urllib.request.urlopen(os.environ["ETCDCTL_ENDPOINTS"] + "/kv/a", context=context).read().decode())
"#;
    let output = site.run(&format!(
        r#"export ETCDCTL_USER=stale:password
        eval "$(pontoon profile)"
        {}/etcdctl put a 1
        python3 -c '{python}'
        openssl verify -x509_strict -purpose sslclient -CAfile n1/peer-ca.crt n1/peer.pem"#,
        etcd_3_5().display()
    ));
    assert_eq!(output, "OK\n1\nn1/peer.pem: OK\n");
}

#[test(multi_thread)]
#[ignore = "needs curl"]
async fn certificate_authenticates_over_http_but_not_for_other_sites() {
    require("curl");
    let mut site = start(1, &["--cors=*"]).await;
    site.run("pontoon put secret hunter2; pontoon profile");
    let url = format!("https://{}", site.address(1));
    let curl = "curl -s --http1.1 --max-time 5 --cacert root.profile.d/ca.crt \
        --cert root.profile.d/client.crt --key root.profile.d/client.key";
    let reads_secret = |site: &SecureSite, headers: &str| {
        let plain = site.run(&format!("{curl} {headers} {url}/kv/secret"));
        let json = site.run(&format!(
            r#"{curl} {headers} {url}/v3/kv/range -d '{{"key":"c2VjcmV0"}}'"#
        ));
        assert_eq!(
            plain == "hunter2",
            json.contains("aHVudGVyMg=="),
            "{plain} {json}"
        );
        plain == "hunter2"
    };
    assert!(reads_secret(&site, ""));
    assert!(
        site.run(&format!("{curl} --http2 --head {url}/kv/secret"))
            .starts_with("HTTP/2 200")
    );
    assert!(reads_secret(&site, &format!("-H 'Origin: {url}'")));
    assert!(!reads_secret(&site, "-H 'Origin: https://other.example'"));
    assert!(!reads_secret(&site, "-H 'Sec-Fetch-Site: cross-site'"));

    site.kill();
    site.spawn(1, &["--http-client-cert-auth=false"]);
    site.await_ready(1).await;
    assert!(!reads_secret(&site, ""));
}

/// Uses the files that `pontoon profile` has unpacked.
#[expect(deprecated, reason = "ring is the only provider in the build")]
async fn connect_as_root(site: &SecureSite) -> TlsStream<TcpStream> {
    let file = |name: &str| site.path("root.profile.d").join(name);
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(file("ca.crt")).unwrap())
        .unwrap();
    let chain = vec![CertificateDer::from_pem_file(file("client.crt")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(file("client.key")).unwrap();
    let config = rustls::ClientConfig::builder().with_root_certificates(roots);
    let connector = TlsConnector::from(Arc::new(config.with_client_auth_cert(chain, key).unwrap()));
    let stream = TcpStream::connect(site.address(1)).await.unwrap();
    connector
        .connect("localhost".try_into().unwrap(), stream)
        .await
        .unwrap()
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn certificate_does_not_authenticate_another_sites_websocket() {
    let site = start(1, &["--cors=*"]).await;
    site.run("pontoon put secret hunter2; pontoon profile");
    let address = site.address(1);
    let reads_secret = async |origin: &str| {
        let stream = connect_as_root(&site).await;
        let mut request = format!("ws://{address}/v3/kv/range")
            .into_client_request()
            .unwrap();
        request.headers_mut().insert("origin", origin.parse().unwrap());
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.unwrap();
        socket.send(r#"{"key":"c2VjcmV0"}"#.into()).await.unwrap();
        let response = socket.next().await.unwrap().unwrap();
        response.to_text().unwrap().contains("aHVudGVyMg==")
    };
    assert!(reads_secret(&format!("https://{address}")).await);
    assert!(!reads_secret("https://other.example").await);
}
