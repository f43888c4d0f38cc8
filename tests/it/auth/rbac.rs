//! Authentication and authorization: users, roles, tokens and their revocation, on every member.

use std::time::{Duration, Instant};

use pontoon::client::{Client, Options};
use pontoon::pb::authpb::Permission;
use pontoon::pb::authpb::permission::Type;
use pontoon::pb::etcdserverpb::auth_client::AuthClient;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::*;
use pontoon::pb::v3electionpb::election_client::ElectionClient;
use pontoon::pb::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest};
use pontoon::pb::v3lockpb::lock_client::LockClient;
use pontoon::pb::v3lockpb::{LockRequest, UnlockRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::wait_for;
use crate::support::programs::require;
use crate::support::rpc::{channel, op};
use crate::support::stressed;
use crate::support::watcher::{WatchStream, watch, watch_all};

/// Builds a request with an optional token.
fn with<T>(token: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

fn auth(cluster: &Cluster, member: usize) -> AuthClient<Channel> {
    AuthClient::new(channel(&cluster.members[member].client_url))
}

fn kv(cluster: &Cluster, member: usize) -> KvClient<Channel> {
    KvClient::new(channel(&cluster.members[member].client_url))
}

async fn log_in(cluster: &Cluster, member: usize, name: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.to_string(),
        password: password.to_string(),
    };
    let response = auth(cluster, member).authenticate(request).await?;
    Ok(response.into_inner().token)
}

async fn put(cluster: &Cluster, member: usize, token: Option<&str>, key: &'static str) -> Result<(), Status> {
    let request = PutRequest {
        key: key.into(),
        value: "value".into(),
        ..PutRequest::default()
    };
    kv(cluster, member).put(with(token, request)).await.map(drop)
}

async fn get(cluster: &Cluster, member: usize, token: Option<&str>, key: &'static str) -> Result<(), Status> {
    let request = RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    kv(cluster, member).range(with(token, request)).await.map(drop)
}

async fn user_add(
    client: &mut AuthClient<Channel>,
    token: Option<&str>,
    name: &str,
    password: &str,
) -> Result<(), Status> {
    let request = AuthUserAddRequest {
        name: name.to_string(),
        password: password.to_string(),
        ..Default::default()
    };
    client.user_add(with(token, request)).await.map(drop)
}

/// Adds the users root and alice, lets alice read and write [a, c), and enables authentication. Returns both
/// users' tokens.
async fn enable_auth(cluster: &Cluster) -> (String, String) {
    let mut client = auth(cluster, 0);
    for (name, password) in [("root", "r"), ("alice", "a")] {
        user_add(&mut client, None, name, password).await.unwrap();
    }
    client
        .role_add(AuthRoleAddRequest {
            name: "writer".to_string(),
        })
        .await
        .unwrap();
    let perm = Permission {
        perm_type: Type::Readwrite as i32,
        key: "a".into(),
        range_end: "c".into(),
    };
    client
        .role_grant_permission(AuthRoleGrantPermissionRequest {
            name: "writer".to_string(),
            perm: Some(perm),
        })
        .await
        .unwrap();
    for (user, role) in [("root", "root"), ("alice", "writer")] {
        let grant = AuthUserGrantRoleRequest {
            user: user.to_string(),
            role: role.to_string(),
        };
        client.user_grant_role(grant).await.unwrap();
    }
    client.auth_enable(AuthEnableRequest {}).await.unwrap();
    let root = log_in(cluster, 0, "root", "r").await.unwrap();
    let alice = log_in(cluster, 0, "alice", "a").await.unwrap();
    (root, alice)
}

/// Revokes alice's role.
async fn revoke_role(cluster: &Cluster, root: &str) {
    let revoke = AuthUserRevokeRoleRequest {
        name: "alice".to_string(),
        role: "writer".to_string(),
    };
    let revoked = auth(cluster, 0).user_revoke_role(with(Some(root), revoke)).await;
    revoked.unwrap();
}

fn assert_rejected(answer: Result<(), Status>, code: Code, text: &str) {
    let status = answer.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, text));
}

