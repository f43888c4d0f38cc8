//! Queries the member at one URL: its status, a linearizable read, its metrics and its reports.

use std::time::{Duration, SystemTime};

use http::Request;
use http_body_util::BodyExt;
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::pb::etcdserverpb::{StatusRequest, StatusResponse};
use pontoon_proto::status::cluster::{ClusterSnapshot, MemberSnapshot};
use pontoon_proto::status::event::Id;
use serde::de::DeserializeOwned;
use tower::ServiceExt;

use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::health::check_read;
use crate::tools::events::journal::Records;
use crate::tools::metrics;

const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_FETCHED_BYTES: usize = 16 << 20;

pub struct Probe {
    pub url: String,
    /// Whether anything responded, even with an error.
    responds: bool,
    pub status: Result<StatusResponse, CommandError>,
    /// The outcome of a linearizable read. None for plain learners, and without a status.
    pub read: Option<Result<(), CommandError>>,
    pub metrics: MemberMetrics,
    /// Its `/ui/state`. None for etcd.
    pub state: Option<ClusterSnapshot>,
    /// Its `/ui/journal`.
    pub journal: Records,
}

/// Values from `/metrics`, as far as the member exports them.
#[derive(Default)]
pub struct MemberMetrics {
    /// How far its clock is ahead of the local one. The error is up to a second.
    pub clock_ahead_s: Option<i64>,
    /// Pontoon's version; None for etcd.
    pub version: Option<String>,
    /// Open file descriptors, and their limit.
    pub open_files: Option<(u64, u64)>,
    /// The 99th percentile of fsync times of the log.
    pub fsync_p99_s: Option<f64>,
}

impl Probe {
    pub fn new(url: &str, status: Result<StatusResponse, CommandError>) -> Probe {
        Probe {
            url: url.to_string(),
            responds: false,
            status,
            read: None,
            metrics: MemberMetrics::default(),
            state: None,
            journal: Records::new(),
        }
    }

    /// Requests the status, and reads unless the member is a plain learner.
    pub async fn run(context: &Context, url: &str, members: &[MemberSnapshot]) -> Probe {
        if let Err(error) = check_responds(context, url).await {
            return Probe::new(url, Err(probe_error(error)));
        }
        let mut read = None;
        let status = async {
            let client = context.client.of(url)?;
            let status = client.status().await?;
            let id = Id(status.header.unwrap_or_default().member_id);
            if status.is_learner && !members.iter().any(|it| it.id == id && it.read_replica) {
                return Ok(status);
            }
            read = Some(check_read(&client).await.map_err(probe_error));
            // The read waits for an election that is under way, which leaves the first status out of date.
            Ok(client.status().await.unwrap_or(status))
        };
        let status = status.await.map_err(probe_error);
        Probe {
            responds: true,
            read,
            ..Probe::new(url, status)
        }
    }

    /// The reports need no login, so a member without a quorum serves them even with authentication.
    pub async fn fetch_reports(&mut self, context: &Context) {
        if !self.responds {
            return;
        }
        let (metrics, state, journal) = tokio::join!(
            fetch_metrics(context, &self.url),
            fetch_json(context, &self.url, "/ui/state"),
            fetch_json(context, &self.url, "/ui/journal"),
        );
        self.metrics = metrics.unwrap_or_default();
        self.state = state;
        self.journal = journal.unwrap_or_default();
    }

    /// The member that responded. In a container or through a tunnel, it need not be the one that advertises the URL.
    pub fn member_id(&self) -> Option<Id> {
        match &self.status {
            Ok(status) => Some(Id(status.header?.member_id)),
            Err(_) => Some(self.state.as_ref()?.here()?.id),
        }
    }

    pub fn cluster_id(&self) -> Option<u64> {
        Some(self.status.as_ref().ok()?.header?.cluster_id)
    }
}

pub async fn fetch_json<T: DeserializeOwned>(context: &Context, url: &str, path: &str) -> Option<T> {
    let (_, text) = fetch(context, url, path).await?;
    serde_json::from_str(&text).ok()
}

/// Unlike `CommandError::from`, this does not attribute a member's invalid URL to `--endpoints`.
fn probe_error(error: ClientError) -> CommandError {
    CommandError {
        api_error: error.api_error(),
        ..CommandError::other(error.to_string())
    }
}

