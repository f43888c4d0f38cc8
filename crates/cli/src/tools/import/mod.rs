//! `pontoon import`: migrates a live etcd cluster while its clients keep running.
//!
//! 1. **Copy** ([`copy`]): all keys as of one revision of the source, page by page, with their leases.
//! 2. **Follow** ([`follow`]): every change since then, from a watch.
//! 3. **Switch**: when the writers have stopped, the user presses Ctrl-C. The remaining changes are applied
//!    and the key counts compared. Then clients can use the new cluster.
//!
//! Both phases pack their changes into transactions ([`super::replication`]) and pipeline them ([`writer`]).
//! Leases keep their IDs and TTLs, and are renewed at the target as long as they exist at the source
//! ([`leases`]). Leased keys keep their creation order.
//!
//! Revisions, versions, users and roles are not imported, as clients cannot write them. A backup contains
//! them: `pontoon snapshot save`, `pontoon snapshot restore`.
//!
//! If the source has compacted changes that are still needed, or a lease has expired at the target, source
//! and target are compared again key by key, and differences are corrected. `--resume` starts with the same
//! comparison. It never undoes the write of another client ([`ownership`]), never ends a lease that a
//! client may renew ([`inherited`]), and never exposes protected keys ([`authentication`]).

mod authentication;
mod copy;
mod follow;
mod inherited;
mod leases;
mod migration;
mod ownership;
mod revision;
mod writer;

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use parking_lot::Mutex;
use pontoon_client::{Client, Options};
use tonic::Code;

use self::follow::{COMPACTED, Followed};
use self::leases::LeaseMirror;
use self::migration::{Migration, count};
use self::ownership::{ImportLabel, Ownership};
use self::revision::current_revision;
use super::replication::{TxnLimit, split_endpoints};
use crate::terminal::context::{Context, login};
use crate::terminal::error::CommandError;
use crate::terminal::output;

const HELP: &str = "\
Copies all keys and leases from a live etcd cluster (or any etcd v3 endpoint) into an empty cluster, and \
then replicates every change. Once the import reports that it has caught up, stop the writers, press \
Ctrl-C, wait for the final summary, and restart the writers against the new cluster. A second Ctrl-C exits \
immediately.

Leased keys keep their creation order, so locks and elections keep their holders and queues. Revisions, \
versions, users and roles are not imported, because clients cannot write them. To preserve them, use \
pontoon snapshot save and pontoon snapshot restore instead. If the source has authentication enabled, the \
target must have it too.

The writes have the label import-CLUSTER-REVISION. Unless --force is given, the import stops with an error if \
another client has changed the target.

Examples:
  pontoon import --from 10.0.0.1:2379,10.0.0.2:2379 --to 127.0.0.1:2379
  pontoon import --from 10.0.0.1:2379 --until-caught-up";

const LEASE_EXPIRED: &str = "a lease expired at the target";

#[derive(clap::Args)]
#[command(
    about = "Copy a live etcd cluster, and replicate its changes until clients have switched over",
    after_help = HELP
)]
#[group(skip)]
pub struct Args {
    /// The source's endpoints, comma-separated
    #[arg(long, value_name = "VALUE")]
    from: String,
    /// The target's endpoints [default: --endpoints]
    #[arg(long, value_name = "VALUE")]
    to: Option<String>,
    /// Credentials for the source, as NAME:PASSWORD
    #[arg(long, value_name = "VALUE")]
    from_user: Option<String>,
    /// Exit once the target has caught up, even if clients are still writing to the source
    #[arg(long)]
    until_caught_up: bool,
    /// Allow a non-empty target: keys from the source overwrite existing keys, and other keys are kept
    #[arg(long, conflicts_with = "resume")]
    force: bool,
    /// Resume an import of the same source: copy keys that differ, and delete imported keys that the source no
    /// longer has
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    txn_limit: TxnLimit,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let migration = Migration::prepare(context, &args).await?;
    if args.resume {
        let Migration { source, target, .. } = &migration;
        migration.leases.adopt_existing(source, target).await?;
    }
    loop {
        let round = async {
            let revision = migration.copy().await?;
            match migration.follow(revision).await? {
                Followed::UpTo(revision) => migration.finish(revision, &args).await,
                interrupted => Ok(interrupted),
            }
        };
        let outcome = tokio::select! {
            outcome = round => outcome?,
            expired = migration.leases.maintain(&migration.source, &migration.target) => {
                expired?;
                Followed::Interrupted(LEASE_EXPIRED)
            }
        };
        let Followed::Interrupted(why) = outcome else {
            return Ok(());
        };
        output::error_line(format!("{why}: comparing source and target again"));
    }
}

