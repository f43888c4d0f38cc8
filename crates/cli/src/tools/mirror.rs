//! `make-mirror`: keeps a copy of a key range in another cluster.
//!
//! It first copies the key-value pairs at one revision, page by page. It then watches the range and copies
//! every later change. Changes of one revision are written in one transaction if the limits allow it, and
//! revisions that arrive during a write share the next transaction.
//!
//! A write with an unknown outcome is retried. That is safe, because no other client writes these keys,
//! writes are made in order, and puts and deletes are idempotent.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon_client::{Client, Options, retry};
use pontoon_proto::go;
use pontoon_proto::pb::etcdserverpb::{TxnRequest, WatchCreateRequest};
use pontoon_proto::pb::mvccpb::KeyValue;
use pontoon_transport::tls::Files;

use super::replication::batch::{Batches, Change, Overwrites};
use super::replication::read_ahead::read_ahead;
use super::replication::{TxnLimit, changes_by_revision, read_prefix, report_retry, split_endpoints};
use crate::terminal::args::prefix_range;
use crate::terminal::context::{Context, login, tls};
use crate::terminal::error::CommandError;
use crate::terminal::output;
use crate::terminal::program::Program;

const REPORT_INTERVAL: Duration = Duration::from_secs(30);

const HELP: &str = "\
Copies all keys, or those under a prefix, to another cluster, and then replicates every change as it \
happens. Keys of the same name at the destination are overwritten, and its other keys are kept. Prints the total number of writes every 30 seconds. Leases are not copied: when a lease expires at \
the source, its keys are also deleted at the destination.

Examples:
  pontoon make-mirror 10.0.0.9:2379
  pontoon make-mirror --prefix app/ --dest-prefix copy/app/ 10.0.0.9:2379";

#[derive(clap::Args)]
#[command(about = "Copy keys to another cluster, and keep the copy up to date", after_help = HELP)]
#[group(skip)]
pub struct Args {
    /// Endpoint of the destination cluster
    destination: String,
    /// Mirror only keys with this prefix
    #[arg(long, value_name = "VALUE")]
    prefix: Option<OsString>,
    /// Prefix that replaces --prefix at the destination
    #[arg(long, value_name = "VALUE")]
    dest_prefix: Option<OsString>,
    /// Strip --prefix from keys at the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// Skip the initial copy, and mirror changes starting at this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    rev: Option<i64>,
    #[command(flatten)]
    txn_limit: TxnLimit,
    /// Credentials for the destination, as NAME:PASSWORD
    #[arg(long, value_name = "VALUE")]
    dest_user: Option<String>,
    /// Password for the destination
    #[arg(long, value_name = "VALUE")]
    dest_password: Option<String>,
    /// Same as the option without dest-, but for the destination
    #[arg(long, value_name = "VALUE")]
    dest_cacert: Option<String>,
    /// Same as the option without dest-, but for the destination
    #[arg(long, value_name = "VALUE")]
    dest_cert: Option<String>,
    /// Same as the option without dest-, but for the destination
    #[arg(long, value_name = "VALUE")]
    dest_key: Option<String>,
    /// Same as the option without dest-, but for the destination
    #[arg(long, value_name = "VALUE", value_parser = go::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dest_insecure_transport: Option<bool>,
}

struct Destination {
    client: Client,
    prefix: Bytes,
    dest_prefix: Bytes,
    max_ops: usize,
    written: AtomicU64,
}

/// Runs until it is interrupted.
pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let rev = args.rev;
    let destination = Destination::new(context, args)?;
    if !Program::current().is_etcds() {
        destination.reject_loop(context).await?;
    }
    let copying = async {
        let from = match rev {
            None | Some(0) => destination.copy(context).await? + 1,
            Some(revision) => revision,
        };
        destination.follow(context, from).await
    };
    tokio::select! {
        outcome = copying => outcome,
        outcome = destination.report() => outcome,
    }
}

