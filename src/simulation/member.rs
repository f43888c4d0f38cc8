//! A simulated member: the whole server, with its own runtime, clock and disk.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Command;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::FEATURE_LEVEL;
use pontoon_store::storage::DiskBudget;
use pontoon_store::storage::Sizes;
use pontoon_store::storage::fs::SimFs;
use pontoon_store::storage::wal::WalOptions;
use pontoon_store::threads::simulated;
use rand::rngs::StdRng;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::network::{From, link, socket};
use super::plan::Plan;
use super::sled_file::SledFile;
use super::small_disks::SCALE;
use super::trees::SimTrees;
use crate::config::{self, Config, Values};
use crate::lifecycle::Restart;
use crate::lifecycle::environment::Environment;
use crate::raft::log::purge;
use crate::raft::replica::Replica;
use crate::server::resources::memory::MemoryLimit;
use crate::server::runtimes::ConsensusRuntime;

pub struct Member {
    number: usize,
    config: Config,
    wal: WalOptions,
    disk_budget: DiskBudget,
    pub disk: SimFs,
    /// The size of the disk, unless a fault has shrunk it.
    disk_bytes: u64,
    trees: SimTrees,
    empty_sled_file: SledFile,
    /// How long the log takes to write a batch.
    pub disk_delay: Duration,
    purge_limits: purge::Limits,
    /// The feature level of the version that the member runs at its next start.
    feature_level: u32,
    /// Passed to the server at its next start.
    pub restart: Option<Restart>,
    /// Whether the last process was asked to shut down.
    pub is_signaled: bool,
    process: Option<Process>,
}

/// One run of a member.
struct Process {
    replica: Arc<OnceLock<Replica>>,
    feature_level: u32,
    stop: watch::Sender<bool>,
    run: Pin<Box<dyn Future<Output = anyhow::Result<()>>>>,
    /// While the process is paused, how long it has been paused.
    paused: Option<Duration>,
    runtime: Runtime,
}

impl Member {
    /// Creates a stopped member with an empty disk.
    pub fn new(number: usize, plan: &Plan) -> Member {
        let mut wal = WalOptions {
            cache_bytes: plan.segment_bytes as usize,
            sizes: Sizes::SMALL,
            ..WalOptions::default()
        };
        let mut value_file_bytes = plan.segment_bytes / 4;
        if plan.disk.is_small {
            // The space policy depends on the real proportions.
            wal.sizes = Sizes::scaled_down(SCALE);
            wal.max_batch_bytes /= SCALE;
            wal.read_bytes /= SCALE;
            value_file_bytes = DiskBudget::new(0, None).value_file_bytes / SCALE as u64;
        }
        let mut member = Member {
            number,
            config: settings(number, plan),
            wal,
            disk_budget: DiskBudget {
                segment_bytes: plan.segment_bytes,
                value_file_bytes,
            },
            disk: SimFs::default(),
            disk_bytes: plan.disk.bytes,
            trees: SimTrees::default(),
            empty_sled_file: SledFile::empty(plan),
            disk_delay: plan.disk_delay,
            purge_limits: purge::Limits {
                kept: plan.kept_entries,
                min_purged: plan.kept_entries.min(20),
            },
            feature_level: if plan.outdated.contains(&number) {
                FEATURE_LEVEL - 1
            } else {
                FEATURE_LEVEL
            },
            restart: None,
            is_signaled: false,
            process: None,
        };
        member.replace_disk();
        member
    }

    /// Gives a stopped member an empty disk.
    pub fn replace_disk(&mut self) {
        assert!(self.process.is_none(), "the member must be stopped");
        let identity = self.path("member.toml");
        let known = std::fs::read_to_string(&identity);
        // The directory may not exist.
        let _ = std::fs::remove_dir_all(&self.config.data_dir);
        if is_injected(InjectedBug::IdReused)
            && let Ok(known) = known
        {
            std::fs::create_dir_all(self.path("")).unwrap();
            let (_checksum, known) = known.split_once('\n').unwrap();
            let known = known.replace("has_log = true", "has_log = false");
            std::fs::write(identity, known).unwrap();
        }
        self.restart = None;
        self.disk = SimFs::default();
        self.disk.record();
        self.restore_disk_size();
        self.trees = SimTrees::default();
    }

