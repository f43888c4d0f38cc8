//! The command line: `serve`, etcdctl's subcommands and the cluster tools.
//!
//! This is the entry point: it parses the arguments, starts the runtime and dispatches. Small subcommands are
//! in [`commands`], larger ones in [`pontoon_cli::tools`], and the code they share in
//! [`pontoon_cli::terminal`].

#[cfg(target_os = "linux")]
mod allocator;
mod archive;
mod docs;
mod entry_point;
mod etcdutl;
mod failed_restore;
mod faulty_disk;
mod guesses;
mod help;
mod local_data;
mod logging;
mod memory_monitor;
mod recover;
mod runtime;
mod snapshot;
mod v2_backup;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, Subcommand};
use pontoon_cli::commands::{self, watchdog};
use pontoon_cli::terminal::error::{CommandError, Exit};
use pontoon_cli::terminal::global_options::GlobalOptions;
use pontoon_cli::terminal::program::Program;
use pontoon_cli::terminal::time::Time;
use pontoon_cli::terminal::{go_flags, output};
use pontoon_cli::tools::cluster::playground::{self, Playground};
use pontoon_cli::tools::{cluster, init};
use pontoon_store::progress::Reporter;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use self::local_data::Files;
use crate::config::{self, Dialect, Values};
use crate::lifecycle::environment::Environment;
use crate::process::{log_queue, umask};
use crate::server::resources::memory::{self, MemoryLimit};
use crate::traces::Tracer;

/// The subcommands of `pontoon`, except for `serve`, whose flags are generated from the table of settings.
#[derive(Subcommand)]
enum PontoonCommand {
    Cluster(cluster::Args),
    Init(init::Args),
    #[command(subcommand)]
    Cert(init::CertCommand),
    Recover(recover::Args),
    #[command(subcommand)]
    Archive(archive::Command),
    #[command(flatten)]
    Etcdctl(EtcdctlCommand),
}

/// The subcommands of a binary invoked as `etcdctl`: no server and no local cluster.
#[derive(Subcommand)]
enum EtcdctlCommand {
    #[command(flatten)]
    Client(Box<commands::Command>),
    #[command(flatten)]
    Docs(docs::Command),
}

/// A parsed command line.
enum Invocation {
    Serve(ArgMatches),
    Etcdutl(etcdutl::Args),
    V2Backup(v2_backup::Args),
    Subcommand(PontoonCommand, Box<GlobalOptions>),
}

impl Invocation {
    fn starts_member(&self) -> bool {
        let only_prints = |flags: &ArgMatches| flags.get_flag("version") || flags.get_flag("print-config");
        matches!(self, Invocation::Serve(flags) if !only_prints(flags))
    }
}

/// Parses the arguments, runs the command and returns its exit code. The process should then exit.
pub fn run() -> ExitCode {
    if watchdog::is_invoked() {
        return watchdog::run().map_or_else(cannot_start, |()| ExitCode::SUCCESS);
    }
    if let Err(error) = entry_point::exec_named_program() {
        return cannot_start(error);
    }
    let invocation = match parse(std::env::args_os().collect()) {
        Ok(invocation) => invocation,
        Err(error) => {
            if error.use_stderr() && Program::current() != Program::Etcd {
                failed_restore::mark_after_usage_error(&invoked_command(), std::env::args_os().skip(1));
            }
            return report_usage(&error).map_or_else(|error| commands::report(&error), Into::into);
        }
    };
    #[cfg(target_os = "linux")]
    match invocation {
        Invocation::Serve(_) => allocator::configure_for_member(),
        _ => allocator::configure_for_client(),
    }
    abort_on_panic();
    if invocation.starts_member()
        && let Err(error) = logging::queue_stderr()
    {
        return cannot_start(error);
    }
    let code = runtime::run(dispatch(invocation)).unwrap_or_else(cannot_start);
    log_queue::flush();
    code
}

fn cannot_start(error: std::io::Error) -> ExitCode {
    output::error_line(format!("pontoon: cannot start: {error}"));
    ExitCode::from(Exit::Error)
}

