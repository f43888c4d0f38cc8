//! A model of undoing a selection, which both `revert --author` and the web page must match.
//!
//! Three users write random keys concurrently, some with a lease that expires. Root then undoes two
//! selections, newest first, while a user keeps writing. Finally, the second undo is undone. In the model,
//! each key is a stack of changes, and an undo removes the selected changes from its top.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::author::Author;
use super::cluster::PATIENCE;
use super::from_env;
use super::process::wait_for;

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
    /// The change was a put with a lease that has expired, so it has no value.
    is_expired: bool,
}

/// The users' changes, by revision.
type Log = BTreeMap<i64, Change>;

impl Selection {
    fn includes(&self, revision: i64, change: &Change) -> bool {
        change.author == self.author
            && change.key.starts_with(&self.prefix)
            && (self.first..=self.last).contains(&revision)
    }
}

/// Lists the keys as [`Author::list`] does, after the selections have been undone in this order.
fn expected(log: &Log, undone: &[&Selection]) -> String {
    let mut stacks = BTreeMap::<_, Vec<_>>::new();
    for (revision, change) in log.iter().rev() {
        stacks.entry(&change.key).or_default().push((*revision, change));
    }
    let line = |(key, stack): (_, Vec<_>)| Some(format!("{key}\t{}\n", value_after(&stack, undone)?));
    stacks.into_iter().filter_map(line).collect()
}

/// `stack` has the changes of one key, newest first.
fn value_after<'a>(stack: &[(i64, &'a Change)], undone: &[&Selection]) -> Option<&'a str> {
    let value_at = |depth: usize| stack.get(depth).and_then(|(_, change)| change.value.as_deref());
    let mut value = value_at(0);
    let mut is_written_by_user = !stack[0].1.is_expired;
    for selection in undone {
        let is_selected = |(revision, change): &(i64, &Change)| selection.includes(*revision, change);
        let Some(depth) = stack.iter().position(is_selected) else {
            continue;
        };
        let has_later_source = (0..depth).any(|above| value_at(above) == value && !stack[above].1.is_expired);
        // An expired put left a value, so the key is no longer in that state.
        let has_returned = value == value_at(depth) && !stack[depth].1.is_expired;
        if depth == 0 || (!is_written_by_user && has_returned && !has_later_source) {
            let count = stack[depth..]
                .iter()
                .take_while(|change| is_selected(change))
                .count();
            is_written_by_user &= value == value_at(depth + count);
            value = value_at(depth + count);
        }
    }
    value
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

    /// Puts random keys with a lease, and waits for its expiry.
    async fn write_expiring(&mut self, folder: &str) -> Log {
        let granted = self.client.call("/v3/lease/grant", json!({"TTL": 3})).await;
        let lease: i64 = granted["ID"].as_str().unwrap().parse().unwrap();
        let mut log = Log::new();
        for _ in 0..6 {
            let key = self.key(folder);
            let leased = format!("{key}?lease={lease:x}");
            let change = Change {
                is_expired: true,
                ..self.change(&key, None)
            };
            log.insert(self.client.write(&leased, Some("leased")).await, change);
        }
        let has_expired = || async { (!self.client.list(folder).await.contains("leased")).then_some(()) };
        wait_for(PATIENCE, "the lease to expire", has_expired).await;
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
            is_expired: false,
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
        let [newer_author, older_author, rival] = [(); 3].map(|()| rng.random_range(0..USERS.len()));
        let middle = log.keys().next_back().unwrap() - rng.random_range(20..50);
        if round % 5 == 0 {
            log.extend(writers[newer_author].write_expiring(&folder).await);
        }
        let newer = Selection {
            author: USERS[newer_author],
            prefix: format!("{folder}in/"),
            first: middle,
            last: log.keys().next_back().unwrap() - rng.random_range(0..5),
        };
        let older = Selection {
            author: USERS[older_author],
            prefix: newer.prefix.clone(),
            first: log.keys().next().unwrap() + rng.random_range(0..10),
            last: middle - 1,
        };
        let rival = &mut writers[rival];

        let mut undone = Vec::new();
        let mut has_written = false;
        for selection in [&newer, &older] {
            has_written =
                undoer.plan(selection).await && apply_during_writes(undoer, rival, &folder, &mut log).await;
            undone.push(selection);
            assert_eq!(root.list(&folder).await, expected(&log, &undone), "{undone:?}");
        }
        if has_written && undoer.plan_undo().await {
            apply_during_writes(undoer, rival, &folder, &mut log).await;
            undone_undos += 1;
        }
        assert_eq!(
            root.list(&folder).await,
            expected(&log, &[&newer]),
            "undo of {older:?}"
        );
    }
    assert!(undone_undos > rounds / 4, "most plans were empty");
}

async fn apply_during_writes(
    undoer: &mut impl Undoer,
    rival: &mut Writer,
    folder: &str,
    log: &mut Log,
) -> bool {
    log.extend(rival.write(folder, 2, 0.8).await);
    undoer.apply().await;
    log.extend(rival.write(folder, 4, 0.6).await);
    undoer.finish().await
}