const EMPTY: &str = "etcdserver: user name is empty";
const DENIED: &str = "etcdserver: permission denied";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";

#[test(multi_thread)]
#[ignore = "gate"]
async fn permissions_are_enforced_on_every_member() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let (root, alice) = enable_auth(&cluster).await;
    for member in 0..3 {
        // The token was just issued by another member, and must be valid without any waiting.
        put(&cluster, member, Some(&alice), "b").await.unwrap();
        get(&cluster, member, Some(&alice), "b").await.unwrap();
        put(&cluster, member, Some(&root), "x").await.unwrap();
        assert_rejected(
            put(&cluster, member, None, "b").await,
            Code::InvalidArgument,
            EMPTY,
        );
        assert_rejected(
            get(&cluster, member, None, "b").await,
            Code::InvalidArgument,
            EMPTY,
        );
        assert_rejected(
            put(&cluster, member, Some(&alice), "x").await,
            Code::PermissionDenied,
            DENIED,
        );
        assert_rejected(
            get(&cluster, member, Some(&alice), "x").await,
            Code::PermissionDenied,
            DENIED,
        );
        assert_rejected(
            get(&cluster, member, Some("no such token"), "b").await,
            Code::Unauthenticated,
            BAD_TOKEN,
        );
        assert_rejected(
            get(&cluster, member, Some("madeup.1"), "b").await,
            Code::Unauthenticated,
            BAD_TOKEN,
        );
    }
    let wrong = "etcdserver: authentication failed, invalid user ID or password";
    for (name, password) in [("alice", "wrong"), ("nobody", "a"), ("alice", "")] {
        let answer = log_in(&cluster, 1, name, password).await.map(drop);
        assert_rejected(answer, Code::InvalidArgument, wrong);
    }
    assert_rejected(
        user_add(&mut auth(&cluster, 1), Some(&alice), "mallory", "m").await,
        Code::PermissionDenied,
        DENIED,
    );
    check_txn_authorizes_both_branches(&cluster, &alice).await;
    // Users survive a restart but tokens don't, so log in again.
    for member in 0..3 {
        cluster.terminate(member).await;
    }
    for member in 0..3 {
        cluster.spawn(member);
    }
    let again = wait_for(PATIENCE, "a login", || async {
        log_in(&cluster, 2, "alice", "a").await.ok()
    })
    .await;
    put(&cluster, 0, Some(&again), "b").await.unwrap();
    assert_rejected(put(&cluster, 0, None, "b").await, Code::InvalidArgument, EMPTY);
}

async fn check_txn_authorizes_both_branches(cluster: &Cluster, alice: &str) {
    let put = |key: &'static str| {
        op(Op::RequestPut(PutRequest {
            key: key.into(),
            ..PutRequest::default()
        }))
    };
    let txn = |failure| TxnRequest {
        compare: vec![],
        success: vec![put("a")],
        failure,
    };
    let mut client = kv(cluster, 1);
    client.txn(with(Some(alice), txn(vec![put("b")]))).await.unwrap();
    let answer = client.txn(with(Some(alice), txn(vec![put("x")]))).await;
    assert_rejected(answer.map(drop), Code::PermissionDenied, DENIED);
}

