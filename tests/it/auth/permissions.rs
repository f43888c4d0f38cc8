//! Authorization of each call, tested through the JSON gateway, which forwards tokens to the gRPC services.
//! A second test sends the same calls to a real etcd.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use tonic::Code;

use crate::storage::memory::{Keys, kv};
use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::etcd::Etcd;
use crate::support::http::ask;
use crate::support::process::wait_for;

const OK: &str = "ok";
const DENIED: &str = "7 etcdserver: permission denied";
/// The form of `DENIED` that etcd returns for some methods.
const DENIED_BARE: &str = "2 auth: permission denied";
const NO_USER: &str = "3 etcdserver: user name is empty";
const FORGED: &str = "16 etcdserver: invalid auth token";
const NO_ROLE: &str = "9 etcdserver: role name not found";

fn bytes(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// A server and the tokens of its users.
struct Server {
    url: String,
    tokens: BTreeMap<&'static str, String>,
}

impl Server {
    fn new(url: &str) -> Server {
        Server {
            url: url.to_string(),
            tokens: BTreeMap::new(),
        }
    }

    /// Returns the response, or the error's code and text.
    async fn call(&self, user: &str, path: &str, body: &Value) -> Result<Value, String> {
        let token = self
            .tokens
            .get(user)
            .map(|token| ("Authorization", token.as_str()));
        let headers: Vec<_> = token.into_iter().collect();
        let path = format!("/v3/{path}");
        let answer = ask(&self.url, "POST", &path, &headers, body.to_string().as_bytes()).await;
        let mut lines = serde_json::Deserializer::from_slice(&answer.body).into_iter();
        let answer: Value = match lines.next() {
            Some(Ok(line)) => line,
            _ => panic!("{path}: {} {}", answer.status, answer.text()),
        };
        // A stream wraps its error. Some builds of etcd use version 2 of the gateway, which has no
        // `grpc_code`.
        let error = Some(&answer["error"])
            .filter(|error| error.is_object())
            .unwrap_or(&answer);
        match error.get("grpc_code").or(error.get("code")) {
            Some(code) => Err(format!("{code} {}", text(&error["message"]))),
            None => Ok(answer),
        }
    }

    async fn must(&self, user: &str, path: &str, body: Value) -> Value {
        let answer = self.call(user, path, &body).await;
        answer.unwrap_or_else(|refused| panic!("{user}: {path} {body}: {refused}"))
    }

    async fn log_in(&mut self, name: &'static str, password: &str) -> Result<(), String> {
        let body = json!({"name": name, "password": password});
        let answer = self.call("", "auth/authenticate", &body).await?;
        self.tokens.insert(name, text(&answer["token"]));
        Ok(())
    }

    /// Adds root and alice, gives alice one role for each permission type, and enables authentication.
    async fn enable_auth(&mut self) {
        for name in ["root", "alice"] {
            self.must("", "auth/user/add", json!({"name": name, "password": "p"}))
                .await;
        }
        for (role, kind, key, end) in [
            ("owner", "READWRITE", "a", "c"),
            ("reader", "READ", "r", "s"),
            ("writer", "WRITE", "w", "x"),
        ] {
            self.must("", "auth/role/add", json!({"name": role})).await;
            let perm = json!({"permType": kind, "key": bytes(key), "range_end": bytes(end)});
            self.must("", "auth/role/grant", json!({"name": role, "perm": perm}))
                .await;
            self.must("", "auth/user/grant", json!({"user": "alice", "role": role}))
                .await;
        }
        self.must("", "auth/role/add", json!({"name": "nobodys"})).await;
        self.must("", "auth/user/grant", json!({"user": "root", "role": "root"}))
            .await;
        self.must("", "auth/enable", json!({})).await;
        for name in ["root", "alice"] {
            self.log_in(name, "p").await.unwrap();
        }
        self.tokens.insert("forger", "abcdefghijklmnop.1".to_string());
    }

    /// Grants leases 1 to 5, each with keys that match its name.
    async fn attach(&self) {
        for (lease, keys) in [
            (OWN, &["a"][..]),
            (FOREIGN, &["z"]),
            (MIXED, &["b", "z1"]),
            (READABLE, &["r"]),
            (WRITABLE, &["w"]),
        ] {
            self.must("root", "lease/grant", json!({"ID": lease, "TTL": 1000}))
                .await;
            for key in keys {
                self.must("root", "kv/put", json!({"key": bytes(key), "lease": lease}))
                    .await;
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_string()
}

const OWN: i64 = 1;
const FOREIGN: i64 = 2;
const MIXED: i64 = 3;
const READABLE: i64 = 4;
const WRITABLE: i64 = 5;

/// Whether etcd 3.4 and 3.5 return the same result.
#[derive(Clone, Copy, PartialEq)]
enum Etcd34 {
    Agrees,
    /// Some releases of etcd permit more or less, or return another code.
    Differs,
}
use Etcd34::{Agrees, Differs};

/// User, path, request body, expected result, and whether etcd agrees.
type Case = (&'static str, &'static str, Value, &'static str, Etcd34);

/// Revoking a lease deletes its keys, and listing a lease's keys reveals them, so both need key permissions.
fn lease_cases() -> Vec<Case> {
    let put = |key: &str, lease: i64| json!({"key": bytes(key), "lease": lease});
    let txn = |op: Value| json!({"failure": [{"request_put": op}]});
    let id = |lease: i64| json!({"ID": lease});
    let keys = |lease: i64| json!({"ID": lease, "keys": true});
    vec![
        ("alice", "lease/grant", json!({"ID": 9, "TTL": 1000}), OK, Agrees),
        (
            "",
            "lease/grant",
            json!({"ID": 10, "TTL": 1000}),
            NO_USER,
            Differs,
        ),
        ("alice", "kv/put", put("b1", OWN), OK, Agrees),
        ("alice", "kv/put", put("b1", 9), OK, Agrees),
        ("alice", "kv/put", put("b1", FOREIGN), DENIED, Agrees),
        ("alice", "kv/put", put("b1", MIXED), DENIED, Agrees),
        ("alice", "kv/put", put("b1", READABLE), DENIED, Agrees),
        ("alice", "kv/put", put("b1", WRITABLE), OK, Agrees),
        ("alice", "kv/txn", txn(put("b1", FOREIGN)), DENIED, Differs),
        ("alice", "kv/txn", txn(put("b1", OWN)), OK, Agrees),
        ("alice", "lease/keepalive", id(OWN), OK, Agrees),
        ("alice", "lease/keepalive", id(WRITABLE), OK, Agrees),
        ("alice", "lease/keepalive", id(FOREIGN), DENIED, Differs),
        ("alice", "lease/keepalive", id(MIXED), DENIED, Differs),
        ("", "lease/keepalive", id(OWN), NO_USER, Differs),
        ("alice", "lease/timetolive", id(FOREIGN), OK, Agrees),
        ("alice", "lease/timetolive", keys(OWN), OK, Agrees),
        ("alice", "lease/timetolive", keys(READABLE), OK, Agrees),
        ("alice", "lease/timetolive", keys(WRITABLE), DENIED, Differs),
        ("alice", "lease/timetolive", keys(FOREIGN), DENIED, Differs),
        ("alice", "lease/timetolive", keys(MIXED), DENIED, Differs),
        ("alice", "lease/leases", json!({}), OK, Differs),
        ("alice", "lease/revoke", id(FOREIGN), DENIED, Agrees),
        ("alice", "lease/revoke", id(MIXED), DENIED, Agrees),
        ("alice", "lease/revoke", id(READABLE), DENIED, Agrees),
        ("alice", "lease/revoke", id(WRITABLE), OK, Agrees),
        ("alice", "lease/revoke", id(OWN), OK, Agrees),
    ]
}

/// `prev_kv` requires read permission.
fn prev_kv_cases() -> Vec<Case> {
    let put = |key: &str| json!({"key": bytes(key)});
    let with_prev_kv = |key: &str| json!({"key": bytes(key), "prev_kv": true});
    let nested = |kind: &str, op: Value| json!({"success": [{"request_txn": {"failure": [{kind: op}]}}]});
    vec![
        ("alice", "kv/put", put("w"), OK, Agrees),
        ("alice", "kv/put", with_prev_kv("w"), DENIED, Agrees),
        ("alice", "kv/put", with_prev_kv("a"), OK, Agrees),
        ("alice", "kv/put", put("r"), DENIED, Agrees),
        ("alice", "kv/deleterange", with_prev_kv("w"), DENIED, Agrees),
        ("alice", "kv/deleterange", put("r"), DENIED, Agrees),
        ("alice", "kv/range", put("w"), DENIED, Agrees),
        ("alice", "kv/range", put("r"), OK, Agrees),
        (
            "alice",
            "kv/txn",
            nested("request_put", with_prev_kv("w")),
            DENIED,
            Differs,
        ),
        (
            "alice",
            "kv/txn",
            nested("request_delete_range", with_prev_kv("w")),
            DENIED,
            Differs,
        ),
        ("alice", "kv/txn", nested("request_put", put("w")), OK, Agrees),
        ("alice", "kv/deleterange", put("w"), OK, Agrees),
    ]
}

/// Users may get their own user and roles. The root role can be granted before it is created, but not read.
fn own_user_cases() -> Vec<Case> {
    let user = |name: &str| json!({"name": name});
    let role = |name: &str| json!({"role": name});
    vec![
        ("alice", "auth/user/get", user("alice"), OK, Agrees),
        ("alice", "auth/user/get", user("root"), DENIED, Agrees),
        ("alice", "auth/user/get", user("no such user"), DENIED, Agrees),
        ("alice", "auth/role/get", role("owner"), OK, Agrees),
        ("alice", "auth/role/get", role("nobodys"), DENIED, Agrees),
        ("alice", "auth/role/get", role("root"), DENIED, Agrees),
        ("alice", "auth/role/get", role("no such role"), DENIED, Agrees),
        ("root", "auth/role/get", role("root"), NO_ROLE, Agrees),
        ("root", "auth/role/add", user("root"), OK, Agrees),
        ("root", "auth/role/get", role("root"), OK, Agrees),
        ("root", "auth/role/get", role("nobodys"), OK, Agrees),
        (
            "root",
            "auth/user/get",
            user("no such user"),
            "9 etcdserver: user name not found",
            Agrees,
        ),
        ("root", "auth/role/get", role("no such role"), NO_ROLE, Agrees),
    ]
}

/// Calls that only root may make, and calls that any authenticated user may make.
fn root_cases() -> Vec<Case> {
    let nothing = || json!({});
    let member = || json!({"ID": "1", "peerURLs": ["http://127.0.0.1:1"]});
    let alarm = |action: &str| json!({"action": action, "memberID": "1", "alarm": "NOSPACE"});
    let user = || json!({"name": "alice", "user": "alice", "role": "root", "password": "new"});
    let role = || json!({"name": "owner", "role": "owner", "key": bytes("a"), "range_end": bytes("c")});
    let perm = || json!({"name": "owner", "perm": {"permType": "READWRITE", "key": bytes("z")}});
    vec![
        ("alice", "maintenance/status", nothing(), OK, Differs),
        ("alice", "maintenance/alarm", alarm("GET"), OK, Agrees),
        ("alice", "cluster/member/list", nothing(), OK, Agrees),
        ("", "cluster/member/list", nothing(), NO_USER, Differs),
        ("forger", "cluster/member/list", nothing(), FORGED, Differs),
        ("alice", "kv/compaction", json!({"revision": 1}), DENIED, Differs),
        ("alice", "maintenance/alarm", alarm("ACTIVATE"), DENIED, Differs),
        ("alice", "maintenance/alarm", alarm("DEACTIVATE"), DENIED, Differs),
        ("alice", "maintenance/defragment", nothing(), DENIED_BARE, Agrees),
        ("alice", "maintenance/hash", nothing(), DENIED_BARE, Agrees),
        ("alice", "maintenance/hashkv", nothing(), DENIED_BARE, Differs),
        ("alice", "maintenance/snapshot", nothing(), DENIED_BARE, Agrees),
        (
            "alice",
            "maintenance/transfer-leadership",
            json!({"targetID": "1"}),
            DENIED,
            Differs,
        ),
        ("alice", "cluster/member/add", member(), DENIED, Agrees),
        ("alice", "cluster/member/remove", member(), DENIED, Agrees),
        ("alice", "cluster/member/update", member(), DENIED, Agrees),
        ("alice", "cluster/member/promote", member(), DENIED, Agrees),
        ("alice", "auth/enable", nothing(), DENIED, Agrees),
        ("alice", "auth/disable", nothing(), DENIED, Agrees),
        ("alice", "auth/status", nothing(), OK, Differs),
        ("", "auth/status", nothing(), OK, Differs),
        (
            "alice",
            "auth/user/add",
            json!({"name": "new", "password": "p"}),
            DENIED,
            Agrees,
        ),
        ("alice", "auth/user/list", nothing(), DENIED, Agrees),
        ("alice", "auth/user/delete", user(), DENIED, Agrees),
        ("alice", "auth/user/changepw", user(), DENIED, Agrees),
        ("alice", "auth/user/grant", user(), DENIED, Agrees),
        ("alice", "auth/user/revoke", user(), DENIED, Agrees),
        ("alice", "auth/role/add", json!({"name": "new"}), DENIED, Agrees),
        ("alice", "auth/role/list", nothing(), DENIED, Agrees),
        ("alice", "auth/role/delete", role(), DENIED, Agrees),
        ("alice", "auth/role/grant", perm(), DENIED, Agrees),
        ("alice", "auth/role/revoke", role(), DENIED, Agrees),
    ]
}

/// The Lock and Election services act with the caller's permissions, and lose the status codes of errors.
fn lock_and_election_cases() -> Vec<Case> {
    const DENIED: &str = "2 etcdserver: permission denied";
    const NO_USER: &str = "2 etcdserver: user name is empty";
    const FORGED: &str = "2 etcdserver: invalid auth token";
    let lock = |name: &str| json!({"name": bytes(name), "lease": 9});
    let unlock = |key: &str| json!({"key": bytes(key)});
    let campaign = |name: &str| json!({"name": bytes(name), "lease": 9, "value": ""});
    let leader = |name: &str| json!({"name": bytes(name)});
    vec![
        ("alice", "lock/lock", lock("a"), OK, Agrees),
        ("alice", "lock/lock", lock("z"), DENIED, Agrees),
        ("", "lock/lock", lock("a"), NO_USER, Agrees),
        ("forger", "lock/lock", lock("a"), FORGED, Agrees),
        ("alice", "lock/unlock", unlock("z"), DENIED, Agrees),
        ("alice", "lock/unlock", unlock("a/9"), OK, Agrees),
        ("alice", "election/campaign", campaign("b"), OK, Agrees),
        ("alice", "election/campaign", campaign("z"), DENIED, Agrees),
        ("alice", "election/leader", leader("b"), OK, Agrees),
        ("alice", "election/leader", leader("z"), DENIED, Agrees),
        // etcd closes this stream without an error.
        ("alice", "election/observe", leader("z"), DENIED, Differs),
    ]
}

fn script() -> Vec<Case> {
    [
        lease_cases(),
        prev_kv_cases(),
        own_user_cases(),
        root_cases(),
        lock_and_election_cases(),
    ]
    .concat()
}

/// Runs the script and returns the results that differ from the expected ones.
async fn mismatches(server: &Server, compare: impl Fn(Etcd34) -> bool) -> Vec<String> {
    let mut mismatches = Vec::new();
    for (user, path, body, expected, etcd) in script() {
        if !compare(etcd) {
            continue;
        }
        let answer = server.call(user, path, &body).await;
        let outcome = answer.map_or_else(|refused| refused, |_| OK.to_string());
        if outcome != expected {
            mismatches.push(format!("{user:?}: {path} {body}: {outcome:?}, not {expected:?}"));
        }
    }
    mismatches
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn every_call_enforces_its_permissions() {
    let mut cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let mut ours = Server::new(&cluster.members[0].client_url);
    ours.enable_auth().await;
    ours.attach().await;
    ttl_is_reported_without_access_to_the_keys(&ours).await;
    let wrong = mismatches(&ours, |_| true).await;
    assert!(wrong.is_empty(), "{wrong:#?}");
    check_server_hashes_passwords(&mut ours).await;
    check_idle_token_expires(&mut cluster).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_enforces_the_same_permissions() {
    for binary in Etcd::find_all() {
        let etcd = Etcd::start(&binary).await;
        let mut theirs = Server::new(&etcd.endpoint);
        theirs.enable_auth().await;
        theirs.attach().await;
        ttl_is_reported_without_access_to_the_keys(&theirs).await;
        let wrong = mismatches(&theirs, |etcd| etcd == Agrees).await;
        assert!(wrong.is_empty(), "etcd {}: {wrong:#?}", etcd.version);
        check_server_hashes_passwords(&mut theirs).await;
    }
}

async fn ttl_is_reported_without_access_to_the_keys(server: &Server) {
    for lease in [FOREIGN, MIXED] {
        let response = server
            .must("alice", "lease/timetolive", json!({"ID": lease}))
            .await;
        assert_eq!(response["grantedTTL"], "1000", "{response}");
        assert!(
            text(&response["TTL"]).parse::<i64>().is_ok_and(|ttl| ttl > 0),
            "{response}"
        );
    }
}

/// A client-supplied hash is ignored and the server hashes the password. The field is only for the Raft log.
async fn check_server_hashes_passwords(server: &mut Server) {
    let with_hash =
        |password: &str| json!({"name": "bob", "password": password, "hashedPassword": "Zm9vYmFy"});
    server.must("root", "auth/user/add", with_hash("first")).await;
    server.log_in("bob", "first").await.unwrap();
    server
        .must("root", "auth/user/changepw", with_hash("second"))
        .await;
    server.log_in("bob", "second").await.unwrap();
    assert!(server.log_in("bob", "first").await.is_err(), "the old password");
}

/// Waits longer and longer between calls until the idle token expires.
async fn check_idle_token_expires(cluster: &mut Cluster) {
    assert!(cluster.terminate(0).await.success());
    cluster.set_flags(&["--bcrypt-cost", "4", "--auth-token-ttl", "1"]);
    cluster.spawn(0);
    let mut server = Server::new(&cluster.members[0].client_url);
    wait_for(PATIENCE, "the member to require authentication", || async {
        let refused = cluster.client(0).get("a").await.err()?;
        (refused.code() == Code::InvalidArgument).then_some(())
    })
    .await;
    let mut pause = Duration::from_millis(500);
    let refused = loop {
        server.log_in("alice", "p").await.unwrap();
        tokio::time::sleep(pause).await;
        let body = json!({"key": bytes("a")});
        match server.call("alice", "kv/range", &body).await {
            Ok(_) => assert!(pause < PATIENCE, "the token never expires"),
            Err(refused) => break refused,
        }
        pause *= 2;
    };
    assert_eq!(refused, "16 etcdserver: invalid auth token");
}

/// Each of these requests reads the keys of a lease. If one blocked the only worker, no renewal would
/// succeed.
#[test(multi_thread)]
#[ignore = "timing"]
async fn renewals_continue_while_lease_lookups_wait_for_a_long_delete() {
    let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4", "--max-txn-ops=10000"]).await;
    cluster.env.push(("TOKIO_WORKER_THREADS", "1".to_string()));
    cluster.restart(0).await;
    Keys::default()
        .put(&mut kv(&cluster, 0), 0..10_000)
        .await
        .unwrap();
    let mut server = Server::new(&cluster.members[0].client_url);
    server.enable_auth().await;
    server.attach().await;
    // Every repetition visits the tombstones of the first.
    let delete = async |repetitions: usize| {
        let range = json!({"request_delete_range": {"key": bytes("data/"), "range_end": bytes("data0")}});
        let mut ops = vec![json!({"request_put": {"key": bytes("marker")}})];
        ops.extend(vec![range; repetitions]);
        let began = Instant::now();
        // A request that times out is still applied.
        let _ = server.call("root", "kv/txn", &json!({"success": ops})).await;
        began.elapsed().as_secs_f64()
    };
    delete(1).await;
    let repetitions = (3.0 * 20.0 / delete(20).await) as usize;

    let applied = || cluster.metric(0, "etcd_server_proposals_applied_total");
    let before = applied().await;
    let requests = async {
        cluster
            .await_metric(0, "etcd_server_proposals_committed_total", before + 1)
            .await;
        let mut lookups = Vec::new();
        let mut waiting = FuturesUnordered::new();
        for _ in 0..10 {
            waiting.push(server.must("alice", "lease/timetolive", json!({"ID": OWN, "keys": true})));
            waiting.push(server.must("alice", "lease/leases", json!({})));
            let mut renewal = pin!(server.must("alice", "lease/keepalive", json!({"ID": OWN})));
            loop {
                tokio::select! {
                    Some(response) = waiting.next() => lookups.push(response),
                    _ = &mut renewal => break,
                }
            }
        }
        assert_eq!(applied().await, before, "the renewals waited for the delete");
        lookups.extend(waiting.collect::<Vec<_>>().await);
        for response in lookups {
            let has_visible_leases = response["leases"]
                .as_array()
                .is_some_and(|leases| leases.len() == 3);
            assert!(
                has_visible_leases || response["keys"] == json!([bytes("a")]),
                "{response}"
            );
        }
    };
    tokio::join!(delete(repetitions.min(9000)), requests);
}
