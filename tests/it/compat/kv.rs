//! Sends the same random requests to several stores and compares the responses field by field.
//!
//! The stores are a Pontoon member, a real etcd and the sequential model. One test compares Pontoon with the
//! model, and another compares all three. Comparing the model with etcd is what lets other tests rely on
//! the model. The cluster ID, member ID and term are ignored. A mismatch prints the seed, the request and the
//! responses.
//!
//! Some requests are skipped because etcd has a bug or its versions disagree: see [`excluded`].

use std::collections::BTreeMap;

use futures::future::join_all;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{RequestOp, TxnRequest};

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::generate::{Generator, Near};
use crate::support::model::Model;
use crate::support::rpc::{Answer, Client, Request, is_read_only};
use crate::support::ties::settle;
use crate::support::{from_env, stressed};

/// The default number of requests in a run.
const REQUESTS: u64 = 20_000;

/// Returns the reason to skip a request, if there is one.
///
/// A transaction with a delete up to `\0` and a put with `ignore_value` or `ignore_lease` is skipped. etcd
/// treats the `\0` literally when it checks for duplicate keys, and applies the delete. The put then panics
/// on every member, and again at each restart. Pontoon returns "key not found".
///
/// The generator never produces two other kinds of request:
///
/// - Invalid sort targets and orders. etcd 3.5.1 crashes on an invalid target, while later versions and
///   Pontoon return "invalid sort option".
/// - Messages above the transport's limit, whose error text comes from the gRPC library.
pub fn excluded(request: &Request) -> Option<&'static str> {
    let Request::Txn(txn) = request else { return None };
    let mut found = (false, false);
    visit(txn, &mut |op| match op {
        Op::RequestDeleteRange(delete) => found.0 |= delete.range_end[..] == [0],
        Op::RequestPut(put) => found.1 |= put.ignore_value || put.ignore_lease,
        _ => {}
    });
    (found == (true, true)).then_some("a delete up to \\0 with an ignoring put")
}

/// Visits every operation in both branches, including nested transactions.
fn visit(txn: &TxnRequest, visitor: &mut dyn FnMut(&Op)) {
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(Op::RequestTxn(nested)) => visit(nested, visitor),
            Some(plain) => visitor(plain),
            None => {}
        }
    }
}

/// A store under comparison.
enum Store {
    Model(Box<Model>),
    Server(Client),
}

impl Store {
    async fn answer(&mut self, request: &Request) -> Answer {
        match self {
            Store::Model(model) => model.answer(request),
            Store::Server(client) => client.ask(request.clone()).await,
        }
    }
}

