//! Generates floods for every RPC and HTTP route from a seed.
//!
//! RPCs and gateway paths come from the protobuf descriptors, so new ones are covered automatically. The
//! clients are careless, not malicious: they use only their own keys, leases and users, and their
//! administrative requests name no existing member and raise no alarm.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use pontoon::pb;
use pontoon::pb::etcdserverpb::TxnRequest;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, Value};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tonic_health::pb::HealthCheckRequest;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::call::{Call, Protocol, range_of, shuffled_load};
use super::flood::{Behavior, Flood};
use super::sort::Sort;
use crate::support::rpc::op;

/// The keys are under `careless/0/` to `careless/7/`.
pub const DIRECTORIES: usize = 8;
/// The prefix of many small values, which the clients read but never delete.
pub const SMALL_VALUES: &str = "careless/small/";
/// The clients share the leases from 1 to this ID.
pub const LEASES: i64 = 4;

/// Slightly more than a member accepts.
const MAX_REQUEST_BYTES: usize = 1_600_000;

const PAGES: &[&str] = &[
    "/",
    "/ui/app.js",
    "/ui/state",
    "/ui/journal",
    "/ui/events?all",
    "/health",
    "/livez",
    "/readyz",
    "/metrics",
    "/version",
    "/debug/vars",
];
const KEY_ROUTES: &[(Method, &str)] = &[
    (Method::GET, "1"),
    (Method::GET, "?prefix"),
    (Method::GET, "?prefix&keys"),
    (Method::GET, "?prefix&history"),
    (Method::GET, "?prefix&watch"),
    (Method::PUT, "1"),
    (Method::POST, "2?ttl=5"),
    (Method::DELETE, "?prefix"),
];
/// The methods whose cost depends most on the request.
const COSTLY: &[&str] = &[
    "Range",
    "RangeStream",
    "Put",
    "Txn",
    "DeleteRange",
    "Watch",
    "LeaseGrant",
    "LeaseKeepAlive",
    "Lock",
];

