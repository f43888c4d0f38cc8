//! Runs the written plans in `plans/`.
//!
//! Any change to the server's timing changes what a seed does, so a seed that once found a bug soon tests
//! something else. A written plan names its faults, and waits for events instead of relying on timing:
//!
//! ```text
//! cluster voters=3
//! put 0 a
//! inject ReadErrors 1 false
//! inject FailedSync 1 0
//! put 0 b
//! await 1 exit:failure fails_with=UnreadableIsCorrupt
//! ```
//!
//! The first command has the [`settings`], and the others are [`steps`]. They begin on a healthy cluster whose
//! leader is member 0. The simulator's usual checks run throughout, and the cluster must recover at the end.
//!
//! `fails_with` shows that a plan still reaches its bug: with that bug injected, it must fail at that step.
//!
//! `$SEED` stands for the seed. A plan that cuts the power after that many disk operations is run with every
//! seed up to [`MAX_OPERATIONS`], and so interrupts an operation at each of its steps.

mod requests;
mod steps;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

// The built-in attribute, because each run has its own time limits and no real clock.
use core::prelude::v1::test;
use pontoon_store::injected_bugs::InjectedBug;
use pontoon_test::script::Args;

use self::steps::Driver;
use super::plan::{Clients, DiskPlan, Plan};
use super::process::{self, Outcome, entropy};
use super::runner::{filter_map_in_parallel, number};
use super::small_disks::SEGMENT_BYTES;

/// A plan that loops is killed after this much CPU time. Most plans take a second.
const CPU_LIMIT_SECONDS: u64 = 30;
/// Marks the start of a step in the trace.
const STEP: &str = "step: ";
/// A member logs this when it starts after a power cut.
const CUT: &str = "after the machine stopped";
const SEED: &str = "$SEED";
/// More than any plan with [`SEED`] performs.
const MAX_OPERATIONS: u64 = 100;

struct Script {
    name: String,
    text: String,
}

impl Script {
    fn dir() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("src/simulation/plans")
    }

    fn read(name: String) -> Script {
        let text = std::fs::read_to_string(Script::dir().join(&name));
        let text = text.unwrap_or_else(|error| panic!("cannot read the plan {name}: {error}"));
        Script { name, text }
    }

    fn all() -> Vec<Script> {
        let entries = std::fs::read_dir(Script::dir()).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.map(Script::read).collect()
    }

    fn commands(&self) -> impl Iterator<Item = &str> {
        self.text
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
    }

    /// Each bug, and the step that it must fail.
    fn bugs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.commands()
            .filter_map(|step| Some((step.split_once(" fails_with=")?.1, step)))
    }

    /// Runs the plan in a child process. `bug` may be empty.
    fn execute(&self, bug: &str, entropy: &Path) -> Outcome {
        self.execute_with_seed(seed(), bug, entropy)
    }

    fn execute_with_seed(&self, seed: u64, bug: &str, entropy: &Path) -> Outcome {
        let variables = [
            ("PONTOON_SEED", seed.to_string()),
            ("PONTOON_PLAN", self.name.clone()),
            ("PONTOON_INJECTED_BUG", bug.to_string()),
        ];
        process::spawn(
            "simulation::script::written_plans_pass",
            seed,
            &variables,
            entropy,
        )
    }

    fn run(&self) -> Result<(), String> {
        let mut commands = self.commands();
        let mut driver = Driver::start(settings(&mut Args::parse(commands.next().unwrap())))?;
        for step in commands {
            driver.world.record(&format!("{STEP}{step}"));
            let step = step.replace(SEED, &seed().to_string());
            let mut args = Args::parse(&step);
            args.option::<String>("fails_with");
            driver.execute(&mut args)?;
        }
        driver.world.record(&format!("{STEP}end"));
        driver.world.recover()?;
        driver.world.check_clients()
    }
}

/// Whether a plan must fail with this bug.
pub fn has_plan(bug: InjectedBug) -> bool {
    Script::all()
        .iter()
        .flat_map(Script::bugs)
        .any(|(name, _)| name == format!("{bug:?}"))
}

/// The seed determines the network delays and the election timeouts.
fn seed() -> u64 {
    number("PONTOON_SEED").unwrap_or(1)
}

