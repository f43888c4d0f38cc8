//! Health checks in the three forms that etcd offers. A failed check reports the reason.
//!
//! `/health` fails if an alarm is raised (`?exclude=NOSPACE` ignores that alarm), or if a linearizable read
//! fails (`?serializable=true` uses a local read). `/livez` fails if the process should be restarted, and
//! `/readyz` if it should receive no traffic. These two are sets of checks: `?verbose` lists each result,
//! `?exclude=` skips a check, and each check has its own path, such as `/readyz/linearizable_read`. All
//! endpoints fail until the member has joined its cluster.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::{AlarmType, RangeRequest};
use pontoon_store::progress;
use pontoon_store::state::ReadError;
use serde_json::json;
use tonic::body::Body;

use super::query::Query;
use super::response::{json_response, text_response};
use crate::config::EtcdVersion;
use crate::server::Server;

/// How long a starting member counts as alive after its last progress. It may have to wait for slower members
/// next, so this matches the chart's startup probe.
const MAX_STARTUP_STALL: Duration = Duration::from_hours(1);

/// One check of `/livez` or `/readyz`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// Only on a read replica, which cannot report its problems through an alarm.
    ReadReplica,
    /// Only on a pod of a StatefulSet, and on a member that yields to another cluster.
    SingleCluster,
}

const LIVE: &[Check] = &[Check::SerializableRead];
const READY: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::ReadReplica,
    Check::SingleCluster,
];
const SETS: [(&str, &[Check]); 2] = [("livez", LIVE), ("readyz", READY)];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::ReadReplica => "read_replica",
            Check::SingleCluster => "single_cluster",
        }
    }

    fn applies_to(self, server: &Server) -> bool {
        match self {
            Check::ReadReplica => server.replica().is_read_replica(),
            Check::SingleCluster => server.single_cluster().get().is_some() || refusal(server).is_some(),
            _ => true,
        }
    }

    /// Runs the check. Returns the reason if it fails.
    async fn problem(self, server: &Server) -> Option<String> {
        match self {
            Check::DataCorruption => {
                let is_corrupt = server.reader().has_alarm(AlarmType::Corrupt);
                is_corrupt.then(|| "alarm CORRUPT is raised".to_string())
            }
            Check::SerializableRead => local_read(server),
            Check::LinearizableRead => linearizable_read(server).await,
            Check::NonLearner => {
                let is_learner = !server.replica().serves_whole_api();
                is_learner.then(|| "this member is a learner".to_string())
            }
            Check::ReadReplica => {
                let is_lagging = server.replica().health().state().is_lagging;
                let lag = || is_lagging.then_some("it lags behind the voters");
                server.quota_guard().shortage().or_else(lag).map(str::to_string)
            }
            Check::SingleCluster => refusal(server).or_else(|| server.single_cluster().get()?.err()),
        }
    }
}

/// Parses a path into its endpoint, that endpoint's checks, and the name of the selected check, if any.
fn checks(path: &str) -> Option<(&'static str, &'static [Check], &str)> {
    let path = path.get(1..)?;
    let (root, rest) = path.split_once('/').unwrap_or((path, ""));
    let (kind, set) = SETS.into_iter().find(|(kind, _)| *kind == root)?;
    let is_known = rest.is_empty() || set.iter().any(|check| check.name() == rest);
    is_known.then_some((kind, set, rest))
}

/// The paths of all health checks.
pub fn paths() -> Vec<String> {
    let mut paths = vec!["/health".to_string()];
    for (kind, set) in SETS {
        paths.extend([format!("/{kind}"), format!("/{kind}/")]);
        paths.extend(set.iter().map(|check| format!("/{kind}/{}", check.name())));
    }
    paths
}

/// The response for any path while the member starts; `what` describes what it is waiting for.
pub fn starting_response(path: &str, what: &str, etcd_version: EtcdVersion) -> Response<Body> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    match path {
        "/version" => version(etcd_version),
        // A restart would only repeat the work.
        "/livez" if progress::since_last_advance().is_some_and(|idle| idle < MAX_STARTUP_STALL) => {
            text_response(StatusCode::OK, "ok\n")
        }
        "/health" => json_response(
            status,
            json!({"health": "false", "reason": format!("NOT IN A CLUSTER YET: {what}")}),
        ),
        _ if checks(path).is_some() => {
            text_response(status, format!("[-]in_a_cluster failed: not yet: {what}\n"))
        }
        _ => text_response(status, format!("{}: {what}\n", Error::NotInCluster)),
    }
}

