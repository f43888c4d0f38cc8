//! A model of undoing a selection, which both `pontoon revert` and the web page must match.
//!
//! In each round, several writers run scripts on the same keys, in turns. All have the same address, and one is
//! also the operator's user. Root then undoes random selections, or the previous undo, while another user keeps
//! writing. Some undos are interrupted and resumed, and some follow a compaction. The [`ledger`] checks every write.

mod ledger;
mod scripts;

use std::ops::Range;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use self::ledger::Ledger;
use super::author::Author;

/// The member's flags. Small transactions leave room for other writes between the batches.
pub const FLAGS: [&str; 4] = ["--bcrypt-cost", "4", "--max-txn-ops", "2"];
const UNDOS_PER_ROUND: usize = 3;

#[derive(Debug, Clone)]
pub struct Selection {
    pub authors: Vec<String>,
    pub labels: Vec<String>,
    pub prefix: String,
    pub first: i64,
    pub last: i64,
    /// Whether the interval has all changes by the selected writers.
    pub is_whole: bool,
    /// Whether the interval is compacted, so that the undo needs the archive.
    pub is_archived: bool,
}

/// The interface under test, which acts as root.
pub trait Undoer {
    /// Waits until the archive has a revision. Returns `false` if this interface cannot read an archive.
    async fn await_archived(&self, revision: i64) -> bool;
    /// Plans the undo of a selection, and returns whether the plan has writes.
    async fn plan(&mut self, selection: &Selection) -> bool;
    /// Plans the undo of the last applied plan, and returns whether the new plan has writes.
    async fn plan_undo(&mut self) -> bool;
    /// Starts to apply the plan.
    async fn apply(&mut self);
    /// Stops the run, and starts to resume it.
    async fn interrupt(&mut self);
    /// Waits until the plan is applied.
    async fn finish(&mut self);
}

/// What the rounds have covered.
#[derive(Debug, Default)]
pub struct Coverage {
    pub undos: u64,
    pub undos_of_undos: u64,
    pub interrupted: u64,
    pub archived: u64,
    /// Keys that an undo restored although an earlier undo had written them last.
    pub stacked_keys: u64,
}

/// Runs one round for each seed. Needs a new member with [`FLAGS`] and authentication, where root's password is
/// `word`.
pub async fn check(url: &str, undoer: &mut impl Undoer, seeds: Range<u64>, coverage: &mut Coverage) {
    let root = Author::log_in(url, "root").await;
    let mut writers = vec![root.clone()];
    for name in ["ann", "bob"] {
        writers.push(root.add_user(name).await);
    }
    let bystander = root.add_user("bystander").await;
    for seed in seeds {
        println!("PONTOON_SEED={seed}");
        let mut round = Round {
            rng: StdRng::seed_from_u64(seed),
            ledger: Ledger::new(format!("{seed}/")),
            root: &root,
            bystander: &bystander,
            compacted: 0,
        };
        round.run(&writers, undoer, coverage).await;
    }
}

struct Round<'a> {
    rng: StdRng,
    ledger: Ledger,
    root: &'a Author,
    bystander: &'a Author,
    compacted: i64,
}

impl Round<'_> {
    async fn run(&mut self, writers: &[Author], undoer: &mut impl Undoer, coverage: &mut Coverage) {
        let folder = self.ledger.folder.clone();
        scripts::write_randomly(self.bystander, &folder, 8, &mut self.rng).await;
        let start = self.ledger.read(self.root, None).await;
        if self.rng.random_bool(0.2) {
            self.compact(start).await;
        }
        scripts::run(writers, &folder, &mut self.rng).await;
        let end = self.ledger.read(self.root, None).await;
        if self.rng.random_bool(0.2) && undoer.await_archived(end).await {
            self.compact(end).await;
        }
        let mut previous: Option<Selection> = None;
        for _ in 0..UNDOS_PER_ROUND {
            let (selection, has_writes) = match previous.take().filter(|_| self.rng.random_bool(0.3)) {
                Some(undo) => {
                    coverage.undos_of_undos += 1;
                    (undo, undoer.plan_undo().await)
                }
                None => {
                    let selection = self.select(start, end);
                    let has_writes = undoer.plan(&selection).await;
                    (selection, has_writes)
                }
            };
            let horizon = if selection.is_archived {
                selection.first - 1
            } else {
                self.compacted
            };
            let mut undo = self.ledger.expect(&selection, horizon);
            if has_writes {
                coverage.undos += 1;
                coverage.archived += u64::from(selection.is_archived);
                coverage.interrupted += u64::from(self.apply_during_writes(undoer).await);
            }
            let planned_at = self.ledger.revision;
            self.ledger.read(self.root, Some(&mut undo)).await;
            coverage.stacked_keys += undo.stacked_keys;
            previous = undo.label.map(|label| Selection {
                authors: Vec::new(),
                labels: vec![label],
                first: planned_at + 1,
                last: i64::MAX,
                is_archived: false,
                ..selection
            });
        }
    }

    async fn compact(&mut self, revision: i64) {
        self.root
            .call("/v3/kv/compaction", json!({"revision": revision}))
            .await;
        self.compacted = revision;
    }

    /// Selects writers that have changes in the interval, because any other selection is an error.
    fn select(&mut self, start: i64, end: i64) -> Selection {
        let rng = &mut self.rng;
        loop {
            let is_whole = rng.random();
            let first = if is_whole {
                start + 1
            } else {
                rng.random_range(start + 1..=end)
            };
            let last = if is_whole {
                end
            } else {
                rng.random_range(first..=end)
            };
            let prefix = format!("{}in/", self.ledger.folder);
            let (authors, labels) = self.ledger.writers(&prefix, first..=last);
            let count = if is_whole { rng.random_range(1..=2) } else { 1 };
            let (authors, labels) = if rng.random() {
                (authors.into_iter().sample(rng, count), Vec::new())
            } else {
                (Vec::new(), labels.into_iter().sample(rng, count))
            };
            // The page shows a single revision without regard to its writer.
            if first < last && !(authors.is_empty() && labels.is_empty()) {
                return Selection {
                    authors,
                    labels,
                    prefix,
                    first,
                    last,
                    is_whole,
                    is_archived: first <= self.compacted,
                };
            }
        }
    }

    /// Returns whether the undo was interrupted.
    async fn apply_during_writes(&mut self, undoer: &mut impl Undoer) -> bool {
        let folder = &self.ledger.folder;
        scripts::write_randomly(self.bystander, folder, 1, &mut self.rng).await;
        undoer.apply().await;
        scripts::write_randomly(self.bystander, folder, 1, &mut self.rng).await;
        let is_interrupted = self.rng.random_bool(0.3);
        if is_interrupted {
            undoer.interrupt().await;
        }
        undoer.finish().await;
        is_interrupted
    }
}
