//! A model of undoing a selection, which both `revert --author` and the web page must match.
//!
//! Three users write random keys concurrently. One user's changes in a random interval are then undone, while
//! another user keeps writing. Finally, the undo is undone. In the model, each key is a stack of changes, and
//! an undo removes the selected changes from its top.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::author::Author;
use super::from_env;

/// The member's flags. Small transactions leave room for other writes between the batches.
pub const FLAGS: [&str; 4] = ["--bcrypt-cost", "4", "--max-txn-ops", "2"];
const USERS: [&str; 3] = ["ann", "bob", "cat"];
const KEYS: usize = 24;

#[derive(Debug)]
pub struct Selection {
    pub author: &'static str,
    pub prefix: String,
    pub first: i64,
    pub last: i64,
}

/// The interface under test, which acts as root.
pub trait Undoer {
    /// Plans the undo of a selection, and returns whether the plan has writes.
    async fn plan(&mut self, selection: &Selection) -> bool;
    /// Plans the undo of the last applied plan, and returns whether the new plan has writes.
    async fn plan_undo(&mut self) -> bool;
    /// Starts to apply the plan.
    async fn apply(&mut self);
    /// Waits until the plan is applied, and returns whether anything was written.
    async fn finish(&mut self) -> bool;
}

struct Change {
    author: &'static str,
    key: String,
    value: Option<String>,
}

/// The users' changes, by revision.
type Log = BTreeMap<i64, Change>;

/// Lists the keys as [`Author::list`] does, after an undo of `selection`.
fn expected(log: &Log, selection: Option<&Selection>) -> String {
    let mut values = BTreeMap::new();
    for (revision, change) in log.iter().rev() {
        let is_selected = selection.is_some_and(|selection| {
            change.author == selection.author
                && change.key.starts_with(&selection.prefix)
                && (selection.first..=selection.last).contains(revision)
        });
        if !is_selected {
            values.entry(&change.key).or_insert(&change.value);
        }
    }
    let lines = values
        .into_iter()
        .filter_map(|(key, value)| Some(format!("{key}\t{}\n", value.as_ref()?)));
    lines.collect()
}

struct Writer {
    name: &'static str,
    client: Author,
    rng: StdRng,
}

impl Writer {
    /// Puts random keys, and deletes a fraction of them again.
    async fn write(&mut self, folder: &str, count: usize, deleted: f64) -> Log {
        let mut log = Log::new();
        for _ in 0..count {
            let key = self.key(folder);
            // With few values, a key often returns to an earlier one.
            let value = self.rng.random_range(0..3).to_string();
            let revision = self.client.write(&key, Some(&value)).await;
            log.insert(revision, self.change(&key, Some(value)));
            if self.rng.random_bool(deleted) {
                let key = if self.rng.random() { key } else { self.key(folder) };
                log.extend(self.delete(&key).await);
            }
        }
        log
    }

    /// Deleting an absent key is not a change.
    async fn delete(&self, key: &str) -> Option<(i64, Change)> {
        let request = json!({"key": BASE64_STANDARD.encode(key)});
        let response = self.client.call("/v3/kv/deleterange", request).await;
        let revision = response["header"]["revision"].as_str().unwrap().parse().unwrap();
        (response["deleted"] == "1").then(|| (revision, self.change(key, None)))
    }

    fn key(&mut self, folder: &str) -> String {
        let part = if self.rng.random_bool(0.9) { "in" } else { "out" };
        format!("{folder}{part}/{}", self.rng.random_range(0..KEYS))
    }

    fn change(&self, key: &str, value: Option<String>) -> Change {
        Change {
            author: self.name,
            key: key.to_string(),
            value,
        }
    }
}

/// Needs a member with [`FLAGS`] and authentication, where root's password is `word`.
pub async fn check(url: &str, undoer: &mut impl Undoer, rounds: u64) {
    let seed = from_env("PONTOON_SEED", 1);
    println!("PONTOON_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let root = Author::log_in(url, "root").await;
    let mut writers = Vec::new();
    for name in USERS {
        let client = root.add_user(name).await;
        writers.push(Writer {
            name,
            client,
            rng: StdRng::from_rng(&mut rng),
        });
    }

    let mut undone_undos = 0;
    for round in 0..rounds {
        let folder = format!("{round}/");
        let logs = join_all(writers.iter_mut().map(|writer| writer.write(&folder, 25, 0.4))).await;
        let mut log: Log = logs.into_iter().flatten().collect();
        let selection = Selection {
            author: USERS[rng.random_range(0..USERS.len())],
            prefix: format!("{folder}in/"),
            first: log.keys().next().unwrap() + rng.random_range(0..40),
            last: log.keys().next_back().unwrap() - rng.random_range(0..10),
        };
        let rival = &mut writers[rng.random_range(0..USERS.len())];

        let mut has_written = false;
        if undoer.plan(&selection).await {
            has_written = apply_during_writes(undoer, rival, &folder, &mut log).await;
        }
        assert_eq!(
            root.list(&folder).await,
            expected(&log, Some(&selection)),
            "{selection:?}"
        );
        if has_written && undoer.plan_undo().await {
            apply_during_writes(undoer, rival, &folder, &mut log).await;
            undone_undos += 1;
        }
        assert_eq!(
            root.list(&folder).await,
            expected(&log, None),
            "undo of {selection:?}"
        );
    }
    assert!(undone_undos > rounds / 2, "most plans were empty");
}

async fn apply_during_writes(
    undoer: &mut impl Undoer,
    rival: &mut Writer,
    folder: &str,
    log: &mut Log,
) -> bool {
    log.extend(rival.write(folder, 3, 0.8).await);
    undoer.apply().await;
    // Only puts race with the transactions: no guard detects a key that is created and deleted again.
    log.extend(rival.write(folder, 6, 0.0).await);
    undoer.finish().await
}