#[test(multi_thread)]
async fn password_change_and_user_deletion_invalidate_tokens() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let (root, alice) = enable_auth(&cluster).await;
    let mut client = auth(&cluster, 1);
    let change = AuthUserChangePasswordRequest {
        name: "alice".to_string(),
        password: "b".to_string(),
        ..Default::default()
    };
    client
        .user_change_password(with(Some(&root), change))
        .await
        .unwrap();
    // Reads are linearizable, so every member already sees the change.
    for member in 0..3 {
        let answer = get(&cluster, member, Some(&alice), "b").await;
        assert_rejected(answer, Code::Unauthenticated, BAD_TOKEN);
    }
    assert!(
        log_in(&cluster, 0, "alice", "a").await.is_err(),
        "the old password"
    );
    let alice = log_in(&cluster, 0, "alice", "b").await.unwrap();
    get(&cluster, 2, Some(&alice), "b").await.unwrap();
    let delete = AuthUserDeleteRequest {
        name: "alice".to_string(),
    };
    client.user_delete(with(Some(&root), delete)).await.unwrap();
    for member in 0..3 {
        let answer = get(&cluster, member, Some(&alice), "b").await;
        assert_rejected(answer, Code::Unauthenticated, BAD_TOKEN);
    }
    // A new user with the same name does not inherit the old tokens.
    user_add(&mut client, Some(&root), "alice", "c").await.unwrap();
    let answer = get(&cluster, 0, Some(&alice), "b").await;
    assert_rejected(answer, Code::Unauthenticated, BAD_TOKEN);
    client
        .auth_disable(with(Some(&root), AuthDisableRequest {}))
        .await
        .unwrap();
    get(&cluster, 2, None, "b")
        .await
        .expect("authentication is disabled");
    get(&cluster, 2, Some("whatever"), "b")
        .await
        .expect("tokens are ignored while authentication is disabled");
}