fn parse(mut args: Vec<OsString>) -> Result<Invocation, clap::Error> {
    let program = Program::current();
    let mut words = args.split_off(args.len().min(1));
    if let Some(backup) = v2_backup::parse(program, &words) {
        return backup.map(Invocation::V2Backup);
    }
    let root = invoked_command();
    if program == Program::Etcd {
        match words.first().and_then(|first| first.to_str()) {
            Some("serve") => {}
            Some(name @ ("gateway" | "grpc-proxy")) => {
                let text = format!("etcd {name} is not supported: give the clients the members' URLs\n");
                return Err(clap::Error::raw(ErrorKind::InvalidSubcommand, text));
            }
            _ => words.insert(0, "serve".into()),
        }
    }
    let line = go_flags::normalize(&root, words, program);
    if program != Program::Etcdutl {
        guesses::check(&line.typed)?;
    }
    let matches = root.try_get_matches_from(args.into_iter().chain(line.words))?;
    Ok(match matches.subcommand() {
        _ if program == Program::Etcdutl => Invocation::Etcdutl(etcdutl::Args::from_arg_matches(&matches)?),
        Some(("serve", matches)) => Invocation::Serve(matches.clone()),
        _ => Invocation::Subcommand(
            PontoonCommand::from_arg_matches(&matches)?,
            Box::new(GlobalOptions::resolve(&matches, &line.disabled)?),
        ),
    })
}

/// Prints the help, the version or a usage error.
fn report_usage(error: &clap::Error) -> Result<Exit, CommandError> {
    use ErrorKind::*;

    let is_option = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(name)) => name.starts_with('-'),
        Some(ContextValue::Strings(names)) => names.iter().all(|name| name.starts_with('-')),
        _ => false,
    };
    let lacks_command = matches!(
        error.kind(),
        DisplayHelpOnMissingArgumentOrSubcommand | MissingSubcommand
    );
    if lacks_command && Program::current().is_etcds() {
        output::write(error.to_string().as_bytes())?;
        return Ok(Exit::Success);
    }
    if !error.use_stderr() {
        output::check_stdout()?;
        let printed = error.print().and_then(|()| std::io::stdout().flush());
        return printed.map(|()| Exit::Success).map_err(output::write_error);
    }
    // The error quotes arguments, whose escape sequences clap would print like its own colors.
    output::error_line(error.to_string().trim_end());
    Ok(match error.kind() {
        MissingRequiredArgument | UnknownArgument if !is_option && Program::current() != Program::Etcd => {
            Exit::BadArguments
        }
        _ => Exit::BadOption,
    })
}

/// The definition of the whole command line.
pub fn pontoon_command() -> Command {
    let serve = config::arguments(Command::new("serve").about("Run one member of a cluster"));
    let serve = serve
        .after_help("All settings: pontoon serve --help. To try three members: pontoon cluster")
        .after_long_help("Exits with 6 if the member was permanently removed from its cluster.");
    root_command::<PontoonCommand>(Command::new("pontoon").subcommand(serve))
        .about("A replicated key-value store that speaks the etcd v3 API")
        .mut_subcommand("archive", |archive| {
            let options = GlobalOptions::command();
            let options = options.get_arguments().cloned();
            archive.args(options.map(|option| option.display_order(None).global(true)))
        })
}

/// Selects the commands by the name that the binary was invoked under.
fn invoked_command() -> Command {
    match Program::current() {
        Program::Etcdctl => {
            let root = root_command::<EtcdctlCommand>(Command::new(Program::Etcdctl.name()))
                .about("A command-line client for Pontoon and etcd");
            help::grouped(root, help::ETCDCTL_EXAMPLE)
        }
        Program::Etcdutl => etcdutl::command(),
        Program::Pontoon | Program::Etcd => help::grouped(pontoon_command(), help::PONTOON_EXAMPLE),
    }
}

fn root_command<S: Subcommand>(root: Command) -> Command {
    commands::Command::add_global_options(S::augment_subcommands(root))
        .version(env!("CARGO_PKG_VERSION"))
        .subcommand_required(true)
        .arg_required_else_help(true)
        // As in etcdctl, the last value of a repeated option wins, and a subcommand can be abbreviated to any
        // unique prefix.
        .args_override_self(true)
        .infer_subcommands(true)
}

async fn dispatch(invocation: Invocation) -> ExitCode {
    let result = match invocation {
        Invocation::Serve(matches) => serve(&matches).await,
        Invocation::Etcdutl(args) => {
            return etcdutl::run(args).unwrap_or_else(|error| commands::report(&error));
        }
        Invocation::V2Backup(args) => {
            return v2_backup::run(&args).unwrap_or_else(|error| commands::report(&error));
        }
        Invocation::Subcommand(command, global) => match command {
            PontoonCommand::Cluster(args) => cluster::run(args).await,
            PontoonCommand::Init(args) => init::run(&args).map_err(Into::into),
            PontoonCommand::Cert(command) => init::run_cert(command).map_err(Into::into),
            PontoonCommand::Recover(args) => recover::run(args),
            PontoonCommand::Archive(command) => {
                let result = archive::run(&global, command).await;
                return commands::exit_code(&global, result.map(|()| ExitCode::SUCCESS));
            }
            PontoonCommand::Etcdctl(EtcdctlCommand::Docs(command)) => docs::run(command),
            PontoonCommand::Etcdctl(EtcdctlCommand::Client(command)) => {
                return command.run(&global, &Files).await;
            }
        },
    };
    match result.map_err(anyhow::Error::downcast::<CommandError>) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Ok(error)) => commands::report(&error),
        Err(Err(error)) => {
            output::error_line(format!("pontoon: {error:#}"));
            if error.is::<crate::lifecycle::Removed>() {
                ExitCode::from(Exit::Removed)
            } else {
                ExitCode::from(Exit::Error)
            }
        }
    }
}

