//! The state of all members as seen from here: the member list, then each member's status, metrics and
//! journal. Every member is queried directly, because its peers may be unable to reach it.

use std::time::{Duration, SystemTime};

use http::Request;
use http_body_util::BodyExt;
use pontoon_client::ClientError;
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::pb::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use pontoon_proto::status::cluster::{ClusterSnapshot, MemberSnapshot};
use pontoon_proto::status::member::MemberStatus;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::health::check_read;
use crate::tools::events::journal::{Journal, Records, headline};
use crate::tools::metrics;

const METRICS_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_METRICS_BYTES: usize = 16 << 20;

pub struct ClusterView {
    /// All members of the list; the given endpoints if there is no list.
    pub members: Vec<MemberView>,
    /// Whether `members` comes from the cluster's member list.
    pub is_listed: bool,
    /// The `/ui/state` of the member in the latest term that reaches the most others. None for etcd.
    pub state: Option<ClusterSnapshot>,
    /// The last change of leader and its cause.
    pub last_election: Option<String>,
}

pub struct MemberView {
    /// The name; the id before the first start; the endpoint if there is no member list.
    pub name: String,
    pub is_voter: bool,
    pub is_read_replica: bool,
    /// Advertised client URLs; empty before the first start.
    pub urls: Vec<String>,
    /// The status, or the error of the request.
    pub status: Result<StatusResponse, CommandError>,
    pub metrics: MemberMetrics,
    /// The outcome of a linearizable read. None for plain learners and unreachable members.
    pub read: Option<Result<(), CommandError>>,
    /// Its `/ui/state`.
    pub state: Option<ClusterSnapshot>,
    /// Its `/ui/journal`.
    pub journal: Records,
}

impl MemberView {
    /// The member's own status from its `/ui/state`.
    pub fn figures(&self) -> Option<&MemberStatus> {
        self.state.as_ref()?.here()?.figures.as_deref()
    }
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

impl ClusterView {
    fn errors(&self) -> impl Iterator<Item = &CommandError> {
        let members = self.members.iter();
        members.filter_map(|member| member.status.as_ref().err())
    }

    /// Whether members refuse the status request because no user was given.
    pub fn needs_login(&self) -> bool {
        self.errors()
            .any(|error| error.api_error == Some(Error::UserEmpty))
    }

    /// The error with which the credentials were rejected, unless another member has accepted them.
    pub fn rejected_login(&self) -> Option<&CommandError> {
        let mut errors = self.errors().filter(|_| self.is_unreachable());
        errors.find(|error| matches!(error.api_error, Some(Error::AuthFailed | Error::InvalidAuthToken)))
    }

    /// The errors of members that have not joined a cluster yet.
    pub fn starting(&self) -> Vec<&str> {
        self.errors()
            .filter(|error| error.api_error == Some(Error::NotInCluster))
            .map(|error| error.message.as_str())
            .collect()
    }

    /// Whether no member responds.
    pub fn is_unreachable(&self) -> bool {
        self.members.iter().all(|member| member.status.is_err())
    }
}

pub async fn collect(context: &Context) -> ClusterView {
    // A serializable request also works without a quorum, and on a partitioned member.
    let list = MemberListRequest { linearizable: false };
    let list = context.client.member_list_as(list).await;
    let is_listed = list.is_ok();
    let members = match list {
        Ok(list) => list.members.into_iter().map(from_list).collect(),
        Err(_) => context
            .client
            .endpoints()
            .iter()
            .map(|endpoint| from_endpoint(endpoint))
            .collect::<Vec<_>>(),
    };
    let probes = members.into_iter().map(|member| probe(context, member));
    // A read on an unhealthy member takes seconds. The reports come after all reads, to show the same moment.
    let probed = futures::future::join_all(probes).await.into_iter();
    let reports = probed.map(|(member, url)| fetch_reports(context, member, url));
    let members = futures::future::join_all(reports).await;
    let best = members.iter().max_by_key(|member| {
        let all = member.state.iter().flat_map(|state| &state.members);
        let reached = all.filter_map(MemberSnapshot::running).count();
        (member.figures().map(|status| status.term), reached)
    });
    let last_election = best.and_then(|best| {
        headline(
            best.state.as_ref()?,
            &Journal::default().new_events(&best.journal),
        )
    });
    ClusterView {
        state: best.and_then(|best| best.state.clone()),
        last_election,
        members,
        is_listed,
    }
}

async fn fetch_json<T: DeserializeOwned>(context: &Context, url: &str, path: &str) -> Option<T> {
    let channel = context.options.connect(url, Some(METRICS_TIMEOUT)).await.ok()?;
    let (_, text) = fetch(channel, path).await?;
    serde_json::from_str(&text).ok()
}

fn from_list(member: Member) -> MemberView {
    let name = if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        member.name
    };
    MemberView {
        is_read_replica: member.is_read_replica,
        ..unprobed(name, !member.is_learner, member.client_ur_ls)
    }
}

