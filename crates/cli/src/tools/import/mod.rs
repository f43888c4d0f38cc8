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
//! comparison.

mod copy;
mod follow;
mod leases;
mod migration;
mod revision;
mod writer;

use std::sync::atomic::{AtomicBool, AtomicU64};

use pontoon_client::{Client, Options};
use tonic::Code;

use self::copy::ExtraKeys;
use self::follow::{COMPACTED, Followed};
use self::leases::LeaseMirror;
use self::migration::{Migration, count};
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
pontoon snapshot save and pontoon snapshot restore instead.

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
    /// Resume an import: copy keys that differ, and delete keys that the source does not have
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    txn_limit: TxnLimit,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let migration = Migration::from_args(context, &args)?;
    let mut extra = migration.check(&args).await?;
    let keeps_others = extra == ExtraKeys::Keep;
    if extra == ExtraKeys::Delete {
        migration.leases.adopt_existing(&migration.target).await?;
    }
    loop {
        let round = async {
            let revision = migration.copy(extra).await?;
            match migration.follow(revision).await? {
                Followed::UpTo(revision) => migration.finish(revision, keeps_others).await,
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
        // From now on the target holds keys that this import has written.
        if !keeps_others {
            extra = ExtraKeys::Delete;
        }
    }
}

impl Migration {
    fn from_args(context: &Context, args: &Args) -> Result<Migration, CommandError> {
        let source = Options {
            login: login(args.from_user.as_deref().unwrap_or_default(), "")?,
            identity: None,
            ..context.options.clone()
        };
        let target = match args.to.as_deref() {
            None | Some("") => context.client.endpoints().to_vec(),
            Some(list) => split_endpoints(list),
        };
        Ok(Migration {
            source: Client::with(&split_endpoints(&args.from), source).map(Client::fail_fast)?,
            target: Client::with(&target, context.options.clone()).map(Client::fail_fast)?,
            leases: LeaseMirror::default(),
            max_ops: args.txn_limit.max_ops(),
            written: AtomicU64::new(0),
            is_finishing: AtomicBool::new(args.until_caught_up),
        })
    }

    /// Validates source and target, and prints a summary. Returns how to handle keys that only the target
    /// has.
    async fn check(&self, args: &Args) -> Result<ExtraKeys, CommandError> {
        let from = self.source.status().await?;
        let to = self.target.status().await?;
        if from.header.map(|it| it.cluster_id) == to.header.map(|it| it.cluster_id) {
            return Err(CommandError::bad_arguments(
                "--from and --to are the same cluster",
            ));
        }
        let source_keys = count(&self.source, 0).await?;
        let target_keys = count(&self.target, 0).await?;
        output::error_line(format!(
            "from {} (version {}, {source_keys} keys) to {} ({target_keys} keys)",
            self.source.endpoints().join(","),
            from.version,
            self.target.endpoints().join(",")
        ));
        output::error_line(
            "importing values and leases; revisions, versions, users and roles are not imported (restore a \
             backup to keep them)",
        );
        match (target_keys, args.force, args.resume) {
            (_, _, true) => Ok(ExtraKeys::Delete),
            (_, true, _) => Ok(ExtraKeys::Keep),
            (0, ..) => Ok(ExtraKeys::None),
            _ => Err(CommandError::other(format!(
                "the target holds {target_keys} keys: import into an empty cluster, use --resume to \
                 continue an import (deletes keys that the source does not have), or use --force to \
                 overwrite existing keys"
            ))),
        }
    }

    /// Compares the key counts, and reports that clients can switch.
    async fn finish(&self, revision: i64, keeps_others: bool) -> Result<Followed, CommandError> {
        // Counted first: the lease handover deletes keys whose leases have expired at the source since
        // `revision`.
        let source_keys = match count(&self.source, revision).await {
            Err(error) if error.code() == Some(Code::OutOfRange) => {
                return Ok(Followed::Interrupted(COMPACTED));
            }
            counted => counted?,
        };
        let target_keys = count(&self.target, 0).await?;
        if !self.leases.hand_over(&self.source, &self.target).await? {
            return Ok(Followed::Interrupted(LEASE_EXPIRED));
        }
        if source_keys != target_keys && !keeps_others {
            return Err(CommandError::other(format!(
                "the source has {source_keys} keys at revision {revision}, but the target has \
                 {target_keys}: check whether another client is writing to the target"
            )));
        }
        output::line(format!(
            "imported {source_keys} keys and {} leases, up to revision {revision} of the source; \
             clients can now switch to the new cluster",
            self.leases.count()
        ))?;
        Ok(Followed::UpTo(revision))
    }
}