/// The clients of the source and of the target.
fn connect(context: &Context, args: &Args) -> Result<(Client, Client), CommandError> {
    let source = Options {
        login: login(args.from_user.as_deref().unwrap_or_default(), "")?,
        identity: None,
        ..context.options.clone()
    };
    let target = match args.to.as_deref() {
        None | Some("") => context.client.endpoints().to_vec(),
        Some(list) => split_endpoints(list),
    };
    Ok((
        Client::with(&split_endpoints(&args.from), source)?.fail_fast(),
        Client::with(&target, context.options.clone())?.fail_fast(),
    ))
}

impl Migration {
    /// Prints a summary of source and target, and fails unless the import is safe.
    async fn prepare(context: &Context, args: &Args) -> Result<Migration, CommandError> {
        let (source, target) = connect(context, args)?;
        let from = source.status().await?;
        let cluster_id = from.header.unwrap_or_default().cluster_id;
        if cluster_id == target.status().await?.header.unwrap_or_default().cluster_id {
            return Err(CommandError::bad_arguments(
                "--from and --to are the same cluster",
            ));
        }
        let target_revision = current_revision(&target).await?;
        let source_keys = count(&source, 0).await?;
        let target_keys = count(&target, target_revision).await?;
        output::error_line(format!(
            "from {} (version {}, {source_keys} keys) to {} ({target_keys} keys)",
            source.endpoints().join(","),
            from.version,
            target.endpoints().join(",")
        ));
        authentication::check(&source, &target, &context.options).await?;
        let label = ImportLabel {
            cluster_id,
            revision: current_revision(&source).await?,
        };
        let records_labels = ownership::records_labels(&target).await?;
        if args.resume && records_labels {
            let history = Ownership::read(&target, label, 0).await?;
            history.check_resumable(&source, &target).await?;
        } else if args.resume && target_keys > 0 {
            return Err(CommandError::other(
                "--resume: the target does not record labels, so imported keys cannot be distinguished from \
                 others: import into an empty cluster at feature level 7 or higher",
            ));
        } else if target_keys > 0 && !args.force {
            return Err(CommandError::other(format!(
                "the target holds {target_keys} keys: check --to, and import into an empty cluster. If an earlier \
                 import wrote all of them, continue it with --resume"
            )));
        }
        output::error_line(
            "importing values and leases; revisions, versions, users and roles are not imported (restore a \
             backup to keep them)",
        );
        Ok(Migration {
            source,
            target: target.with_label(&label.label()),
            label,
            records_labels,
            is_shared: args.force,
            owns_after: if args.resume { 0 } else { target_revision },
            checked_revision: AtomicI64::new(target_revision),
            leases: LeaseMirror::default(),
            inherited: Mutex::default(),
            max_ops: args.txn_limit.max_ops(),
            written: AtomicU64::new(0),
            is_finishing: AtomicBool::new(args.until_caught_up),
        })
    }

    /// Compares the key counts, and reports whether clients can switch.
    async fn finish(&self, revision: i64, args: &Args) -> Result<Followed, CommandError> {
        // Counted first: the lease handover deletes keys whose leases have expired at the source since
        // `revision`.
        let source_keys = match count(&self.source, revision).await {
            Err(error) if error.code() == Some(Code::OutOfRange) => {
                return Ok(Followed::Interrupted(COMPACTED));
            }
            counted => counted?,
        };
        let is_current = current_revision(&self.source).await? <= revision;
        let (target_keys, spared_keys) = self.count_target().await?;
        self.check_exclusive().await?;
        if !self
            .leases
            .hand_over(&self.source, &self.target, self.is_shared)
            .await?
        {
            return Ok(Followed::Interrupted(LEASE_EXPIRED));
        }
        if self.renews_spared_key() {
            return Ok(Followed::Interrupted("the source has reused the ID of a lease"));
        }
        if source_keys != target_keys && !self.is_shared {
            return Err(CommandError::other(format!(
                "the source has {source_keys} keys at revision {revision}, but the target has \
                 {target_keys}: check whether another client is writing to the target"
            )));
        }
        if spared_keys > 0 {
            output::error_line(format!(
                "kept {spared_keys} keys whose leases have ended at the source; they expire at the target unless a \
                 client renews those leases"
            ));
        }
        let imported = format!(
            "imported {source_keys} keys and {} leases, up to revision {revision} of the source",
            self.leases.count()
        );
        let again = if self.is_shared { "--force" } else { "--resume" };
        let behind = format!("the source has changed since: stop its writers, and import again with {again}");
        if is_current {
            output::line(format!("{imported}; clients can now switch to the new cluster"))?;
        } else if args.until_caught_up {
            output::line(format!("{imported}; {behind}"))?;
        } else {
            return Err(CommandError::other(format!("{imported}, but {behind}")));
        }
        Ok(Followed::UpTo(revision))
    }
}
