//! Noninterference: data that a user may not read has no effect on that user's responses.
//!
//! Two runs differ only in the names, not the number, of the keys, leases, users and roles that alice may not
//! see. Alice, an unauthenticated client and a client with a forged token then send the same random requests
//! to every method, with the hidden names of both runs among their guesses. The responses must be identical.
//!
//! Lease IDs are not guessed. They are random, and a grant with a chosen ID always reveals whether that ID is
//! taken.

use bytes::{Buf, BufMut, Bytes};
use pontoon::client::{Client, Options};
use pontoon::pb::REFLECTION;
use pontoon::pb::authpb::Permission;
use pontoon::pb::authpb::permission::Type;
use pontoon::pb::etcdserverpb::*;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, Value};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

use crate::support::cluster::{Cluster, PATIENCE};
use crate::support::http::ask;
use crate::support::rpc::channel;
use crate::support::{from_env, stressed};

const REQUESTS: u64 = 1500;
/// The number of hidden keys, leases, users and roles in a run.
const HIDDEN: usize = 4;
/// Packages whose services are called.
const PACKAGES: [&str; 4] = ["etcdserverpb", "v3lockpb", "v3electionpb", "pontoon.client"];
/// The keys that alice may see.
const VISIBLE: [&str; 4] = ["a", "a1", "b", "b1"];
const LEASES: [i64; 2] = [101, 102];
/// Fields that differ between clusters or over time.
const VARYING: [&str; 17] = [
    "timeMs",
    "nextTimeMs",
    "cluster_id",
    "clusterId",
    "member_id",
    "memberId",
    "members",
    "peerUrls",
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "leader",
    "leader_id",
    "leaderId",
    "token",
    "TTL",
];

/// Returns the hidden names of a run, which all have the same length.
fn hidden(run: usize) -> Vec<String> {
    (0..HIDDEN).map(|at| format!("s{run}{at}")).collect()
}

fn client(cluster: &Cluster, login: Option<&str>) -> Client {
    let options = Options {
        login: login.map(|name| (name.to_string(), "p".to_string())),
        ..Options::default()
    };
    Client::with(&[cluster.members[0].client_url.clone()], options).unwrap()
}

/// Starts a cluster with the hidden data and the user alice, who can read and write `a…` and `b…`.
async fn start(run: usize) -> Cluster {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let setup = client(&cluster, None);
    let names = hidden(run);
    let known = ["root", "alice"].map(|name| (name.to_string(), "p"));
    let users = names.iter().map(|name| (name.clone(), "hidden"));
    for (name, password) in known.into_iter().chain(users) {
        let user = AuthUserAddRequest {
            name: name.clone(),
            password: password.to_string(),
            ..Default::default()
        };
        setup.user_add(user).await.unwrap();
        let role = AuthRoleAddRequest { name: name.clone() };
        setup.role_add(role).await.unwrap();
        let grant = AuthUserGrantRoleRequest {
            user: name.clone(),
            role: name.clone(),
        };
        setup.user_grant_role(grant).await.unwrap();
    }
    let perm = Permission {
        perm_type: Type::Readwrite as i32,
        key: "a".into(),
        range_end: "c".into(),
    };
    let grant = AuthRoleGrantPermissionRequest {
        name: "alice".to_string(),
        perm: Some(perm),
    };
    setup.role_grant_permission(grant).await.unwrap();
    for (at, name) in names.iter().enumerate() {
        let id = 1000 * (run as i64 + 1) + at as i64;
        setup
            .lease_grant(LeaseGrantRequest { ttl: 1000, id })
            .await
            .unwrap();
        let put = PutRequest {
            key: name.clone().into(),
            value: name.clone().into(),
            lease: id,
            ..PutRequest::default()
        };
        setup.put(put).await.unwrap();
    }
    setup.auth_enable(AuthEnableRequest {}).await.unwrap();
    cluster
}

/// Generates random requests for any method from its descriptor.
struct Generator {
    rng: StdRng,
    names: Vec<String>,
}

