//! Sends the same random requests to several stores and compares the responses field by field.
//!
//! The stores are a Pontoon member, a real etcd and the sequential model. Pontoon is always compared with the
//! model, and with etcd if it is installed. Comparing the model with etcd is what lets other tests rely on
//! the model. The cluster ID, member ID and term are ignored. `PONTOON_SEED` and `PONTOON_REQUESTS` override
//! the seed and the number of requests. A mismatch prints the seed, the request and the responses.
//!
//! Some requests are skipped because etcd has a bug or its versions disagree: see [`excluded`].

use std::collections::BTreeMap;

use futures::future::join_all;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{RequestOp, TxnRequest};

use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::from_env;
use crate::support::generate::{Generator, Near};
use crate::support::model::Model;
use crate::support::rpc::{Answer, Client, Request, is_read_only};
use crate::support::ties::settle;

/// The default number of requests in a run.
const REQUESTS: u64 = 20_000;

/// Returns the reason to skip a request, if there is one.
///
/// | excluded | reason |
/// |---|---|
/// | a txn with a delete up to `\0` and a put with `ignore_value` or `ignore_lease` | etcd treats the `\0` literally when it checks for duplicate keys and applies the delete. The put then panics on every member, and again at each restart. Pontoon returns "key not found" |
/// | invalid sort targets and orders | etcd 3.5.1 crashes on an invalid target. Later versions and Pontoon return "invalid sort option". The generator produces none |
/// | messages above the transport's limit | The error text comes from the gRPC library. The generator produces none |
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
fn visit(txn: &TxnRequest, see: &mut dyn FnMut(&Op)) {
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(Op::RequestTxn(nested)) => visit(nested, see),
            Some(plain) => see(plain),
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
const MUST_MEET: [(&str, &str); 30] = [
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
    fn count(&mut self, request: &Request, answer: &Answer) {
        let kind = match request {
            Request::Range(_) => "range",
            Request::Put(_) => "put",
            Request::Delete(_) => "delete",
            Request::Txn(txn) if is_read_only(txn) => "read txn",
            Request::Txn(_) => "txn",
            Request::Compact(_) => "compact",
        };
        let outcome = answer
            .as_ref()
            .map_or_else(|refusal| refusal.text.clone(), |_| "ok".to_string());
        *self.0.entry((kind, outcome)).or_default() += 1;
    }

    /// Prints the counts, and panics if a required outcome never occurred.
    fn check(&self) {
        for ((kind, outcome), count) in &self.0 {
            println!("{count:>8}  {kind}: {outcome}");
        }
        for (kind, outcome) in MUST_MEET {
            let met = self.0.contains_key(&(kind, outcome.to_string()));
            assert!(
                met,
                "no {kind} was answered {outcome:?}: the requests are not varied enough"
            );
        }
    }
}

/// Sends the same requests to every store; panics at the first difference.
async fn compare(mut stores: Vec<(String, Store)>) {
    let seed = from_env("PONTOON_SEED", 1);
    let requests = from_env("PONTOON_REQUESTS", REQUESTS);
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
        let answers = join_all(stores.iter_mut().map(|(_, store)| store.answer(&request))).await;
        let answers: Vec<Answer> = answers
            .into_iter()
            .map(|answer| settle(&request, answer))
            .collect();
        if answers.iter().any(|answer| *answer != answers[0]) {
            let said = |((name, _), answer): (&(String, Store), &Answer)| format!("{name}: {answer:?}\n");
            let all: String = stores.iter().zip(&answers).map(said).collect();
            panic!("seed {seed}, request {sent}: {request:?}\n{all}");
        }
        let _ = guide.answer(&request);
        coverage.count(&request, &answers[0]);
        sent += 1;
    }
    let names: Vec<&str> = stores.iter().map(|(name, _)| name.as_str()).collect();
    println!(
        "{} gave the same answers to {sent} requests (seed {seed})",
        names.join(" and ")
    );
    coverage.check();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_responses_match_the_model_and_etcd() {
    let cluster = Cluster::start(1).await;
    let mut stores = vec![
        ("the model".to_string(), Store::Model(Box::default())),
        ("a member".to_string(), Store::Server(cluster.client(0))),
    ];
    // Keep the handle until the end, because dropping it stops etcd.
    let etcd = start_etcd().await;
    if let Some(etcd) = &etcd {
        stores.push((format!("etcd {}", etcd.version), Store::Server(etcd.client())));
    }
    compare(stores).await;
}

async fn start_etcd() -> Option<Etcd> {
    let Some(binary) = Etcd::find() else {
        println!("no etcd on this machine: compared with the model alone");
        return None;
    };
    Some(Etcd::start(&binary).await)
}