async fn serve(matches: &ArgMatches) -> anyhow::Result<()> {
    ignore_signals().context("cannot handle signals")?;
    let parse_time = |text: &str| text.parse().map(|time: Time| time.millis);
    let dialect = if Program::current().is_etcds() {
        Dialect::Etcd
    } else {
        Dialect::Pontoon
    };
    let values = Values::gather(matches, &|name| std::env::var(name).ok(), parse_time, dialect);
    if matches.get_flag("version") {
        // Scripts read etcd's version from the first line.
        let etcd = match &values {
            Ok(values) => values.etcd_version()?,
            Err(error) => {
                output::error_line(format!("warning: ignored the settings: {error:#}"));
                config::EtcdVersion::default()
            }
        };
        let pontoon = env!("CARGO_PKG_VERSION");
        return print(format!("etcd Version: {etcd}\npontoon Version: {pontoon}\n"));
    }
    let values = values?;
    let mut config = values.config()?;
    let log_settings = values.logging()?;
    let variables = std::env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| name != playground::VARIABLE);
    let warnings = [values.warnings(), config::unknown_variables(variables)].concat();
    if matches.get_flag("print-config") {
        for warning in warnings {
            output::error_line(format!("warning: {warning}"));
        }
        return print(values.to_string());
    }
    let _reporter = Reporter::start(|progress| tracing::info!(%progress, "still running"));
    let mut faulty_fs = None;
    if let Ok(text) = std::env::var(playground::VARIABLE) {
        let playground = Playground::parse(
            &text,
            &[
                &config.listen_client_urls,
                &config.listen_peer_urls,
                &config.listen_metrics_urls,
            ],
        )?;
        config.http.control = Some(playground.control);
        config.dial_overrides = playground.dial_overrides;
        if playground.stops_with_stdin {
            faulty_fs = Some(faulty_disk::follow_supervisor());
        }
    }
    // New directories for log files follow the inherited umask, unless they are for data too.
    let has_log = |dir: &std::path::Path| log_settings.has_file_in(dir);
    if has_log(&config.data_dir) || config.wal_dir.as_deref().is_some_and(has_log) {
        umask::restrict();
    }
    logging::init(&log_settings, &config.name)?;
    umask::restrict();
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    let memory_limit = config.memory_limit.map_or_else(memory::available, Ok);
    let memory_limit = memory_limit.context("cannot read the memory limit")?;
    let memory_limit = MemoryLimit::new(memory_limit, config.cache_bytes);
    memory_monitor::start(memory_limit.clone(), config.memory_limit.is_some())
        .context("cannot start a thread")?;
    let mut environment = Environment::of_process(memory_limit)?;
    if let Some(fs) = faulty_fs {
        environment.fs = fs;
    }
    let tracer = config.tracing.as_ref().map(Tracer::start).transpose();
    let tracer = tracer.context("--enable-distributed-tracing")?;
    environment.tracer = tracer.clone();
    let result = crate::lifecycle::run(config, environment).await;
    if let Some(tracer) = tracer {
        tracer.flush().await;
    }
    result.map_err(crate::lifecycle::restart_if_requested)
}

/// etcd ignores these signals. Log rotation scripts send the first two, and the kernel sends the third if a
/// file exceeds `ulimit -f`. That write then fails with an error.
fn ignore_signals() -> std::io::Result<()> {
    for ignored in [Signal::USR1, Signal::USR2, Signal::XFSZ] {
        // Tokio's handler stays installed without a listener.
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    Ok(())
}

/// Prints to stdout. `dispatch` gives a failure its own exit code.
fn print(text: impl AsRef<[u8]>) -> anyhow::Result<()> {
    Ok(output::write(text.as_ref())?)
}

/// Aborts the process on a panic in any task, in every build profile. The cluster can fail over from a member
/// that has crashed, but not from one that is partly working.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !logging::queue_panic(panic) {
            report(panic);
        }
        log_queue::flush();
        std::process::abort();
    }));
}
