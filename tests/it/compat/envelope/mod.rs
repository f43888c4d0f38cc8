//! Sends the same request to etcd and to Pontoon in generated envelopes: everything around the message.
//!
//! A request that etcd serves must be served, unless the reference page lists its form as a difference. Each
//! seed gives one connection, with [gRPC](grpc) or [HTTP/1](http1).

mod grpc;
mod hpack;
mod http1;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::drop_in::differences;
use crate::support::cluster::Cluster;
use crate::support::etcd::Etcd;
use crate::support::programs::etcd_3_5;
use crate::support::{from_env, stressed};

const KEY: &str = "k";
/// Larger than the small flow control windows.
const VALUE: &str = "the value of the key, which every successful read of it must return in full";

/// The choices of one envelope.
struct Choices {
    rng: StdRng,
    /// The row of the reference page that allows Pontoon to refuse it.
    difference: Option<&'static str>,
    /// A description, for the report of a failure.
    made: Vec<String>,
}

impl Choices {
    /// Returns the first option in half of the cases, and otherwise any.
    fn pick<T: Clone + std::fmt::Debug>(&mut self, options: &[T]) -> T {
        if self.rng.random() {
            return options[0].clone();
        }
        let option = options.choose(&mut self.rng).unwrap().clone();
        self.made.push(format!("{:.80}", format!("{option:?}")));
        option
    }

    fn maybe(&mut self, what: &str) -> bool {
        let is_chosen = self.rng.random_bool(0.25);
        self.made.extend(is_chosen.then(|| what.to_string()));
        is_chosen
    }

    /// Rarely returns a form that Pontoon may refuse. More of those would hide other differences.
    fn listed<T: Clone + std::fmt::Debug>(&mut self, row: &'static str, options: &[T]) -> Option<T> {
        self.rng.random_bool(0.015).then(|| {
            self.difference = Some(differences::named(row));
            let option = options.choose(&mut self.rng).unwrap().clone();
            self.made.push(format!("{:.80}", format!("{option:?}")));
            option
        })
    }
}

/// Returns the outcome of each request of the seed's connection.
async fn exchange(seed: u64, url: &str) -> (Choices, Vec<Result<(), String>>) {
    let mut choices = Choices {
        rng: StdRng::seed_from_u64(seed),
        difference: None,
        made: Vec::new(),
    };
    let outcomes = if seed.is_multiple_of(3) {
        vec![http1::Envelope::generate(&mut choices).send(url).await]
    } else {
        grpc::Envelope::generate(&mut choices).send(url).await
    };
    (choices, outcomes)
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn every_envelope_that_etcd_serves_is_served() {
    let cluster = Cluster::start(1).await;
    let etcd = Etcd::start(&etcd_3_5().join("etcd")).await;
    etcd.client().put(KEY, VALUE).await.unwrap();
    cluster.client(0).put(KEY, VALUE).await.unwrap();

    let first = from_env("PONTOON_SEED", 1);
    let count = from_env("PONTOON_SEEDS", stressed(1000));
    let mut counts = BTreeMap::<&str, u64>::new();
    let mut failures = Vec::new();
    for seed in first..first + count {
        let ((choices, ours), (_, theirs)) = tokio::join!(
            exchange(seed, &cluster.members[0].client_url),
            exchange(seed, &etcd.endpoint)
        );
        let mut requests = ours.iter().zip(&theirs);
        let refusal = requests.find_map(|(ours, theirs)| ours.as_ref().err().filter(|_| theirs.is_ok()));
        let verdict = match (refusal, choices.difference) {
            (None, _) if theirs.iter().all(Result::is_ok) => "served",
            (None, _) => "refused by etcd",
            (Some(_), Some(row)) => row,
            (Some(refusal), None) => {
                failures.push(format!("PONTOON_SEED={seed}: {refusal}: {:?}", choices.made));
                "unlisted"
            }
        };
        *counts.entry(verdict).or_default() += 1;
    }
    println!("{counts:?}");
    failures.truncate(20);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counts.get("served") >= Some(&(count / 2)), "too few are valid");
}