#[test(multi_thread)]
async fn watch_requires_read_permission_and_ends_when_revoked() {
    let cluster = Cluster::start(1).await;
    let endpoint = &cluster.members[0].client_url;
    let mut unknown = WatchStream::open(endpoint).await.unwrap();
    assert!(
        !unknown.create(watch("b", "", 0)).await.canceled,
        "authentication is still disabled"
    );
    let (root, alice) = enable_auth(&cluster).await;
    let end = unknown.next().await.unwrap();
    assert!(end.canceled && end.cancel_reason.ends_with(EMPTY), "{end:?}");
    for (token, key, range_end, reason) in [
        (
            "",
            "b",
            "",
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        ),
        (
            "wrong.1",
            "b",
            "",
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
        (
            &alice,
            "c",
            "",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            &alice,
            "a",
            "d",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            &alice,
            "a",
            "\0",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            &alice,
            "",
            "c",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
    ] {
        let metadata = [("token", token)];
        let metadata = if token.is_empty() { &[][..] } else { &metadata[..] };
        let mut stream = WatchStream::open_with(endpoint, metadata).await.unwrap();
        let answer = stream.create(watch(key, range_end, 0)).await;
        assert!(
            answer.created && answer.canceled && answer.watch_id == -1,
            "{answer:?}"
        );
        assert_eq!(answer.cancel_reason, reason);
    }
    let mut alices = WatchStream::open_with(endpoint, &[("token", &alice)])
        .await
        .unwrap();
    let mut roots = WatchStream::open_with(endpoint, &[("token", &root)])
        .await
        .unwrap();
    assert!(!alices.create(watch("a", "c", 0)).await.canceled);
    assert!(!roots.create(watch_all(0)).await.canceled);
    put(&cluster, 0, Some(&alice), "b").await.unwrap();
    // Receive the event first: undelivered events are dropped once the permission is revoked.
    assert_eq!(alices.short_events(1).await, ["+b=value @2"]);
    revoke_role(&cluster, &root).await;
    put(&cluster, 0, Some(&root), "b").await.unwrap();
    let end = alices.next().await.unwrap();
    assert!(
        end.canceled && end.events.is_empty() && end.cancel_reason.ends_with(DENIED),
        "{end:?}"
    );
    assert_eq!(roots.short_events(2).await, ["+b=value @2", "+b=value @3"]);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn election_observe_ends_when_permission_is_revoked() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let (root, alice) = enable_auth(&cluster).await;
    let mut election = ElectionClient::new(channel(&cluster.members[0].client_url));
    let campaign = CampaignRequest {
        name: "a".into(),
        lease: 0,
        value: "one".into(),
    };
    let elected = election.campaign(with(Some(&root), campaign)).await;
    let leader: Option<LeaderKey> = elected.unwrap().into_inner().leader;
    let observe = LeaderRequest { name: "a".into() };
    let observed = election.observe(with(Some(&alice), observe)).await;
    let mut observed = observed.unwrap().into_inner();
    let first = observed.message().await.unwrap().unwrap();
    assert_eq!(first.kv.unwrap().value, "one");
    revoke_role(&cluster, &root).await;
    let proclaim = ProclaimRequest {
        leader,
        value: "two".into(),
    };
    election.proclaim(with(Some(&root), proclaim)).await.unwrap();
    let end = tokio::time::timeout(PATIENCE, observed.message()).await;
    assert_rejected(end.unwrap().map(drop), Code::Unknown, DENIED);
}

/// As after a restore. A client logs in again only if it gets this error before its deadline.
#[test(multi_thread)]
#[ignore = "gate"]
async fn token_from_beyond_the_log_is_refused_without_a_timeout() {
    // Requests time out after 65 seconds.
    let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--election-timeout=30000"]).await;
    enable_auth(&cluster).await;
    let unknown = format!("x.{}", u64::MAX);
    let response = tokio::time::timeout(PATIENCE, get(&cluster, 0, Some(&unknown), "a")).await;
    assert_rejected(response.unwrap(), Code::Unauthenticated, BAD_TOKEN);
}

/// Waits until a new token has expired on every member, and with it all idle tokens that are older.
async fn await_token_expiry(cluster: &Cluster, ttl: Duration) {
    let token = log_in(cluster, 0, "alice", "a").await.unwrap();
    wait_for(PATIENCE, "a token to expire", || async {
        // Each use renews the token, so the polling interval must be longer than its TTL.
        tokio::time::sleep(2 * ttl).await;
        let reads = (0..cluster.members.len()).map(|member| get(cluster, member, Some(&token), "a"));
        let reads = futures::future::join_all(reads).await;
        let mut errors = reads.into_iter().map(Result::err);
        errors
            .all(|error| error.is_some_and(|status| status.message() == BAD_TOKEN))
            .then_some(())
    })
    .await;
}

/// A client with a password keeps working, even in a call that outlives the token TTL.
#[test(multi_thread)]
#[ignore = "timing"]
async fn token_expiry_is_transparent_to_clients() {
    let cluster = Cluster::start_with(3, &["--auth-token-ttl", "1", "--bcrypt-cost", "4"]).await;
    enable_auth(&cluster).await;
    let endpoints = cluster.client_urls();
    let alice = || {
        let options = Options {
            login: Some(("alice".to_string(), "a".to_string())),
            ..Options::default()
        };
        Client::with(&endpoints, options).unwrap()
    };
    let owner = alice();
    let waiter = alice();
    let watcher = alice();
    let lock = || LockRequest {
        name: "a".into(),
        lease: 0,
    };
    let owned = owner.lock(lock()).await.unwrap();
    let leader = LeaderRequest { name: "b".into() };
    let mut observed = watcher.observe(leader).await.unwrap();
    let waiting = tokio::spawn(async move { waiter.lock(lock()).await });
    wait_for(PATIENCE, "the waiter to join the queue", || async {
        let queue = RangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            ..RangeRequest::default()
        };
        (owner.range(queue).await.unwrap().count == 2).then_some(())
    })
    .await;
    await_token_expiry(&cluster, Duration::from_secs(1)).await;
    let mut watch = watcher.watch(watch("a9", "", 0)).await.unwrap();
    let put = PutRequest {
        key: "a9".into(),
        ..PutRequest::default()
    };
    owner.put(put).await.unwrap();
    assert_eq!(watch.next().await.unwrap().events.len(), 1);
    let key = owned.key;
    owner.unlock(UnlockRequest { key }).await.unwrap();
    let waited = tokio::time::timeout(PATIENCE, waiting).await.unwrap();
    waited.unwrap().unwrap();
    let campaign = CampaignRequest {
        name: "b".into(),
        lease: 0,
        value: "alice".into(),
    };
    owner.campaign(campaign).await.unwrap();
    let leader = observed.message().await.unwrap().unwrap();
    assert_eq!(leader.kv.unwrap().value, "alice");
}

/// Some pauses are longer than the token TTL and some shorter.
#[test(multi_thread)]
#[ignore = "slow"]
async fn calls_succeed_while_tokens_expire() {
    let cluster = Cluster::start_with(3, &["--auth-token-ttl", "1", "--bcrypt-cost", "4"]).await;
    enable_auth(&cluster).await;
    let urls = cluster.client_urls();
    let end = Instant::now() + Duration::from_secs(stressed(10));
    let caller = |number: u64| {
        let options = Options {
            login: Some(("alice".to_string(), "a".to_string())),
            ..Options::default()
        };
        let client = Client::with(&urls, options).unwrap();
        let mut rng = StdRng::seed_from_u64(number);
        async move {
            let mut watcher = client.watch(watch("a", "b", 0)).await.unwrap();
            let mut calls = 0;
            while Instant::now() < end {
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..2500))).await;
                let put = PutRequest {
                    key: format!("a{number}").into(),
                    ..PutRequest::default()
                };
                client.put(put).await.unwrap();
                let granted = client.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await;
                let id = granted.unwrap().id;
                client.lease_keep_alive_once(id).await.unwrap();
                client.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
                let seen = tokio::time::timeout(PATIENCE, watcher.next()).await.unwrap();
                assert!(!seen.unwrap().events.is_empty());
                calls += 4;
            }
            calls
        }
    };
    let running: Vec<_> = (0..4).map(|number| tokio::spawn(caller(number))).collect();
    let mut calls = 0;
    for caller in running {
        calls += caller.await.unwrap();
    }
    println!("{calls} calls");
}

