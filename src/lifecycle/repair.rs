//! Automatic repair of corrupt files and of a diverged state.
//!
//! ```text
//! a read meets damage, or ──► shut down ──► restart ──► open ──► serve
//! the member is outvoted                                 │ ▲
//!                    log or snapshot damaged, diverged   ▼ │
//!                                                       repair ──► no healthy copy: stop
//! ```
//!
//! These repairs run at startup, when nothing else uses the files, so a member restarts for any damage that
//! it cannot repair while it runs. It replaces its own process image, which needs no service manager and
//! leaves no tasks or open files behind. If the restart is interrupted, corruption is detected again. A
//! divergence might not be, as the other members may be down, so it is recorded on disk.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use parking_lot::Mutex;
use pontoon_proto::message;
use pontoon_store::threads;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::Routes;

use super::bootstrap::{BootstrapConfig, StartupReporter};
use super::cluster_key::service::KeySource;
use super::data_dir::{DataDir, diverged, obsolete};
use super::{cluster_key, peer_port};
use crate::config::OnDivergence;
use crate::journal::Event;
use crate::port::listen::bind::Socket;
use crate::process::{log_queue, umask};
use crate::raft::network::Peers;
use crate::raft::recovery::open::{OpenError, Options};
use crate::raft::recovery::repair::{
    Agreement, Divergence, ObsoleteState, RepairError, RepairService, RepairSource, Repaired, StartupRepair,
};
use crate::raft::replica::Replica;
use crate::raft::resources::disk_space::{Usage, Use};

/// Passes a [`Restart`] to the next run. It is not a setting, so it does not use the prefix for settings.
const VARIABLE: &str = "_PONTOON_RESTART";
/// After this many consecutive restarts a member stops: its disk is failing faster than it can be repaired.
const MAX_RESTARTS: u32 = 3;
/// A run that lasts this long resets the restart count.
const HEALTHY_UPTIME: Duration = Duration::from_hours(1);
/// The interval at which a member under repair checks for a newer cluster key.
const KEY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The error that ends a run when the member must restart to repair corruption.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{damage}; start this member again to repair it")]
pub struct Restart {
    damage: String,
    /// Consecutive restarts, including this one.
    count: u32,
    /// The current addresses of the members, which a damaged state cannot provide.
    peer_urls: Vec<String>,
}

impl Restart {
    /// The restart that launched this process, if any.
    pub fn of_process() -> Option<Restart> {
        serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
    }

    /// The error for a run that found corruption after `uptime`. `previous` is the restart that launched the
    /// run.
    pub fn after(
        damage: String,
        replica: &Replica,
        previous: Option<&Restart>,
        uptime: Duration,
    ) -> anyhow::Error {
        let members = replica.reader().members().into_iter();
        let others = members.filter(|member| member.id != replica.identity().member_id());
        let peer_urls = others.flat_map(|member| member.peer_urls).collect();
        Restart::with_peer_urls(damage, peer_urls, previous, uptime)
    }

    /// Like [`Restart::after`], for a caller that cannot read the members from the state.
    pub fn with_peer_urls(
        damage: String,
        peer_urls: Vec<String>,
        previous: Option<&Restart>,
        uptime: Duration,
    ) -> anyhow::Error {
        let previous = previous.filter(|_| uptime < HEALTHY_UPTIME);
        let count = previous.map_or(1, |previous| previous.count + 1);
        if count > MAX_RESTARTS {
            return anyhow!(message::repaired_too_often(damage, MAX_RESTARTS));
        }
        Restart {
            damage,
            count,
            peer_urls,
        }
        .into()
    }
}

/// The error that ends a run when the member must release its memory or its disk space to load a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("start this member again to load the leader's snapshot")]
pub struct Reload;

/// If a run ended with a [`Restart`] or a [`Reload`], replaces this process by a new run of the same command.
/// Otherwise, or if that fails, returns the error.
pub fn restart_if_requested(error: anyhow::Error) -> anyhow::Error {
    let restart = if error.is::<Reload>() {
        tracing::warn!("restarting to load a snapshot");
        String::new()
    } else if let Some(Ok(restart)) = error.downcast_ref::<Restart>().map(serde_json::to_string) {
        tracing::warn!("restarting to repair damaged data");
        restart
    } else {
        return error;
    };
    // The file is gone if the binary was upgraded while it ran.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.as_deref().unwrap_or(Path::new("/proc/self/exe")));
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    log_queue::flush();
    let failed = umask::with_inherited(|| command.args(arguments).env(VARIABLE, restart).exec());
    error.context(format!("cannot restart ({failed})"))
}

