//! `pontoon chaos`: injects faults into a cluster, measures the failover, and checks that no acknowledged
//! write is lost.
//!
//! Writers and readers use all members during the whole run. Once each writer has had a write acknowledged,
//! the first round begins. A round injects a fault into one member, waits until writes are acknowledged
//! again, heals the fault, and waits until the member has caught up. At the end, every acknowledged write
//! must be on every member. A read that returns an older value than was known before it began is stale.
//!
//! Every wait is for a condition, with a time limit. A round always heals its fault.
//!
//! - Faults: [`fault`] lists them. [`fault_injector`] injects them, through `pontoon cluster` or by commands
//!   ([`fault_injector::template`], [`fault_injector::shell`]).
//! - Load: [`load`], with the keys of [`keys`]. [`write_history`] records what was acknowledged.
//! - Rounds: [`round`], with [`members`] (leader and replication status) and [`interrupts`] (waiting,
//!   Ctrl-C).
//! - Results: [`failover_times`] from the members' journals, [`check`] for lost writes, [`summary`] and
//!   [`report`].

mod args;
pub mod check;
pub mod failover_times;
pub mod fault;
pub mod fault_injector;
pub mod interrupts;
pub mod keys;
pub mod load;
pub mod members;
pub mod report;
pub mod round;
pub mod summary;
pub mod write_history;

use std::process::ExitCode;
use std::time::Duration;

use pontoon_client::Client;

pub use self::args::Args;
use self::args::FaultCommands;
use self::fault_injector::FaultInjector;
use self::fault_injector::template::Template;
use self::interrupts::{Aborted, Interrupts};
use self::keys::Keys;
use self::load::{Load, WRITERS};
use self::members::Members;
use self::report::{ConsistencyResult, Report};
use self::round::{Round, RoundContext};
use self::write_history::WriteHistory;
use super::cluster::control_client::ControlClient;
use super::cluster::control_server::MAX_DELAY_MS;
use crate::terminal::args::parse_duration;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::OutputFormat;
use crate::terminal::output;

/// Time limit for the cluster to be healthy before the first round.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// With fewer voters, one failure loses quorum.
const MIN_VOTERS: usize = 3;

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    context.require_simple_or_json()?;
    let interrupts = Interrupts::listen().map_err(|error| CommandError::other(error.to_string()))?;
    let fault = args.fault;
    let limit = parse_duration("limit", &args.limit)?;
    let (injector, endpoints) = choose_injector(context, &args).await?;
    let members = find_members(&endpoints, context, &interrupts).await?;
    let load = Load::start(Keys::with_prefix(&args.prefix), members.urls(), &context.options).await?;
    let round_context = RoundContext {
        fault,
        injector: &injector,
        members: &members,
        load: &load,
        options: &context.options,
        limit,
        interrupts: &interrupts,
    };
    let (rounds, aborted) = run_rounds(&round_context, usize::from(args.times), context.format).await;
    let second_interrupt = interrupts.later();
    let finished = check_consistency(context, &members, load, limit, &second_interrupt, args.keep);
    let (consistency, unhealthy) = tokio::select! {
        finished = finished => finished,
        () = second_interrupt.next() => {
            let message = "interrupted: the keys that were written may remain";
            return Err(CommandError::new(Exit::Interrupted, message));
        }
    };
    let report = Report {
        fault,
        members: members.all().iter().map(|member| member.name.clone()).collect(),
        rounds,
        aborted: aborted.or(unhealthy),
        consistency,
    };
    context.print(report.text().into_bytes(), &report)?;
    Ok(match (report.passed(), report.is_interrupted()) {
        (true, _) => ExitCode::SUCCESS,
        (_, true) => ExitCode::from(Exit::Interrupted),
        _ => ExitCode::from(Exit::Error),
    })
}

/// The fault injector, and the members' endpoints.
async fn choose_injector(
    context: &Context,
    args: &Args,
) -> Result<(FaultInjector, Vec<String>), CommandError> {
    let fault = args.fault;
    if args.commands != FaultCommands::default() {
        let [inject, undo] = [0, 1].map(|step| {
            let (name, example) = fault.kind.options()[step];
            let command = args.commands.for_kind(fault.kind)[step]
                .ok_or_else(|| format!("{} needs --{name}, such as --{name} '{example}'", fault.name))?;
            Template::parse(command).map_err(|why| format!("--{name}: {why}"))
        });
        let commands = FaultInjector::Commands {
            inject: inject.map_err(CommandError::bad_arguments)?,
            undo: undo.map_err(CommandError::bad_arguments)?,
        };
        return Ok((commands, context.client.endpoints().to_vec()));
    }
    let [(inject, _), (undo, _)] = fault.kind.options();
    let others = format!("for another cluster, give commands: --{inject} CMD --{undo} CMD (see --help)");
    if args.only_endpoints.0 {
        return Err(CommandError::bad_arguments(format!(
            "the members at --endpoints do not accept faults from clients; {others}"
        )));
    }
    let disk_delay = parse_duration("disk-delay", &args.disk_delay)?;
    if disk_delay > Duration::from_millis(MAX_DELAY_MS) {
        return Err(CommandError::bad_arguments("--disk-delay: the maximum is 10s"));
    }
    let dir = &args.cluster;
    let unreachable = |error: anyhow::Error| {
        let next = "start one with: pontoon cluster, or name its directory with --cluster DIR";
        CommandError::new(Exit::Connection, format!("{error:#}: {next}; {others}"))
    };
    let control = ControlClient::open(dir.as_ref()).map_err(unreachable)?;
    let state = control.state().await.map_err(|error| {
        unreachable(error.context(format!("the `pontoon cluster` in {dir} is unreachable")))
    })?;
    let members = state["members"].as_array().into_iter().flatten();
    let urls = members.filter_map(|member| member["url"].as_str().map(str::to_string));
    Ok((FaultInjector::Cluster { control, disk_delay }, urls.collect()))
}

