//! Automatic repair of corrupt files.
//!
//! ```text
//! a read meets damage ──► shut down ──► restart ──► open ──► serve
//!                                                    │ ▲
//!                                 snapshot damaged   ▼ │
//!                                              replace the snapshot ──► no healthy copy: stop
//! ```
//!
//! Repairs run only at startup, when nothing else uses the files, so a running member that finds corruption
//! restarts. It replaces its own process image, which needs no service manager and leaves no tasks or open
//! files behind. The restart is not recorded on disk: if it is interrupted, the corruption is detected again.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::anyhow;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::bootstrap::{BootstrapConfig, StartupReporter};
use crate::journal::Event;
use crate::raft::replica::repair::{RepairError, RepairSource, replace_snapshot};
use crate::raft::replica::{OpenError, Options, Replica};

/// Passes a [`Restart`] to the next run. It is not a setting, so it does not use the prefix for settings.
const VARIABLE: &str = "_PONTOON_RESTART";
/// After this many consecutive restarts a member stops: its disk is failing faster than it can be repaired.
const MAX_RESTARTS: u32 = 3;
/// A run that lasts this long resets the restart count.
const HEALTHY_UPTIME: Duration = Duration::from_secs(3600);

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
        let previous = previous.filter(|_| uptime < HEALTHY_UPTIME);
        let count = previous.map_or(1, |previous| previous.count + 1);
        if count > MAX_RESTARTS {
            return anyhow!(
                "{damage}; this member was repaired {MAX_RESTARTS} times in a row: start it on a \
                 new disk, and keep the old one until the member has rejoined"
            );
        }
        let members = replica.reader().members().into_iter();
        let others = members.filter(|member| member.id != replica.identity().member_id());
        let peer_urls = others.flat_map(|member| member.peer_urls).collect();
        Restart {
            damage,
            count,
            peer_urls,
        }
        .into()
    }
}

/// If a run ended with a [`Restart`], replaces this process by a new run of the same command. Otherwise, or
/// if that fails, returns the error.
pub fn restart_if_requested(error: anyhow::Error) -> anyhow::Error {
    let Some(Ok(restart)) = error.downcast_ref::<Restart>().map(serde_json::to_string) else {
        return error;
    };
    tracing::warn!("restarting to repair damaged data");
    // The file is gone if the binary was upgraded while it ran.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.as_deref().unwrap_or(Path::new("/proc/self/exe")));
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    let failed = command.args(arguments).env(VARIABLE, restart).exec();
    error.context(format!("cannot restart ({failed})"))
}

/// Opens the replica, repairing its snapshot if it is corrupt. `restart` is the restart that launched this
/// run.
pub async fn open_replica(
    options: Options,
    bootstrap: &BootstrapConfig,
    restart: Option<&Restart>,
) -> anyhow::Result<Replica> {
    let began = Instant::now();
    let metrics = options.metrics.clone();
    let verifying = Options {
        verify_snapshot: restart.is_some(),
        ..options.clone()
    };
    let (replica, what, source) = match (Replica::open(verifying).await, restart) {
        (Ok(replica), None) => return Ok(replica),
        (Ok(replica), Some(restart)) => {
            let what = restart.damage.clone();
            // Record the event again, because the previous run's journal is lost.
            metrics.journal.record(Event::Damaged { what: what.clone() });
            (replica, what, "its own snapshot and log".to_string())
        }
        (Err(OpenError::Damaged(what)), _) => {
            metrics.journal.record(Event::Damaged { what: what.clone() });
            let source = repair(&options, bootstrap, restart, &what).await?;
            (Replica::open(options).await?, what, source)
        }
        (Err(error), _) => return Err(error.into()),
    };
    metrics
        .repair
        .get_or_init(|| format!("repaired from {source}: {what}"));
    let took_ms = began.elapsed().as_millis() as u64;
    metrics.journal.record(Event::Repaired {
        what,
        source,
        took_ms,
    });
    Ok(replica)
}

/// Replaces the snapshot, and returns the source of the new one.
async fn repair(
    options: &Options,
    bootstrap: &BootstrapConfig,
    restart: Option<&Restart>,
    what: &str,
) -> anyhow::Result<String> {
    // A repair can be slow, so clients get this as an error instead of waiting.
    StartupReporter::new(&bootstrap.status).report(&format!("repairing damaged data: {what}"));
    let mut peer_urls = bootstrap.known_peer_urls();
    peer_urls.extend(restart.iter().flat_map(|restart| restart.peer_urls.clone()));
    match replace_snapshot(options, peer_urls, &bootstrap.peer_urls).await {
        Ok(RepairSource::OwnState) => Ok("its own applied state".to_string()),
        Ok(RepairSource::Peer(name)) => Ok(name),
        Err(error @ RepairError::NoHealthyCopy(_)) => Err(anyhow!(
            "{what}; {error}. The damaged files were kept. Start another member that has this data and then \
             this one again, or restore a backup with `pontoon snapshot restore`"
        )),
        Err(RepairError::Local(error)) => {
            Err(anyhow::Error::new(error).context(format!("cannot repair {what}")))
        }
    }
}
