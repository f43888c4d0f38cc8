//! Memory limits never hurt a client whose work fits.
//!
//! A seed determines a [`Plan`]: a memory limit, and ordinary clients. The plan first runs with a limit that
//! is far too high to have an effect. The seed *qualifies* if that run succeeds, and no member reaches 70% of
//! the plan's limit. The plan then runs with that limit, and must have no refusal, no timeout and no closed
//! connection. A wrong response fails the test in either run.
//!
//! The members have no cgroup, so the test needs no root. It measures their anonymous memory instead.

mod deployment;
mod plan;
mod run;
mod watch_connection;
mod watches;
mod workloads;

use self::plan::Plan;
use self::run::{Enforcement, run};
use crate::support::{from_env, stressed};

#[test]
#[ignore = "slow"]
async fn ordinary_clients_are_unharmed_by_the_memory_limit() {
    let first = from_env("PONTOON_SEED", 1);
    let count = from_env("PONTOON_SEEDS", stressed(4));
    let mut unqualified = Vec::new();
    let mut harmed = Vec::new();
    for seed in first..first + count {
        let plan = Plan::new(seed);
        println!("seed {seed}: {plan}");
        match run(&plan, Enforcement::Off).await {
            Ok(usage) => println!("seed {seed} qualifies: {usage}"),
            Err(error) => {
                println!("seed {seed} does not qualify: {error:#}");
                unqualified.push(seed);
                continue;
            }
        }
        match run(&plan, Enforcement::On).await {
            Ok(usage) => println!("seed {seed} passed: {usage}"),
            Err(error) => {
                println!("seed {seed} FAILED: {error:#}");
                harmed.push(seed);
            }
        }
    }
    let qualified = count - unqualified.len() as u64;
    println!("{qualified} of {count} seeds qualified; unqualified: {unqualified:?}; failed: {harmed:?}");
    assert!(
        harmed.is_empty(),
        "the limit harmed the clients of seeds {harmed:?}"
    );
    assert!(2 * qualified >= count, "fewer than half of the seeds qualified");
}
