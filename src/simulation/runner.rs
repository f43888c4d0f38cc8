//! Runs the plans of seeds. A failing run is shrunk: it is repeated with fewer faults and clients for as long as
//! it still fails.
//!
//! `docs/internals/simulation.md` explains how to select the runs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

// The built-in attribute, because each run has its own time limits and no real clock.
use core::prelude::v1::test;
use pontoon_store::injected_bugs::InjectedBug;

use super::plan::{Omissions, Plan};
use super::process::{self, Outcome, entropy};
use super::script;
use super::world::World;

/// The seeds of `just test-simulator`.
const FIXED_SEEDS: RangeInclusive<u64> = 1..=16;
/// The number of seeds with small disks in `just test-simulator`.
const SMALL_DISK_SEEDS: u64 = 32;
/// A run that loops is killed after this much CPU time. Most runs take seconds.
const CPU_LIMIT_SECONDS: u64 = 900;
/// The number of seeds within which an injected bug must be found.
const MAX_SEARCH: u64 = 200;
/// No more seeds are tried after this many failures.
const MAX_FAILURES: usize = 3;

pub(super) fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The parameters of one run.
#[derive(Debug, Clone, Default)]
struct Run {
    seed: u64,
    has_small_disks: bool,
    omitted: Omissions,
    injected_bug: Option<InjectedBug>,
}

impl Run {
    fn of(seed: u64) -> Run {
        Run {
            seed,
            ..Run::default()
        }
    }

    /// The command that reproduces this run.
    fn replay_command(&self) -> String {
        format!(
            "{}just replay {} '{}' '{}'",
            if self.has_small_disks {
                "PONTOON_DISKS=small "
            } else {
                ""
            },
            self.seed,
            self.bug_name(),
            self.omitted
        )
    }

    fn plan(&self) -> Plan {
        if self.has_small_disks {
            Plan::with_small_disks(self.seed, &self.omitted)
        } else {
            Plan::new(self.seed, &self.omitted)
        }
    }

    fn bug_name(&self) -> String {
        self.injected_bug
            .map(|bug| format!("{bug:?}"))
            .unwrap_or_default()
    }

    /// Takes the size of the disks, the omissions and the injected bug from the environment.
    fn from_env(seed: u64) -> Run {
        Run {
            seed,
            has_small_disks: match std::env::var("PONTOON_DISKS").unwrap_or_default().as_str() {
                "small" => true,
                "large" | "" => false,
                other => panic!("PONTOON_DISKS must be small or large, not {other}"),
            },
            omitted: Omissions::parse(&std::env::var("PONTOON_OMIT").unwrap_or_default()),
            injected_bug: process::injected_bug(),
        }
    }

    fn execute(&self, entropy: &Path) -> Outcome {
        let disks = if self.has_small_disks { "small" } else { "large" };
        let variables = [
            ("PONTOON_DISKS", disks.to_string()),
            ("PONTOON_SEED", self.seed.to_string()),
            ("PONTOON_OMIT", self.omitted.to_string()),
            ("PONTOON_INJECTED_BUG", self.bug_name()),
        ];
        process::spawn(
            "simulation::runner::one_seed_passes_all_checks",
            self.seed,
            &variables,
            entropy,
        )
    }

    /// Removes the faults and clients without which the run still fails.
    fn shrink(self, entropy: &Path) -> Run {
        let plan = self.plan();
        let kinds = plan.clients.iter().copied().map(Omissions::clients);
        let faults = plan.all_faults().map(|fault| Omissions::fault(fault.number));
        let mut smallest = self;
        for more in kinds.chain(faults) {
            let mut smaller = smallest.clone();
            smaller.omitted.add(more);
            if !smaller.execute(entropy).has_passed {
                smallest = smaller;
            }
        }
        smallest
    }
}