fn from_endpoint(endpoint: &str) -> MemberView {
    unprobed(endpoint.to_string(), true, vec![endpoint.to_string()])
}

fn unprobed(name: String, is_voter: bool, urls: Vec<String>) -> MemberView {
    MemberView {
        name,
        is_voter,
        is_read_replica: false,
        urls,
        status: Err(CommandError::other("it has not started yet")),
        metrics: MemberMetrics::default(),
        read: None,
        state: None,
        journal: Records::new(),
    }
}

/// Uses the first URL that responds, and returns it.
async fn probe(context: &Context, mut member: MemberView) -> (MemberView, Option<String>) {
    for url in member.urls.clone() {
        let status = async {
            check_responds(context, &url).await?;
            let client = context.client.of(&url)?;
            let status = client.status().await?;
            Ok::<_, ClientError>((client, status))
        };
        let (client, mut status) = match status.await {
            Ok(found) => found,
            Err(error) => {
                member.status = Err(probe_error(error));
                continue;
            }
        };
        if member.is_read_replica || (member.is_voter && !status.is_learner) {
            member.read = Some(check_read(&client).await.map_err(probe_error));
            // The read waits for an election that is under way, which leaves the first status out of date.
            status = client.status().await.unwrap_or(status);
        }
        member.status = Ok(status);
        return (member, Some(url));
    }
    (member, None)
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

async fn fetch_reports(context: &Context, mut member: MemberView, url: Option<String>) -> MemberView {
    let Some(url) = url else { return member };
    let (metrics, state, journal) = tokio::join!(
        fetch_metrics(context, &url),
        fetch_json(context, &url, "/ui/state"),
        fetch_json(context, &url, "/ui/journal"),
    );
    member.metrics = metrics.unwrap_or_default();
    member.state = state;
    member.journal = journal.unwrap_or_default();
    member
}

/// Without TLS, etcd serves `/metrics` only over HTTP/1, so this returns None.
async fn fetch_metrics(context: &Context, url: &str) -> Option<MemberMetrics> {
    let channel = context.options.connect(url, Some(METRICS_TIMEOUT)).await.ok()?;
    let (date, text) = fetch(channel, "/metrics").await?;
    let count = |name| metrics::value(&text, name).map(|value| value as u64);
    Some(MemberMetrics {
        clock_ahead_s: date.map(clock_difference_s),
        version: label_value(&text, "pontoon_version{version=\""),
        open_files: count("process_open_fds").zip(count("process_max_fds")),
        fsync_p99_s: quantile(&text, "etcd_disk_wal_fsync_duration_seconds", 0.99),
    })
}

async fn fetch(channel: Channel, path: &str) -> Option<(Option<SystemTime>, String)> {
    let request = Request::get(path).body(tonic::body::Body::empty()).ok()?;
    let response = channel.oneshot(request).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    let date = response.headers().get(http::header::DATE);
    let date = date.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    let body = http_body_util::Limited::new(response.into_body(), MAX_METRICS_BYTES);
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
