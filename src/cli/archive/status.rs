//! `archive status`. It reads the names and the records, so it needs no key. It shows the damage that the
//! archiver has found.

use std::time::Duration;

use pontoon_archive::coverage::{Coverage, Period};
use pontoon_archive::location::Location;
use pontoon_archive::records::{Cause, Origin};
use pontoon_archive::run::cluster::{Cluster, Endpoints};
use pontoon_archive::timeline::Timeline;
use pontoon_cli::terminal::context::Context;
use pontoon_cli::terminal::error::CommandError;
use pontoon_cli::terminal::time::{Time, format_time};
use pontoon_cli::terminal::{format, output};
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use pontoon_proto::status::health::is_archive_late;
use serde_json::{Value, json};

use super::{ReadArgs, failure, is_json, load, open, selector};

/// The cluster may be down, which is when the status is needed most.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// A status is often polled, so it does not wait out a long outage of the bucket.
const PATIENCE: Duration = Duration::from_secs(10);

struct Status<'a> {
    coverage: Coverage<'a>,
    gaps: Vec<(i64, i64)>,
    /// Set for the timeline that should be current: the number of newer revisions in the cluster.
    lag: Option<Result<i64, String>>,
    /// Why that timeline is not current.
    problem: Option<String>,
}

pub async fn run(context: &Context, args: ReadArgs) -> Result<(), CommandError> {
    let is_json = is_json(context)?;
    let archive = open(&args.location, &args.options, PATIENCE)?;
    let now_ms = Time::now().millis;
    let location = load(&archive, &args.location).await?;
    let timelines = location.matching(selector(&args.options)).map_err(failure)?;
    if let Some(mismatch) = timelines
        .iter()
        .find_map(|it| it.key_mismatch.clone())
        .filter(|_| args.options.key_file.is_some())
    {
        return Err(failure(mismatch.into()));
    }
    // After the listing, so that the cluster cannot seem to be behind the archive.
    let live = match tokio::time::timeout(CLUSTER_TIMEOUT, Endpoints(context.client.clone()).header()).await {
        Ok(header) => header.map_err(|error| error.to_string()),
        Err(_) => Err("the cluster did not respond".to_string()),
    };
    let followed = timelines
        .iter()
        .rfind(|it| live.as_ref().is_ok_and(|live| live.cluster_id == it.id.cluster.0));
    let mut statuses = Vec::new();
    for timeline in &timelines {
        let expected = followed.or(timelines.iter().rfind(|it| it.family == timeline.family));
        let live = expected
            .filter(|expected| expected.id == timeline.id)
            .map(|_| &live);
        statuses.push(Status::of(&location, timeline, live, now_ms));
    }
    let is_missing = followed.is_none() && args.options.cluster.is_none();
    let missing = live.as_ref().ok().filter(|_| is_missing).map(|live| {
        format!(
            "it does not have cluster {:016x}, which --endpoints belongs to; start its archiver, or check \
             --endpoints",
            live.cluster_id
        )
    });
    let problem = statuses
        .iter()
        .find_map(|status| status.problem.clone())
        .or(missing);
    if is_json {
        let clusters: Vec<Value> = statuses.iter().map(Status::json).collect();
        output::line(json!({"clusters": clusters, "current": problem.is_none()}).to_string())?;
    } else {
        output::line(Vec::from_iter(statuses.iter().map(Status::text)).join("\n\n"))?;
    }
    problem.map_or(Ok(()), |problem| {
        Err(CommandError::other(format!(
            "the archive is not current: {problem}"
        )))
    })
}

