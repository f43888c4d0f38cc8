//! Runs each seed in its own process, in which the seed determines all randomness (`entropy.c`). A failing
//! run is shrunk: it is repeated with fewer faults and clients for as long as it still fails.
//!
//! `docs/internals/simulation.md` explains how to select the runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::plan::{Clients, Omissions, Plan};
use super::world::World;
use crate::testing::injected_bugs::{InjectedBug, inject};

/// Regression seeds, each with the bug that it found. They run every time.
const REGRESSION_SEEDS: [u64; 4] = [
    // After a partition, the leader kept trying to send a member entries that were already purged.
    2_886_188_303,
    // Receiving the same snapshot twice deleted the files of the first copy.
    8115,
    // A member that was shutting down retried a membership change in a busy loop.
    1_335_941_990,
    // A write that was forwarded to a partitioned leader waited for its timeout after a snapshot install.
    1031,
];
/// How long to try seeds by default.
const DEFAULT_SECONDS: u64 = 10;
/// A run normally takes seconds. A stalled run is killed after this time.
const RUN_LIMIT: Duration = Duration::from_secs(120);
/// The number of seeds within which an injected bug must be found.
const MAX_SEARCH: u64 = 200;
/// No more seeds are tried after this many failures.
const MAX_FAILURES: usize = 3;
/// An in-memory file system for the members' small files and sockets.
const MEMORY: &str = "/dev/shm";

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The parameters of one run.
#[derive(Debug, Clone, Default)]
struct Run {
    seed: u64,
    omitted: Omissions,
    injected_bug: Option<InjectedBug>,
}

/// The outcome of a run.
struct Outcome {
    has_passed: bool,
    trace: String,
}

