//! The authorization policy of each method. Adding a method without a policy is a compile error.
//!
//! Checks that depend on the request are in `state/auth/permit.rs`. They run during apply for writes, and
//! together with the read for reads.

use pontoon_proto::error::Error;
use pontoon_proto::pb::METHODS;
use pontoon_proto::pb::Method::{self, *};

use crate::server::Server;
use crate::server::credentials::Credentials;

/// The callers that may use a method while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Any caller, including unauthenticated ones.
    Unauthenticated,
    /// Any authenticated user.
    User,
    /// Users with the root role.
    Root,
    /// Depends on the request. Writes are authorized when they are applied (`state::auth::permit`), so that a
    /// concurrent revocation takes effect. Reads are authorized together with reading the data
    /// ([`Server::read_as`]).
    ByRequest,
}

const fn policy(method: Method) -> Policy {
    match method {
        Authenticate | AuthStatus | DiscoveryIdentify => Policy::Unauthenticated,

        ClusterMemberList | MaintenanceStatus | DiagnosticsUsage | DiagnosticsLargestPrefix | DiagnosticsArchives => Policy::User,

        ClusterMemberAdd
        | ClusterMemberRemove
        | ClusterMemberUpdate
        | ClusterMemberPromote
        | MaintenanceDefragment
        | MaintenanceHash
        | MaintenanceHashKV
        | MaintenanceSnapshot
        | MaintenanceMoveLeader
        | MaintenanceDowngrade
        | DiagnosticsClients
        | HistoryFollow
        | JoinTokensCreate
        // These hash a password before they reach the log, which is expensive.
        | AuthUserAdd
        | AuthUserChangePassword => Policy::Root,

        KVRange
        | KVRangeStream
        | KVPut
        | KVDeleteRange
        | KVTxn
        | KVCompact
        | WatchWatch
        | LeaseGrant
        | LeaseRevoke
        | LeaseKeepAlive
        | LeaseTimeToLive
        | LeaseLeases
        | MaintenanceAlarm
        | AuthEnable
        | AuthDisable
        | AuthUserGet
        | AuthUserList
        | AuthUserDelete
        | AuthUserGrantRole
        | AuthUserRevokeRole
        | AuthRoleAdd
        | AuthRoleGet
        | AuthRoleList
        | AuthRoleDelete
        | AuthRoleGrantPermission
        | AuthRoleRevokePermission
        | HistoryList
        | HistorySummarize
        | HistoryRevisionAt
        | UserKeysAdd
        | UserKeysRevoke
        | UserKeysList
        | LockLock
        | LockUnlock
        | ElectionCampaign
        | ElectionProclaim
        | ElectionLeader
        | ElectionObserve
        | ElectionResign => Policy::ByRequest,
    }
}

/// Returns the policy to enforce before the method at `path` is called. Returns `None` if the method does its
/// own authorization or does not exist.
pub fn required_role(path: &str) -> Option<Policy> {
    let method = METHODS.iter().find(|(own, _)| *own == path);
    let policy = method.map(|(_, method)| policy(*method));
    policy.filter(|policy| matches!(policy, Policy::User | Policy::Root))
}

/// Rejects callers that the policy excludes.
pub async fn permit(server: &Server, policy: Policy, credentials: &Credentials) -> Result<(), Error> {
    match policy {
        Policy::Unauthenticated | Policy::ByRequest => Ok(()),
        Policy::User => server.permit_user(credentials).await,
        Policy::Root => server.permit_root(credentials).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_paths_match_grpc_methods() {
        let root = [
            "/etcdserverpb.Maintenance/Snapshot",
            "/etcdserverpb.Cluster/MemberAdd",
        ];
        assert!(root.iter().all(|path| required_role(path) == Some(Policy::Root)));
        assert_eq!(
            required_role("/etcdserverpb.Cluster/MemberList"),
            Some(Policy::User)
        );
        assert_eq!(required_role("/etcdserverpb.KV/Put"), None);
        let known = |path: &str| METHODS.iter().any(|(own, _)| *own == path);
        let of_clients = pontoon_proto::pb::REFLECTION
            .services()
            .filter(|service| !["pontoon.peer", "pontoon.command"].contains(&service.package_name()));
        for method in of_clients.flat_map(|service| service.methods().collect::<Vec<_>>()) {
            assert!(known(&pontoon_proto::pb::path(&method)), "{}", method.full_name());
        }
    }
}
