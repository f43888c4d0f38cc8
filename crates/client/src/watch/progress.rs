//! Determines whether a server's response to a progress request is a safe position to resume from.
//!
//! etcd before 3.4.31 and 3.5.13 can send the response ahead of earlier events. A watch that resumed from it
//! would skip them.

use crate::ApiError;
use crate::failover::{Connection, stub};
use crate::pb::etcdserverpb::StatusRequest;
use crate::pb::etcdserverpb::maintenance_client::MaintenanceClient;

/// Requests the server's version, once for each connection.
pub(super) async fn is_ordered(connection: &Connection) -> bool {
    let request = || async {
        match stub!(MaintenanceClient, connection)
            .status(StatusRequest {})
            .await
        {
            Ok(status) => Ok(is_ordered_in(&status.get_ref().version)),
            Err(status) => match ApiError::parse(status.message()) {
                // Only later releases restrict the status.
                Some(ApiError::UserEmpty | ApiError::PermissionDenied) => Ok(true),
                _ => Err(()),
            },
        }
    };
    connection.has_ordered_progress.get_or_try_init(request).await == Ok(&true)
}

fn is_ordered_in(version: &str) -> bool {
    let numbers: Vec<u32> = version
        .split(['.', '-'])
        .map_while(|number| number.parse().ok())
        .collect();
    match numbers[..] {
        [3, 4, patch, ..] => patch >= 31,
        [major, minor, patch, ..] => (major, minor, patch) >= (3, 5, 13),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_old_or_unknown_versions_is_not_trusted() {
        for version in ["3.4.31", "3.5.13", "3.6.0-rc.1", pontoon_proto::ETCD_VERSION] {
            assert!(is_ordered_in(version), "{version}");
        }
        for version in ["3.3.40", "3.4.30", "3.5.12", ""] {
            assert!(!is_ordered_in(version), "{version}");
        }
    }
}
