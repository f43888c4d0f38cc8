//! Queries the member at one URL: its status, a linearizable read, its metrics and its reports.

use std::time::SystemTime;

use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::pb::etcdserverpb::{StatusRequest, StatusResponse};
use pontoon_proto::status::cluster::{ClusterSnapshot, MemberSnapshot};
use pontoon_proto::status::event::Id;

use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::health::check_read;
use crate::tools::events::journal::Records;
use crate::tools::status::{Metrics, StatusClient};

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

impl MemberMetrics {
    fn of(metrics: &Metrics) -> MemberMetrics {
        let count = |name| metrics.value(name).map(|value| value as u64);
        MemberMetrics {
            clock_ahead_s: metrics.date.map(clock_difference_s),
            version: metrics.label("pontoon_version", "version"),
            open_files: count("process_open_fds").zip(count("process_max_fds")),
            fsync_p99_s: metrics.quantile("etcd_disk_wal_fsync_duration_seconds", 0.99),
        }
    }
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

    pub async fn fetch_reports(&mut self, context: &Context) {
        if !self.responds {
            return;
        }
        let Ok(client) = StatusClient::connect(&context.options, &self.url).await else {
            return;
        };
        let (metrics, state, journal) = tokio::join!(client.metrics(), client.state(), client.journal());
        self.metrics = metrics.as_ref().map(MemberMetrics::of).unwrap_or_default();
        self.state = state.ok();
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

/// In whole seconds, the resolution of the `Date` header.
fn clock_difference_s(date: SystemTime) -> i64 {
    let seconds = |time: SystemTime| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs() as i64)
    };
    seconds(date) - seconds(SystemTime::now())
}
