//! The unary calls, one method each. See [`super`] for which calls are retried.

use std::sync::Arc;

use pontoon_proto::SKIP_DAMAGED;
use pontoon_proto::pb::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::pb::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::pb::etcdserverpb::kv_client::KvClient;
use pontoon_proto::pb::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::pb::etcdserverpb::request_op::Request as Op;
use pontoon_proto::pb::etcdserverpb::*;
use pontoon_proto::pb::pontoon::client::diagnostics_client::DiagnosticsClient;
use pontoon_proto::pb::pontoon::client::discovery_client::DiscoveryClient;
use pontoon_proto::pb::pontoon::client::history_client::HistoryClient;
use pontoon_proto::pb::pontoon::client::join_tokens_client::JoinTokensClient;
use pontoon_proto::pb::pontoon::client::user_keys_client::UserKeysClient;
use pontoon_proto::pb::pontoon::client::{
    AddKeyRequest, AddKeyResponse, ArchivesRequest, ArchivesResponse, ClientsRequest, ClientsResponse,
    CreateJoinTokenRequest, CreateJoinTokenResponse, IdentifyRequest, IdentifyResponse, LargestPrefixRequest,
    LargestPrefixResponse, ListHistoryRequest, ListHistoryResponse, ListKeysRequest, ListKeysResponse,
    RevisionAtRequest, RevisionAtResponse, RevokeKeyRequest, RevokeKeyResponse, SummarizeRequest,
    SummarizeResponse, UsageRequest, UsageResponse,
};
use pontoon_proto::pb::v3electionpb::election_client::ElectionClient;
use pontoon_proto::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use pontoon_proto::pb::v3lockpb::lock_client::LockClient;
use pontoon_proto::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::failover::Retry::{self, Idempotent, Never, Queued};
use super::failover::{Connection, Scope, stub};
use super::{Client, ClientError};

/// A closure that calls one gRPC method on a connection.
macro_rules! rpc {
    ($client:ident, $method:ident) => {
        |connection: Arc<Connection>, request| async move {
            stub!($client, connection).$method(request).await
        }
    };
}

