//! Runs a workload and collects the statistics.

use std::io::{IsTerminal, Write};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::WatchCreateRequest;
use tokio::task::{JoinHandle, JoinSet};
use tonic::{Code, Status};

use super::client::{Client, Shared};
use super::fan_out::{self, FanOut};
use super::grpc_client::{BidiStream, GrpcClient};
use super::keys::DataGenerator;
use super::kubernetes::Kubernetes;
use super::plan::{Plan, Workload};
use super::processes::Usage;
use super::report::{BenchResults, SecondStats};
use super::schedule::Schedule;
use super::stats::{LoadStats, Outcome};
use super::workers::{Worker, Workers};
use crate::terminal::args::prefix_range;
use crate::terminal::error::CommandError;
use crate::terminal::output;

/// At the end, pending operations get this much longer than the timeout.
const GRACE: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub struct Load<'a> {
    workers: &'a Workers,
    shared: Arc<Shared>,
    schedule: Arc<Schedule>,
    clients: JoinSet<()>,
    pacer: JoinHandle<()>,
}

impl<'a> Load<'a> {
    /// Prepares all clients, and starts them.
    pub async fn begin(workers: &'a Workers, shared: Arc<Shared>) -> Result<Load<'a>, CommandError> {
        let plan = &shared.plan;
        let ready =
            try_join_all((0..plan.clients).map(|number| prepare_client(workers, &shared, number))).await?;
        let streams = open_watch_streams(workers, &shared).await?;
        let schedule = Arc::new(Schedule::begin(plan.length, plan.rate));
        for (worker, stream) in streams {
            if let Some(fan_out) = shared.fan_out.clone() {
                let stats = match &shared.kubernetes {
                    Some(kubernetes) => kubernetes.watch_events.clone(),
                    None => worker.stats.clone(),
                };
                worker.spawn(fan_out.receive(stream, schedule.interval, stats));
            }
        }
        let mut clients = JoinSet::new();
        for (worker, client) in ready {
            // For `watch`, the measured operations are the deliveries. Writes are counted separately.
            let stats = match (plan.workload, &shared.fan_out) {
                (Workload::Watch { .. }, Some(fan_out)) => fan_out.writes.clone(),
                _ => worker.stats.clone(),
            };
            worker.spawn_into(&mut clients, client.run(schedule.clone(), stats));
        }
        let pacer = schedule.clone();
        let count = clients.len();
        Ok(Load {
            workers,
            clients,
            pacer: tokio::task::spawn_blocking(move || pacer.run_open_loop(count)),
            schedule,
            shared,
        })
    }

    /// Waits for the run to end, or for `stop`, and returns the results. Requests in flight finish first.
    pub async fn finish(mut self, stop: impl Future<Output = ()>) -> Result<BenchResults, CommandError> {
        let timeout = self.shared.timeout;
        let plan = self.shared.plan.clone();
        let interval = self.schedule.interval;
        let mut progress = Progress::new(&plan);
        progress.show("warming up");
        tokio::time::sleep_until(interval.from.into()).await;
        let own = [std::process::id()];
        // Optional, because only Linux has `/proc`.
        let own_before = Usage::read_all(&own).unwrap_or_default();
        let before = Usage::read_all(&plan.pids)?;
        tokio::select! {
            () = self.measure(&mut progress, timeout) => {}
            () = stop => self.schedule.stop(),
        }
        let elapsed = interval.until.unwrap_or_else(Instant::now) - interval.from;
        let own = usage_since(&own, &own_before);
        let servers = usage_since(&plan.pids, &before);
        self.await_stragglers(timeout).await;
        let events_missing = match &self.shared.fan_out {
            Some(fan_out) => Some(fan_out.wait_delivered(timeout).await),
            None => None,
        };
        let (stats, seconds) = progress.end(self.workers.take_stats());
        let writes = match (plan.workload, &self.shared.fan_out) {
            (Workload::Watch { .. }, Some(fan_out)) => Some(fan_out.writes.lock().take()),
            _ => None,
        };
        Ok(BenchResults {
            elapsed,
            stats,
            writes,
            events_missing,
            kubernetes: self.shared.kubernetes.as_ref().map(Kubernetes::take_results),
            not_started: self.schedule.not_started(),
            own: own.first().map(|(_, usage)| *usage).unwrap_or_default(),
            servers,
            seconds,
        })
    }

    /// Collects statistics every second until the measured interval ends.
    async fn measure(&mut self, progress: &mut Progress, timeout: Duration) {
        let interval = self.schedule.interval;
        let mut ticks = tokio::time::interval_at((interval.from + REPORT_INTERVAL).into(), REPORT_INTERVAL);
        let fan_out = self.shared.fan_out.as_deref();
        let mut end = pin!(end(&mut self.clients, interval.until, fan_out, timeout));
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => progress.add(self.workers.take_stats()),
                () = &mut end => return,
            }
        }
    }

    /// Operations that started in time may end later. Those that do not end within the timeout count as
    /// errors.
    async fn await_stragglers(&mut self, timeout: Duration) {
        let _ = tokio::time::timeout(timeout + GRACE, join_all(&mut self.clients)).await;
        let from = self.schedule.interval.from;
        let now = Instant::now();
        let stats = &self.workers.workers[0].stats;
        for _ in 0..self.clients.len() {
            let lost = Outcome::Failed(Code::DeadlineExceeded);
            stats.lock().record(&self.schedule.interval, from, now, lost);
        }
        self.clients.abort_all();
        let _ = (&mut self.pacer).await;
    }
}