/// Responds to `/health`, `/livez…` or `/readyz…`.
pub async fn respond(server: &Server, path: &str, query: &Query) -> Response<Body> {
    match checks(path) {
        Some((kind, set, one)) => {
            let is_wanted = |check: &Check| one.is_empty() || check.name() == one;
            let applies = |check: &Check| check.applies_to(server);
            let wanted: Vec<Check> = set.iter().copied().filter(is_wanted).filter(applies).collect();
            run(server, kind, &wanted, query).await
        }
        None => health(server, query).await,
    }
}

async fn run(server: &Server, kind: &'static str, checks: &[Check], query: &Query) -> Response<Body> {
    let mut lines = String::new();
    let mut failed = false;
    for check in checks {
        let name = check.name();
        if query.all("exclude").any(|excluded| excluded == name) {
            lines += &format!("[+]{name} excluded: ok\n");
            continue;
        }
        let problem = check.problem(server).await;
        server.metrics().checks.record(kind, name, problem.is_none());
        match problem {
            None => lines += &format!("[+]{name} ok\n"),
            Some(problem) => {
                failed = true;
                lines += &format!("[-]{name} failed: {problem}\n");
            }
        }
    }
    match failed {
        true => text_response(StatusCode::SERVICE_UNAVAILABLE, lines),
        false if query.is_set("verbose") => text_response(StatusCode::OK, lines + "ok\n"),
        false => text_response(StatusCode::OK, "ok\n"),
    }
}

async fn health(server: &Server, query: &Query) -> Response<Body> {
    let failure = refusal(server).or_else(|| alarm(server, query));
    let leader = server.replica().status().leader;
    let range_error = |problem: String| format!("RANGE ERROR:{problem}");
    let reason = match leader.filter(|_| server.replica().health().has_leader()) {
        _ if failure.is_some() => failure,
        _ if query.is_set("serializable") => local_read(server).map(range_error),
        None => Some(message::health_no_leader()),
        Some(_) => linearizable_read(server).await.map(range_error),
    };
    let (status, counter) = match reason {
        None => (StatusCode::OK, &server.metrics().health_successes),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, &server.metrics().health_failures),
    };
    counter.increment();
    let is_healthy = status == StatusCode::OK;
    json_response(
        status,
        json!({"health": is_healthy.to_string(), "reason": reason.unwrap_or_default()}),
    )
}

/// Why this member refuses clients, if it yields to another cluster.
fn refusal(server: &Server) -> Option<String> {
    server.replica().identity().other_clusters().refusal()
}

/// The first alarm that is not excluded.
fn alarm(server: &Server, query: &Query) -> Option<String> {
    let alarms = server.reader().alarms();
    let names = alarms.iter().map(|alarm| alarm.alarm().as_str_name());
    let mut counting = names.filter(|name| query.all("exclude").all(|excluded| excluded != *name));
    counting.next().map(|name| format!("ALARM {name}"))
}

fn local_read(server: &Server) -> Option<String> {
    let request = RangeRequest {
        key: Bytes::from_static(b"\0"),
        limit: 1,
        ..RangeRequest::default()
    };
    server.reader().range(&request).err().map(|error| match error {
        ReadError::Refused(error) => error.to_string(),
        ReadError::Local(error) => error.to_string(),
    })
}

/// Waits for the read barrier and then reads, as a client's read does.
async fn linearizable_read(server: &Server) -> Option<String> {
    if let Some(why) = server.replica().health().unavailable() {
        return Some(format!("{}: this member cannot serve: {why}", Error::NoLeader));
    }
    match server.barrier().wait_linearizable().await {
        Ok(()) => local_read(server),
        Err(error) => Some(error.to_string()),
    }
}

/// Responds to `/version`, which clients use to choose paths and features.
pub fn version(version: EtcdVersion) -> Response<Body> {
    json_response(
        StatusCode::OK,
        json!({"etcdserver": version.to_string(), "etcdcluster": version.of_cluster().to_string()}),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_check_paths_match() {
        for path in [
            "/health",
            "/livez",
            "/readyz",
            "/livez/serializable_read",
            "/readyz/non_learner",
        ] {
            assert!(paths().iter().any(|served| served == path), "{path}");
        }
        for path in [
            "/",
            "/healthz",
            "/livez/linearizable_read",
            "/readyz/nothing",
            "/livezz",
            "",
        ] {
            assert!(paths().iter().all(|served| served != path), "{path}");
        }
    }
}