#[derive(Clone)]
enum Route {
    Rpc(MethodDescriptor),
    Gateway(MethodDescriptor, String),
    Health(&'static str),
    Reflection(&'static str),
    Page(&'static str),
    Keys(Method, &'static str),
    /// Many distinct keys, which give the other routes something to read and delete.
    BulkLoad,
    /// A sorted list. The other routes rarely combine the fields of one.
    Sorted,
}

fn routes() -> Vec<Route> {
    let mut routes = [vec![Route::BulkLoad; 4], vec![Route::Sorted; 4]].concat();
    for service in pb::REFLECTION
        .services()
        .filter(|service| service.package_name() != "pontoon.peer")
    {
        for method in service.methods() {
            routes.extend(
                gateway_paths(&method)
                    .into_iter()
                    .map(|path| Route::Gateway(method.clone(), path)),
            );
            routes.push(Route::Rpc(method));
        }
    }
    routes.extend(["Check", "Watch"].map(Route::Health));
    routes.extend(["v1", "v1alpha"].map(Route::Reflection));
    routes.extend(PAGES.iter().copied().map(Route::Page));
    routes.extend(
        KEY_ROUTES
            .iter()
            .map(|(method, rest)| Route::Keys(method.clone(), rest)),
    );
    routes
}

fn gateway_paths(method: &MethodDescriptor) -> Vec<String> {
    let annotation = pb::REFLECTION.get_extension_by_name("google.api.http").unwrap();
    let rule = serde_json::to_value(method.options().get_extension(&annotation).as_message()).unwrap();
    let more = rule["additionalBindings"].as_array().into_iter().flatten();
    more.chain([&rule])
        .filter_map(|rule| Some(rule["post"].as_str()?.to_string()))
        .collect()
}

impl Route {
    fn is_costly(&self) -> bool {
        match self {
            Route::Rpc(method) | Route::Gateway(method, _) => COSTLY.contains(&method.name()),
            other => matches!(other, Route::Keys(..) | Route::BulkLoad | Route::Sorted),
        }
    }
}

pub struct Generator {
    rng: StdRng,
    routes: Vec<Route>,
    /// The routes that have not had their turn in this round.
    unused: Vec<Route>,
    /// The store's revision. Requests name revisions relative to it.
    pub revision: i64,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator {
            rng: StdRng::seed_from_u64(seed),
            routes: routes(),
            unused: Vec::new(),
            revision: 1,
        }
    }

    /// A flood with one call for each route and each kind of sort, so that even a short run reaches all of
    /// them.
    pub fn every_route(&mut self) -> Flood {
        let mut calls: Vec<Call> = routes()
            .iter()
            .map(|route| self.calls(route, 1).remove(0))
            .collect();
        calls.extend(
            Sort::all()
                .into_iter()
                .map(|sort| self.sorted(sort, SMALL_VALUES)),
        );
        let flood = Flood::of(calls.len(), calls[0].clone());
        Flood {
            calls,
            limit: Duration::from_secs(3),
            ..flood
        }
    }

    /// The next flood, and which of three members receives it.
    pub fn flood(&mut self) -> (Flood, usize) {
        let route = self.route();
        let variety = self.size(8);
        let concurrency = self.size(1000);
        let cancel = Behavior::Cancel(Duration::from_millis(self.size(1000) as u64));
        let flood = Flood {
            client: self.rng.random_range(2..6),
            calls: self.calls(&route, variety),
            total: concurrency * self.size(100),
            concurrency,
            connections: self.size(concurrency),
            behavior: self.pick(&[
                Behavior::Read,
                Behavior::Read,
                cancel,
                Behavior::HalfSend,
                Behavior::Stall,
            ]),
            limit: Duration::from_millis(self.rng.random_range(500..8000)),
        };
        (flood, self.rng.random_range(0..3))
    }

    fn route(&mut self) -> Route {
        if self.rng.random() {
            let costly: Vec<Route> = self
                .routes
                .iter()
                .filter(|route| route.is_costly())
                .cloned()
                .collect();
            return self.pick(&costly);
        }
        if self.unused.is_empty() {
            self.unused = self.routes.clone();
            self.unused.shuffle(&mut self.rng);
        }
        self.unused.pop().unwrap()
    }

    fn calls(&mut self, route: &Route, variety: usize) -> Vec<Call> {
        (0..variety)
            .flat_map(|_| self.variant(route))
            .take(2000)
            .collect()
    }

    fn variant(&mut self, route: &Route) -> Vec<Call> {
        let protocol = self.pick(&[Protocol::Http1, Protocol::Http2]);
        let plain = |method, path: &str, body: Option<Bytes>| Call::http(protocol, method, path, body);
        vec![match route {
            Route::Rpc(method) => {
                let message = self.message(method.input(), MAX_REQUEST_BYTES);
                self.streamed(method, Call::grpc(&pb::path(method), &[message]))
            }
            Route::Gateway(method, path) => {
                let json = serde_json::to_string(&self.message(method.input(), MAX_REQUEST_BYTES)).unwrap();
                let mut call = plain(Method::POST, path, Some((json + "\n").into()));
                call.protocol = self.pick(&[protocol, protocol, Protocol::WebSocket]);
                self.streamed(method, call)
            }
            Route::Health(method) => Call::grpc(
                &format!("/grpc.health.v1.Health/{method}"),
                &[HealthCheckRequest::default()],
            ),
            Route::Reflection(version) => {
                let request = ServerReflectionRequest {
                    host: String::new(),
                    message_request: Some(MessageRequest::FileContainingSymbol("etcdserverpb.KV".into())),
                };
                let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
                Call::grpc(&path, &[request]).repeated(self.size(100))
            }
            Route::Page(path) => plain(Method::GET, path, None),
            Route::Keys(method, rest) => {
                let body = [Method::PUT, Method::POST]
                    .contains(method)
                    .then(|| self.value(MAX_REQUEST_BYTES));
                plain(method.clone(), &format!("/kv/{}{rest}", self.directory()), body)
            }
            Route::Sorted => {
                let sort = self.pick(&Sort::all());
                let directory = self.directory();
                let prefix = self.pick(&["careless/", SMALL_VALUES, &directory]);
                self.sorted(sort, prefix)
            }
            Route::BulkLoad => {
                let prefix = format!("{}{}/", self.directory(), self.rng.random::<u16>());
                let value_bytes = self.size(10_000);
                let keys = self.size(8_000_000 / (value_bytes + 100));
                let lease = self.pick(&[0, 0, LEASES]);
                return shuffled_load(&prefix, keys, value_bytes, lease)
                    .map(Call::txn)
                    .collect();
            }
        }]
    }

    fn sorted(&mut self, sort: Sort, prefix: &str) -> Call {
        let range = sort.of(range_of(prefix));
        if self.rng.random_bool(0.7) {
            return Call::grpc("/etcdserverpb.KV/Range", &[range]);
        }
        Call::txn(TxnRequest {
            success: vec![op(Op::RequestRange(range))],
            ..TxnRequest::default()
        })
    }

    fn streamed(&mut self, method: &MethodDescriptor, call: Call) -> Call {
        call.repeated(if method.is_client_streaming() {
            self.size(10_000)
        } else {
            1
        })
    }

    /// A random message, whose values have about `room` bytes at most.
    fn message(&mut self, descriptor: MessageDescriptor, room: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        if descriptor.name() == "AlarmRequest" || descriptor.name().starts_with("Member") {
            return message;
        }
        let mut fields: Vec<_> = descriptor
            .fields()
            .filter(|field| field.containing_oneof().is_none())
            .collect();
        for oneof in descriptor.oneofs() {
            let choices: Vec<_> = oneof.fields().collect();
            // The first choice is a read or a new watch.
            let any = self.pick(&choices);
            fields.push(self.pick(&[choices[0].clone(), any]));
        }
        for field in fields {
            if let Some(value) = self.field(&field, room) {
                message.set_field(&field, value);
            }
        }
        if descriptor.get_field_by_name("range_end").is_some() && self.rng.random_bool(0.8) {
            let is_wide = descriptor.name() != "DeleteRangeRequest" && self.rng.random();
            let range = range_of(&if is_wide {
                "careless/".to_string()
            } else {
                self.directory()
            });
            message.set_field_by_name("key", Value::Bytes(range.key));
            message.set_field_by_name("range_end", Value::Bytes(range.range_end));
        }
        message
    }

    /// A plausible value for a field, or `None` for its default.
    fn field(&mut self, field: &FieldDescriptor, room: usize) -> Option<Value> {
        let is_rare = self.rng.random_bool(0.2);
        Some(match (field.kind(), field.name()) {
            (Kind::Message(_), "compare" | "failure") if !is_rare => return None,
            (Kind::Message(inner), _) if field.is_list() && room > 1000 => {
                let count = self.size((room / 12_000).clamp(1, 128));
                let mut next = || Value::Message(self.message(inner.clone(), room / (count + 1)));
                // Unrelated writes usually overlap, which makes a transaction invalid.
                Value::List(if is_rare {
                    vec![next(); count]
                } else {
                    (0..count).map(|_| next()).collect()
                })
            }
            _ if field.is_list() || field.is_map() => return None,
            (Kind::Message(inner), _) => Value::Message(self.message(inner, room)),
            (Kind::Bytes, "key" | "name") => {
                Value::Bytes(format!("{}{}", self.directory(), self.size(1000)).into())
            }
            (Kind::Bytes, "value" | "blob") => Value::Bytes(self.value(room)),
            (Kind::String, "name" | "user" | "role" | "password") => {
                Value::String(format!("careless{}", self.size(4)))
            }
            (Kind::Int64, "TTL") => Value::I64(self.size(20) as i64),
            (Kind::Int64, "ID" | "lease") => {
                let is_optional =
                    ["PutRequest", "LeaseGrantRequest"].contains(&field.parent_message().name());
                Value::I64(if is_optional && !is_rare {
                    0
                } else {
                    self.rng.random_range(1..=LEASES)
                })
            }
            (Kind::Int64, "limit") if is_rare => Value::I64(self.size(100_000) as i64),
            (Kind::Int64, "start_revision" | "from_revision") if !is_rare => self.past_revision(),
            (Kind::Int64, "revision") if is_rare || field.parent_message().name() != "RangeRequest" => {
                self.past_revision()
            }
            (Kind::Bool, "prev_kv" | "fragment") => Value::Bool(self.rng.random()),
            (Kind::Bool, _) => Value::Bool(is_rare),
            (Kind::Enum(values), _) if is_rare => {
                Value::EnumNumber(self.pick(&values.values().collect::<Vec<_>>()).number())
            }
            _ => return None,
        })
    }

    fn past_revision(&mut self) -> Value {
        Value::I64((self.revision - self.size(3000) as i64).max(1))
    }

    fn directory(&mut self) -> String {
        format!("careless/{}/", self.rng.random_range(0..DIRECTORIES))
    }

    /// `ignore_value` is valid only with an empty value.
    fn value(&mut self, room: usize) -> Bytes {
        let length = self.size(room.max(1));
        vec![b'v'; self.pick(&[0, length, length, length])].into()
    }

    /// A number from 1 to `max`. Every order of magnitude occurs, and the highest one most often.
    fn size(&mut self, max: usize) -> usize {
        if self.rng.random_bool(0.4) {
            self.rng.random_range(1..=max)
        } else {
            (max as f64).powf(self.rng.random()) as usize
        }
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).unwrap().clone()
    }
}

#[test]
#[ignore = "slow"]
fn seed_determines_the_floods() {
    let floods = |seed| {
        let mut generator = Generator::new(seed);
        (generator.every_route(), generator.flood())
    };
    let first = floods(1);
    assert!(first == floods(1) && first != floods(2));
    for path in [
        "/v3/kv/lease/revoke",
        "/v3/watch",
        "/pontoon.client.History/Follow",
        "/metrics",
    ] {
        assert!(
            first.0.calls.iter().any(|call| call.path == path),
            "{path} is missing"
        );
    }
}
