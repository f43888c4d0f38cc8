//! Triggers for a graceful shutdown: a signal, removal from the cluster, corruption that needs repair, or a
//! pod's decision to continue with other data.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::lifecycle::kubernetes::{Pod, termination};
use crate::process::log_queue;
use crate::raft::peer_service::PeerInfo;
use crate::raft::recovery::repair::Damage;
use crate::raft::replica::Replica;
use crate::tasks::erased;

/// The cluster removed this member.
#[derive(Debug, thiserror::Error)]
#[error(
    "member {name:?} ({id:x}) was removed from its cluster and cannot rejoin under this id: to bring it \
     back, move --data-dir {data_dir} aside and add the member again"
)]
pub struct Removed {
    name: String,
    id: u64,
    data_dir: PathBuf,
}

impl Removed {
    pub(super) fn new(config: &Config, id: u64) -> Removed {
        Removed {
            name: config.name.clone(),
            id,
            data_dir: config.data_dir.clone(),
        }
    }
}

/// The reason for a graceful shutdown.
pub enum ShutdownReason {
    /// A signal requested it.
    Signal,
    /// The cluster removed it.
    Removed,
    /// The member must restart to repair this corruption.
    Damaged(Damage),
    /// The pod must restart to apply `--recover` to its data.
    Recover,
    /// The pod must restart to set its data aside, because another pod has recovered the cluster.
    Superseded,
}

impl ShutdownReason {
    pub fn into_damage(self) -> Option<Damage> {
        match self {
            ShutdownReason::Damaged(damage) => Some(damage),
            _ => None,
        }
    }
}

/// Waits for any shutdown trigger.
pub(super) struct ShutdownSignal {
    pub signals: Signals,
    pub removed: watch::Receiver<bool>,
    pub replica: Replica,
    pub pod: Option<Arc<Pod>>,
    pub peer_info: PeerInfo,
    /// A pod's `monitor` task, which is aborted when this is dropped.
    pub monitor: JoinSet<ShutdownReason>,
}

impl ShutdownSignal {
    pub async fn wait(&mut self) -> ShutdownReason {
        let requested = async {
            self.signals.wait().await;
            if let Some(pod) = &self.pod {
                termination::delay_shutdown(pod, &self.replica, &self.peer_info).await;
            }
        };
        tokio::select! {
            () = requested => ShutdownReason::Signal,
            // The sender lives as long as the process.
            _ = self.removed.wait_for(|removed| *removed) => ShutdownReason::Removed,
            damage = self.replica.repair().wait_damage() => ShutdownReason::Damaged(damage),
            Some(Ok(reason)) = self.monitor.join_next() => reason,
        }
    }
}

/// A shutdown request.
#[derive(Clone)]
pub(super) struct Signals(pub watch::Receiver<bool>);

impl Signals {
    /// Handles SIGTERM and SIGINT. A second signal exits the process immediately.
    pub fn of_process() -> anyhow::Result<Signals> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let (stop, stopped) = watch::channel(false);
        erased::spawn(async move {
            for is_second in [false, true] {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                if is_second {
                    log_queue::flush();
                    std::process::exit(1);
                }
                stop.send_replace(true);
            }
        });
        Ok(Signals(stopped))
    }

    /// Whether shutdown was requested.
    pub fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until shutdown is requested.
    pub async fn wait(&mut self) {
        // The sender lives as long as the member.
        let _ = self.0.wait_for(|stop| *stop).await;
    }
}
