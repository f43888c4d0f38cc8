//! `alarm`, `defrag`, `move-leader`, `downgrade`.

use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use pontoon_proto::pb::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::pb::etcdserverpb::downgrade_request::DowngradeAction;
use pontoon_proto::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DowngradeRequest, MoveLeaderRequest,
};

use super::endpoint::endpoints;
use crate::terminal::args::{flag, parse_member_id, positional_text, text, value};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::alarm_lines;
use crate::terminal::output;

pub fn commands() -> Vec<Command> {
    vec![
        Command::new("alarm")
            .about("Manage alarms: list, disarm")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(Command::new("list").about("List the alarms"))
            .subcommand(Command::new("disarm").about("Disarm all alarms; fix their causes first")),
        Command::new("defrag")
            .about(
                "Return the space freed by compaction to the file system; exits with 1 if any member fails",
            )
            .arg(flag(
                "cluster",
                "Defragment all cluster members, at their advertised client URLs",
            ))
            .arg(value(
                "data-dir",
                "Accepted for compatibility with etcdutl; does nothing, as members are defragmented online",
            )),
        Command::new("downgrade")
            .about("Manage cluster downgrades: validate, enable, cancel")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(
                Command::new("validate")
                    .about("Check whether the cluster can be downgraded to a version")
                    .arg(target()),
            )
            .subcommand(
                Command::new("enable")
                    .about("Enable a downgrade (etcd only; Pontoon does not need it)")
                    .arg(target()),
            )
            .subcommand(Command::new("cancel").about("Cancel a downgrade")),
        Command::new("move-leader")
            .about("Transfer leadership to another member; --endpoints must include the current leader")
            .arg(
                positional_text(
                    "id",
                    "ID of the new leader, in hexadecimal, as shown by `member list`",
                )
                .required(true),
            ),
    ]
}

fn target() -> Arg {
    positional_text("version", "Target version, such as 3.4").required(true)
}

pub async fn run(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match (verb, matches.subcommand()) {
        ("alarm", Some(("disarm", _))) => disarm(context).await,
        ("alarm", _) => {
            let response = context.client.alarm(AlarmRequest::default()).await?;
            context.print(alarm_lines(&response), &response)?;
            Ok(ExitCode::SUCCESS)
        }
        ("defrag", _) => defrag(context, matches).await,
        ("downgrade", Some((action, matches))) => downgrade(context, action, matches).await,
        _ => move_leader(context, matches).await,
    }
}

/// Sends one request for each active alarm, and prints those that were cleared.
async fn disarm(context: &Context) -> Result<ExitCode, CommandError> {
    let active = context.client.alarm(AlarmRequest::default()).await?;
    let mut cleared = AlarmResponse::default();
    for alarm in active.alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        cleared.alarms.extend(context.client.alarm(request).await?.alarms);
    }
    context.print(alarm_lines(&cleared), &cleared)?;
    Ok(ExitCode::SUCCESS)
}

async fn downgrade(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let action = match verb {
        "validate" => DowngradeAction::Validate,
        "enable" => DowngradeAction::Enable,
        _ => DowngradeAction::Cancel,
    };
    let request = DowngradeRequest {
        action: action as i32,
        version: match action {
            DowngradeAction::Cancel => String::new(),
            _ => text(matches, "version").to_string(),
        },
    };
    let response = context.client.downgrade(request).await?;
    let line = format!("Downgrade {verb} success, cluster version {}", response.version);
    context.print_line(line, &response)?;
    Ok(ExitCode::SUCCESS)
}

/// Whether this is `defrag --data-dir`, which needs no connection.
pub fn is_offline_defrag(verb: &str, matches: &ArgMatches) -> bool {
    verb == "defrag" && !text(matches, "data-dir").is_empty()
}

/// Succeeds, because init containers and `ExecStartPre` lines run it before they start a member.
pub fn offline_defrag() -> Result<ExitCode, CommandError> {
    output::line("Nothing to do offline: run `pontoon defrag` while the member is running")?;
    Ok(ExitCode::SUCCESS)
}

async fn defrag(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let mut failed = false;
    for endpoint in endpoints(context, matches).await? {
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
    Ok(ExitCode::from(if failed { exit::ERROR } else { 0 }))
}

/// Only the leader accepts this request, so this looks for the leader among the endpoints.
async fn move_leader(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let target_id = parse_member_id(text(matches, "id"))?;
    for endpoint in context.client.endpoints() {
        let client = context.client.of(endpoint)?;
        let Ok(status) = client.status().await else {
            continue;
        };
        let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
        if member_id != status.leader {
            continue;
        }
        let response = client.move_leader(MoveLeaderRequest { target_id }).await?;
        let message = format!("Leadership transferred from {member_id:x} to {target_id:x}");
        context.print_line(message, &response)?;
        return Ok(ExitCode::SUCCESS);
    }
    let endpoint_list = context.client.endpoints().join(", ");
    Err(CommandError::bad_arguments(format!(
        "no leader endpoint given at [{endpoint_list}]"
    )))
}
