//! `pontoon doctor`: diagnoses current and imminent problems of a cluster, and suggests fixes.
//!
//! It checks this [`machine`], and the members behind the endpoints: [`cluster_view`] collects their state, and
//! [`checks`] evaluates it. It changes nothing, except for a small temporary file in `--data-dir`.

mod checks;
mod cluster_view;
mod machine;
pub(super) mod probe;
mod report;

use std::path::PathBuf;
use std::process::ExitCode;

use pontoon_proto::status::health::{Check, Finding, Verdict, expiring_certificate, exposure_findings};

use self::cluster_view::ClusterView;
use self::report::Findings;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::time::Time;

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
    findings.extend(own_certificates(context));
    if let Some(dir) = args.data_dir.filter(|dir| !dir.is_empty()).map(PathBuf::from) {
        let check_disk = move || [machine::disk_syncs(&dir), machine::free_space(&dir)];
        let disk_findings = tokio::task::spawn_blocking(check_disk).await;
        findings.extend(disk_findings.map_err(|error| CommandError::other(error.to_string()))?);
    }
    let mut cluster = ClusterView::collect(context).await;
    if cluster.needs_login() {
        findings.push(Finding::fail(
            Check::Login,
            "the members are reachable, but authentication is enabled and no user was given",
            "log in with --user NAME, as a user with the role root for all checks",
        ));
    } else if let Some(error) = cluster.rejected_login() {
        findings.push(Finding::fail(
            Check::Login,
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
        cluster.resolve_archive_aliases(context).await;
        findings.extend(checks::run_all(&cluster));
        for finding in &mut findings {
            checks::add_largest_prefix(&context.client, finding).await;
        }
    }
    // The reports need no login.
    findings.extend(exposure_findings(&cluster.members));
    let findings = Findings(findings);
    context.print(findings.lines().into_bytes(), &findings)?;
    Ok(failure_if(findings.worst() == Verdict::Fail))
}

/// Checks the certificates that this command uses.
fn own_certificates(context: &Context) -> Vec<Finding> {
    let Some(expiry) = context.options.tls.as_ref().map(|tls| tls.expiry()) else {
        return Vec::new();
    };
    let now = Time::now().millis / 1000;
    let certificates = [
        ("this client's certificate", expiry.own),
        ("this client's CA", expiry.authority(now)),
    ];
    let check = |(name, at): (_, Option<i64>)| expiring_certificate(name, at? - now);
    certificates.into_iter().filter_map(check).collect()
}
