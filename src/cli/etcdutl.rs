//! The commands of a binary invoked as `etcdutl`, which work on files.

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use pontoon_cli::commands::{self, snapshot};
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::format::OutputFormat;

use super::snapshot::run_offline;

/// Inspect and restore backups of Pontoon and etcd
#[derive(Parser)]
#[command(
    name = "etcdutl",
    version,
    args_override_self = true,
    arg_required_else_help = true
)]
pub struct Args {
    /// Output format: simple, json, fields or table
    #[arg(short, long, value_name = "VALUE", default_value = "simple", global = true)]
    write_out: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    Hashkv(snapshot::HashArgs),
    /// Do nothing, because members are defragmented online
    Defrag {
        /// The member's data directory
        #[arg(long, value_name = "VALUE")]
        data_dir: String,
    },
    /// Print version information
    Version,
}

pub fn command() -> clap::Command {
    let hide_save = |snapshot: clap::Command| snapshot.mut_subcommand("save", |save| save.hide(true));
    Args::command().mut_subcommand("snapshot", hide_save)
}

pub fn run(args: Args) -> Result<ExitCode, CommandError> {
    let format = || OutputFormat::parse(&args.write_out);
    match args.command {
        Command::Snapshot(command) => run_offline(command, format)?,
        Command::Hashkv(hash) => run_offline(snapshot::Command::Hashkv(hash), format)?,
        Command::Defrag { .. } => return commands::offline_defrag(),
        Command::Version => return commands::version(),
    }
    Ok(ExitCode::SUCCESS)
}
