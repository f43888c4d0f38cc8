//! Runs a plan once, and observes the members' memory.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, timeout};
use tokio::try_join;
use tokio_util::sync::CancellationToken;

use super::deployment::{Deployment, REPLICA, VOTER};
use super::plan::{Client, Plan, Workload};
use super::watches::Watchers;
use super::workloads::{self, all};
use crate::overload::connection::Dialer;
use crate::overload::dataset::Dataset;
use crate::support::cluster::PATIENCE;

/// The time limit of each step. An optimized member on an idle machine needs a few seconds.
const STEP_TIMEOUT: Duration = PATIENCE.saturating_mul(2);

#[derive(Clone, Copy)]
pub enum Enforcement {
    Off,
    On,
}

impl Enforcement {
    /// The share of the plan's limit that no member may reach.
    fn max_percent(self) -> u64 {
        match self {
            Enforcement::Off => 70,
            Enforcement::On => 100,
        }
    }
}

pub struct Usage {
    peak_percent: u64,
    elapsed: Duration,
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "peaked at {}% of the limit in {:.1?}",
            self.peak_percent, self.elapsed
        )
    }
}

/// Fails at the first request that fails, or as soon as a member uses too much memory.
pub async fn run(plan: &Plan, enforcement: Enforcement) -> Result<Usage> {
    let began = Instant::now();
    let deployment = Deployment::start(plan, enforcement).await;
    let peak_percent = Cell::new(0);
    let check_memory = || {
        for (member, limit) in deployment.cluster.members.iter().zip(&deployment.limits) {
            let name = &member.name;
            let peak = member
                .peak_anonymous_bytes()
                .with_context(|| format!("{name} died"))?;
            let percent = peak * 100 / limit;
            peak_percent.set(peak_percent.get().max(percent));
            ensure!(percent < enforcement.max_percent(), "{name} uses too much memory");
        }
        Ok(())
    };
    let monitor = async {
        while check_memory().is_ok() {
            sleep(Duration::from_millis(200)).await;
        }
    };
    let result = tokio::select! {
        () = monitor => Ok(()),
        result = run_clients(plan, &deployment) => result,
    };
    let result = check_memory().and(result);
    let usage = Usage {
        peak_percent: peak_percent.get(),
        elapsed: began.elapsed(),
    };
    result.with_context(|| usage.to_string())?;
    Ok(usage)
}

async fn run_clients(plan: &Plan, deployment: &Deployment<'_>) -> Result<()> {
    let mut clients = Vec::new();
    for (number, client) in plan.clients.iter().enumerate() {
        let dialer = step(client, prepare(deployment, number, client)).await?;
        clients.push((client, dialer));
    }
    let established = deployment.client(VOTER, clients.len()).await?;
    let idle = deployment.client(VOTER, clients.len() + 1).await?;
    // The clients that wait for the others finish when this is canceled.
    let finished = CancellationToken::new();
    let (waiting, working): (Vec<_>, Vec<_>) = clients
        .iter()
        .partition(|(client, _)| client.workload == Workload::Backup { is_paused: true });
    let run_all = async |clients: Vec<&(&Client, Dialer)>| {
        let run = clients.into_iter();
        all(run.map(|(client, dialer)| step(client, workloads::run(client, dialer, &finished)))).await
    };
    let work = async {
        let event = Dataset::new("idle/", 1, 100);
        let watchers = step(
            "idle watchers",
            Watchers::of_puts(&idle, &event, plan.idle_watchers),
        )
        .await?;
        try_join!(run_all(waiting), async {
            run_all(working).await?;
            finished.cancel();
            Ok(())
        })?;
        step("idle watchers", watchers.receive_puts(&idle, &event)).await
    };
    let probes = async {
        let result = workloads::probe(&established, &finished).await;
        result.context("small requests and health probes")
    };
    try_join!(probes, work)?;
    step("metrics", check_counters(deployment)).await
}

/// Logs in a client, and stores the keys that its workload expects.
async fn prepare(deployment: &Deployment<'_>, number: usize, client: &Client) -> Result<Dialer> {
    let member = if client.uses_replica { REPLICA } else { VOTER };
    let mut dialer = match client.workload {
        Workload::Backup { .. } => deployment.operator(member, number).await?,
        _ => deployment.client(member, number).await?,
    };
    if !matches!(client.workload, Workload::WatchedPuts { .. }) {
        client.data.store(&dialer.connect().await?).await?;
    }
    dialer.link = client.link;
    Ok(dialer)
}

/// A client does not notice if the member closes a connection that it no longer uses.
async fn check_counters(deployment: &Deployment<'_>) -> Result<()> {
    for member in &deployment.cluster.members[..deployment.limits.len()] {
        let metrics = Dialer::new(&member.client_url).get("/metrics").await?;
        for name in [
            "pontoon_admission_evictions_total",
            "pontoon_admission_refusals_total",
        ] {
            let samples: Vec<_> = metrics.lines().filter(|line| line.starts_with(name)).collect();
            assert!(!samples.is_empty(), "there is no metric {name}");
            let is_zero = samples.iter().all(|sample| sample.ends_with(" 0"));
            ensure!(is_zero, "{} reports {samples:?}", member.name);
        }
    }
    Ok(())
}

/// Gives a step a time limit, and adds its name to an error.
async fn step<T>(name: impl fmt::Display, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = timeout(STEP_TIMEOUT, Box::pin(work)).await;
    result
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .with_context(|| name.to_string())
}
