//! etcdctl's subcommands, one file per family, and the list of all commands that connect to a cluster.
//!
//! A subcommand belongs here if it sends a request or two and prints the response. Larger commands are in
//! [`crate::tools`]. Each module defines its arguments as a type whose doc comments are the help text.

mod auth;
mod browse;
mod check;
mod compaction;
mod du;
mod endpoint;
mod explain;
mod history;
mod kv;
mod leader;
mod lease;
mod local_data;
mod lock;
mod maintenance;
mod member;
mod member_id;
mod profile;
mod shell_words;
pub mod snapshot;
mod txn;
mod watch;

use std::process::ExitCode;

use clap::{CommandFactory, Subcommand};
use futures::future::LocalBoxFuture;
use pontoon_client::ApiError;
use pontoon_proto::ETCD_VERSION;

pub use self::local_data::{
    ArchiveOptions, ArchiveQuery, ArchivedChanges, ArchivedInterval, BackupPairs, IntervalQuery, KeyFilter,
    KeyRange, LocalData, Point,
};
pub use self::lock::watchdog;
pub use self::maintenance::offline_defrag;
use crate::terminal::context::{Context, Wait};
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::output;
use crate::terminal::program::Program;
use crate::tools::{bench, chaos, doctor, events, import, mirror, top};

/// The version of etcd's API that is implemented.
const API_VERSION: &str = "3.5";

/// The client commands, in the order of the reference.
#[derive(Subcommand)]
pub enum Command {
    Get(kv::GetArgs),
    Put(kv::PutArgs),
    Del(kv::DelArgs),
    Txn(txn::Args),
    Compaction(compaction::Args),
    Watch(watch::Args),
    Ls(browse::LsArgs),
    Tree(browse::TreeArgs),
    Du(du::Args),
    Exists(browse::ExistsArgs),
    Export(history::export::Args),
    Apply(history::apply::Args),
    History(history::list::Args),
    Diff(history::diff::Args),
    Revert(history::revert::Args),
    RestoreNamespace(history::revert::namespace::Args),
    #[command(subcommand)]
    Lease(lease::Command),
    Lock(lock::LockArgs),
    Elect(lock::ElectArgs),
    #[command(subcommand)]
    Member(member::Command),
    Endpoint(endpoint::Args),
    /// Check whether a member is healthy; exits with 1 if not
    Health,
    #[command(subcommand)]
    Alarm(maintenance::AlarmCommand),
    Defrag(maintenance::DefragArgs),
    #[command(subcommand)]
    Downgrade(maintenance::DowngradeCommand),
    /// Print the name of the leader
    Leader,
    MoveLeader(leader::MoveArgs),
    #[command(subcommand, arg_required_else_help = false)]
    Snapshot(snapshot::Command),
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    #[command(subcommand)]
    User(auth::UserCommand),
    #[command(subcommand)]
    Role(auth::RoleCommand),
    LoginProof(auth::user_keys::LoginProofArgs),
    /// Print the selected profile as etcdctl's variables, and unpack its certificates into FILE.d/
    Profile,
    MakeMirror(mirror::Args),
    Import(import::Args),
    Check(check::Args),
    Events(events::Args),
    Top(top::Args),
    Bench(bench::Args),
    Chaos(chaos::Args),
    Doctor(doctor::Args),
    Explain(explain::Args),
    /// Print version information
    Version,
    /// Print the options shared by all client commands
    Options,
}

impl Command {
    /// Adds the global options to `root` and to its client commands. Other subcommands, such as `serve`, do
    /// not accept them.
    pub fn add_global_options(root: clap::Command) -> clap::Command {
        let options = GlobalOptions::command();
        // Resetting the display order places them after each subcommand's own options.
        let options = || options.get_arguments().map(|arg| arg.clone().display_order(None));
        root.args(options()).mut_subcommands(|subcommand| {
            if Self::has_subcommand(subcommand.get_name()) {
                subcommand.args(options().map(|option| option.global(true)))
            } else {
                subcommand
            }
        })
    }