impl Destination {
    fn new(context: &Context, args: Args) -> Result<Destination, CommandError> {
        let path = |path: Option<String>| PathBuf::from(path.unwrap_or_default());
        let files = Files {
            ca: path(args.dest_cacert),
            cert: path(args.dest_cert),
            key: path(args.dest_key),
            ..Files::default()
        };
        let use_tls = files != Files::default()
            || args.destination.contains("https://")
            || args.dest_insecure_transport == Some(false);
        let bytes = |prefix: Option<OsString>| Bytes::from(prefix.unwrap_or_default().into_vec());
        let prefix = bytes(args.prefix);
        let given = bytes(args.dest_prefix);
        let dest_prefix = match (args.no_dest_prefix, given.is_empty()) {
            (true, false) => {
                let reason =
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
                return Err(CommandError::bad_arguments(reason));
            }
            (true, true) => Bytes::new(),
            (false, true) => prefix.clone(),
            (false, false) => given,
        };
        let options = Options {
            login: login(
                &args.dest_user.unwrap_or_default(),
                &args.dest_password.unwrap_or_default(),
            )?,
            identity: None,
            tls: tls(files, false, use_tls)?,
            ..context.options.clone()
        };
        let endpoints = split_endpoints(&args.destination);
        Ok(Destination {
            client: context.label_writes(Client::with(&endpoints, options)?),
            prefix,
            dest_prefix,
            max_ops: args.txn_limit.max_ops(),
            written: AtomicU64::new(0),
        })
    }

    /// A mirror onto its own source would detach the keys from their leases, and overwrite new values with old
    /// ones forever.
    async fn reject_loop(&self, context: &Context) -> Result<(), CommandError> {
        if !self.prefix.starts_with(&self.dest_prefix) && !self.dest_prefix.starts_with(&self.prefix) {
            return Ok(());
        }
        let source = read_prefix(&context.client, self.prefix.clone())
            .await?
            .cluster_id();
        // The destination's user may lack the permission to read its status.
        let status = retry(report_retry, || self.client.status()).await;
        if status.is_ok_and(|status| status.header.is_some_and(|header| header.cluster_id == source)) {
            return Err(CommandError::bad_arguments(
                "the destination has the source's cluster ID, and the prefixes overlap: name another cluster, or \
                 set --prefix and --dest-prefix to separate ranges",
            ));
        }
        Ok(())
    }

    /// Replaces the key's prefix and removes its lease.
    fn convert(&self, kv: KeyValue) -> KeyValue {
        let key = [&self.dest_prefix, &kv.key[self.prefix.len()..]].concat().into();
        KeyValue { key, lease: 0, ..kv }
    }

    /// Copies the current keys, and returns their revision.
    async fn copy(&self, context: &Context) -> Result<i64, CommandError> {
        let mut source = read_prefix(&context.client, self.prefix.clone()).await?;
        while let Some(page) = source.next_page().await? {
            let puts = page.into_iter().map(|kv| vec![Change::Put(self.convert(kv))]);
            self.write(puts).await?;
        }
        Ok(source.revision())
    }

    async fn follow(&self, context: &Context, from: i64) -> Result<(), CommandError> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: from,
            // Progress notifications keep the watch's position current while the range is idle. Without them
            // a reconnect could ask for a compacted revision.
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let watcher = context.client.watch(request).await?;
        read_ahead(watcher, async |mut backlog| {
            loop {
                let events = backlog.take().await?;
                self.write(changes_by_revision(&events, |kv| self.convert(kv)))
                    .await?;
            }
        })
        .await
    }

    /// Writes the changes of these revisions in as few transactions as possible.
    async fn write(&self, revisions: impl Iterator<Item = Vec<Change>>) -> Result<(), CommandError> {
        let mut batches = Batches::new(self.max_ops, Overwrites::Preserve);
        revisions.for_each(|changes| batches.push(changes));
        for batch in batches.queue {
            let txn = TxnRequest {
                success: batch.ops(),
                ..TxnRequest::default()
            };
            retry(report_retry, || self.client.txn(txn.clone())).await?;
            self.written
                .fetch_add(txn.success.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn report(&self) -> Result<(), CommandError> {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            output::line(self.written.load(Ordering::Relaxed).to_string())?;
        }
    }
}
