//! Ends a run: finishes the clients' requests, saves the state, and carries out the [`decision`] about what
//! follows.

pub mod decision;

use anyhow::{Context, anyhow, bail};
use futures::FutureExt;
use tokio::time::Instant;

use self::decision::{Facts, Next, decide};
use super::data_dir::{DataDir, force_new_cluster, obsolete};
use super::repair::{self, Reload, Restart};
use super::rolled_back;
use super::triggers::{Removed, ShutdownReason, Signals};
use crate::config::Config;
use crate::journal::event::TransferReason;
use crate::port::Ports;
use crate::raft::replica::Replica;
use crate::server::Server;

/// Transfers leadership and finishes in-flight client requests.
pub async fn drain(server: &Server, ports: Ports) {
    const CLEANUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

    server
        .replica()
        .transfers()
        .step_down(TransferReason::Shutdown)
        .await;
    server.close_streams();
    ports.drain().await;
    // They cannot finish without a quorum.
    let _ = tokio::time::timeout(CLEANUP_TIMEOUT, server.await_cleanups()).await;
}

/// A member that no longer serves clients.
pub(super) struct Shutdown<'a> {
    pub config: &'a Config,
    pub data_dir: &'a DataDir,
    pub replica: &'a Replica,
    pub signals: &'a Signals,
    /// The restart that launched this run.
    pub restart: Option<&'a Restart>,
    pub started_at: Instant,
}

impl Shutdown<'_> {
    /// Returns the result of the run. `outcome` is the reason for a graceful shutdown, or the member's failure.
    pub async fn finish(
        self,
        outcome: anyhow::Result<ShutdownReason>,
        stop_tasks: impl FnOnce(),
    ) -> anyhow::Result<()> {
        let Shutdown {
            config,
            data_dir,
            replica,
            ..
        } = self;
        // This data must not run again, so there is nothing to save or to repair.
        if let Some(rollback) = replica.rollback().detected() {
            data_dir
                .mark_rolled_back()
                .context("cannot mark --data-dir as rolled back")?;
            return Err(rolled_back::detected(config, replica, rollback));
        }
        repair::record_divergence(data_dir.path(), replica.agreement())?;
        let (ended, damage) = match outcome {
            Ok(reason) => {
                stop_tasks();
                (
                    close(config, data_dir, replica, &reason).await,
                    reason.into_damage(),
                )
            }
            // After a failure nothing can be saved. The `running` marker stays, so that the next start checks the
            // state.
            Err(failure) => (Err(failure), replica.repair().any_damage()),
        };
        let refusal = replica.agreement().divergence().and_then(|divergence| {
            let reason = divergence.exit_reason.as_ref()?;
            Some(repair::diverged_exit(divergence, reason).to_string())
        });
        let decision = decide(Facts {
            is_signaled: self.signals.is_set(),
            needs_reload: replica.installer().needs_reload(),
            damage,
            refusal,
        });
        if decision.invalidates_state {
            data_dir.invalidate_state();
        }
        match decision.next {
            Next::Exit => ended,
            Next::Reload => {
                if let Some(state) = replica.installer().obsolete_state() {
                    obsolete::mark(data_dir.path(), state).context("cannot mark the state as obsolete")?;
                }
                Err(Reload.into())
            }
            Next::Repair(damage) => Err(Restart::after(
                damage,
                replica,
                self.restart,
                self.started_at.elapsed(),
            )),
            Next::Refuse(refusal) => Err(anyhow!(refusal)),
        }
    }
}

/// Persists the state and marks the data directory as cleanly shut down.
async fn close(
    config: &Config,
    data_dir: &DataDir,
    replica: &Replica,
    reason: &ShutdownReason,
) -> anyhow::Result<()> {
    replica.close().await.context("cannot close the log")?;
    if let Some(failure) = replica.failure().wait().now_or_never() {
        data_dir.invalidate_state();
        bail!(failure);
    }
    match reason {
        ShutdownReason::Removed => data_dir
            .mark_removed()
            .context("cannot mark --data-dir as removed")?,
        ShutdownReason::Superseded => {
            data_dir
                .mark_rolled_back()
                .context("cannot mark --data-dir as superseded")?;
            tracing::warn!("found the recovered cluster: the next start sets this data aside and joins it");
        }
        ShutdownReason::Recover => {
            force_new_cluster::begin(data_dir, true, false).context("--recover")?;
            tracing::warn!("began the recovery, which the next start finishes");
        }
        ShutdownReason::Signal | ShutdownReason::Damaged(_) => {}
    }
    data_dir
        .mark_clean()
        .context("cannot mark --data-dir as closed")?;
    tracing::info!("stopped");
    // A removal is the normal end of a pod after a scale-down.
    if matches!(reason, ShutdownReason::Removed) && config.stateful_sets.is_none() {
        return Err(Removed::new(config, replica.identity().member_id()).into());
    }
    Ok(())
}
