//! `make-mirror`: keeps a copy of a key range in another cluster.
//!
//! It first copies the key-value pairs at one revision, page by page. It then watches the range and copies
//! every later change. Changes of one revision are written in one transaction if the limits allow it, and
//! revisions that arrive during a write share the next transaction.
//!
//! A write with an unknown outcome is retried. That is safe, because no other client writes these keys,
//! writes are made in order, and puts and deletes are idempotent.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command};
use pontoon_client::{Client, Options, retry};
use pontoon_proto::pb::etcdserverpb::{RangeRequest, TxnRequest, WatchCreateRequest};
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_transport::tls::Files;

use super::import::batch::{Batches, Change, Overwrites};
use super::import::read_ahead::{read_ahead, revision_of};
use super::import::split_endpoints;
use crate::terminal::args::{bytes, flag, int, number, optional, positional_text, prefix_range, text, value};
use crate::terminal::context::{Context, login, tls};
use crate::terminal::error::CommandError;
use crate::terminal::output;

const PAGE_SIZE: i64 = 1000;
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

const HELP: &str = "\
Copies all keys, or those under a prefix, to another cluster, and then replicates every change as it \
happens. Prints the total number of writes every 30 seconds. Leases are not copied: when a lease expires at \
the source, its keys are also deleted at the destination.

Examples:
  pontoon make-mirror 10.0.0.9:2379
  pontoon make-mirror --prefix app/ --dest-prefix copy/app/ 10.0.0.9:2379";

pub fn commands() -> Vec<Command> {
    let of_tls = |name: &'static str| -> Arg {
        value(name, "Same as the option without dest-, but for the destination")
    };
    vec![
        Command::new("make-mirror")
            .about("Copy keys to another cluster, and keep the copy up to date")
            .arg(positional_text("destination", "Endpoint of the destination cluster").required(true))
            .arg(
                value("prefix", "Mirror only keys with this prefix")
                    .value_parser(clap::value_parser!(std::ffi::OsString)),
            )
            .arg(
                value("dest-prefix", "Prefix that replaces --prefix at the destination")
                    .value_parser(clap::value_parser!(std::ffi::OsString)),
            )
            .arg(flag(
                "no-dest-prefix",
                "Strip --prefix from keys at the destination",
            ))
            .arg(number(
                "rev",
                "Skip the initial copy, and mirror changes starting at this revision",
            ))
            .arg(
                number(
                    "max-txn-ops",
                    "Maximum number of writes per transaction [default: 128]",
                )
                .default_value("128"),
            )
            .arg(value(
                "dest-user",
                "Credentials for the destination, as NAME:PASSWORD",
            ))
            .arg(value("dest-password", "Password for the destination"))
            .args(["dest-cacert", "dest-cert", "dest-key"].map(of_tls))
            .arg(
                optional(
                    "dest-insecure-transport",
                    "Accepted for compatibility with etcdctl; the URL scheme determines whether TLS is used",
                )
                .hide(true),
            )
            .after_help(HELP),
    ]
}

struct Destination {
    client: Client,
    prefix: Bytes,
    dest_prefix: Bytes,
    max_ops: usize,
    written: AtomicU64,
}

/// Runs until it is interrupted.
pub async fn run(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let destination = Destination::of(context, matches)?;
    let copying = async {
        let revision = match int(matches, "rev") {
            0 => destination.copy(context).await?,
            revision => revision - 1,
        };
        destination.follow(context, revision + 1).await
    };
    tokio::select! {
        outcome = copying => outcome,
        outcome = destination.report() => outcome,
    }
}

impl Destination {
    fn of(context: &Context, matches: &ArgMatches) -> Result<Destination, CommandError> {
        let path = |name| PathBuf::from(text(matches, name));
        let files = Files {
            ca: path("dest-cacert"),
            cert: path("dest-cert"),
            key: path("dest-key"),
            ..Files::default()
        };
        let use_tls = files != Files::default() || text(matches, "destination").contains("https://");
        let no_prefix = matches.get_flag("no-dest-prefix");
        let (prefix, given) = (bytes(matches, "prefix"), bytes(matches, "dest-prefix"));
        let dest_prefix = match (no_prefix, given.is_empty()) {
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
            login: login(text(matches, "dest-user"), text(matches, "dest-password"))?,
            identity: None,
            tls: tls(files, false, use_tls)?,
            ..context.options.clone()
        };
        let endpoints = split_endpoints(text(matches, "destination"));
        Ok(Destination {
            client: Client::with(&endpoints, options)?,
            prefix,
            dest_prefix,
            max_ops: usize::try_from(int(matches, "max-txn-ops")).unwrap_or(1).max(1),
            written: AtomicU64::new(0),
        })
    }

    /// The change at the destination: with its prefix, and without a lease.
    fn change(&self, kind: EventType, kv: KeyValue) -> Change {
        let key = [&self.dest_prefix, &kv.key[self.prefix.len()..]].concat().into();
        Change::from_event(kind, KeyValue { key, lease: 0, ..kv })
    }

    /// Copies the current pairs, and returns their revision.
    async fn copy(&self, context: &Context) -> Result<i64, CommandError> {
        let (mut key, range_end) = prefix_range(self.prefix.clone());
        let mut revision = 0;
        loop {
            let request = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                limit: PAGE_SIZE,
                revision,
                ..RangeRequest::default()
            };
            let response = context.client.range(request).await?;
            if revision == 0 {
                revision = response.header.as_ref().map_or(0, |header| header.revision);
            }
            let pairs = response.kvs.iter().cloned();
            self.write(pairs.map(|kv| vec![self.change(EventType::Put, kv)]))
                .await?;
            match response.kvs.last() {
                Some(last) if response.more => key = [&last.key, &b"\0"[..]].concat().into(),
                _ => return Ok(revision),
            }
        }
    }

    async fn follow(&self, context: &Context, from: i64) -> Result<ExitCode, CommandError> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: from,
            // Progress notifications keep the watch's position current while the range is idle. Without them a
            // reconnect could ask for a compacted revision.
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let watcher = context.client.watch(request).await?;
        let change = |event: &Event| self.change(event.r#type(), event.kv.clone().unwrap_or_default());
        read_ahead(watcher, async |mut backlog| {
            loop {
                let events = backlog.take().await?;
                let revisions = events.chunk_by(|a, b| revision_of(a) == revision_of(b));
                self.write(revisions.map(|events| events.iter().map(change).collect()))
                    .await?;
            }
        })
        .await
    }

    /// Writes the changes of these revisions in as few transactions as possible.
    async fn write(&self, revisions: impl Iterator<Item = Vec<Change>>) -> Result<(), CommandError> {
        let mut batches = Batches::new(self.max_ops, Overwrites::Preserve);
        revisions.for_each(|changes| batches.push(changes));
        let report = |error: &_| output::error_line(format!("retrying: {error}"));
        for batch in batches.queue {
            let txn = TxnRequest {
                success: batch.ops(),
                ..TxnRequest::default()
            };
            retry(report, || self.client.txn(txn.clone())).await?;
            self.written
                .fetch_add(txn.success.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn report(&self) -> Result<ExitCode, CommandError> {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            output::line(self.written.load(Ordering::Relaxed).to_string())?;
        }
    }
}