/// The user name may belong to someone else by the time the lock is released.
#[test(multi_thread)]
#[ignore = "gate"]
async fn password_change_fails_a_waiting_lock_call() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let (root, alice) = enable_auth(&cluster).await;
    let endpoint = &cluster.members[0].client_url;
    let lock = |token: &str| {
        let request = LockRequest {
            name: "a".into(),
            lease: 0,
        };
        let request = with(Some(token), request);
        let mut client = LockClient::new(channel(endpoint));
        async move { client.lock(request).await }
    };
    let held = lock(&root).await.unwrap().into_inner();
    let waiting = tokio::spawn(lock(&alice));
    wait_for(PATIENCE, "alice to wait", || async {
        let keys = RangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            ..RangeRequest::default()
        };
        let found = kv(&cluster, 0).range(with(Some(&root), keys)).await.ok()?;
        (found.into_inner().count == 2).then_some(())
    })
    .await;
    let change = AuthUserChangePasswordRequest {
        name: "alice".to_string(),
        password: "b".to_string(),
        ..Default::default()
    };
    let changed = auth(&cluster, 0)
        .user_change_password(with(Some(&root), change))
        .await;
    changed.unwrap();
    let unlock = UnlockRequest { key: held.key };
    let mut client = LockClient::new(channel(endpoint));
    client.unlock(with(Some(&root), unlock)).await.unwrap();
    let end = tokio::time::timeout(PATIENCE, waiting).await.unwrap();
    assert_rejected(end.unwrap().map(drop), Code::Unknown, BAD_TOKEN);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn empty_password_never_authenticates() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let (root, _) = enable_auth(&cluster).await;
    let change = AuthUserChangePasswordRequest {
        name: "alice".to_string(),
        ..Default::default()
    };
    let mut client = auth(&cluster, 0);
    let changed = client.user_change_password(with(Some(&root), change)).await;
    changed.unwrap();
    user_add(&mut client, Some(&root), "bob", "").await.unwrap();
    // bcrypt would truncate a longer password, so its prefix would be enough to log in.
    let long = user_add(&mut client, Some(&root), "carol", &"x".repeat(73)).await;
    assert_rejected(
        long,
        Code::InvalidArgument,
        "bcrypt: password length exceeds 72 bytes",
    );
    let long = user_add(&mut client, Some(&root), &"x".repeat(32_769), "x").await;
    assert_rejected(
        long,
        Code::InvalidArgument,
        "pontoon: the name is longer than 32768 bytes",
    );
    for name in ["alice", "bob"] {
        for password in ["", "a"] {
            let refused = log_in(&cluster, 0, name, password).await;
            assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
        }
    }
}