impl Generator {
    fn message(&mut self, of: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(of.clone());
        for field in of.fields() {
            // Always set these fields. For example, a lease without an ID would get a random one.
            let is_needed = ["ID", "lease", "TTL", "name"].contains(&field.name());
            if !is_needed && self.rng.random_bool(0.4) || depth > 3 {
                continue;
            }
            let value = if field.is_list() {
                Value::List(
                    (0..self.rng.random_range(0..3))
                        .map(|_| self.value(&field, depth))
                        .collect(),
                )
            } else {
                self.value(&field, depth)
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> Value {
        let number = match field.name() {
            "ID" | "lease" => *LEASES.choose(&mut self.rng).unwrap(),
            "TTL" => 1000,
            _ => self.rng.random_range(0..8),
        };
        match field.kind() {
            Kind::Message(inner) => Value::Message(self.message(&inner, depth + 1)),
            Kind::Enum(kind) => {
                let numbers: Vec<i32> = kind.values().map(|value| value.number()).collect();
                Value::EnumNumber(*numbers.choose(&mut self.rng).unwrap())
            }
            Kind::Bool => Value::Bool(self.rng.random()),
            Kind::Bytes => Value::Bytes(self.name().into()),
            Kind::String if field.name() == "password" => Value::String("p".to_string()),
            Kind::String => Value::String(self.name()),
            Kind::Int32 | Kind::Sint32 => Value::I32(number as i32),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Uint64 => Value::U64(number as u64),
            _ => Value::I64(number),
        }
    }

    fn name(&mut self) -> String {
        self.names.choose(&mut self.rng).unwrap().clone()
    }
}

/// A codec for messages that are described at run time.
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Dynamic;
    type Decoder = Dynamic;

    fn encoder(&mut self) -> Dynamic {
        Dynamic(self.0.clone())
    }

    fn decoder(&mut self) -> Dynamic {
        Dynamic(self.0.clone())
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&prost::Message::encode_to_vec(&message));
        Ok(())
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let bytes: Bytes = from.copy_to_bytes(from.remaining());
        let message = DynamicMessage::decode(self.0.clone(), bytes);
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// Returns the first response message, or the error.
async fn answer(
    url: &str,
    method: &MethodDescriptor,
    message: DynamicMessage,
    token: Option<&str>,
) -> String {
    let mut grpc = tonic::client::Grpc::new(channel(url));
    grpc.ready().await.unwrap();
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    let path = pontoon::pb::path(method).parse().unwrap();
    let first = async {
        let responses = grpc
            .server_streaming(request, path, Dynamic(method.output()))
            .await?;
        responses.into_inner().message().await
    };
    let first = tokio::time::timeout(PATIENCE, first).await;
    match first.unwrap_or_else(|_| panic!("{} timed out", method.full_name())) {
        Ok(None) => "nothing".to_string(),
        Ok(Some(message)) => {
            let mut json = serde_json::to_value(&message).unwrap();
            remove_varying(&mut json);
            json.to_string()
        }
        Err(status) => format!("{:?} {}", status.code(), status.message()),
    }
}

fn remove_varying(json: &mut serde_json::Value) {
    match json {
        serde_json::Value::Object(fields) => {
            fields.retain(|name, _| !VARYING.contains(&name.as_str()) && !name.starts_with("dbSize"));
            fields.values_mut().for_each(remove_varying);
        }
        serde_json::Value::Array(items) => items.iter_mut().for_each(remove_varying),
        _ => {}
    }
}

/// Keeps requests from blocking: locks and elections use a single lease, only a forbidden name is observed,
/// and a watch stream starts with a create request.
fn avoid_waiting(method: &MethodDescriptor, message: &mut DynamicMessage, generator: &mut Generator) {
    if ["Lock", "Campaign"].contains(&method.name()) {
        message.set_field_by_name("lease", Value::I64(LEASES[0]));
    }
    if method.name() == "Watch"
        && let Some(create) = method.input().get_field_by_name("create_request")
    {
        message.set_field(&create, generator.value(&create, 0));
    }
    if method.name() == "Observe" {
        message.set_field_by_name("name", Value::Bytes(hidden(0)[0].clone().into()));
    }
}

/// Returns every request and response of one run.
async fn transcript(run: usize, seed: u64, requests: u64) -> Vec<String> {
    let cluster = start(run).await;
    let url = &cluster.members[0].client_url;
    let alice = client(&cluster, Some("alice"));
    let token = alice.token_to_lend().await.unwrap().unwrap();
    let methods: Vec<MethodDescriptor> = REFLECTION
        .services()
        .filter(|service| PACKAGES.contains(&service.package_name()))
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let visible = VISIBLE.map(str::to_string).into_iter();
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        names: visible
            .chain(["alice", "root", "", "\0"].map(str::to_string))
            .chain(hidden(0))
            .chain(hidden(1))
            .collect(),
    };
    let mut transcript = Vec::new();
    for at in 0..requests {
        let method = &methods[at as usize % methods.len()];
        let mut message = generator.message(&method.input(), 0);
        avoid_waiting(method, &mut message, &mut generator);
        let (caller, token) = match generator.rng.random_range(0..8) {
            0 => ("anonymous", None),
            1 => ("a forger", Some("abcdefghijklmnop.1")),
            _ => ("alice", Some(&token[..])),
        };
        let request = serde_json::to_string(&message).unwrap();
        let response = answer(url, method, message, token).await;
        transcript.push(format!("{caller}: {} {request}: {response}", method.full_name()));
    }
    check_pages_omit_hidden_names(url, &token, &hidden(run)).await;
    transcript
}

async fn check_pages_omit_hidden_names(url: &str, token: &str, hidden: &[String]) {
    for path in [
        "/",
        "/metrics",
        "/health",
        "/readyz?verbose",
        "/version",
        "/ui/journal",
        "/ui/cluster",
        "/kv/?prefix",
    ] {
        for headers in [&[][..], &[("Authorization", token)]] {
            let response = ask(url, "GET", path, headers, b"").await.text();
            let named = hidden.iter().find(|name| response.contains(&name[..]));
            assert_eq!(named, None, "{path}: {response}");
        }
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn hidden_data_does_not_affect_responses() {
    let seed = from_env("PONTOON_SEED", 1);
    let requests = stressed(REQUESTS);
    let first = transcript(0, seed, requests).await;
    let second = transcript(1, seed, requests).await;
    for (first, second) in first.iter().zip(&second) {
        assert_eq!(first, second, "seed {seed}");
    }
    let served = first
        .iter()
        .filter(|line| line.starts_with("alice") && line.contains("\"revision\""));
    assert!(
        served.count() as u64 > requests / 20,
        "too few requests succeeded: {first:#?}"
    );
}