/// Durably records that the member in `dir` has been outvoted, if it has.
pub fn record_divergence(dir: &Path, agreement: &Agreement) -> anyhow::Result<()> {
    let marked = agreement
        .divergence()
        .map_or(Ok(()), |found| diverged::mark(dir, found));
    marked.context("cannot mark --data-dir as diverged")
}

/// The error of a diverged member that does not repair itself.
pub fn diverged_exit(divergence: &Divergence, reason: &str) -> anyhow::Error {
    anyhow!(
        "{}. It was not repaired, because {reason}; nothing was deleted. To replace its data with the \
         majority's, start it with their version and --on-divergence=repair",
        divergence.what
    )
}

/// Opens a member's replica, and repairs it first if necessary.
pub struct Opener<'a> {
    pub data_dir: &'a DataDir,
    pub bootstrap: &'a BootstrapConfig,
    pub peer_sockets: &'a [Socket],
    /// The restart that launched this run.
    pub restart: Option<&'a Restart>,
    pub on_divergence: OnDivergence,
}

impl Opener<'_> {
    pub async fn open(&self, options: Options) -> anyhow::Result<Replica> {
        if let Some(state) = obsolete::read(self.data_dir.path())? {
            self.replace_obsolete_state(&options, state).await?;
        }
        let Some(divergence) = diverged::read(self.data_dir.path())? else {
            return self.open_and_repair(options).await;
        };
        match self.on_divergence {
            OnDivergence::Repair => self.replace_diverged_state(options, &divergence).await,
            OnDivergence::Exit => Err(diverged_exit(&divergence, "--on-divergence is exit")),
            OnDivergence::Log => {
                tracing::warn!(
                    what = divergence.what,
                    "serving diverged data, because --on-divergence is log"
                );
                diverged::clear(self.data_dir.path())?;
                self.open_and_repair(options).await
            }
        }
    }

    async fn open_and_repair(&self, options: Options) -> anyhow::Result<Replica> {
        let began = Instant::now();
        let journal = options.journal.clone();
        let verifying = Options {
            verify_snapshot: self.restart.is_some(),
            ..options.clone()
        };
        let (replica, what, repaired) = match (Replica::open(verifying).await, self.restart) {
            (Ok(replica), None) => return Ok(replica),
            (Ok(replica), Some(restart)) => {
                let what = restart.damage.clone();
                // Record the event again, because the previous run's journal is lost.
                journal.record(Event::Damaged { what: what.clone() });
                (replica, what, Repaired::From(RepairSource::OwnSnapshot))
            }
            (Err(OpenError::Damaged(what)), _) => {
                journal.record(Event::Damaged { what: what.clone() });
                let repaired = self.repair(&options, None, &what).await?;
                (Replica::open(options).await?, what, repaired)
            }
            (Err(error @ OpenError::Unreadable(_)), _) => {
                let what = error.to_string();
                let repaired = self.repair(&options, None, &what).await;
                let repaired =
                    repaired.context("the data may be intact, so first check the disk and start again")?;
                (Replica::open(options).await?, what, repaired)
            }
            (Err(error), _) => return Err(error.into()),
        };
        if let Repaired::From(source) = repaired {
            journal.record_repair(what, source, began.elapsed());
        }
        Ok(replica)
    }

    /// Each step can be repeated, and the marker is removed last.
    async fn replace_diverged_state(
        &self,
        options: Options,
        divergence: &Divergence,
    ) -> anyhow::Result<Replica> {
        let began = Instant::now();
        let journal = options.journal.clone();
        let what = divergence.what.clone();
        journal.record(Event::Mismatch { what: what.clone() });
        let repaired = self.repair(&options, Some(divergence), &what).await?;
        diverged::set_state_aside(
            self.data_dir.path(),
            options.disk.policy.floor(&Usage::default(), Use::Load),
        )
        .and_then(|()| diverged::clear(self.data_dir.path()))
        .context("cannot move the diverged state aside")?;
        let replica = Replica::open(options).await?;
        replica.metrics().agreement.record_repair();
        if let Repaired::From(source) = repaired {
            journal.record_repair(what, source, began.elapsed());
        }
        Ok(replica)
    }

    /// Waits for as long as it takes, because this member has no state left to start with.
    async fn replace_obsolete_state(&self, options: &Options, state: ObsoleteState) -> anyhow::Result<()> {
        let (peer_urls, cloned) = (state.peer_urls.clone(), options.clone());
        threads::spawn_blocking(move || state.discard(&cloned)).await??;
        let mut reporter = StartupReporter::new(&self.bootstrap.status);
        reporter.report("fetching a snapshot to replace its obsolete state");
        let reporter = Mutex::new(reporter);
        let repair = StartupRepair::without_timeout(move |problems| {
            reporter
                .lock()
                .report(&format!("waiting for a snapshot: {problems}"));
        });
        let repaired = self.run_repair(repair, options, None, peer_urls).await?;
        repaired.context("cannot replace the obsolete state")?;
        Ok(obsolete::clear(self.data_dir.path())?)
    }

    /// Serves the intact parts of the damaged files to other members, until the result is dropped.
    fn serve_copies(
        &self,
        options: &Options,
        repair: StartupRepair,
        peers: Arc<Peers>,
    ) -> anyhow::Result<watch::Sender<bool>> {
        let routes = Routes::new(RepairService::server(options.identity.clone(), repair));
        Ok(peer_port::serve_while_starting(
            routes,
            &options.identity,
            Some(KeySource::Repairing(peers)),
            self.peer_sockets,
            cluster_key::REPAIRING,
        )?)
    }

    async fn repair(
        &self,
        options: &Options,
        divergence: Option<&Divergence>,
        what: &str,
    ) -> anyhow::Result<Repaired> {
        const REPLACE: &str = "If the other members have a quorum, move --data-dir aside and start this member \
             again. If no quorum can start, stop all members and run `pontoon recover --dry-run` on each, or \
             restore a backup with `pontoon snapshot restore`";
        // A repair can be slow, so clients get this as an error instead of waiting.
        StartupReporter::new(&self.bootstrap.status).report(&format!("repairing damaged data: {what}"));
        let peer_urls = self.restart.iter().flat_map(|restart| restart.peer_urls.clone());
        let repaired = self.run_repair(StartupRepair::default(), options, divergence, peer_urls.collect());
        repaired.await?.map_err(|error| match error {
            RepairError::NoHealthyCopy(_) => {
                anyhow!("{what}; {error}. Nothing was deleted. Start all members together, so that they can repair each other. {REPLACE}")
            }
            RepairError::VoteLost => anyhow!("{what}; {error}. Nothing was deleted. {REPLACE}"),
            RepairError::Local(error) => anyhow::Error::new(error).context(format!("cannot repair {what}")),
        })
    }

    /// Runs a repair with the members of the settings, and those at `more_urls`. The outer error is that of the
    /// peer port.
    async fn run_repair(
        &self,
        repair: StartupRepair,
        options: &Options,
        divergence: Option<&Divergence>,
        more_urls: Vec<String>,
    ) -> anyhow::Result<Result<Repaired, RepairError>> {
        let bootstrap = self.bootstrap;
        let peer_urls = [bootstrap.known_peer_urls(), more_urls].concat();
        // If this attempt fails or is interrupted, the next one may need the intact parts of the state.
        let on_state_read = || self.data_dir.keep_state_trusted();
        // The key may have changed while this member was down, and may change again.
        let (identity, tls) = (options.identity.clone(), options.peer_tls.clone());
        let peers = Peers::new(identity, options.timing, tls, Arc::default(), Arc::default())
            .with_dial_overrides(options.dial_overrides.clone());
        let peers = Arc::new(peers);
        let _serving = self.serve_copies(options, repair.clone(), peers.clone())?;
        let key_urls = peer_urls.clone();
        let follow_key = async {
            loop {
                cluster_key::catch_up(&peers, &key_urls).await;
                tokio::time::sleep(KEY_CHECK_INTERVAL).await;
            }
        };
        Ok(tokio::select! {
            biased;
            repaired = repair.run(options, divergence, peer_urls, &bootstrap.peer_urls, on_state_read) => repaired,
            never = follow_key => never,
        })
    }
}
