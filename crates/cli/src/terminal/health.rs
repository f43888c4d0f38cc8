//! etcdctl's health check: whether a cluster can commit and has no active alarm.

use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::etcdserverpb::AlarmRequest;
use pontoon_proto::probe;
use tonic::Code;

use super::format::alarm_name;

/// "Permission denied" counts as success, because the server responded.
fn denied(error: &ClientError) -> bool {
    error.code() == Some(Code::PermissionDenied)
}

/// Checks that a linearizable read succeeds, which requires a quorum.
pub async fn check_read(client: &Client) -> Result<(), ClientError> {
    match client.range(probe::request()).await {
        Err(error) if !denied(&error) => Err(error),
        _ => Ok(()),
    }
}

/// A linearizable read must succeed, and no alarm may be active.
pub async fn check_health(client: &Client) -> Result<(), String> {
    check_read(client).await.map_err(|error| error.to_string())?;
    match client.alarm(AlarmRequest::default()).await {
        Ok(response) if response.alarms.is_empty() => Ok(()),
        Ok(response) => {
            let names = response
                .alarms
                .iter()
                .map(|alarm| format!("{} ", alarm_name(alarm)));
            Err(format!("Active Alarm(s): {}", names.collect::<String>()))
        }
        Err(error) if denied(&error) => Ok(()),
        Err(_) => Err("Unable to fetch the alarm list".to_string()),
    }
}
