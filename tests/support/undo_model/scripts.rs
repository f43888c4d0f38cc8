//! The writes that a round undoes.

use std::collections::VecDeque;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

use crate::support::author::Author;
use crate::support::cluster::PATIENCE;
use crate::support::process::wait_for;

const KEYS: usize = 5;
/// A rename moves keys between the first two. No selection includes the third.
const DIRECTORIES: [&str; 3] = ["in/a/", "in/z/", "out/"];

/// A key and its new value. No key is a prefix of another, so a delete is of all keys with this prefix.
type Write = (String, Option<String>);

/// Some values repeat, so that a key can return to an earlier state.
fn value(rng: &mut StdRng) -> Option<String> {
    let number = if rng.random_bool(0.2) {
        rng.random_range(0..2)
    } else {
        rng.random::<u32>()
    };
    Some(number.to_string())
}

fn random_writes(folder: &str, count: usize, rng: &mut StdRng) -> Vec<Write> {
    let mut writes = Vec::new();
    for _ in 0..count {
        let directory = DIRECTORIES[[0, 0, 1, 1, 2][rng.random_range(0..5)]];
        let key = format!("{folder}{directory}{}", rng.random_range(0..KEYS));
        writes.push((key.clone(), value(rng)));
        if rng.random_bool(0.25) {
            writes.push((key, None));
        }
    }
    writes
}

async fn write(author: &Author, (key, value): Write) {
    let query = if value.is_some() { "" } else { "?prefix" };
    author.write(&format!("{key}{query}"), value.as_deref()).await;
}

pub async fn write_randomly(author: &Author, folder: &str, count: usize, rng: &mut StdRng) {
    for next in random_writes(folder, count, rng) {
        write(author, next).await;
    }
}

fn script(folder: &str, rng: &mut StdRng) -> VecDeque<Write> {
    let from = rng.random_range(0..2);
    let [old, new] = [from, 1 - from].map(|at| format!("{folder}{}", DIRECTORIES[at]));
    match rng.random_range(0..3) {
        0 => random_writes(folder, 4, rng).into(),
        1 => {
            let rename = |key| [(format!("{new}{key}"), value(rng)), (format!("{old}{key}"), None)];
            (0..3).flat_map(rename).collect()
        }
        _ => {
            let reload = (0..KEYS).map(|key| (format!("{old}{key}"), value(rng)));
            [(old.clone(), None)].into_iter().chain(reload).collect()
        }
    }
}

/// Runs four scripts, some with a label, and switches between them at random.
pub async fn run(writers: &[Author], folder: &str, rng: &mut StdRng) {
    let mut running = Vec::new();
    for number in 0..4 {
        let label = if rng.random_bool(0.7) {
            format!("job-{number}")
        } else {
            String::new()
        };
        running.push((writers.choose(rng).unwrap().labeled(&label), script(folder, rng)));
    }
    let switches = *[0.0, 0.1, 0.5].choose(rng).unwrap();
    while !running.is_empty() {
        if rng.random_bool(switches) {
            running.rotate_left(1);
        }
        let (author, writes) = &mut running[0];
        match writes.pop_front() {
            Some(next) => write(author, next).await,
            None => drop(running.remove(0)),
        }
    }
    if rng.random_bool(0.04) {
        write_expiring(writers.choose(rng).unwrap(), folder).await;
    }
}

/// Puts keys with a lease, and waits for its expiry.
async fn write_expiring(author: &Author, folder: &str) {
    let granted = author.call("/v3/lease/grant", json!({"TTL": 2})).await;
    let lease: i64 = granted["ID"].as_str().unwrap().parse().unwrap();
    for key in 0..3 {
        author
            .write(&format!("{folder}in/a/{key}?lease={lease:x}"), Some("leased"))
            .await;
    }
    let has_expired = || async { (!author.list(folder).await.contains("leased")).then_some(()) };
    wait_for(PATIENCE, "the lease to expire", has_expired).await;
}
