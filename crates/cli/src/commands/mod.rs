//! etcdctl's subcommands, one file per family, and the table of all commands that connect to a cluster.
//!
//! A subcommand belongs here if it sends a request or two and prints the response. Larger commands are in
//! [`crate::tools`]. Each module has `commands()`, which returns the clap definitions, and `run()`.

pub mod auth;
pub mod browse;
pub mod check;
pub mod endpoint;
pub mod explain;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
pub mod member;
pub mod shell_words;
pub mod txn;
pub mod watch;

use std::path::Path;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use pontoon_proto::ETCD_VERSION;

use crate::terminal::context::{Context, common_args};
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::tools::{bench, chaos, doctor, events, import, mirror, top};

/// Invoked under this name, the binary behaves like etcdctl.
pub const ETCDCTL: &str = "etcdctl";
/// The version of etcd's API that is implemented.
const API_VERSION: &str = "3.5";

/// Whether the binary, or a link to it, was invoked under this name.
pub fn is_called(name: &str) -> bool {
    let called = std::env::args_os().next();
    let called = called.as_deref().map(Path::new).and_then(Path::file_name);
    called.is_some_and(|called| called == name)
}

/// Adds the client commands to `command`. The caller supplies `snapshot`, which needs the storage code.
pub fn commands(command: Command, snapshot: Command) -> Command {
    let verbs = [
        kv::commands(),
        vec![txn::command(), kv::compaction_command()],
        watch::commands(),
        browse::commands(),
        lease::commands(),
        lock::commands(),
        member::commands(),
        endpoint::commands(),
        maintenance::commands(),
        vec![snapshot],
        auth::commands(),
        vec![auth::user_keys::login_proof_command()],
        mirror::commands(),
        vec![import::command()],
        check::commands(),
        vec![
            events::command(),
            top::command(),
            bench::command(),
            chaos::command(),
        ],
        vec![doctor::command(), explain::command()],
        vec![
            Command::new("version").about("Print version information"),
            Command::new("options").about("Print the options shared by all client commands"),
        ],
    ];
    let global = |arg: Arg| arg.global(true);
    let verbs = verbs.into_iter().flatten();
    // As in etcdctl, the last value of a repeated option wins.
    let verbs = verbs.map(|verb| {
        verb.args(common_args().into_iter().map(global))
            .args_override_self(true)
            // As in etcdctl, a subcommand can be abbreviated to any unique prefix.
            .infer_subcommands(true)
    });
    // The shared options may also precede the subcommand. Commands such as `serve` do not accept them.
    command
        .args(common_args())
        .args_override_self(true)
        .infer_subcommands(true)
        .subcommands(verbs)
}

pub async fn run(matches: &ArgMatches, verb: &str, verb_matches: &ArgMatches) -> ExitCode {
    let result = match verb {
        // These need no connection.
        "explain" => explain::run(verb_matches),
        "options" => print_options(),
        _ if maintenance::is_offline_defrag(verb, verb_matches) => maintenance::offline_defrag(),
        _ => match Context::new(matches, verb_matches).await {
            Ok(context) => dispatch(&context, verb, verb_matches).await,
            Err(failed) => Err(failed),
        },
    };
    exit_code(result)
}

/// Prints the error, if any, and returns the exit code of the process.
pub fn exit_code(result: Result<ExitCode, CommandError>) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(failed) => {
            if !failed.message.is_empty() {
                output::error_line(format!("Error: {}", failed.message));
                print_explain_hint(&failed.message);
            }
            ExitCode::from(failed.code)
        }
    }
}

fn print_options() -> Result<ExitCode, CommandError> {
    let mut all = Command::new("options")
        .args(common_args())
        .disable_help_flag(true)
        .help_template("{options}\n");
    output::write(all.render_help().to_string().as_bytes()).map(|()| ExitCode::SUCCESS)
}

/// Prints no hint when invoked as etcdctl, because scripts may compare its output.
fn print_explain_hint(message: &str) {
    if let Some(code) = explain::error_code_in(message).filter(|_| !is_called(ETCDCTL)) {
        output::error_line(format!("What it means: pontoon explain {code}"));
    }
}

async fn dispatch(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match verb {
        "get" | "put" | "del" | "compaction" => kv::run(context, verb, matches).await,
        "txn" => txn::run(context, matches).await,
        "watch" => watch::run(context, matches).await,
        "ls" | "tree" | "exists" => browse::run(context, verb, matches).await,
        "lease" => lease::run(context, matches).await,
        "lock" | "elect" => lock::run(context, verb, matches).await,
        "member" => member::run(context, matches).await,
        "endpoint" | "health" => endpoint::run(context, verb, matches).await,
        "alarm" | "defrag" | "move-leader" | "downgrade" => maintenance::run(context, verb, matches).await,
        "auth" | "user" | "role" => auth::run(context, verb, matches).await,
        "login-proof" => auth::user_keys::print_login_proof(context)
            .await
            .map(|()| ExitCode::SUCCESS),
        "import" => import::run(context, matches).await,
        "make-mirror" => mirror::run(context, matches).await,
        "check" => check::run(context, matches).await,
        "events" => events::run(context, matches).await,
        "top" => top::run(context, matches).await,
        "bench" => bench::run(context, matches).await,
        "chaos" => chaos::run(context, matches).await,
        "doctor" => doctor::run(context, matches).await,
        _ => version(),
    }
}

/// When invoked as etcdctl, prints the compatible etcd version first, as scripts expect.
fn version() -> Result<ExitCode, CommandError> {
    if is_called(ETCDCTL) {
        output::line(format!("etcdctl version: {ETCD_VERSION}"))?;
    }
    output::line(format!("pontoon version: {}", env!("CARGO_PKG_VERSION")))?;
    output::line(format!("API version: {API_VERSION}"))?;
    Ok(ExitCode::SUCCESS)
}