/// Waits for the end of the measured interval: a fixed time, or the last operation.
async fn end(clients: &mut JoinSet<()>, until: Option<Instant>, fan_out: Option<&FanOut>, timeout: Duration) {
    match until {
        Some(until) => tokio::time::sleep_until(until.into()).await,
        None => {
            join_all(clients).await;
            if let Some(fan_out) = fan_out {
                fan_out.wait_delivered(timeout).await;
            }
        }
    }
}

async fn join_all(clients: &mut JoinSet<()>) {
    while clients.join_next().await.is_some() {}
}

/// Creates a client on one of the workers.
async fn prepare_client<'a>(
    workers: &'a Workers,
    shared: &Arc<Shared>,
    number: u64,
) -> Result<(&'a Worker, Client), CommandError> {
    let plan = &shared.plan;
    let generator = DataGenerator::new(
        plan.distribution,
        plan.start_keys(),
        plan.seed,
        number,
        plan.clients,
    );
    let generator =
        generator.ok_or_else(|| CommandError::bad_arguments("--distribution: invalid parameters"))?;
    let worker = workers.for_client(number);
    // The clients of a worker start with different connections.
    let first = number as usize / workers.workers.len();
    let shared = shared.clone();
    let connections = worker.connections.clone();
    let ready = async move {
        let client = Client::new(shared, &connections, first, generator).await;
        client.prepared().await.map_err(failed)
    };
    Ok((worker, worker.run(ready).await?))
}

/// Opens the streams of all watchers, spread over the workers.
async fn open_watch_streams<'a>(
    workers: &'a Workers,
    shared: &Arc<Shared>,
) -> Result<Vec<(&'a Worker, BidiStream)>, CommandError> {
    let (watchers, streams) = shared.plan.watchers_and_streams();
    let open = async |number: u64| {
        let worker = workers.for_client(number);
        let turn = number as usize / workers.workers.len();
        let client = GrpcClient::new(&worker.connections[turn % worker.connections.len()]).await;
        // The first streams get the remainder.
        let share = watchers / streams + u64::from(number < watchers % streams);
        let stream = fan_out::open(watch_request(&shared.plan), client, share);
        let stream = worker.run(async { stream.await.map_err(failed) }).await?;
        Ok((worker, stream))
    };
    try_join_all((0..streams).map(open)).await
}

fn watch_request(plan: &Plan) -> WatchCreateRequest {
    let mut request = WatchCreateRequest::default();
    if matches!(plan.workload, Workload::Kubernetes(_)) {
        (request.key, request.range_end) = prefix_range(plan.space.prefix());
        request.prev_kv = true;
    } else {
        request.key = plan.space.key(0);
    }
    request
}

fn failed(status: Status) -> CommandError {
    ClientError::Server(status).into()
}

/// Resource usage of processes since `before`. Processes that have exited are left out.
fn usage_since(pids: &[u32], before: &[Usage]) -> Vec<(u32, Usage)> {
    let mut used = Vec::new();
    for (pid, before) in pids.iter().zip(before) {
        match Usage::read(*pid) {
            Ok(now) => used.push((*pid, now.since(before))),
            Err(failed) => output::error_line(&failed.message),
        }
    }
    used
}

/// Accumulates the statistics and shows progress: one line per second if requested, otherwise a single
/// terminal line that is updated in place.
struct Progress {
    name: &'static str,
    each_second: bool,
    on_terminal: bool,
    all: LoadStats,
    seconds: Vec<SecondStats>,
    at: u64,
}

impl Progress {
    fn new(plan: &Plan) -> Progress {
        Progress {
            name: plan.name,
            each_second: plan.seconds,
            on_terminal: !plan.seconds && std::io::stderr().is_terminal(),
            all: LoadStats::default(),
            seconds: Vec::new(),
            at: 0,
        }
    }

    fn add(&mut self, stats: LoadStats) {
        self.all.add(&stats);
        self.at += 1;
        let second = SecondStats::of(self.at, &stats);
        if self.each_second {
            output::error_line(second.line());
            self.seconds.push(second);
        } else {
            self.show(&second.line());
        }
    }

    fn show(&self, line: &str) {
        if self.on_terminal {
            let _ = write!(std::io::stderr(), "\r{}: {line}\x1b[K", self.name);
        }
    }

    fn end(mut self, rest: LoadStats) -> (LoadStats, Vec<SecondStats>) {
        self.all.add(&rest);
        if self.on_terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
        (self.all, self.seconds)
    }
}