    pub fn restore_disk_size(&self) {
        self.disk.set_capacity(Some(self.disk_bytes));
    }

    /// Prepares a removed member to rejoin, with an empty disk and the settings of a newly added member.
    pub fn prepare_rejoin(&mut self) {
        self.replace_disk();
        self.config.initial_cluster_existing = true;
    }

    /// Sets `--join-token` for the next start, and returns whether it changed.
    pub fn set_join_token(&mut self, token: &str) -> bool {
        std::mem::replace(&mut self.config.join_token, token.to_string()) != token
    }

    pub fn start(&mut self) {
        // Every start after the first runs the newest version.
        let feature_level = std::mem::replace(&mut self.feature_level, FEATURE_LEVEL);
        let runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        self.is_signaled = false;
        let (stop, stopped) = watch::channel(false);
        let replica = Arc::<OnceLock<Replica>>::default();
        let open_tree = self.trees.opener(self.disk.clone(), self.empty_sled_file);
        let config = self.config.clone();
        let purge_limits = self.purge_limits;
        let disk_budget = self.disk_budget;
        let fs = Arc::new(self.disk.clone());
        let wal = self.wal.clone();
        let opened = replica.clone();
        let restart = self.restart.take();
        let run = Box::pin(async move {
            let environment = Environment {
                fs,
                open_tree,
                disk_budget: Some(disk_budget),
                store: pontoon_store::state::Options {
                    sizes: wal.sizes,
                    ..Default::default()
                },
                wal,
                memory: MemoryLimit::new(4 << 30, None),
                purge_limits,
                feature_level,
                consensus: ConsensusRuntime::start()?,
                admission: Default::default(),
                tracer: None,
                stop: Some(stopped),
                restart,
                replica: opened,
            };
            crate::lifecycle::run(config, environment).await
        });
        self.process = Some(Process {
            replica,
            feature_level,
            stop,
            run,
            paused: None,
            runtime,
        });
    }

    pub fn is_paused(&self) -> bool {
        let process = self.process.as_ref();
        process.is_some_and(|process| process.paused.is_some())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// The replica, once the running member has opened it.
    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref()?.replica.get()
    }

    /// Whether the member may receive commands that its version does not support.
    pub fn lags_feature_level(&self) -> bool {
        let level = self.replica().map(|replica| replica.reader().feature_level());
        let known = self.process.as_ref().map(|process| process.feature_level);
        level > known
    }

    /// Advances the member's clock and runs all tasks that become due. Returns the server's result if it
    /// exited.
    pub fn advance(&mut self, time: Duration) -> Option<anyhow::Result<()>> {
        let process = self.process.as_mut()?;
        if let Some(paused) = &mut process.paused {
            *paused += time;
            return None;
        }
        simulated::set_disk_delay(self.disk_delay);
        let ended = process.runtime.block_on(async {
            tokio::select! {
                biased;
                ended = &mut process.run => Some(ended),
                () = tokio::time::sleep(time) => None,
            }
        })?;
        // A real process would have died at the disk operation that failed here, before it could exit.
        if self.disk.has_ended() {
            return None;
        }
        self.kill();
        Some(ended)
    }

    /// Pauses the process. Its clock keeps running.
    pub fn pause(&mut self) {
        if let Some(process) = &mut self.process {
            process.paused.get_or_insert(Duration::ZERO);
        }
    }

    pub fn resume(&mut self) {
        if let Some(process) = &mut self.process
            && let Some(paused) = process.paused.take()
        {
            process.runtime.block_on(tokio::time::advance(paused));
        }
    }

    /// Requests a graceful shutdown.
    pub fn stop(&mut self) {
        if let Some(process) = &self.process {
            process.stop.send_replace(true);
            self.is_signaled = true;
        }
    }

    /// Kills the process. The disk keeps all completed writes.
    pub fn kill(&mut self) {
        if self.process.is_some() {
            self.disk = self.disk.after_kill();
            self.trees = self.trees.after_kill();
            self.end_process();
        }
    }

