//! Injects faults into members and undoes them, through `pontoon cluster` or by the user's commands.

pub mod shell;
pub mod template;

use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::json;

use self::template::Template;
use super::fault::FaultKind;
use crate::tools::cluster::control_client::ControlClient;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub enum FaultInjector {
    /// Members of a `pontoon cluster`.
    Cluster {
        control: ControlClient,
        /// The delay of each sync on a slow disk.
        disk_delay: Duration,
    },
    /// Members of any other cluster.
    Commands { inject: Template, undo: Template },
}

impl FaultInjector {
    /// The fault is in effect when this returns.
    pub async fn inject(&self, kind: FaultKind, name: &str) -> anyhow::Result<()> {
        let (control, disk_delay) = match self {
            FaultInjector::Cluster { control, disk_delay } => (control, disk_delay),
            FaultInjector::Commands { inject, .. } => return run_command(inject, name).await,
        };
        match kind {
            FaultKind::Kill => send(control, "kill", name).await,
            FaultKind::Stop => {
                send(control, "stop", name).await?;
                wait_exited(control, name).await
            }
            FaultKind::Pause => send(control, "pause", name).await,
            FaultKind::Cut => control.set_links(name, "cut").await,
            FaultKind::BlockInbound => control.set_mode(name, "firewall", "inbound").await.map(drop),
            FaultKind::BlockOutbound => control.set_mode(name, "firewall", "outbound").await.map(drop),
            FaultKind::SlowDisk => {
                let ms = disk_delay.as_millis() as u64;
                let request = json!({"act": "disk", "member": name, "mode": "slow", "ms": ms});
                control.send(&request).await.map(drop)
            }
            FaultKind::HangDisk => control.set_mode(name, "disk", "hung").await.map(drop),
        }
    }

    /// Also works if `inject` failed halfway.
    pub async fn undo(&self, kind: FaultKind, name: &str) -> anyhow::Result<()> {
        let control = match self {
            FaultInjector::Cluster { control, .. } => control,
            FaultInjector::Commands { undo, .. } => return run_command(undo, name).await,
        };
        match kind {
            FaultKind::Kill | FaultKind::Stop => {
                wait_exited(control, name).await?;
                send(control, "start", name).await
            }
            FaultKind::Pause => send(control, "resume", name).await,
            FaultKind::Cut => control.set_links(name, "up").await,
            FaultKind::BlockInbound | FaultKind::BlockOutbound => {
                control.set_mode(name, "firewall", "open").await.map(drop)
            }
            FaultKind::SlowDisk | FaultKind::HangDisk => control.set_mode(name, "disk", "ok").await.map(drop),
        }
    }
}

async fn run_command(template: &Template, name: &str) -> anyhow::Result<()> {
    let command = template.fill(name).map_err(anyhow::Error::msg)?;
    shell::run(&command, COMMAND_TIMEOUT).await
}

async fn send(control: &ControlClient, action: &str, name: &str) -> anyhow::Result<()> {
    let response = control.send(&json!({"act": action, "member": name})).await;
    response
        .map(|_| ())
        .with_context(|| format!("cannot {action} {name}"))
}

/// A member can be started again only after its process has exited and was waited for.
async fn wait_exited(control: &ControlClient, name: &str) -> anyhow::Result<()> {
    let exited = async {
        while control.process_state(name).await? != "stopped" {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    match tokio::time::timeout(EXIT_TIMEOUT, exited).await {
        Ok(exited) => exited,
        Err(_) => bail!("{name} did not exit within {EXIT_TIMEOUT:?}"),
    }
}