/// The cluster must be healthy: a fault in a broken cluster would measure nothing.
async fn find_members(
    endpoints: &[String],
    context: &Context,
    interrupts: &Interrupts,
) -> Result<Members, CommandError> {
    let endpoints_list = endpoints.join(",");
    let unhealthy = |why: String| {
        let next = format!(
            "no fault was injected; find the problem with: pontoon doctor --endpoints {endpoints_list}"
        );
        CommandError::new(Exit::Connection, format!("{why}; {next}"))
    };
    let members = Members::find(endpoints, &context.options)
        .await
        .map_err(unhealthy)?;
    if members.voters().len() < MIN_VOTERS {
        return Err(CommandError::new(
            Exit::Connection,
            format!(
                "{} voters cannot tolerate a failure: chaos needs a cluster of {MIN_VOTERS}, \
                 such as: pontoon cluster",
                members.voters().len()
            ),
        ));
    }
    let what = "a leader that all members follow";
    match interrupts
        .wait_until(START_TIMEOUT, what, async || members.healthy_leader().await)
        .await
    {
        Ok(_) => Ok(members),
        Err(Aborted::Interrupted) => Err(CommandError::silent(Exit::Interrupted)),
        Err(Aborted::Failed(why)) => Err(unhealthy(why)),
    }
}

async fn run_rounds(
    round_context: &RoundContext<'_>,
    times: usize,
    format: OutputFormat,
) -> (Vec<Round>, Option<Aborted>) {
    // With `-w json`, stdout is for the report. The progress goes to stderr.
    let print = |line: String| match format {
        OutputFormat::Simple => output::line(line).unwrap_or_default(),
        _ => output::error_line(line),
    };
    print(report::header());
    let mut rounds = Vec::new();
    if let Err(aborted) = round_context.wait_for_first_writes().await {
        return (rounds, Some(aborted));
    }
    for number in 0..round_context
        .fault
        .rounds(times, round_context.members.voters().len())
    {
        match round_context.run_round(number).await {
            Ok(round) => {
                print(report::round_line(number, round_context.fault, &round));
                rounds.push(round);
            }
            Err(aborted) => return (rounds, Some(aborted)),
        }
    }
    (rounds, None)
}

/// Waits until all members have recovered, ends the load, checks what was acknowledged, and removes the keys.
async fn check_consistency(
    context: &Context,
    members: &Members,
    load: Load,
    limit: Duration,
    interrupts: &Interrupts,
    keep: bool,
) -> (ConsistencyResult, Option<Aborted>) {
    let probe = async || members.healthy_leader().await;
    let what = "all members to recover";
    let recovered = interrupts.wait_until(limit, what, probe).await;
    let load = load.end().await;
    // The last acknowledged writes may not be applied on every member yet.
    let recovered = match recovered {
        Ok(_) => interrupts.wait_until(limit, what, probe).await,
        late => late,
    };
    let (lost, mut aborted) = match check::find_lost_writes(&load, members, &context.options).await {
        Ok(lost) => (Some(lost), None),
        Err(why) => (None, Some(Aborted::Failed(why))),
    };
    aborted = recovered.err().or(aborted);
    let count = |of: fn(&WriteHistory) -> u64| (0..WRITERS).map(|writer| of(&load.history(writer))).sum();
    let consistency = ConsistencyResult {
        acknowledged: count(WriteHistory::acknowledged),
        unknown: count(WriteHistory::unknown),
        lost,
        reads: load.reads(),
        stale: load.stale(),
    };
    if keep {
        output::error_line(format!("the keys are under {}", load.keys.prefix()));
    } else if let Err(why) = remove_keys(context, members, &load.keys).await {
        output::error_line(why);
        aborted.get_or_insert(Aborted::Failed("the keys could not be removed".to_string()));
    }
    (consistency, aborted)
}

async fn remove_keys(context: &Context, members: &Members, keys: &Keys) -> Result<(), String> {
    let removed = async {
        let client = Client::with(&members.urls(), context.options.clone()).map(Client::fail_fast)?;
        client.delete_range(keys.delete_request()).await
    };
    removed.await.map(drop).map_err(|error| {
        let prefix = keys.prefix();
        format!("the keys could not be removed ({error}); remove them with: pontoon del --prefix {prefix}")
    })
}