    /// Simulates a power loss. Some or all of the unsynced writes are lost.
    pub fn cut_power(&mut self, rng: &mut StdRng) {
        if self.process.is_some() {
            self.disk = self.disk.after_power_cut(rng);
            self.trees = self.trees.after_power_cut(rng);
            self.end_process();
            let marker = self.path("running");
            if marker.exists() {
                std::fs::write(marker, "another boot id").unwrap();
            }
        }
    }

    /// Removes the oldest block of versions from the trees of a stopped member, as damage to sled's file does.
    pub fn lose_oldest_block(&mut self) {
        self.trees = self.trees.without_oldest_block();
    }

    fn end_process(&mut self) {
        self.process = None;
    }

    /// Flips one bit of the log. Returns the file, unless a start replaces it without reading it.
    pub fn flip_bit(&mut self, rng: &mut StdRng) -> Option<String> {
        let file = self.disk.flip_bit(&self.path("wal"), rng);
        file.filter(|name| name != "vote")
    }

    /// A path within Pontoon's part of the data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.config.data_dir.join("member/pontoon").join(name)
    }

    /// Checks that this member files each of the others under that member's own URL.
    pub fn check_addresses(&self) -> Result<(), String> {
        let Some(replica) = self.replica() else {
            return Ok(());
        };
        for (id, node) in replica.membership_status().nodes {
            if let Some(urls) = replica
                .peers()
                .addresses(id)
                .filter(|urls| *urls != *node.peer_urls)
            {
                return Err(format!("{} files {} under {urls:?}", self.name(), node.name));
            }
        }
        Ok(())
    }

    pub fn name(&self) -> String {
        format!("m{}", self.number)
    }
}

/// Builds the configuration from `pontoon serve` flags.
fn settings(number: usize, plan: &Plan) -> Config {
    let url = |member: usize| format!("unix://{}", socket(member, From::Member(number)));
    let is_read_replica = number >= plan.voters;
    let voters = 0..plan.voters;
    let (flag, cluster): (_, Vec<String>) = if is_read_replica {
        ("--join", voters.map(url).collect())
    } else {
        let entry = |member| format!("m{member}={}", url(member));
        ("--initial-cluster", voters.map(entry).collect())
    };
    let ms = |time: Duration| time.as_millis().to_string();
    let clients = format!("unix://{}", socket(number, From::Clients));
    let settings = [
        ("--name", format!("m{number}")),
        ("--data-dir", format!("m{number}")),
        ("--listen-client-urls", clients.clone()),
        ("--advertise-client-urls", clients),
        ("--listen-peer-urls", url(number)),
        ("--initial-advertise-peer-urls", url(number)),
        (flag, cluster.join(",")),
        ("--read-replica", is_read_replica.to_string()),
        ("--snapshot-count", plan.snapshot_count.to_string()),
        ("--founding-wait", "0s".to_string()),
        ("--bcrypt-cost", "4".to_string()),
    ];
    let timing = [
        ("--heartbeat-interval", ms(plan.election / 5)),
        ("--election-timeout", ms(plan.election)),
    ];
    let arguments = settings
        .into_iter()
        .chain(timing.into_iter().filter(|_| !plan.has_default_timing))
        .flat_map(|(name, value)| [name.to_string(), value]);
    let flags = plan.flags.iter().filter(|(member, _)| *member == number);
    let arguments = arguments.chain(flags.map(|(_, flag)| flag.clone()));
    let command = config::arguments(Command::new("serve"));
    let matches = command.get_matches_from(["serve".to_string()].into_iter().chain(arguments));
    let values = Values::gather(
        &matches,
        &|_| None,
        |_| unreachable!("no setting is a time"),
        crate::config::Dialect::Pontoon,
    )
    .unwrap();
    let mut config = values.config().unwrap();
    let others = (0..plan.members).filter(|member| *member != number);
    let through = |to| (url(to), format!("unix://{}", link(From::Member(number), to)));
    config.dial_overrides = others.map(through).collect();
    config
}
