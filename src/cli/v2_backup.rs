//! `ETCDCTL_API=2 etcdctl backup`, the only command of API v2 that is accepted.
//!
//! It copies etcd's v2 store, of which Pontoon has none. Kubespray runs it before every restart and stops if
//! it fails, so it succeeds. It creates no files, because they could be mistaken for a backup.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::program::Program;
use pontoon_cli::terminal::{go_flags, output};

const ADVICE: &str = "run `ETCDCTL_API=3 etcdctl snapshot save FILE` to take a backup";

/// Do nothing, because there is no v2 data. Use `snapshot save` to take a backup
#[derive(Parser)]
#[command(name = "etcdctl backup", no_binary_name = true, args_override_self = true)]
pub struct Args {
    /// Ignored
    #[arg(long, value_name = "DIR")]
    data_dir: Option<OsString>,
    /// Ignored
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<OsString>,
    /// Ignored
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<OsString>,
    /// Ignored
    #[arg(long, value_name = "DIR")]
    backup_wal_dir: Option<OsString>,
    /// Not supported
    #[arg(long)]
    with_v3: bool,
}

/// Returns `None` for any other command. `words` are the arguments of the program.
pub fn parse(program: Program, words: &[OsString]) -> Option<Result<Args, clap::Error>> {
    if program != Program::Etcdctl || std::env::var_os("ETCDCTL_API")? != "2" {
        return None;
    }
    // The global flags of API v2 come first, and have no effect on this command.
    let command = words.iter().position(|word| word == "backup")?;
    // Go's `flag` package also accepts a long name after one dash.
    let with_two_dashes = |word: &OsString| match word.as_bytes() {
        [b'-', b'a'..=b'z', _, ..] => OsString::from_vec([b"-", word.as_bytes()].concat()),
        _ => word.clone(),
    };
    let flags = Vec::from_iter(words[command + 1..].iter().map(with_two_dashes));
    // Otherwise the word could be a key, as in `get backup`.
    let names_directory = flags
        .iter()
        .any(|flag| flag.as_bytes().starts_with(b"--backup-dir"));
    (command == 0 || names_directory)
        .then(|| Args::try_parse_from(go_flags::normalize(&Args::command(), flags, program).words))
}

pub fn run(args: &Args) -> Result<ExitCode, CommandError> {
    // The caller expects a copy of the keys, so success would hide that there is no backup.
    if args.with_v3 {
        return Err(CommandError::other(format!(
            "--with-v3 is not supported: {ADVICE}"
        )));
    }
    output::error_line(format!(
        "No backup was written, because Pontoon has no v2 data: {ADVICE}"
    ));
    Ok(ExitCode::SUCCESS)
}