/// Returns the outcome of a seed with all its faults and no injected bug. The tests share these runs.
fn plain_outcome(seed: u64, entropy: &Path) -> Outcome {
    static OUTCOMES: Mutex<BTreeMap<u64, Arc<OnceLock<Outcome>>>> = Mutex::new(BTreeMap::new());
    let outcome = OUTCOMES.lock().entry(seed).or_default().clone();
    outcome.get_or_init(|| Run::of(seed).execute(entropy)).clone()
}

/// Calls `work` for the items in order, on all cores, until it has returned `limit` results. The calls in
/// progress still finish, so the first `limit` results do not depend on timing.
pub(super) fn filter_map_in_parallel<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    limit: usize,
    work: impl Fn(T) -> Option<R> + Sync,
) -> Vec<R> {
    let items = Mutex::new(items.enumerate());
    let results = Mutex::new(BTreeMap::new());
    let next = || {
        let has_enough = results.lock().len() >= limit;
        (!has_enough).then(|| items.lock().next())?
    };
    let worker = || {
        while let Some((position, item)) = next() {
            if let Some(result) = work(item) {
                results.lock().insert(position, result);
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| (0..cores).for_each(|_| drop(scope.spawn(worker))));
    results.into_inner().into_values().collect()
}

/// Runs the seeds, and panics with the smallest form of the first run that fails.
fn assert_seeds_pass(
    seeds: impl Iterator<Item = u64> + Send,
    entropy: &Path,
    run: fn(u64) -> Run,
    execute: impl Fn(u64) -> Outcome + Sync,
) {
    let began = Instant::now();
    let passed = Mutex::new(Vec::new());
    let failed = filter_map_in_parallel(seeds, MAX_FAILURES, |seed| {
        let outcome = execute(seed);
        if outcome.has_passed {
            let summary = outcome.trace.lines().find(|line| line.starts_with("passed"));
            passed.lock().push(summary.unwrap_or_default().to_string());
            return None;
        }
        // Print immediately, as the remaining runs may take another hour.
        println!("seed {seed}: {}", outcome.reason());
        Some(seed)
    });
    let passed = passed.into_inner();
    println!("{} runs passed in {} s", passed.len(), began.elapsed().as_secs());
    print_fault_coverage(&passed);
    if let Some(seed) = failed.first() {
        let smallest = run(*seed).shrink(entropy);
        panic!(
            "{}\n\nto replay it: {}\nfailed seeds: {failed:?}",
            smallest.execute(entropy).trace,
            smallest.replay_command(),
        );
    }
}

/// Prints the percentage of runs that included each fault.
fn print_fault_coverage(passed: &[String]) {
    let mut shares: BTreeMap<&str, usize> = BTreeMap::new();
    for summary in passed {
        let kinds: BTreeSet<&str> = summary.split_whitespace().skip(2).collect();
        kinds
            .into_iter()
            .for_each(|kind| *shares.entry(kind).or_default() += 1);
    }
    for (kind, count) in shares {
        println!("{kind}: {:.0}%", 100.0 * count as f64 / passed.len() as f64);
    }
}

/// Runs one seed. This is also the entry point of the processes that [`Run::execute`] starts.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn one_seed_passes_all_checks() {
    if !process::is_child() {
        return pontoon_test::run(|| {
            let (_dir, entropy) = entropy();
            let outcome = plain_outcome(1, &entropy);
            assert!(outcome.has_passed, "{}", outcome.trace);
        });
    }
    let run = Run::from_env(number("PONTOON_SEED").unwrap());
    process::run_child(CPU_LIMIT_SECONDS, || World::run(run.plan()));
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_identical_trace() {
    let (_dir, entropy) = entropy();
    let traces = [(); 2].map(|()| Run::of(4).execute(&entropy).trace);
    assert!(traces[0].contains("all members are serving"), "{}", traces[0]);
    assert_eq!(traces[0], traces[1]);
}

#[test]
#[ignore = "slow"]
fn simulated_clusters_pass_all_checks() {
    let (_dir, entropy) = entropy();
    let execute = |seed| Run::from_env(seed).execute(&entropy);
    match (number("PONTOON_SEED"), number("PONTOON_SIMULATION_SECONDS")) {
        (None, None) => {
            assert_seeds_pass(FIXED_SEEDS, &entropy, Run::of, |seed| {
                plain_outcome(seed, &entropy)
            });
        }
        (Some(seed), None) => {
            let outcome = execute(seed);
            println!("{}", outcome.trace);
            assert!(outcome.has_passed, "seed {seed} fails");
        }
        (first, Some(seconds)) => {
            let first = first.unwrap_or(1);
            println!("searching from seed {first} on");
            let end = Instant::now() + Duration::from_secs(seconds);
            let seeds = (first..).take_while(|_| Instant::now() < end);
            assert_seeds_pass(seeds, &entropy, Run::from_env, execute);
        }
    }
}

#[test]
#[ignore = "slow"]
fn clusters_with_small_disks_pass_all_checks() {
    let (_dir, entropy) = entropy();
    let first = number("PONTOON_SEED").unwrap_or(1);
    let seeds = first..first + number("PONTOON_SEEDS").unwrap_or(SMALL_DISK_SEEDS);
    let run = |seed| Run {
        has_small_disks: true,
        ..Run::of(seed)
    };
    assert_seeds_pass(seeds, &entropy, run, |seed| run(seed).execute(&entropy));
}

/// A check that can fail a run.
#[derive(Debug, Clone, Copy)]
enum Checker {
    /// The clients' history is linearizable.
    History,
    /// All members apply the same entries and revisions.
    Agreement,
    Stamps,
    /// The server's assertion that a granted vote is on disk.
    DurableVote,
    /// No member keeps relying on a file after a failed sync.
    FailedSync,
    /// No member loses entries that it has acknowledged.
    Rollback,
    /// No member finds damage that was not injected.
    Damage,
    /// Members detect the bit flips that were injected.
    BitFlip,
    LateExpiry,
    EarlyExpiry,
    Watches,
    Locks,
    Permissions,
    StateDirectories,
    LogAfterSnapshot,
    /// Healthy members serve during a lasting fault.
    Progress,
    /// Leadership does not flap during a lasting fault, or because of short stalls.
    Stability,
}

impl Checker {
    /// Whether the failure comes from this check. Some checks are assertions in the server's process, so the
    /// message is all that identifies them.
    fn has_reported(self, reason: &str) -> bool {
        let messages: &[&str] = match self {
            Checker::History => &[
                "had ended before",
                "the answer should have been",
                "no client wrote revision",
                "two writes have revision",
                "none of these can follow",
            ],
            Checker::Agreement => &[
                "but another member applied",
                "but another member has [",
                "the leader has",
                "the leader's log ends before",
                "data differs",
                "differs from that of the majority",
            ],
            Checker::Stamps => &["has stamp"],
            Checker::DurableVote => &["was granted, but"],
            Checker::FailedSync => &["synced again after a failed sync"],
            Checker::Rollback => &["on disk, but now has only"],
            Checker::Damage => &["found damaged data", "is corrupt", "has lost pointers"],
            Checker::BitFlip => &["did not detect the flipped bit"],
            Checker::LateExpiry => &["but never expired"],
            Checker::EarlyExpiry => &["but expired at"],
            Checker::Watches => &["do not produce its state"],
            Checker::Locks => &["wrote before and after another holder"],
            Checker::Permissions => &["contradicts"],
            Checker::StateDirectories => &["should have one state directory"],
            Checker::LogAfterSnapshot => &["but the sender's log begins at"],
            Checker::Progress => &["acknowledged no write"],
            Checker::Stability => &["the leader changed"],
        };
        messages.iter().any(|message| reason.contains(message))
    }
}

/// Each injected bug that has no written plan, the check that must report it, and a seed with which it does.
const FOUND_BY: [(InjectedBug, Checker, u64); 27] = [
    (InjectedBug::ReadFromEarlierRound, Checker::History, 5),
    (InjectedBug::ReadWithoutQuorum, Checker::History, 10),
    (InjectedBug::ReadFromFollower, Checker::History, 1),
    (InjectedBug::ReadBeforeApply, Checker::History, 5),
    (InjectedBug::VoteNotSaved, Checker::DurableVote, 1),
    (InjectedBug::WriteRepeated, Checker::History, 8),
    (InjectedBug::LeaseForgotten, Checker::LateExpiry, 5),
    (InjectedBug::LeaseCutShort, Checker::EarlyExpiry, 9),
    (InjectedBug::WatchSkipsSnapshot, Checker::Watches, 25),
    (InjectedBug::WatchSkipsGap, Checker::Watches, 25),
    (InjectedBug::LockForAll, Checker::Locks, 2),
    (InjectedBug::WriteForAll, Checker::Permissions, 14),
    (InjectedBug::DamageIsEnd, Checker::BitFlip, 76),
    (InjectedBug::DirNotSynced, Checker::Damage, 8),
    (InjectedBug::LogNotSynced, Checker::Damage, 8),
    (InjectedBug::SyncErrorIgnored, Checker::FailedSync, 756),
    (InjectedBug::SnapshotNotSynced, Checker::Damage, 8),
    (InjectedBug::IndexAfterData, Checker::Agreement, 1),
    (InjectedBug::IdReused, Checker::Rollback, 3),
    (InjectedBug::GcTrustsRecordKeys, Checker::Damage, 15),
    (InjectedBug::GcReadsDeadRecords, Checker::Damage, 15),
    (InjectedBug::UnusedStateLeaks, Checker::StateDirectories, 21),
    (InjectedBug::LogPurgedInTransit, Checker::LogAfterSnapshot, 21),
    (InjectedBug::SickLeaderStays, Checker::Progress, 16),
    (InjectedBug::MovesWithoutBackoff, Checker::Stability, 32),
    (InjectedBug::StallForgotten, Checker::Stability, 3),
    (InjectedBug::StampFromOwnClock, Checker::Stamps, 2),
];

/// Whether `checker` fails the run with the bug. Panics if the seed fails without the bug too.
fn is_found(bug: InjectedBug, checker: Checker, seed: u64, entropy: &Path) -> bool {
    let run = Run {
        injected_bug: Some(bug),
        ..Run::of(seed)
    };
    let outcome = run.execute(entropy);
    if outcome.has_passed {
        return false;
    }
    let failure = outcome.reason();
    if !checker.has_reported(failure) {
        println!("seed {seed} with {bug:?} failed, but not in the {checker:?} check: {failure}");
        return false;
    }
    let control = plain_outcome(seed, entropy);
    assert!(
        control.has_passed,
        "seed {seed} also fails without {bug:?}: {}",
        control.reason()
    );
    true
}

/// Any change to the server's timing changes what a seed does. So if a seed no longer finds its bug, the test
/// searches for a new seed and prints it. Keeping [`FOUND_BY`] current only saves that search.
#[test]
#[ignore = "slow"]
fn injected_bugs_are_found() {
    let (_dir, entropy) = entropy();
    for bug in InjectedBug::ALL {
        let has_seed = FOUND_BY.iter().any(|(found, ..)| *found == bug);
        assert!(has_seed || script::has_plan(bug), "no test injects {bug:?}");
    }
    let missed = filter_map_in_parallel(FOUND_BY.into_iter(), usize::MAX, |(bug, checker, seed)| {
        (!is_found(bug, checker, seed, &entropy)).then_some((bug, checker))
    });
    for (bug, checker) in missed {
        let seeds = filter_map_in_parallel(1..=MAX_SEARCH, 1, |seed| {
            is_found(bug, checker, seed, &entropy).then_some(seed)
        });
        let Some(seed) = seeds.first() else {
            panic!("the {checker:?} check does not find {bug:?} in {MAX_SEARCH} seeds");
        };
        println!("update FOUND_BY: (InjectedBug::{bug:?}, Checker::{checker:?}, {seed}),");
    }
}
