//! What a process without the key gets from the peer port, and from the traffic between members.

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use pontoon::pb::pontoon::peer::cluster_keys_client::ClusterKeysClient;
use pontoon::pb::pontoon::peer::{IdentifyRequest, KeyDelivery, KeyRequest, Listing, ProbeRequest};
use pontoon::pb::{REFLECTION, path};
use serde_json::json;
use tonic::Status;
use tower::ServiceExt;

use super::*;
use crate::support::files::all_files_below;
use crate::support::http;
use crate::support::tls::{Authority, flags_of};

/// Every other method must refuse a caller without the key.
const PUBLIC_METHODS: [&str; 4] = [
    // New members find the cluster, and two clusters find each other. It moves no address for such a caller.
    "/pontoon.peer.Peer/Identify",
    // A member with etcd's data finds out whether the others have taken over already.
    "/pontoon.peer.Takeover/Describe",
    // The key goes to a stored URL, not to the caller.
    "/pontoon.peer.ClusterKeys/Request",
    // It needs the nonce of a request.
    "/pontoon.peer.ClusterKeys/Deliver",
];

/// Calls a method with an empty message.
async fn call(channel: PeerChannel, path: &str) -> Code {
    let uri = format!("{}{}", channel.origin(), &path[1..]);
    let request = ::http::Request::post(uri).header("content-type", "application/grpc");
    let body = tonic::body::Body::new(Full::new(Bytes::from_static(&[0; 5])));
    let response = channel.oneshot(request.body(body).unwrap()).await.unwrap();
    let status = match Status::from_header_map(response.headers()) {
        Some(status) => Some(status),
        None => Status::from_header_map(response.collect().await.unwrap().trailers().unwrap()),
    };
    status.unwrap().code()
}