impl<'a> Status<'a> {
    /// `live` is set if the timeline should be current.
    fn of(
        location: &Location,
        timeline: &'a Timeline,
        live: Option<&Result<ResponseHeader, String>>,
        now_ms: i64,
    ) -> Status<'a> {
        let coverage = Coverage::of(timeline);
        let restorable = coverage.periods().last().map_or(0, |period| period.last);
        let lag = live.map(|live| match live.clone()? {
            header if header.cluster_id == timeline.id.cluster.0 => Ok(header.revision - restorable),
            header => Err(format!(
                "the endpoints belong to cluster {:016x}",
                header.cluster_id
            )),
        });
        Status {
            problem: lag
                .as_ref()
                .and_then(|lag| why_not_current(&coverage, lag.clone().ok(), now_ms)),
            lag: lag.map(|lag| match lag? {
                ..0 => Err("the cluster is behind the archive".to_string()),
                revisions => Ok(revisions),
            }),
            gaps: location.gaps(&coverage),
            coverage,
        }
    }

    fn text(&self) -> String {
        let timeline = self.coverage.timeline;
        let mut ranges = Vec::new();
        for period in self.coverage.periods() {
            let Period { first, last, .. } = period;
            let times = [period.first_time_ms, period.last_time_ms]
                .map(format_time)
                .join(" to ");
            let before = if period.starts_earlier { "from before " } else { "" };
            ranges.push((
                first,
                format!("restorable  revisions {first} to {last}, {before}{times}"),
            ));
        }
        for (first, last) in &self.gaps {
            ranges.push((*first, format!("gap         revisions {first} to {last}")));
        }
        if ranges.is_empty() {
            ranges.push((0, "restorable  nothing: there is no intact base".to_string()));
        }
        ranges.sort();
        let mut lines = vec![format!("cluster     {}", timeline.id)];
        lines.extend(
            timeline
                .origin
                .as_ref()
                .and_then(describe)
                .map(|text| format!("origin      {text}")),
        );
        lines.extend(ranges.into_iter().map(|(_, line)| line));
        lines.extend(self.damaged().iter().map(|path| format!("damaged     {path}")));
        lines.push(format!(
            "complete    up to {}",
            format_time(timeline.complete_ms())
        ));
        lines.push(format!(
            "size        {} (bases: {}, segments: {})",
            format::size(timeline.bytes() as i64),
            self.coverage.spans.len(),
            timeline.segments.len()
        ));
        lines.extend(self.lag.as_ref().map(|lag| match lag {
            Ok(1) => "lag         1 revision".to_string(),
            Ok(revisions) => format!("lag         {revisions} revisions"),
            Err(cause) => format!("lag         unknown: {cause}"),
        }));
        lines.join("\n")
    }

    fn damaged(&self) -> Vec<String> {
        let timeline = self.coverage.timeline;
        let records = timeline.damaged_records.iter().map(|damage| damage.path());
        let paths = timeline.damaged.iter().map(String::as_str).chain(records);
        paths.map(|path| path.escape_debug().to_string()).collect()
    }

    fn json(&self) -> Value {
        let timeline = self.coverage.timeline;
        let period = |period: Period| {
            json!({
                "first_revision": period.first,
                "last_revision": period.last,
                "first_time": format_time(period.first_time_ms),
                "last_time": format_time(period.last_time_ms),
            })
        };
        let gap = |(first, last): &(i64, i64)| json!({"first_revision": first, "last_revision": last});
        let parent = timeline.origin.as_ref().and_then(|origin| {
            Some(json!({
                "timeline": origin.parent()?.to_string(),
                "revision": origin.branch_revision,
                "cause": format!("{:?}", origin.cause()).to_lowercase(),
            }))
        });
        json!({
            "cluster_id": timeline.id.cluster.to_string(),
            "timeline": timeline.id.to_string(),
            "parent": parent,
            "periods": Vec::from_iter(self.coverage.periods().into_iter().map(period)),
            "gaps": Vec::from_iter(self.gaps.iter().map(gap)),
            "damaged": self.damaged(),
            "complete_until": format_time(timeline.complete_ms()),
            "bases": self.coverage.spans.len(),
            "segments": timeline.segments.len(),
            "bytes": timeline.bytes(),
            "lag_revisions": self.lag.clone().and_then(Result::ok),
        })
    }
}

fn why_not_current(coverage: &Coverage<'_>, lag: Option<i64>, now_ms: i64) -> Option<String> {
    if coverage.newest_span().is_none() {
        return Some("its newest revision cannot be restored; run `pontoon archive verify`".to_string());
    }
    if lag.is_some_and(|lag| lag < 0) {
        return Some("the cluster was rolled back; start the archiver".to_string());
    }
    let Some(mark) = &coverage.timeline.mark else {
        // An archiver of 0.2.0 leaves no other evidence.
        return (lag != Some(0)).then(|| "it has no mark; start an archiver of this version".to_string());
    };
    let is_recent = |time_ms: i64| !is_archive_late(time_ms, mark.interval_ms, now_ms);
    let complete_ms = coverage.timeline.complete_ms();
    let is_valid = |time_ms: i64| is_recent(time_ms.saturating_add(mark.renewal_ms));
    let is_current = is_valid(mark.written_ms)
        && match lag {
            Some(lag) => lag == 0 || is_recent(complete_ms),
            None => is_valid(mark.complete_ms),
        };
    (!is_current).then(|| {
        format!(
            "it is complete only up to {}; check the archiver",
            format_time(complete_ms)
        )
    })
}

fn describe(origin: &Origin) -> Option<String> {
    let parent = origin.parent()?;
    let revision = origin.branch_revision;
    Some(match origin.cause() {
        Cause::Restore if revision == 0 => format!("recovered from {parent}"),
        Cause::New | Cause::Restore => format!("restored from revision {revision} of {parent}"),
        Cause::Rollback if revision == 0 => format!("rolled back from {parent}"),
        Cause::Rollback => format!("rolled back to revision {revision} of {parent}"),
        Cause::Unchecked => format!("follows {parent}, whose end could not be compared with the cluster"),
    })
}