/// Counts by request kind and outcome.
#[derive(Default)]
struct Coverage(BTreeMap<(&'static str, String), usize>);

/// Outcomes that a run must cover to be meaningful. Each is "ok" or the text of an error.
const REQUIRED_OUTCOMES: [(&str, &str); 30] = [
    ("range", "ok"),
    ("range", "etcdserver: key is not provided"),
    ("range", "etcdserver: mvcc: required revision has been compacted"),
    (
        "range",
        "etcdserver: mvcc: required revision is a future revision",
    ),
    ("put", "ok"),
    ("put", "etcdserver: key is not provided"),
    ("put", "etcdserver: value is provided"),
    ("put", "etcdserver: lease is provided"),
    ("put", "etcdserver: key not found"),
    ("put", "etcdserver: requested lease not found"),
    ("put", "etcdserver: request is too large"),
    ("delete", "ok"),
    ("delete", "etcdserver: key is not provided"),
    ("compact", "ok"),
    (
        "compact",
        "etcdserver: mvcc: required revision has been compacted",
    ),
    (
        "compact",
        "etcdserver: mvcc: required revision is a future revision",
    ),
    ("read txn", "ok"),
    ("read txn", "etcdserver: key is not provided"),
    (
        "read txn",
        "etcdserver: mvcc: required revision has been compacted",
    ),
    (
        "read txn",
        "etcdserver: mvcc: required revision is a future revision",
    ),
    ("read txn", "etcdserver: too many operations in txn request"),
    ("txn", "ok"),
    ("txn", "etcdserver: key is not provided"),
    ("txn", "etcdserver: key not found"),
    ("txn", "etcdserver: value is provided"),
    ("txn", "etcdserver: lease is provided"),
    ("txn", "etcdserver: requested lease not found"),
    ("txn", "etcdserver: duplicate key given in txn request"),
    ("txn", "etcdserver: mvcc: required revision has been compacted"),
    ("txn", "etcdserver: mvcc: required revision is a future revision"),
];

impl Coverage {
    fn count(&mut self, request: &Request, response: &Answer) {
        let kind = match request {
            Request::Range(_) => "range",
            Request::Put(_) => "put",
            Request::Delete(_) => "delete",
            Request::Txn(txn) if is_read_only(txn) => "read txn",
            Request::Txn(_) => "txn",
            Request::Compact(_) => "compact",
        };
        let outcome = response
            .as_ref()
            .map_or_else(|refusal| refusal.text.clone(), |_| "ok".to_string());
        *self.0.entry((kind, outcome)).or_default() += 1;
    }

    /// Prints the counts, and panics if a required outcome never occurred.
    fn check(&self) {
        for ((kind, outcome), count) in &self.0 {
            println!("{count:>8}  {kind}: {outcome}");
        }
        for (kind, outcome) in REQUIRED_OUTCOMES {
            let occurred = self.0.contains_key(&(kind, outcome.to_string()));
            assert!(
                occurred,
                "no {kind} had the outcome {outcome:?}: the requests are not varied enough"
            );
        }
    }
}

/// Sends the same requests to every store; panics at the first difference.
async fn compare(mut stores: Vec<(String, Store)>, requests: u64) -> Coverage {
    let seed = from_env("PONTOON_SEED", 1);
    let mut generator = Generator::new(seed);
    // This model only tracks the current and compacted revisions for the generator.
    let mut guide = Model::default();
    let mut coverage = Coverage::default();
    let mut sent = 0;
    while sent < requests {
        let request = generator.request(Near {
            revision: guide.revision(),
            compacted: guide.compacted(),
        });
        if excluded(&request).is_some() {
            continue;
        }
        let responses = join_all(stores.iter_mut().map(|(_, store)| store.answer(&request))).await;
        let responses: Vec<Answer> = responses
            .into_iter()
            .map(|response| settle(&request, response))
            .collect();
        if responses.iter().any(|response| *response != responses[0]) {
            let describe =
                |((name, _), response): (&(String, Store), &Answer)| format!("{name}: {response:?}\n");
            let all: String = stores.iter().zip(&responses).map(describe).collect();
            panic!("seed {seed}, request {sent}: {request:?}\n{all}");
        }
        let _ = guide.answer(&request);
        coverage.count(&request, &responses[0]);
        sent += 1;
    }
    let names: Vec<&str> = stores.iter().map(|(name, _)| name.as_str()).collect();
    println!(
        "{} returned the same responses to {sent} requests (seed {seed})",
        names.join(" and ")
    );
    coverage
}

#[test(multi_thread)]
async fn kv_responses_match_the_model() {
    let cluster = Cluster::start(1).await;
    compare(
        vec![
            ("the model".to_string(), Store::Model(Box::default())),
            ("Pontoon".to_string(), Store::Server(cluster.client(0))),
        ],
        stressed(REQUESTS / 20),
    )
    .await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn kv_responses_match_the_model_and_etcd() {
    let cluster = Cluster::start(1).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    compare(
        vec![
            ("the model".to_string(), Store::Model(Box::default())),
            ("Pontoon".to_string(), Store::Server(cluster.client(0))),
            (format!("etcd {}", etcd.version), Store::Server(etcd.client())),
        ],
        stressed(REQUESTS),
    )
    .await
    .check();
}