/// Compiles the library that makes a process deterministic. A C compiler is available, as the dependencies
/// need one.
fn entropy() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("entropy.c");
    let library = dir.path().join("entropy.so");
    std::fs::write(&source, include_str!("entropy.c")).unwrap();
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .arg(&source);
    assert!(compiler.status().expect("a C compiler").success());
    (dir, library)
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
            "just replay {} '{}' '{}'",
            self.seed,
            self.bug_name(),
            self.omitted
        )
    }

    fn bug_name(&self) -> String {
        self.injected_bug
            .map(|bug| format!("{bug:?}"))
            .unwrap_or_default()
    }

    /// Takes the omissions and the injected bug from the environment.
    fn from_env(seed: u64) -> Run {
        let text = |name| std::env::var(name).unwrap_or_default();
        let bug = Some(text("PONTOON_INJECTED_BUG")).filter(|name| !name.is_empty());
        Run {
            seed,
            omitted: Omissions::parse(&text("PONTOON_OMIT")),
            injected_bug: bug.map(|name| injected_bug(&name)),
        }
    }

    fn execute(&self, entropy: &Path) -> Outcome {
        let memory = Path::new(MEMORY);
        let dir = if memory.is_dir() {
            tempfile::tempdir_in(memory)
        } else {
            tempfile::tempdir()
        };
        let dir = dir.unwrap();
        let output = dir.path().join("trace");
        let file = std::fs::File::create(&output).unwrap();
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "simulation::runner::one_seed_passes_all_checks"])
            .args(["--nocapture", "--test-threads", "1"])
            .env("PONTOON_SEED", self.seed.to_string())
            .env("PONTOON_OMIT", self.omitted.to_string())
            .env("PONTOON_INJECTED_BUG", self.bug_name())
            .env("PONTOON_ENTROPY", self.seed.to_string())
            .env("LD_PRELOAD", entropy)
            .current_dir(dir.path())
            .stdin(Stdio::null())
            .stderr(file.try_clone().unwrap())
            .stdout(file)
            .spawn()
            .unwrap();
        let began = Instant::now();
        let status = loop {
            match process.try_wait().unwrap() {
                Some(status) => break Some(status),
                None if began.elapsed() > RUN_LIMIT => {
                    process.kill().unwrap();
                    process.wait().unwrap();
                    break None;
                }
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        let trace = String::from_utf8_lossy(&std::fs::read(&output).unwrap()).into_owned();
        let lines = trace
            .lines()
            .filter(|line| !line.starts_with("running") && !line.is_empty());
        let mut trace: Vec<&str> = lines.collect();
        if status.is_none() {
            trace.push("broken: the run timed out");
        }
        Outcome {
            has_passed: status.is_some_and(|status| status.success()),
            trace: trace.join("\n"),
        }
    }

    /// Removes the faults and clients without which the run still fails.
    fn shrink(self, entropy: &Path) -> Run {
        let faults = Plan::new(self.seed, &Omissions::default()).faults;
        let kinds = Clients::ALL.into_iter().map(Omissions::clients);
        let faults = faults.iter().map(|fault| Omissions::fault(fault.number));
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

/// Runs seeds on all cores until `next` returns `None` or `max_failures` runs have failed. Returns the failed
/// runs with their traces, and the summary lines of the runs that passed.
fn run_all(
    entropy: &Path,
    max_failures: usize,
    next: impl Fn() -> Option<Run> + Sync,
) -> (Vec<(Run, Outcome)>, Vec<String>) {
    let failed = Mutex::new(Vec::new());
    let passed = Mutex::new(Vec::new());
    let has_enough_failures = || failed.lock().unwrap().len() >= max_failures;
    let work = || {
        while let Some(run) = next().filter(|_| !has_enough_failures()) {
            let outcome = run.execute(entropy);
            if outcome.has_passed {
                let summary = outcome.trace.lines().find(|line| line.starts_with("passed"));
                let summary = summary.unwrap_or_default().to_string();
                passed.lock().unwrap().push(summary);
            } else {
                // Print immediately, as the remaining runs may take another hour.
                let bug = run
                    .injected_bug
                    .map(|fault| format!(" with {fault:?}"))
                    .unwrap_or_default();
                println!("seed {}{bug}: {}", run.seed, reason(&outcome));
                failed.lock().unwrap().push((run, outcome));
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| (0..cores).for_each(|_| drop(scope.spawn(work))));
    (failed.into_inner().unwrap(), passed.into_inner().unwrap())
}

/// A one-line reason for the failure.
fn reason(outcome: &Outcome) -> &str {
    let lines = &mut outcome.trace.lines();
    lines
        .rfind(|line| line.starts_with("broken"))
        .unwrap_or("the run exited early")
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
fn one_seed_passes_all_checks() {
    if std::env::var_os("PONTOON_ENTROPY").is_none() {
        let (_dir, entropy) = entropy();
        let outcome = Run::of(1).execute(&entropy);
        return assert!(outcome.has_passed, "{}", outcome.trace);
    }
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        println!("broken: {panic}");
        hook(panic);
        // A panic would abort a real member's process too.
        std::process::exit(101);
    }));
    let run = Run::from_env(number("PONTOON_SEED").unwrap());
    if let Some(bug) = run.injected_bug {
        inject(bug);
    }
    if let Err(broken) = World::run(Plan::new(run.seed, &run.omitted)) {
        println!("broken: {broken}");
        std::process::exit(1);
    }
}

fn injected_bug(name: &str) -> InjectedBug {
    let named = InjectedBug::ALL
        .into_iter()
        .find(|fault| format!("{fault:?}") == name);
    named.unwrap_or_else(|| panic!("injected bugs: {:?}", InjectedBug::ALL))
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
    let run = Run::from_env;
    let first = number("PONTOON_SEED");
    let seconds = number("PONTOON_SIMULATION_SECONDS");
    if let (Some(seed), None) = (first, seconds) {
        let outcome = run(seed).execute(&entropy);
        println!("{}", outcome.trace);
        assert!(outcome.has_passed, "seed {seed} fails");
        return;
    }
    let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
    let began = Instant::now();
    let taken = AtomicU64::new(0);
    let start = first.unwrap_or(1);
    let next = || {
        let at = taken.fetch_add(1, Ordering::Relaxed);
        let is_due = began.elapsed() < Duration::from_secs(seconds);
        let again = REGRESSION_SEEDS.get(at as usize).filter(|_| first.is_none());
        again.copied().or(is_due.then_some(start + at)).map(run)
    };
    let (failed, passed) = run_all(&entropy, MAX_FAILURES, next);
    let took = began.elapsed().as_secs();
    println!("{} runs passed in {took} s, from seed {start} on", passed.len());
    print_fault_coverage(&passed);
    if let Some((run, _)) = failed.into_iter().next() {
        let smallest = run.shrink(&entropy);
        panic!(
            "{}\n\nto replay it: {}",
            smallest.execute(&entropy).trace,
            smallest.replay_command()
        );
    }
}

/// Each injected bug, and a seed that finds it.
const FOUND_BY: [(InjectedBug, u64); 27] = [
    (InjectedBug::LeaderRestore, 13),
    (InjectedBug::ReadWithoutQuorum, 10),
    (InjectedBug::ReadFromFollower, 1),
    (InjectedBug::ReadBeforeApply, 5),
    (InjectedBug::VoteNotSaved, 1),
    (InjectedBug::AppendBeforeDisk, 7),
    (InjectedBug::WriteRepeated, 5),
    (InjectedBug::LeaseForgotten, 3),
    (InjectedBug::LeaseCutShort, 9),
    (InjectedBug::WatchSkipsSnapshot, 25),
    (InjectedBug::WatchSkipsGap, 25),
    (InjectedBug::LockForAll, 2),
    (InjectedBug::WriteForAll, 14),
    (InjectedBug::DamageIsEnd, 37),
    (InjectedBug::DirNotSynced, 8),
    (InjectedBug::LogNotSynced, 8),
    (InjectedBug::SyncErrorIgnored, 20),
    (InjectedBug::SnapshotNotSynced, 8),
    (InjectedBug::IndexAfterData, 1),
    (InjectedBug::StateTrusted, 13),
    (InjectedBug::IdReused, 3),
    (InjectedBug::GcTrustsRecordKeys, 15),
    (InjectedBug::GcReadsDeadRecords, 15),
    (InjectedBug::UnusedStateLeaks, 21),
    (InjectedBug::LogPurgedInTransit, 21),
    (InjectedBug::SickLeaderStays, 2),
    (InjectedBug::StampFromOwnClock, 2),
];

/// Any change to the server's timing changes what a seed does. So if a seed no longer finds its bug, the test
/// searches for a new seed and prints it. Keeping [`FOUND_BY`] current only saves that search.
#[test]
#[ignore = "slow"]
fn injected_bugs_are_found() {
    let (_dir, entropy) = entropy();
    let run = |injected_bug, seed| Run {
        seed,
        injected_bug: Some(injected_bug),
        ..Run::default()
    };
    let runs = Mutex::new(FOUND_BY.map(|(fault, seed)| run(fault, seed)).into_iter());
    let (failed, _) = run_all(&entropy, usize::MAX, || runs.lock().unwrap().next());
    let is_missed = |fault: &InjectedBug| failed.iter().all(|(run, _)| run.injected_bug != Some(*fault));
    for fault in InjectedBug::ALL.into_iter().filter(is_missed) {
        let seed = AtomicU64::new(1);
        let next = || Some(seed.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed <= MAX_SEARCH);
        let (failed, _) = run_all(&entropy, 1, || next().map(|seed| run(fault, seed)));
        let first = failed.iter().map(|(run, _)| run.seed).min();
        let first = first.unwrap_or_else(|| panic!("{fault:?} is not found in {MAX_SEARCH} seeds"));
        println!("update FOUND_BY: (InjectedBug::{fault:?}, {first}),");
    }
}
