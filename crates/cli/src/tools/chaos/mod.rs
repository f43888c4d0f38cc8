//! `pontoon chaos`: injects faults into a cluster, measures the failover, and checks that no acknowledged write is
//! lost.
//!
//! Writers and readers work through all members during the whole run. Once each writer has had a write acknowledged,
//! the first round begins. A round breaks one member, waits until writes are acknowledged again, repairs the member,
//! and waits until it has caught up. In the end every acknowledged write must be on every member. A read that returns
//! an older value than was known before it began is stale.
//!
//! Every wait is for a condition, with a time limit. A round repairs what it broke, however it ends.
//!
//! - Faults: [`fault`] lists them. [`fault_injector`] makes them, through `pontoon cluster` or by commands
//!   ([`fault_injector::template`], [`fault_injector::shell`]).
//! - Load: [`load`], with the keys of [`keys`]. [`write_history`] records what was acknowledged.
//! - Rounds: [`round`], with [`members`] (who leads, who has caught up) and [`interrupts`] (waiting, Ctrl-C).
//! - Results: [`failover_times`] from the members' journals, [`check`] for lost writes, [`summary`] and [`report`].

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

use clap::builder::PossibleValue;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use pontoon_client::Client;

use self::fault::{FAULTS, Fault};
use self::fault_injector::FaultInjector;
use self::fault_injector::template::Template;
use self::interrupts::{Aborted, Interrupts};
use self::keys::Keys;
use self::load::{Load, WRITERS};
use self::members::Members;
use self::report::{ConsistencyResult, Report};
use self::round::{Round, RoundContext};
use self::write_history::WriteHistory;
use super::cluster::DATA_DIR;
use super::cluster::control_client::ControlClient;
use super::cluster::control_server::MAX_DELAY_MS;
use crate::terminal::args::{flag, parse_duration, text, value};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::OutputFormat;
use crate::terminal::output;

/// Time limit for the cluster to be healthy before the first round.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// With fewer voters, the loss of one is the loss of the majority.
const MIN_VOTERS: usize = 3;

/// Options that take a command, with their help.
const COMMANDS: [(&str, &str); 12] = [
    ("kill-with", "Command that kills the member {name}"),
    ("stop-with", "Command that stops it gracefully"),
    ("restart-with", "Command that starts it again"),
    ("pause-with", "Command that pauses it"),
    ("resume-with", "Command that resumes it"),
    ("cut-with", "Command that partitions it from the others"),
    ("block-inbound-with", "Command that blocks peer connections to it"),
    (
        "block-outbound-with",
        "Command that blocks peer connections from it",
    ),
    ("heal-with", "Command that heals a full or one-way partition"),
    ("slow-disk-with", "Command that slows down its disk"),
    ("hang-disk-with", "Command that hangs its disk"),
    ("heal-disk-with", "Command that heals a slow or hung disk"),
];

const HELP: &str = "\
Each round injects a fault into one member, waits until writes are acknowledged again, heals the fault, and \
waits until the member has caught up. If the member was the leader, a new leader must acknowledge the write. \
Meanwhile 8 writers and 4 readers use all members. At the end, every member is checked for every acknowledged \
write.

Times are in milliseconds. Three count from the fault: until a member detected the loss of the leader (detect), \
until a new leader was elected (elect), and until the first write that started after the fault was acknowledged. \
catch-up counts from healing until the member has applied the leader's log. pause is the longest gap between \
acknowledged writes. detect and elect come from the members' events, which etcd does not have.

A cluster that `pontoon cluster` runs is found by its directory:
  pontoon chaos kill-leader --times 20
  pontoon chaos slow-disk-leader --disk-delay 800ms
  pontoon chaos rolling-restart --cluster /tmp/pontoon-cluster -w json

Members do not accept faults from clients. For any other cluster, give commands that inject and heal the fault. \
{name} stands for the member's name:
  pontoon chaos kill-leader --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 \\
    --kill-with 'docker compose kill -s KILL {name}' --restart-with 'docker compose start {name}'
If a command leaves a process running, redirect that process's output.

Exits with 0 if no write was lost and no read was stale; with 1 if one was, or if the cluster did not recover; \
with 2 if the run could not start; and with 5 after Ctrl-C. The first Ctrl-C heals the fault, checks the writes \
acknowledged so far and removes the keys. A second one exits without waiting for that.";

