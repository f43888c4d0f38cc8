//! Three members with default settings, and their clients, which take turns on one thread.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::Command;
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use pontoon_store::storage::DiskBudget;
use tokio::net::UnixListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::yield_now;

use super::memory_tree::MemoryTree;
use super::network::proxy;
use crate::config::{self, Config, Values};
use crate::lifecycle::environment::Environment;
use crate::server::resources::memory::MemoryLimit;

pub const MEMBERS: usize = 3;
/// The time that a message takes. A lone put then takes about a millisecond, as on a fast disk.
const STEP: Duration = Duration::from_micros(250);
/// A minute.
const MAX_STEPS: usize = 240_000;

pub struct Cluster {
    members: Vec<Member>,
    /// The runtime of the clients and the network.
    outside: Runtime,
    peer_messages: Arc<AtomicU64>,
}

struct Member {
    /// The member's main future. The set polls it only when it has been woken.
    main: FuturesUnordered<LocalBoxFuture<'static, Result<()>>>,
    runtime: Runtime,
}

impl Cluster {
    /// Returns once all members listen.
    pub fn start() -> Result<Cluster> {
        let mut cluster = Cluster {
            members: (0..MEMBERS).map(Member::start).collect::<Result<_>>()?,
            outside: runtime()?,
            peer_messages: Arc::default(),
        };
        let messages = cluster.peer_messages.clone();
        cluster.run(async move {
            for member in 0..MEMBERS {
                let listener = UnixListener::bind(format!("m{member}.proxy"))?;
                tokio::spawn(proxy(listener, format!("m{member}.peers"), messages.clone()));
            }
            // Virtual time, which covers the election and the announcement of feature levels.
            tokio::time::sleep(Duration::from_secs(4)).await;
            Ok(())
        })?;
        Ok(cluster)
    }

    pub fn peer_messages(&self) -> u64 {
        self.peer_messages.load(Ordering::Relaxed)
    }

    /// Runs the cluster until a client's task has finished.
    pub fn run<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let task = self.outside.spawn(task);
        let mut steps = 0;
        while !task.is_finished() {
            steps += 1;
            ensure!(steps < MAX_STEPS, "the workload timed out");
            self.members.iter_mut().try_for_each(run_member_tasks)?;
            self.outside.block_on(step());
        }
        self.outside.block_on(task)?
    }
}

impl Member {
    fn start(number: usize) -> Result<Member> {
        let config = settings(number)?;
        let main: LocalBoxFuture<_> = Box::pin(async move {
            let (_running, stop) = watch::channel(false);
            let environment = Environment {
                open_tree: Arc::new(|_| Ok(Box::<MemoryTree>::default())),
                disk_budget: Some(DiskBudget::default()),
                stop: Some(stop),
                ..Environment::of_process(MemoryLimit::new(4 << 30, None))?
            };
            crate::lifecycle::run(config, environment).await
        });
        Ok(Member {
            main: FuturesUnordered::from_iter([main]),
            runtime: runtime()?,
        })
    }
}

#[inline(never)]
fn run_member_tasks(member: &mut Member) -> Result<()> {
    member.runtime.block_on(async {
        tokio::select! {
            biased;
            () = step() => Ok(()),
            ended = member.main.next() => Err(anyhow!("a member exited: {ended:?}")),
        }
    })
}

/// Polls the timers and sockets, and then runs tasks until none is ready.
async fn step() {
    tokio::time::advance(STEP).await;
    yield_now().await;
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .event_interval(u32::MAX)
        .build()
}

pub fn client_url(member: usize) -> String {
    format!("unix://m{member}.clients")
}

fn settings(number: usize) -> Result<Config> {
    let cluster: Vec<String> = (0..MEMBERS)
        .map(|member| format!("m{member}=unix://m{member}.proxy"))
        .collect();
    let matches = config::arguments(Command::new("serve")).try_get_matches_from([
        "serve",
        &format!("--name=m{number}"),
        &format!("--data-dir=m{number}"),
        &format!("--listen-client-urls={}", client_url(number)),
        &format!("--advertise-client-urls={}", client_url(number)),
        &format!("--listen-peer-urls=unix://m{number}.peers"),
        &format!("--initial-advertise-peer-urls=unix://m{number}.proxy"),
        &format!("--initial-cluster={}", cluster.join(",")),
        "--founding-wait=0s",
    ])?;
    let values = Values::gather(
        &matches,
        &|_| None,
        |_| unreachable!("no setting is a time"),
        crate::config::Dialect::Pontoon,
    )?;
    values.config()
}
