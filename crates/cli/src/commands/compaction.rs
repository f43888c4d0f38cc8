//! `compaction`: discards the history before a revision, or all but its most recent period.

use std::time::Duration;

use pontoon_client::ApiError;
use pontoon_proto::pb::etcdserverpb::CompactionRequest;

use super::history::resolve;
use crate::terminal::args::parse_decimal;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::output;
use crate::terminal::time::parse_age;

const NOTHING_TO_COMPACT: &str = "nothing to compact: no retained history is older than that";

/// Delete the history before a revision, or all but the most recent
#[derive(clap::Args)]
#[group(skip)]
#[command(visible_alias = "compact")]
pub struct Args {
    /// The oldest revision to keep
    #[arg(required_unless_present = "keep", conflicts_with = "keep")]
    revision: Option<String>,
    /// Keep the history of this period, such as 1h or 7d; 0s keeps only the current values
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    keep: Option<Duration>,
    /// Wait until the space is reclaimed
    #[arg(long)]
    physical: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let revision = match args.keep {
        Some(period) => match resolve::start_of_period(context, period).await? {
            Some(revision) => revision,
            None => return output::line(NOTHING_TO_COMPACT),
        },
        None => {
            let text = args.revision.expect("clap requires a revision or --keep");
            parse_decimal("revision", &text).map_err(|error| error.in_etcd(Exit::Error))?
        }
    };
    let request = CompactionRequest {
        revision,
        physical: args.physical,
    };
    match context.client.compact(request).await {
        Ok(_) => output::line(format!("compacted revision {revision}")),
        // A scheduled job must not fail on an idle store.
        Err(error) if args.keep.is_some() && error.api_error() == Some(ApiError::Compacted) => {
            output::line(NOTHING_TO_COMPACT)
        }
        Err(error) => Err(error.into()),
    }
}