pub fn command() -> Command {
    let faults = FAULTS.map(|fault| PossibleValue::new(fault.name).help(fault.about));
    let fault = Arg::new("fault")
        .value_name("FAULT")
        .help("The fault")
        .required(true)
        .value_parser(faults);
    let times = Arg::new("times")
        .long("times")
        .value_name("N")
        .help("Number of repetitions; one rolling restart covers all voters")
        .default_value("1")
        .value_parser(clap::value_parser!(u16).range(1..));
    let commands = COMMANDS.map(|(name, help)| value(name, help).value_name("CMD").conflicts_with("cluster"));
    Command::new("chaos")
        .about("Inject faults, measure the failover, and check for lost writes")
        .arg(fault)
        .arg(times)
        .arg(
            value("cluster", "Directory of the `pontoon cluster` to break")
                .value_name("DIR")
                .default_value(DATA_DIR),
        )
        .args(commands)
        .arg(
            value(
                "disk-delay",
                "Delay of each sync for slow-disk-leader in `pontoon cluster`, up to 10s",
            )
            .default_value("400ms")
            .conflicts_with("slow-disk-with"),
        )
        .arg(value("limit", "How long a failover, or a member's return, may take").default_value("60s"))
        .arg(
            value("prefix", "Prefix of the keys to write; a random part follows it")
                .default_value("pontoon/chaos/"),
        )
        .arg(flag("keep", "Keep the keys that were written"))
        .after_help(HELP)
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    if !matches!(context.format, OutputFormat::Simple | OutputFormat::Json) {
        return Err(context.unsupported_format());
    }
    let interrupts = Interrupts::listen().map_err(|error| CommandError::other(error.to_string()))?;
    let fault = Fault::by_name(text(matches, "fault"))
        .ok_or_else(|| CommandError::bad_arguments("FAULT: see --help"))?;
    let limit = parse_duration("limit", text(matches, "limit"))?;
    let (injector, endpoints) = choose_injector(context, fault, matches).await?;
    let members = find_members(&endpoints, context, &interrupts).await?;
    let load = Load::start(
        Keys::with_prefix(text(matches, "prefix")),
        members.urls(),
        &context.options,
    )
    .await?;
    let round_context = RoundContext {
        fault,
        injector: &injector,
        members: &members,
        load: &load,
        options: &context.options,
        limit,
        interrupts: &interrupts,
    };
    let times = matches.get_one::<u16>("times").copied().unwrap_or(1);
    let (rounds, aborted) = run_rounds(&round_context, usize::from(times), context.format).await;
    let second_interrupt = interrupts.later();
    let finished = check_consistency(
        context,
        &members,
        load,
        limit,
        &second_interrupt,
        matches.get_flag("keep"),
    );
    let (consistency, unhealthy) = tokio::select! {
        finished = finished => finished,
        () = second_interrupt.next() => return Err(CommandError::new(exit::INTERRUPTED, "interrupted: the keys that were written may remain")),
    };
    let report = Report {
        fault,
        members: members.all().iter().map(|member| member.name.clone()).collect(),
        rounds,
        aborted: aborted.or(unhealthy),
        consistency,
    };
    context.print(report.text().into_bytes(), &report)?;
    Ok(match (report.is_good(), report.is_interrupted()) {
        (true, _) => ExitCode::SUCCESS,
        (_, true) => ExitCode::from(exit::INTERRUPTED),
        _ => ExitCode::from(exit::ERROR),
    })
}

/// The fault injector, and the members' endpoints.
async fn choose_injector(
    context: &Context,
    fault: Fault,
    matches: &ArgMatches,
) -> Result<(FaultInjector, Vec<String>), CommandError> {
    let given = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
    if COMMANDS.iter().any(|(name, _)| given(name)) {
        let template = |(name, example): (&str, &str)| {
            let command = matches
                .get_one::<String>(name)
                .ok_or_else(|| format!("{} needs --{name}, such as --{name} '{example}'", fault.name))?;
            Template::parse(command).map_err(|why| format!("--{name}: {why}"))
        };
        let [inject, undo] = fault.kind.options().map(template);
        let commands = FaultInjector::Commands {
            inject: inject.map_err(CommandError::bad_arguments)?,
            undo: undo.map_err(CommandError::bad_arguments)?,
        };
        return Ok((commands, context.client.endpoints().to_vec()));
    }
    let [(inject, _), (undo, _)] = fault.kind.options();
    let others = format!("for another cluster, give commands: --{inject} CMD --{undo} CMD (see --help)");
    if given("endpoints") && !given("cluster") {
        return Err(CommandError::bad_arguments(format!(
            "the members at --endpoints do not accept faults from clients; {others}"
        )));
    }
    let disk_delay = parse_duration("disk-delay", text(matches, "disk-delay"))?;
    if disk_delay > Duration::from_millis(MAX_DELAY_MS) {
        return Err(CommandError::bad_arguments("--disk-delay: the maximum is 10s"));
    }
    let dir = text(matches, "cluster");
    let unreachable = |error: anyhow::Error| {
        let next = "start one with: pontoon cluster, or name its directory with --cluster DIR";
        CommandError::new(exit::BAD_CONNECTION, format!("{error:#}: {next}; {others}"))
    };
    let control = ControlClient::open(dir.as_ref()).map_err(unreachable)?;
    let state = control.state().await.map_err(|error| {
        unreachable(error.context(format!("the `pontoon cluster` in {dir} does not answer")))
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
        let next =
            format!("nothing was broken; find the problem with: pontoon doctor --endpoints {endpoints_list}");
        CommandError::new(exit::BAD_CONNECTION, format!("{why}; {next}"))
    };
    let members = Members::find(endpoints, &context.options)
        .await
        .map_err(unhealthy)?;
    if members.voters().len() < MIN_VOTERS {
        return Err(CommandError::new(
            exit::BAD_CONNECTION,
            format!(
                "{} voters cannot tolerate a failure: chaos needs a cluster of {MIN_VOTERS}, such as: pontoon cluster",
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
        Err(Aborted::Interrupted) => Err(CommandError::silent(exit::INTERRUPTED)),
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
    let what = "all members to be back";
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
        output::error_line(format!("the keys are below {}", load.keys.prefix()))
    } else {
        remove_keys(context, members, &load.keys).await
    }
    (consistency, aborted)
}

async fn remove_keys(context: &Context, members: &Members, keys: &Keys) {
    let removed = async {
        let client = Client::with(&members.urls(), context.options.clone())?;
        client.delete_range(keys.delete_request()).await
    };
    if let Err(error) = removed.await {
        let prefix = keys.prefix();
        output::error_line(format!(
            "the keys could not be removed ({error}); remove them with: pontoon del --prefix {prefix}"
        ));
    }
}
