//! `pontoon doctor`: diagnoses current and imminent problems of a cluster, and suggests fixes.
//!
//! It checks this machine ([`machine`]: disk, limits) and the members behind the endpoints ([`cluster_view`]
//! collects their state, [`checks`] and [`health`] evaluate it). It changes nothing, except for a small
//! temporary file in `--data-dir`. Each check gives a [`finding`]: ok, warn (degraded) or fail (not working).
//! A check without data is left out rather than guessed.

pub mod archives;
mod capacity;
mod checks;
pub mod cluster_view;
pub mod finding;
pub mod health;
mod largest_prefix;
pub mod machine;

use std::path::PathBuf;
use std::process::ExitCode;

use self::finding::{Finding, Findings, Verdict};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};

const LONG_ABOUT: &str = "\
Check this machine and the cluster for problems, and suggest fixes.

Each check prints ok, warn or fail, what was found, and what to do next. Exits with 1 if a check fails, \
which includes any running voter that cannot serve writes and any problem that a member reports. Members are \
discovered through --endpoints. To check a member's disk too, run the command on its machine with its \
--data-dir.";

#[derive(clap::Args)]
#[command(
    about = "Check this machine and the cluster for problems, and suggest fixes: disk, limits, clocks, \
             quorum, versions",
    long_about = LONG_ABOUT
)]
#[group(skip)]
pub struct Args {
    /// Measure the disk of this data directory, which need not exist yet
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
    let mut cluster = cluster_view::collect(context).await;
    if cluster.needs_login() {
        findings.push(Finding::fail(
            "login",
            "the members are reachable, but authentication is enabled and no user was given",
            "log in with --user NAME, as a user with the role root for all checks",
        ));
    } else if let Some(error) = cluster.rejected_login() {
        findings.push(Finding::fail(
            "login",
            format!(
                "the members are reachable, but rejected the credentials: {}",
                error.message
            ),
            "check the user name, and the password, key or token",
        ));
    } else if cluster.is_unreachable() && !cluster.starting().is_empty() {
        findings.push(machine::waiting(&cluster.starting()));
    } else if cluster.is_unreachable() {
        findings.push(machine::unreachable(&cluster).await);
    } else {
        archives::resolve_aliases(&context.client, &mut cluster).await;
        findings.extend(checks::run_all(&cluster));
        findings.extend(largest_prefix::check(&context.client, &cluster).await);
    }
    let findings = Findings(findings);
    context.print(findings.lines().into_bytes(), &findings)?;
    Ok(match findings.worst() {
        Verdict::Fail => ExitCode::from(exit::ERROR),
        _ => ExitCode::SUCCESS,
    })
}
