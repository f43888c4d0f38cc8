//! `archive status`. It only lists files, so it needs no key and does not detect damage.

use std::time::Duration;

use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::format::{self, OutputFormat};
use pontoon_cli::terminal::output;
use pontoon_cli::terminal::time::format_time;
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use serde_json::{Value, json};

use crate::archive::catalog::{Catalog, Period};
use crate::archive::run::current_header;

/// The cluster may be down, which is when the status is needed most.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(context: &Context, catalogs: &[Catalog]) -> Result<(), CommandError> {
    let live = match tokio::time::timeout(CLUSTER_TIMEOUT, current_header(&context.client)).await {
        Ok(header) => header.map_err(|error| error.to_string()),
        Err(_) => Err("the cluster did not respond".to_string()),
    };
    let lags = catalogs.iter().map(|catalog| (catalog, lag(catalog, &live)));
    match context.format {
        OutputFormat::Simple => {
            output::line(Vec::from_iter(lags.map(|(catalog, lag)| text(catalog, lag))).join("\n\n"))
        }
        OutputFormat::Json => {
            let clusters: Vec<Value> = lags.map(|(catalog, lag)| json(catalog, lag.ok())).collect();
            output::line(json!({ "clusters": clusters }).to_string())
        }
        _ => Err(context.unsupported_format()),
    }
}

/// Returns how many of the cluster's revisions are newer than the newest restorable one.
fn lag(catalog: &Catalog, live: &Result<ResponseHeader, String>) -> Result<i64, String> {
    let header = live.clone()?;
    if header.cluster_id != catalog.cluster.0 {
        return Err(format!(
            "the endpoints belong to cluster {:016x}",
            header.cluster_id
        ));
    }
    let restorable = catalog.periods().last().map_or(0, |period| period.last);
    Ok((header.revision - restorable).max(0))
}

fn text(catalog: &Catalog, lag: Result<i64, String>) -> String {
    let mut ranges = Vec::new();
    for period in catalog.periods() {
        let Period { first, last, .. } = period;
        let times = [period.first_time_ms, period.last_time_ms]
            .map(format_time)
            .join(" to ");
        ranges.push((first, format!("restorable  revisions {first} to {last}, {times}")));
    }
    for (first, last) in catalog.gaps() {
        ranges.push((first, format!("gap         revisions {first} to {last}")));
    }
    if ranges.is_empty() {
        ranges.push((0, "restorable  nothing: there is no complete base".to_string()));
    }
    ranges.sort();
    let mut lines = vec![format!("cluster     {}", catalog.cluster)];
    lines.extend(ranges.into_iter().map(|(_, line)| line));
    lines.push(format!(
        "size        {} (bases: {}, segments: {})",
        format::size(catalog.bytes() as i64),
        catalog.bases.len(),
        catalog.segments.len()
    ));
    lines.push(match lag {
        Ok(1) => "lag         1 revision".to_string(),
        Ok(revisions) => format!("lag         {revisions} revisions"),
        Err(cause) => format!("lag         unknown: {cause}"),
    });
    lines.join("\n")
}

fn json(catalog: &Catalog, lag: Option<i64>) -> Value {
    let period = |period: Period| {
        json!({
            "first_revision": period.first,
            "last_revision": period.last,
            "first_time": format_time(period.first_time_ms),
            "last_time": format_time(period.last_time_ms),
        })
    };
    let gap = |(first, last): (i64, i64)| json!({"first_revision": first, "last_revision": last});
    json!({
        "cluster_id": catalog.cluster.to_string(),
        "periods": Vec::from_iter(catalog.periods().into_iter().map(period)),
        "gaps": Vec::from_iter(catalog.gaps().into_iter().map(gap)),
        "bases": catalog.bases.len(),
        "segments": catalog.segments.len(),
        "bytes": catalog.bytes(),
        "lag_revisions": lag,
    })
}
