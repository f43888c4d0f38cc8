//! `pontoon doctor`: finds what is wrong with a cluster, or soon will be, and says what to do about it.
//!
//! It checks this machine ([`machine`]: disk, limits) and the members that the endpoints lead to ([`cluster_view`]
//! collects their state, [`checks`] and [`health`] evaluate it). It changes nothing, except for a small temporary file in
//! `--data-dir`. Each check gives a [`finding`]: ok, warn (it works, but something is not as it should be) or fail (it
//! does not work). A check without data is left out rather than guessed.

pub mod checks;
pub mod cluster_view;
pub mod finding;
pub mod health;
pub mod machine;

use std::path::PathBuf;
use std::process::ExitCode;

use self::finding::{Finding, Findings, Verdict};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};

const LONG_ABOUT: &str = "\
Check this machine and the cluster for problems, and say what to do.

Each check prints ok, warn or fail, what was found, and what to do next. Exits with 1 if a check fails, \
which includes any running voter that cannot serve writes. The members are found by --endpoints; run it on \
a member's machine, with its --data-dir, to see its disk too.";

#[derive(clap::Args)]
#[command(
    about = "Check this machine and the cluster for problems, and say what to do: disk, limits, clocks, \
             quorum, versions",
    long_about = LONG_ABOUT
)]
#[group(skip)]
pub struct Args {
    /// A member's data directory, or where it will be: the speed of its disk is measured
    #[arg(long, value_name = "VALUE")]
    data_dir: Option<String>,
}

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    let mut findings = vec![machine::open_files()];
    if let Some(dir) = args.data_dir.filter(|dir| !dir.is_empty()).map(PathBuf::from) {
        let check_disk = move || [machine::disk_syncs(&dir), machine::free_space(&dir)];
        let disk_findings = tokio::task::spawn_blocking(check_disk).await;
        findings.extend(disk_findings.map_err(|error| CommandError::other(error.to_string()))?);
    }
    let cluster = cluster_view::collect(context).await;
    if cluster.needs_login() {
        findings.push(Finding::fail(
            "login",
            "the members are reachable, but authentication is enabled and no user was given",
            "log in with --user NAME, as a user with the role root for all checks",
        ));
    } else if cluster.is_unreachable() && !cluster.starting().is_empty() {
        findings.push(machine::waiting(&cluster.starting()));
    } else if cluster.is_unreachable() {
        findings.push(machine::unreachable(context.client.endpoints()).await);
    } else {
        findings.extend(checks::run_all(&cluster));
    }
    let findings = Findings(findings);
    context.print(findings.lines().into_bytes(), &findings)?;
    Ok(match findings.worst() {
        Verdict::Fail => ExitCode::from(exit::ERROR),
        _ => ExitCode::SUCCESS,
    })
}