/// Each row defines a method of [`Client`]: its name, the gRPC service and method, the request and response
/// types, and the retry policy. `$call` determines what a namespace does to these calls.
macro_rules! calls {
    ($call:ident; $(
        $(#[$doc:meta])*
        $name:ident($client:ident, $method:ident, $request:ty) -> $response:ty, $retry:expr;
    )*) => {
        impl Client {
            $(
                $(#[$doc])*
                pub async fn $name(&self, request: $request) -> Result<$response, ClientError> {
                    self.$call($retry, request, rpc!($client, $method)).await
                }
            )*
        }
    };
}

calls! {
    call_in_namespace;

    /// Reads a range.
    range(KvClient, range, RangeRequest) -> RangeResponse, Idempotent;
    /// Sets a key.
    put(KvClient, put, PutRequest) -> PutResponse, Never;
    /// Deletes a range.
    delete_range(KvClient, delete_range, DeleteRangeRequest) -> DeleteRangeResponse, Never;
    /// Reads the remaining TTL of a lease.
    lease_time_to_live(LeaseClient, lease_time_to_live, LeaseTimeToLiveRequest)
        -> LeaseTimeToLiveResponse, Idempotent;

    /// Releases a lock.
    unlock(LockClient, unlock, UnlockRequest) -> UnlockResponse, Never;
    /// Returns the leader of an election.
    leader(ElectionClient, leader, LeaderRequest) -> LeaderResponse, Idempotent;
    /// Updates the value of an election's leader.
    proclaim(ElectionClient, proclaim, ProclaimRequest) -> ProclaimResponse, Never;
    /// Resigns as the leader of an election.
    resign_as(ElectionClient, resign, ResignRequest) -> ResignResponse, Never;
}

calls! {
    call_without_namespace;

    /// Lists one page of the versions of a range, newest first. etcd responds with `UNIMPLEMENTED`.
    history(HistoryClient, list, ListHistoryRequest) -> ListHistoryResponse, Idempotent;
    /// Summarizes one page of the revisions of a range. etcd responds with `UNIMPLEMENTED`.
    summarize_history(HistoryClient, summarize, SummarizeRequest) -> SummarizeResponse, Idempotent;
    /// Measures the children of a prefix. etcd responds with `UNIMPLEMENTED`.
    usage(DiagnosticsClient, usage, UsageRequest) -> UsageResponse, Idempotent;
    /// Finds the prefix that takes the most space. etcd and Pontoon 0.6.0 respond with `UNIMPLEMENTED`.
    largest_prefix(DiagnosticsClient, largest_prefix, LargestPrefixRequest) -> LargestPrefixResponse, Idempotent;
}

calls! {
    call;

    /// Compacts the history up to a revision.
    compact(KvClient, compact, CompactionRequest) -> CompactionResponse, Never;

    /// Finds the revision that was current at a time. etcd responds with `UNIMPLEMENTED`.
    revision_at(HistoryClient, revision_at, RevisionAtRequest) -> RevisionAtResponse, Idempotent;

    /// Lists the heaviest clients of all members. etcd responds with `UNIMPLEMENTED`.
    clients(DiagnosticsClient, clients, ClientsRequest) -> ClientsResponse, Idempotent;
    /// Resolves the aliases of archive locations. etcd responds with `UNIMPLEMENTED`.
    archives(DiagnosticsClient, archives, ArchivesRequest) -> ArchivesResponse, Idempotent;

    /// Revokes a lease.
    lease_revoke(LeaseClient, lease_revoke, LeaseRevokeRequest) -> LeaseRevokeResponse, Never;
    /// Lists all leases.
    lease_leases(LeaseClient, lease_leases, LeaseLeasesRequest) -> LeaseLeasesResponse, Idempotent;

    /// Adds a member.
    member_add(ClusterClient, member_add, MemberAddRequest) -> MemberAddResponse, Never;
    /// Removes a member.
    member_remove(ClusterClient, member_remove, MemberRemoveRequest) -> MemberRemoveResponse, Never;
    /// Changes a member's peer URLs.
    member_update(ClusterClient, member_update, MemberUpdateRequest) -> MemberUpdateResponse, Never;
    /// Promotes a learner to a voter.
    member_promote(ClusterClient, member_promote, MemberPromoteRequest) -> MemberPromoteResponse,
        Never;
    /// Creates a token with which a new member can join. etcd and Pontoon 0.6.0 respond with `UNIMPLEMENTED`.
    join_token(JoinTokensClient, create, CreateJoinTokenRequest) -> CreateJoinTokenResponse, Idempotent;
    /// Returns the public facts about a member. etcd responds with `UNIMPLEMENTED`.
    discover(DiscoveryClient, identify, IdentifyRequest) -> IdentifyResponse, Idempotent;
    /// Lists the members.
    member_list_as(ClusterClient, member_list, MemberListRequest) -> MemberListResponse, Idempotent;

    /// Computes a checksum of this endpoint's key-value store.
    hash_kv(MaintenanceClient, hash_kv, HashKvRequest) -> HashKvResponse, Idempotent;
    /// Defragments this endpoint.
    defragment(MaintenanceClient, defragment, DefragmentRequest) -> DefragmentResponse, Never;
    /// Transfers leadership. The endpoint must be the leader.
    move_leader(MaintenanceClient, move_leader, MoveLeaderRequest) -> MoveLeaderResponse, Never;
    /// Validates, enables or cancels a downgrade.
    downgrade(MaintenanceClient, downgrade, DowngradeRequest) -> DowngradeResponse, Never;

    /// Enables authentication.
    auth_enable(AuthClient, auth_enable, AuthEnableRequest) -> AuthEnableResponse, Never;
    /// Disables authentication.
    auth_disable(AuthClient, auth_disable, AuthDisableRequest) -> AuthDisableResponse, Never;
    /// Returns whether authentication is enabled.
    auth_status(AuthClient, auth_status, AuthStatusRequest) -> AuthStatusResponse, Idempotent;
    /// Adds a user.
    user_add(AuthClient, user_add, AuthUserAddRequest) -> AuthUserAddResponse, Never;
    /// Returns a user's roles.
    user_get(AuthClient, user_get, AuthUserGetRequest) -> AuthUserGetResponse, Idempotent;
    /// Lists all users.
    user_list(AuthClient, user_list, AuthUserListRequest) -> AuthUserListResponse, Idempotent;
    /// Deletes a user.
    user_delete(AuthClient, user_delete, AuthUserDeleteRequest) -> AuthUserDeleteResponse, Never;
    /// Sets a password.
    user_change_password(AuthClient, user_change_password, AuthUserChangePasswordRequest)
        -> AuthUserChangePasswordResponse, Never;
    /// Grants a role to a user.
    user_grant_role(AuthClient, user_grant_role, AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
        Never;
    /// Revokes a role from a user.
    user_revoke_role(AuthClient, user_revoke_role, AuthUserRevokeRoleRequest)
        -> AuthUserRevokeRoleResponse, Never;
    /// Adds a role.
    role_add(AuthClient, role_add, AuthRoleAddRequest) -> AuthRoleAddResponse, Never;
    /// Returns a role's permissions.
    role_get(AuthClient, role_get, AuthRoleGetRequest) -> AuthRoleGetResponse, Idempotent;
    /// Lists all roles.
    role_list(AuthClient, role_list, AuthRoleListRequest) -> AuthRoleListResponse, Idempotent;
    /// Deletes a role.
    role_delete(AuthClient, role_delete, AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, Never;
    /// Grants a permission to a role.
    role_grant_permission(AuthClient, role_grant_permission, AuthRoleGrantPermissionRequest)
        -> AuthRoleGrantPermissionResponse, Never;
    /// Revokes a permission from a role.
    role_revoke_permission(AuthClient, role_revoke_permission, AuthRoleRevokePermissionRequest)
        -> AuthRoleRevokePermissionResponse, Never;

    /// Adds a public key to a user.
    user_add_key(UserKeysClient, add, AddKeyRequest) -> AddKeyResponse, Never;
    /// Revokes a user's public key.
    user_revoke_key(UserKeysClient, revoke, RevokeKeyRequest) -> RevokeKeyResponse, Never;
    /// Lists a user's public keys.
    user_list_keys(UserKeysClient, list, ListKeysRequest) -> ListKeysResponse, Idempotent;
}

impl Client {
    /// Executes a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let retry = if is_read_only(&request) { Idempotent } else { Never };
        self.txn_with(retry, request).await
    }

    pub(super) async fn txn_with(
        &self,
        retry: Retry,
        request: TxnRequest,
    ) -> Result<TxnResponse, ClientError> {
        self.call_in_namespace(retry, request, rpc!(KvClient, txn)).await
    }

    /// Revokes a lease unless it is already gone. Unlike [`lease_revoke`](Self::lease_revoke), this is
    /// retried if its outcome is unknown, so the ID must not be reused.
    pub async fn ensure_revoked(&self, lease: i64) -> Result<(), ClientError> {
        let request = LeaseRevokeRequest { id: lease };
        match self
            .call(Idempotent, request, rpc!(LeaseClient, lease_revoke))
            .await
        {
            Err(error) if error.code() == Some(tonic::Code::NotFound) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Grants a lease.
    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, ClientError> {
        let retry = if request.id == 0 { Idempotent } else { Never };
        self.call(retry, request, rpc!(LeaseClient, lease_grant)).await
    }

    /// Lists, raises or clears alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, ClientError> {
        let is_list = request.action == alarm_request::AlarmAction::Get as i32;
        let retry = if is_list { Idempotent } else { Never };
        self.call(retry, request, rpc!(MaintenanceClient, alarm)).await
    }

    /// Lists the members with a linearizable read.
    pub async fn member_list(&self) -> Result<MemberListResponse, ClientError> {
        self.members(true).await
    }

    /// Lists the members with a linearizable read if `linearizable` is set, and otherwise from the
    /// endpoint's local state.
    pub async fn members(&self, linearizable: bool) -> Result<MemberListResponse, ClientError> {
        self.member_list_as(MemberListRequest { linearizable }).await
    }

    /// Returns the endpoint's own status.
    pub async fn status(&self) -> Result<StatusResponse, ClientError> {
        self.call(Idempotent, StatusRequest {}, rpc!(MaintenanceClient, status))
            .await
    }

    /// Streams a range of any size in chunks. The last chunk carries the header and the count.
    pub async fn range_stream(
        &self,
        request: RangeRequest,
    ) -> Result<tonic::Streaming<RangeStreamResponse>, ClientError> {
        self.namespace.require_none()?;
        self.call_until(
            self.deadline(Scope::Opening),
            Idempotent,
            request,
            rpc!(KvClient, range_stream),
        )
        .await
    }

    /// Streams a backup of the endpoint, without a timeout.
    pub async fn snapshot(&self) -> Result<tonic::Streaming<SnapshotResponse>, ClientError> {
        Ok(self.request_snapshot(false).await?.into_inner())
    }

    /// Like [`snapshot`](Self::snapshot), but accepts a backup without the versions that are damaged. Also
    /// returns a description of those versions, if there are any.
    pub async fn snapshot_skipping_damaged(
        &self,
    ) -> Result<(tonic::Streaming<SnapshotResponse>, Option<String>), ClientError> {
        let response = self.request_snapshot(true).await?;
        let skipped = response.metadata().get(SKIP_DAMAGED);
        let skipped = skipped.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        Ok((response.into_inner(), skipped))
    }

    async fn request_snapshot(
        &self,
        skips_damaged: bool,
    ) -> Result<tonic::Response<tonic::Streaming<SnapshotResponse>>, ClientError> {
        let call = |connection: Arc<Connection>, mut request: tonic::Request<SnapshotRequest>| async move {
            if skips_damaged {
                let value = tonic::metadata::MetadataValue::from_static("true");
                request.metadata_mut().insert(SKIP_DAMAGED, value);
            }
            // The extra layer preserves the metadata of the response.
            stub!(MaintenanceClient, connection)
                .snapshot(request)
                .await
                .map(tonic::Response::new)
        };
        self.call_until(
            self.deadline(Scope::Sending),
            Idempotent,
            SnapshotRequest {},
            call,
        )
        .await
    }

    /// Waits until the lock is acquired, without a timeout.
    ///
    /// This call is not cancel-safe: the lease may still acquire the lock, and holds it until it is revoked
    /// or expires. Use a [`Mutex`](crate::Mutex) with timeouts and in `select!`.
    pub async fn lock(&self, request: LockRequest) -> Result<LockResponse, ClientError> {
        let request = self.namespace.apply(request);
        let response = self.call_until(
            self.deadline(Scope::Sending),
            Queued,
            request,
            rpc!(LockClient, lock),
        );
        Ok(self.namespace.apply(response.await?))
    }

    /// Waits until the election is won, without a timeout.
    ///
    /// This call is not cancel-safe: the lease may still win, and leads until it is revoked or expires. Use
    /// an [`Election`](crate::Election) with timeouts and in `select!`.
    pub async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse, ClientError> {
        let request = self.namespace.apply(request);
        let response = self.call_until(
            self.deadline(Scope::Sending),
            Queued,
            request,
            rpc!(ElectionClient, campaign),
        );
        Ok(self.namespace.apply(response.await?))
    }

    /// Resigns as the leader of an election.
    pub async fn resign(&self, leader: LeaderKey) -> Result<ResignResponse, ClientError> {
        self.resign_as(ResignRequest { leader: Some(leader) }).await
    }

    /// Streams the current leader of an election and each later one. The stream ends with an error if the
    /// endpoint fails; a new call starts with the leader at that time.
    pub async fn observe(
        &self,
        request: LeaderRequest,
    ) -> Result<tonic::Streaming<LeaderResponse>, ClientError> {
        self.namespace.require_none()?;
        self.call_until(
            self.deadline(Scope::Sending),
            Idempotent,
            request,
            rpc!(ElectionClient, observe),
        )
        .await
    }
}

/// Whether a transaction writes nothing, whichever branch is taken.
fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| match &op.request {
            Some(Op::RequestRange(_)) | None => true,
            Some(Op::RequestTxn(txn)) => is_read_only(txn),
            Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => false,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(ops: Vec<Op>) -> TxnRequest {
        let ops = ops.into_iter().map(|op| RequestOp { request: Some(op) });
        TxnRequest {
            failure: ops.collect(),
            ..TxnRequest::default()
        }
    }

    #[test]
    fn read_only_transaction_is_retryable() {
        let read = || Op::RequestRange(RangeRequest::default());
        assert!(is_read_only(&txn(vec![])));
        assert!(is_read_only(&txn(vec![
            read(),
            Op::RequestTxn(txn(vec![read()]))
        ])));
        let write = Op::RequestTxn(txn(vec![read(), Op::RequestPut(PutRequest::default())]));
        assert!(!is_read_only(&txn(vec![read(), write])));
    }
}