#[test(multi_thread)]
async fn auth_enable_closes_every_private_peer_method() {
    let cluster = start(3).await;
    let key = stored_key(&cluster, 0);
    let services = REFLECTION
        .services()
        .filter(|service| service.package_name() == "pontoon.peer");
    let paths =
        Vec::from_iter(services.flat_map(|service| Vec::from_iter(service.methods().map(|it| path(&it)))));
    assert!(paths.len() > 20);
    for member in 0..3 {
        let plain = peer_channel(&cluster, member, None);
        let keyring = Arc::new(Keyring::new(Trust::default(), false, false));
        let encrypted = plain.duplicate_with_keyring(Some((keyring, Security::Encrypted)));
        for path in &paths {
            for channel in [&plain, &encrypted] {
                let is_refused = call(channel.clone(), path).await == Code::Unauthenticated;
                assert_eq!(is_refused, !PUBLIC_METHODS.contains(&&path[..]), "{path}");
            }
            let code = call(peer_channel(&cluster, member, Some(&key)), path).await;
            assert!(
                ![Code::Unauthenticated, Code::Unimplemented].contains(&code),
                "{path}: {code}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn neither_values_nor_the_key_cross_the_network_or_reach_other_files() {
    let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4", "--snapshot-count=5"]).await;
    let capture = Capture::install(&mut cluster);
    cluster.start_all().await;
    cluster
        .client(0)
        .put("public", "a value without authentication")
        .await
        .unwrap();
    assert!(capture.contains("a value without authentication"));

    enable(&cluster, 0).await;
    let first = stored_key(&cluster, 0);
    cluster.kill(2);
    cluster.wipe(2);
    put_value(&cluster, 0).await;
    put_value(&cluster, 1).await;
    cluster.spawn(2);
    await_protected(&cluster, 2).await;
    change_key(&cluster, 0).await;
    let backup = cluster.dir().join("backup.db");
    as_root(&cluster, 0, &["snapshot", "save", backup.to_str().unwrap()]).await;

    assert!(!capture.contains(VALUE));
    for secret in [first.secret, stored_key(&cluster, 0).secret] {
        assert!(!capture.contains(&secret));
        for file in all_files_below(cluster.dir()) {
            let has_secret = contains(&std::fs::read(&file).unwrap_or_default(), &secret);
            assert!(
                !has_secret || file.file_stem().unwrap() == "cluster-keys",
                "{file:?}"
            );
        }
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn new_cluster_with_a_root_password_is_closed_before_it_has_data() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    let capture = Capture::install(&mut cluster);
    cluster.set_flags(&["--bcrypt-cost=4", &password_flag(&cluster)]);
    (0..3).for_each(|member| cluster.spawn(member));
    for member in 0..3 {
        cluster.await_logged(member, "ready to serve").await;
        assert!(is_closed(&cluster, member).await);
    }
    assert!(
        !capture.contains("$04$"),
        "root's password hash was sent in plaintext"
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn stream_that_was_opened_without_the_key_ends() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
    let mut outsider = peer_client(peer_channel(&cluster, 0, None));
    let mut replies = outsider
        .probe(stream::pending::<ProbeRequest>())
        .await
        .unwrap()
        .into_inner();
    enable(&cluster, 0).await;
    let end = tokio::time::timeout(PATIENCE, replies.next()).await;
    assert!(!matches!(end.expect("the stream is still open"), Some(Ok(_))));
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn outsider_can_neither_move_a_member_nor_get_or_plant_a_key() {
    let mut cluster = start(3).await;
    let key = stored_key(&cluster, 0);
    let down = key.members.iter().find(|member| member.name == "n3").unwrap();
    cluster.kill(2);
    let outsider = free_listener();
    outsider.set_nonblocking(true).unwrap();
    let urls = vec![format!("http://{}", outsider.local_addr().unwrap())];
    for member in 0..2 {
        let channel = peer_channel(&cluster, member, None);
        let announcement = IdentifyRequest {
            cluster_id: key.cluster_id,
            member_id: down.id,
            peer_urls: urls.clone(),
            run: 1,
            ..Default::default()
        };
        let reply = peer_client(channel.clone()).identify(announcement).await.unwrap();
        assert!(!contains(
            &reply.into_inner().encode_to_vec(),
            cluster.token.as_bytes()
        ));

        let mut keys = ClusterKeysClient::with_origin(channel.clone(), channel.origin());
        for (member_id, name, join_token) in [(down.id, "", ""), (0, "n3", ""), (0, "new", "99999999999-0")] {
            let request = KeyRequest {
                member_id,
                name: name.to_string(),
                peer_urls: urls.clone(),
                join_token: join_token.to_string(),
                ..Default::default()
            };
            assert_eq!(
                keys.request(request).await.unwrap_err().code(),
                Code::PermissionDenied
            );
        }
        let planted = ClusterKey {
            secret: vec![1; 32].into(),
            removals: 100,
            ..key.clone()
        };
        let delivery = KeyDelivery {
            nonce: Bytes::new(),
            key: Some(planted.clone()),
        };
        assert_eq!(
            keys.deliver(delivery).await.unwrap_err().code(),
            Code::PermissionDenied
        );
        assert!(!accepts_key(&cluster, member, &planted).await);
        assert!(
            !cluster.members[member]
                .log()
                .contains("peer URLs of a member changed")
        );
    }
    assert!(outsider.accept().is_err(), "a member dialed the outsider");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn client_certificates_close_the_peer_port_without_users() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    let files = Authority::new(cluster.dir(), "ca").sign("member");
    let flags = flags_of("", &files);
    cluster.set_flags(&Vec::from_iter(
        flags.iter().map(String::as_str).chain(["--client-cert-auth"]),
    ));
    for member in 0..3 {
        cluster.members[member].client_url.insert(4, 's');
        cluster.spawn(member);
    }
    for member in 0..3 {
        cluster.await_logged(member, "ready to serve").await;
        assert!(is_closed(&cluster, member).await);
    }
}

/// Gives all members `https://` peer URLs, and starts them with authentication.
async fn start_with_peer_tls(cluster: &mut Cluster, flags: &[String]) {
    for member in &mut cluster.members {
        member.peer_url.insert(4, 's');
        member.listen_peer_url.insert(4, 's');
    }
    let all = cluster.initial_cluster();
    cluster.set_flags(&Vec::from_iter(
        flags.iter().map(String::as_str).chain(["--bcrypt-cost=4"]),
    ));
    for member in 0..cluster.members.len() {
        cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    assert_eq!(enable(cluster, 0).await, "Authentication Enabled\n");
    put_value(cluster, 0).await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peer_auto_tls_gets_a_cluster_key() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    start_with_peer_tls(&mut cluster, &["--peer-auto-tls".to_string()]).await;
    cluster.kill(2);
    cluster.wipe(2);
    cluster.spawn(2);
    for member in 0..3 {
        await_protected(&cluster, member).await;
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peer_ca_replaces_the_cluster_key() {
    let mut cluster = Cluster::prepare(2, &[]).await;
    let files = Authority::new(cluster.dir(), "ca").sign("member");
    start_with_peer_tls(&mut cluster, &flags_of("peer-", &files)).await;
    let new = cluster.one_more().await;
    cluster.members[new].peer_url.insert(4, 's');
    cluster.members[new].listen_peer_url.insert(4, 's');
    let url = cluster.members[0].peer_url.clone();
    cluster.set_bootstrap_flags(new, &["--join", &url]);
    cluster.spawn(new);
    await_value(&cluster, new).await;
    assert!(
        cluster
            .members
            .iter()
            .all(|member| !member.own_path("cluster-keys").exists())
    );
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn peer_port_serves_etcds_member_list_and_version() {
    let cluster = start(1).await;
    let member = &cluster.members[0];
    let added = format!("unix://{}/added.sock", cluster.dir().display());
    as_root(
        &cluster,
        0,
        &["member", "add", "added", "--learner", "--peer-urls", &added],
    )
    .await;
    let members = root(&cluster, 0).members(true).await.unwrap().members;
    let expected = members.iter().map(|listed| {
        if listed.is_learner {
            json!({"id": listed.id, "peerURLs": [added], "isLearner": true})
        } else {
            json!({"id": listed.id, "peerURLs": [member.peer_url], "name": "n1", "clientURLs": [member.client_url]})
        }
    });
    let url = &member.listen_peer_url;
    assert_eq!(
        http::get(url, "/members").await.json(),
        json!(Vec::from_iter(expected))
    );
    let version = http::get(&member.client_url, "/version").await.json();
    assert_eq!(http::get(url, "/version").await.json(), version);
    let from_page = http::ask(
        url,
        "GET",
        "/members",
        &[("origin", "http://localhost:8080")],
        b"",
    );
    assert_eq!(from_page.await.status, 403);
    assert_eq!(http::post(url, "/members", "").await.status, 505);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn anonymous_announcement_does_not_stop_a_single_member() {
    let cluster = start(1).await;
    await_protected(&cluster, 0).await;
    let member = &cluster.members[0];
    let announcement = IdentifyRequest {
        cluster_id: 7,
        has_quorum: true,
        token: cluster.token.clone(),
        expected: Some(Listing {
            name: member.name.clone(),
            peer_url: member.peer_url.clone(),
        }),
        ..Default::default()
    };
    wait_for(PATIENCE, "the alert", || async {
        let mut peer = peer_client(peer_channel(&cluster, 0, None));
        peer.identify(announcement.clone()).await.unwrap();
        (cluster.metric(0, "pontoon_other_cluster").await == 1).then_some(())
    })
    .await;
    assert_eq!(http::get(&member.client_url, "/readyz").await.status, 200);
    assert_eq!(root(&cluster, 0).get("key").await.unwrap().unwrap().value, VALUE);
}