/// Parses `cluster voters=N [auth] [reuses_addresses] [snapshot_count=N] [kept_entries=N] [disk_segments=N]
/// [flags(MEMBER FLAG, …)]`. `disk_segments` selects [small disks](super::small_disks).
fn settings(args: &mut Args) -> Plan {
    assert_eq!(args.word(), "cluster", "a plan begins with its settings");
    let voters = args.option("voters").expect("the number of voters");
    let disk = args
        .option("disk_segments")
        .map_or(DiskPlan::LARGE, |segments| DiskPlan::small(segments, 4));
    Plan {
        seed: seed(),
        members: voters,
        voters,
        tick: Duration::from_millis(5),
        election: Duration::from_secs(1),
        has_default_timing: true,
        reuses_addresses: args.flag("reuses_addresses"),
        max_delay_ms: 5,
        snapshot_count: args.option("snapshot_count").unwrap_or(10_000),
        segment_bytes: if disk.is_small { SEGMENT_BYTES } else { 4096 },
        disk,
        disk_delay: Duration::ZERO,
        kept_entries: args.option("kept_entries").unwrap_or(5),
        keep_revisions: None,
        clients: BTreeSet::from_iter(args.flag("auth").then_some(Clients::Users)),
        outdated: BTreeSet::new(),
        flags: args.list("flags", |flag| (flag.number(), flag.word())),
        length: Duration::ZERO,
        faults: Vec::new(),
        rounds: Vec::new(),
        lasting_fault: None,
    }
}

/// Runs all plans, or prints the trace of `PONTOON_PLAN`. This is also the entry point of the child processes.
#[test]
#[ignore = "gate"]
fn written_plans_pass() {
    let selected = std::env::var("PONTOON_PLAN").ok().map(Script::read);
    if process::is_child() {
        return process::run_child(CPU_LIMIT_SECONDS, || selected.unwrap().run());
    }
    let (_dir, entropy) = entropy();
    if let Some(script) = selected {
        let outcome = script.execute(
            &std::env::var("PONTOON_INJECTED_BUG").unwrap_or_default(),
            &entropy,
        );
        println!("{}", outcome.trace);
        assert!(outcome.has_passed, "{} fails", script.name);
        return;
    }
    let failures = filter_map_in_parallel(Script::all().into_iter(), usize::MAX, |script| {
        let outcome = script.execute("", &entropy);
        (!outcome.has_passed).then(|| describe(&script, "", &outcome))
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "slow"]
fn written_plans_pass_with_a_power_cut_at_every_step() {
    let (_dir, entropy) = entropy();
    let scripts = Vec::from_iter(
        Script::all()
            .into_iter()
            .filter(|script| script.text.contains(SEED)),
    );
    let runs = scripts
        .iter()
        .flat_map(|script| (0..=MAX_OPERATIONS).map(move |seed| (script, seed)));
    let failures = filter_map_in_parallel(runs, 3, |(script, seed)| {
        let outcome = script.execute_with_seed(seed, "", &entropy);
        let (operation, _) = outcome
            .trace
            .split_once("step: inject PowerCut ")
            .unwrap_or_default();
        if !outcome.has_passed {
            Some(format!("PONTOON_SEED={seed}: {}", describe(script, "", &outcome)))
        } else if seed == MAX_OPERATIONS && operation.contains(CUT) {
            Some(format!("{} has more steps: raise MAX_OPERATIONS", script.name))
        } else {
            (seed == 1 && !operation.contains(CUT)).then(|| format!("{} was not interrupted", script.name))
        }
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "slow"]
fn written_plans_fail_with_their_bugs() {
    let (_dir, entropy) = entropy();
    let scripts = Script::all();
    let runs = scripts
        .iter()
        .flat_map(|script| script.bugs().map(move |(bug, step)| (script, bug, step)));
    let missed = filter_map_in_parallel(runs, usize::MAX, |(script, bug, step)| {
        let outcome = script.execute(bug, &entropy);
        (last_step(&outcome) != Some(step)).then(|| describe(script, bug, &outcome))
    });
    assert!(
        missed.is_empty(),
        "these runs did not fail at the marked step:\n{}",
        missed.join("\n")
    );
}

fn last_step(outcome: &Outcome) -> Option<&str> {
    outcome.trace.rsplit_once(STEP)?.1.lines().next()
}

/// The command that repeats a run, and how the run ended.
fn describe(script: &Script, bug: &str, outcome: &Outcome) -> String {
    let result = if outcome.has_passed {
        "passed"
    } else {
        outcome.reason()
    };
    let step = last_step(outcome).unwrap_or("cluster");
    format!("just plan {} {bug}\n  {step}: {result}", script.name)
}