/// The kernel accepts connections for a paused member, whose status would take the whole command timeout.
/// This request has no login, which could wait for an election, so even a refusal counts as a response.
async fn check_responds(context: &Context, url: &str) -> Result<(), ClientError> {
    let mut client = MaintenanceClient::new(context.options.connect(url, None).await?);
    let limit = 2 * context.options.dial_timeout;
    let response = tokio::time::timeout(limit, client.status(StatusRequest {})).await;
    response.map(drop).map_err(|_| ClientError::Unreachable {
        endpoint: url.to_string(),
        cause: format!("no response within {limit:?}"),
    })
}

/// Without TLS, etcd serves `/metrics` only over HTTP/1, so this returns None.
async fn fetch_metrics(context: &Context, url: &str) -> Option<MemberMetrics> {
    let (date, text) = fetch(context, url, "/metrics").await?;
    let count = |name| metrics::value(&text, name).map(|value| value as u64);
    Some(MemberMetrics {
        clock_ahead_s: date.map(clock_difference_s),
        version: label_value(&text, "pontoon_version{version=\""),
        open_files: count("process_open_fds").zip(count("process_max_fds")),
        fsync_p99_s: quantile(&text, "etcd_disk_wal_fsync_duration_seconds", 0.99),
    })
}

async fn fetch(context: &Context, url: &str, path: &str) -> Option<(Option<SystemTime>, String)> {
    let channel = context.options.connect(url, Some(FETCH_TIMEOUT)).await.ok()?;
    let request = Request::get(path).body(tonic::body::Body::empty()).ok()?;
    let response = channel.oneshot(request).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    let date = response.headers().get(http::header::DATE);
    let date = date.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let body = http_body_util::Limited::new(response.into_body(), MAX_FETCHED_BYTES);
    let bytes = body.collect().await.ok()?.to_bytes();
    Some((date, String::from_utf8(bytes.to_vec()).ok()?))
}

/// In whole seconds, the resolution of the `Date` header.
fn clock_difference_s(date: SystemTime) -> i64 {
    let seconds = |time: SystemTime| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs() as i64)
    };
    seconds(date) - seconds(SystemTime::now())
}

fn label_value(metrics: &str, prefix: &str) -> Option<String> {
    let rest = metrics.lines().find_map(|line| line.strip_prefix(prefix))?;
    Some(rest.split('"').next()?.to_string())
}

/// The upper bound of the histogram's bucket that contains this quantile. None if the histogram is empty.
fn quantile(metrics: &str, name: &str, quantile: f64) -> Option<f64> {
    let bucket = |line: &str| {
        let rest = line.strip_prefix(name)?.strip_prefix("_bucket{le=\"")?;
        let (bound, count) = rest.split_once("\"} ")?;
        Some((bound.parse::<f64>().ok()?, count.parse::<f64>().ok()?))
    };
    let buckets: Vec<(f64, f64)> = metrics.lines().filter_map(bucket).collect();
    let (_, all) = *buckets.last()?;
    let (bound, _) = buckets.iter().find(|(_, count)| *count >= quantile * all)?;
    (all > 0.0).then_some(*bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: &str = "# TYPE a histogram\na_bucket{le=\"0.001\"} 50\na_bucket{le=\"0.016\"} 99\n\
                        a_bucket{le=\"+Inf\"} 100\nprocess_open_fds 12\nprocess_max_fds 1024\n\
                        pontoon_version{version=\"0.1.0\"} 1\nb_bucket{le=\"+Inf\"} 0\n";

    #[test]
    fn metrics_are_parsed() {
        assert_eq!(quantile(METRICS, "a", 0.99), Some(0.016));
        assert_eq!(quantile(METRICS, "a", 0.5), Some(0.001));
        assert_eq!(quantile(METRICS, "a", 0.999), Some(f64::INFINITY));
        assert_eq!(quantile(METRICS, "b", 0.99), None);
        assert_eq!(quantile(METRICS, "c", 0.99), None);
        assert_eq!(metrics::value(METRICS, "process_max_fds"), Some(1024.0));
        assert_eq!(
            label_value(METRICS, "pontoon_version{version=\"").as_deref(),
            Some("0.1.0")
        );
    }
}
