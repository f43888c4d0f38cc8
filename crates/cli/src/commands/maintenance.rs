//! `alarm`, `defrag`, `downgrade`.

use std::process::ExitCode;

use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::downgrade_request::DowngradeAction;
use pontoon_proto::pb::etcdserverpb::{AlarmRequest, AlarmResponse, DefragmentRequest, DowngradeRequest};

use super::endpoint::endpoints;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::format::alarm_lines;
use crate::terminal::output;
use crate::terminal::program::Program;

/// Manage alarms: list, disarm
#[derive(clap::Subcommand)]
pub enum AlarmCommand {
    /// List the alarms
    List,
    /// Disarm all alarms; fix their causes first
    Disarm,
}

/// Return the space freed by compaction to the file system; exits with 1 if any member fails
#[derive(clap::Args)]
pub struct DefragArgs {
    /// Defragment all cluster members, at their advertised client URLs
    #[arg(long)]
    cluster: bool,
    /// Not supported, as members are defragmented online; under etcd's program names, it does nothing
    #[arg(long, value_name = "VALUE")]
    data_dir: Option<String>,
}

impl DefragArgs {
    /// Whether this is `defrag --data-dir`, which needs no connection.
    pub fn is_offline(&self) -> bool {
        self.data_dir.as_ref().is_some_and(|dir| !dir.is_empty())
    }
}

/// Manage cluster downgrades: validate, enable, cancel
#[derive(clap::Subcommand)]
pub enum DowngradeCommand {
    /// Check whether the cluster can be downgraded to a version
    Validate {
        /// Target version, such as 3.4
        version: String,
    },
    /// Enable a downgrade (etcd only; Pontoon does not need it)
    Enable {
        /// Target version, such as 3.4
        version: String,
    },
    /// Cancel a downgrade
    Cancel,
}

pub async fn alarm(context: &Context, command: AlarmCommand) -> Result<(), CommandError> {
    let active = context.client.alarm(AlarmRequest::default()).await?;
    let response = match command {
        AlarmCommand::List => active,
        AlarmCommand::Disarm => disarm(context, active).await?,
    };
    context.print(alarm_lines(&response), &response)
}

/// Sends one request for each active alarm, and returns those that were cleared.
async fn disarm(context: &Context, active: AlarmResponse) -> Result<AlarmResponse, CommandError> {
    let mut cleared = AlarmResponse::default();
    for alarm in active.alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        cleared.alarms.extend(context.client.alarm(request).await?.alarms);
    }
    Ok(cleared)
}

pub async fn downgrade(context: &Context, command: DowngradeCommand) -> Result<(), CommandError> {
    let (name, action, version) = match command {
        DowngradeCommand::Validate { version } => ("validate", DowngradeAction::Validate, version),
        DowngradeCommand::Enable { version } => ("enable", DowngradeAction::Enable, version),
        DowngradeCommand::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
    };
    let request = DowngradeRequest {
        action: action as i32,
        version,
    };
    let response = context.client.downgrade(request).await?;
    let line = format!("Downgrade {name} success, cluster version {}", response.version);
    context.print_line(line, &response)
}

/// Succeeds under etcd's names, because init containers and `ExecStartPre` lines run it before they start a member.
pub fn offline_defrag() -> Result<ExitCode, CommandError> {
    if !Program::current().is_etcds() {
        return Err(CommandError::unsupported(
            "--data-dir: a stopped member cannot be defragmented; start it, and run `pontoon defrag`",
        ));
    }
    output::error_line("Nothing to do offline: run `pontoon defrag` while the member is running");
    Ok(ExitCode::SUCCESS)
}

pub async fn defrag(context: &Context, args: DefragArgs) -> Result<ExitCode, CommandError> {
    if Program::current().is_etcds() {
        // etcdctl logs in first, and has another exit code if that fails.
        context.client.token_to_lend().await?;
    }
    let mut failed = false;
    for endpoint in endpoints(context, args.cluster).await? {
        match context
            .client
            .of(&endpoint)?
            .defragment(DefragmentRequest {})
            .await
        {
            Ok(_) => output::line(format!("Finished defragmenting etcd member[{endpoint}]"))?,
            Err(error) => {
                output::error_line(format!("Failed to defragment etcd member[{endpoint}] ({error})"));
                failed = true;
            }
        }
    }
    Ok(failure_if(failed))
}