    /// Runs the command, and returns the exit code of the process. An `async fn` would be compiled in the
    /// caller's crate, with all commands, and optimized like the server.
    pub fn run<'a>(
        self,
        global: &'a GlobalOptions,
        local_data: &'a dyn LocalData,
    ) -> LocalBoxFuture<'a, ExitCode> {
        Box::pin(async move { exit_code(global, self.dispatch(global, local_data).await) })
    }

    async fn dispatch(
        self,
        global: &GlobalOptions,
        local_data: &dyn LocalData,
    ) -> Result<ExitCode, CommandError> {
        let context = || Context::new(global, Wait::UntilTimeout);
        let patient = || Context::new(global, Wait::AsEtcdctl);
        let tool = || Context::new(global, Wait::Never);
        // The commands that choose their own exit code return early.
        let result = match self {
            Self::Get(args) => return kv::get(&context().await?, args).await,
            Self::Put(args) => kv::put(&context().await?, args).await,
            Self::Del(args) => kv::del(&context().await?, args).await,
            Self::Txn(args) => txn::run(&patient().await?, args).await,
            Self::Compaction(args) => compaction::run(&context().await?, args).await,
            Self::Watch(args) => watch::run(&patient().await?, args).await,
            Self::Ls(args) => browse::ls(&context().await?, args).await,
            Self::Tree(args) => browse::tree(&context().await?, args).await,
            Self::Du(args) => du::run(&context().await?, args).await,
            Self::Exists(args) => return browse::exists(&context().await?, args).await,
            Self::History(args) => history::list::run(&context().await?, args, local_data).await,
            Self::Export(args) => history::export::run(&context().await?, args).await,
            Self::Apply(args) => {
                return history::apply::run(&context().await?, global, args, local_data).await;
            }
            Self::Diff(args) => return history::diff::run(&context().await?, args).await,
            Self::Revert(args) => {
                return history::revert::run(&context().await?, global, args, local_data).await;
            }
            Self::RestoreNamespace(args) => {
                history::revert::namespace::run(&context().await?, args, local_data).await
            }
            Self::Lease(command) if command.waits_in_etcdctl() => {
                lease::run(&patient().await?, command).await
            }
            Self::Lease(command) => lease::run(&context().await?, command).await,
            Self::Lock(args) => return lock::lock(&patient().await?, args).await,
            Self::Elect(args) => return lock::elect(&patient().await?, args).await,
            Self::Member(command) => member::run(&context().await?, command).await,
            Self::Endpoint(args) => return endpoint::run(&context().await?, args).await,
            Self::Health => return endpoint::local_health(&tool().await?).await,
            Self::Alarm(command) => maintenance::alarm(&context().await?, command).await,
            Self::Defrag(args) if args.is_offline() => return offline_defrag(),
            Self::Defrag(args) => return maintenance::defrag(&context().await?, args).await,
            Self::Downgrade(command) => maintenance::downgrade(&context().await?, command).await,
            Self::Leader => leader::show(&context().await?).await,
            Self::MoveLeader(args) => leader::move_to(&context().await?, args).await,
            Self::Snapshot(command) => local_data.snapshot(global, command).await,
            Self::Auth(command) => auth::run_auth(&context().await?, command).await,
            Self::User(command) => auth::run_user(&patient().await?, command).await,
            Self::Role(command) => auth::run_role(&patient().await?, command).await,
            Self::LoginProof(args) => auth::user_keys::login_proof(global, args).await,
            Self::Profile => profile::print_variables(global),
            Self::MakeMirror(args) => mirror::run(&patient().await?, args).await,
            Self::Import(args) => import::run(&tool().await?, args).await,
            Self::Check(args) => return check::run(&context().await?, args).await,
            Self::Events(args) => events::run(&tool().await?, args).await,
            Self::Top(args) => top::run(&tool().await?, args).await,
            Self::Bench(args) => return bench::run(&tool().await?, args).await,
            Self::Chaos(args) => return chaos::run(&tool().await?, args).await,
            Self::Doctor(args) => return doctor::run(&tool().await?, args).await,
            Self::Explain(args) => explain::run(args),
            Self::Version if Program::current().is_etcds() => return version(),
            // Invalid global options are an error here too.
            Self::Version => return context().await.and_then(|_| version()),
            Self::Options => print_options(),
        };
        result.map(|()| ExitCode::SUCCESS)
    }
}

/// Prints the error of a client command, if any, and returns the exit code of the process.
pub fn exit_code(global: &GlobalOptions, result: Result<ExitCode, CommandError>) -> ExitCode {
    result.unwrap_or_else(|error| match error.exit {
        // etcdctl connects before its first request only if it has to log in.
        Exit::Connection if global.has_user() && error.api_error != Some(ApiError::UserEmpty) => {
            report(&error.in_etcd(Exit::Login))
        }
        _ => report(&error),
    })
}

fn print_options() -> Result<(), CommandError> {
    let mut options = GlobalOptions::command()
        .disable_help_flag(true)
        .help_template("{options}\n");
    output::write(options.render_help().to_string().as_bytes())
}

/// Prints an error, and returns the exit code of the process.
pub fn report(error: &CommandError) -> ExitCode {
    if !error.message.is_empty() {
        output::error_line(format!("Error: {}", error.message));
    }
    // Scripts for etcd may compare the output.
    if let Some(code) = explain::error_code_in(&error.message).filter(|_| !Program::current().is_etcds()) {
        output::error_line(format!("What it means: pontoon explain {code}"));
    }
    error.exit.into()
}

/// Under etcd's names, stdout has the lines that scripts expect.
pub fn version() -> Result<ExitCode, CommandError> {
    let program = Program::current();
    let own = format!("pontoon version: {}", env!("CARGO_PKG_VERSION"));
    let first = if program.is_etcds() {
        output::error_line(own);
        format!("{} version: {ETCD_VERSION}", program.name())
    } else {
        own
    };
    // One write, so that `version | head -n 1` cannot find the pipe closed.
    output::line(format!("{first}\nAPI version: {API_VERSION}"))?;
    Ok(ExitCode::SUCCESS)
}