#[test(multi_thread)]
#[ignore = "needs script"]
async fn control_characters_are_escaped_on_a_terminal() {
    const NAME: &str = "a\x1b]0;title\x07\u{9b}";
    let cluster = Cluster::start(1).await;
    let command = format!("{BINARY} --endpoints={}", cluster.members[0].client_url);
    let run = |program: &str, flag: &str, arguments: &str| {
        let mut shell = std::process::Command::new(require(program));
        let output = shell
            .args([flag, &format!("{command} {arguments}"), "/dev/null"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let piped = |arguments: &str| run("sh", "-c", arguments);
    let lease = piped("lease grant 1000");
    let lease = lease.split(' ').nth(1).unwrap();
    for arguments in [
        "user add alice --no-password".to_string(),
        format!("role add '{NAME}'"),
        format!("user grant-role alice '{NAME}'"),
        format!("role grant-permission '{NAME}' read '{NAME}' --prefix"),
        format!("put '{NAME}' value --lease {lease}"),
    ] {
        piped(&arguments);
    }
    for arguments in [
        "user get alice".to_string(),
        "user get alice --detail".to_string(),
        format!("role get '{NAME}'"),
        "role list".to_string(),
        format!("lease timetolive {lease} --keys"),
    ] {
        assert!(piped(&arguments).contains(NAME), "{arguments}");
        let shown = run("script", "-qec", &arguments);
        assert!(
            shown.contains(r"a\x1b]0;title\x07\u{9b}"),
            "{arguments}: {shown:?}"
        );
        assert!(
            !shown.contains(['\x1b', '\x07', '\u{9b}']),
            "{arguments}: {shown:?}"
        );
    }
    let data = run("script", "-qec", "get a --prefix");
    assert!(data.contains(r"a\x1b]0;title\x07\u{9b}"), "{data:?}");
    assert!(piped("get a --prefix").contains(NAME));
}

#[test(multi_thread)]
async fn password_change_ends_only_that_users_watches() {
    let cluster = Cluster::start(1).await;
    let (root, alice) = enable_auth(&cluster).await;
    let open = async |token: &str| {
        let mut stream = WatchStream::open_with(&cluster.members[0].client_url, &[("token", token)])
            .await
            .unwrap();
        assert!(!stream.create(watch("b", "", 0)).await.canceled);
        stream
    };
    let (mut ended, mut kept) = (open(&alice).await, open(&root).await);
    let change = AuthUserChangePasswordRequest {
        name: "alice".to_string(),
        password: "new".to_string(),
        ..Default::default()
    };
    auth(&cluster, 0)
        .user_change_password(with(Some(&root), change))
        .await
        .unwrap();
    put(&cluster, 0, Some(&root), "b").await.unwrap();
    let end = ended.next().await.unwrap();
    assert!(
        end.canceled && end.cancel_reason.ends_with("invalid auth token"),
        "{end:?}"
    );
    assert_eq!(kept.next().await.unwrap().events.len(), 1);
}
