//! `pontoon import`: migrates a live etcd cluster while its clients keep running.
//!
//! 1. **Copy** ([`copy`]): all pairs as of one revision of the source, page by page, with their leases.
//! 2. **Follow** ([`follow`]): every change since then, from a watch ([`read_ahead`]).
//! 3. **Switch**: when the writers have stopped, the user presses Ctrl-C. The remaining changes are applied and the key
//!    counts compared. Then clients can use the new cluster.
//!
//! Both phases pack their changes into transactions ([`batch`]) and pipeline them ([`writer`]). Leases keep
//! their IDs and TTLs, and are renewed at the target as long as they exist at the source ([`leases`]). Leased
//! keys keep their creation order.
//!
//! Revisions, versions, users and roles are not imported, as clients cannot write them. A backup contains them:
//! `pontoon snapshot save`, `pontoon snapshot restore`.
//!
//! If the source has compacted changes that are still needed, or a lease has expired at the target, source
//! and target are compared again key by key, and differences are corrected. `--resume` starts with the same
//! comparison.

pub(super) mod batch;
mod copy;
mod follow;
mod leases;
mod migration;
pub(super) mod read_ahead;
mod writer;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64};

use clap::{ArgMatches, Command};
use pontoon_client::{Client, Options};
use tonic::Code;

use self::copy::ExtraKeys;
use self::follow::{COMPACTED, Followed};
use self::leases::LeaseMirror;
use self::migration::{Migration, count};
use crate::terminal::args::{flag, int, number, text, value};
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

pub fn command() -> Command {
    Command::new("import")
        .about("Copy a live etcd cluster, and replicate its changes until clients have switched over")
        .arg(value("from", "The source's endpoints, comma-separated").required(true))
        .arg(value("to", "The target's endpoints [default: --endpoints]"))
        .arg(value("from-user", "Credentials for the source, as NAME:PASSWORD"))
        .arg(flag(
            "until-caught-up",
            "Exit once the target has caught up, even if clients are still writing to the source",
        ))
        .arg(
            flag(
                "force",
                "Allow a non-empty target: keys from the source overwrite existing keys, and other keys are \
                 kept",
            )
            .conflicts_with("resume"),
        )
        .arg(flag(
            "resume",
            "Resume an import: copy keys that differ, and delete keys that the source does not have",
        ))
        .arg(
            number(
                "max-txn-ops",
                "Maximum number of writes per transaction [default: 128]",
            )
            .default_value("128"),
        )
        .after_help(HELP)
}

pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let migration = Migration::from_args(context, matches)?;
    let mut extra = migration.check(matches).await?;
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
            return Ok(ExitCode::SUCCESS);
        };
        output::error_line(format!("{why}: comparing source and target again"));
        // From now on the target holds keys that this import has written.
        if !keeps_others {
            extra = ExtraKeys::Delete;
        }
    }
}

/// Splits a comma-separated list of endpoints. Scripts often leave a trailing comma.
pub(super) fn split_endpoints(list: &str) -> Vec<String> {
    let endpoints = list.split(',').filter(|endpoint| !endpoint.trim().is_empty());
    endpoints.map(str::to_string).collect()
}

impl Migration {
    fn from_args(context: &Context, matches: &ArgMatches) -> Result<Migration, CommandError> {
        let source = Options {
            login: login(text(matches, "from-user"), "")?,
            identity: None,
            ..context.options.clone()
        };
        let target = match text(matches, "to") {
            "" => context.client.endpoints().to_vec(),
            list => split_endpoints(list),
        };
        Ok(Migration {
            source: Client::with(&split_endpoints(text(matches, "from")), source)?,
            target: Client::with(&target, context.options.clone())?,
            leases: LeaseMirror::default(),
            max_ops: usize::try_from(int(matches, "max-txn-ops")).unwrap_or(1).max(1),
            written: AtomicU64::new(0),
            is_finishing: AtomicBool::new(matches.get_flag("until-caught-up")),
        })
    }

    /// Validates source and target, and prints a summary. Returns how to handle keys that only the target
    /// has.
    async fn check(&self, matches: &ArgMatches) -> Result<ExtraKeys, CommandError> {
        let from = self.source.status().await?;
        let to = self.target.status().await?;
        let cluster = |header: &Option<pontoon_proto::pb::etcdserverpb::ResponseHeader>| {
            header.as_ref().map(|header| header.cluster_id)
        };
        if cluster(&from.header) == cluster(&to.header) {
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
        match (target_keys, matches.get_flag("force"), matches.get_flag("resume")) {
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
        // Counted first: the hand-over deletes keys whose leases have expired at the source since `revision`.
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
