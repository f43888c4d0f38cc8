//! The Auth service: users, roles and authentication.

pub mod user_keys;

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::auth_server::Auth as Service;
use pontoon_proto::pb::etcdserverpb::*;
use pontoon_proto::pb::pontoon::command::AuthChange;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_store::state;
use pontoon_store::state::auth::MAX_NAME_BYTES;
use tonic::{Request, Response, Status};

use super::{Api, credentials, status};
use crate::server::credentials::Credentials;
use crate::server::members::key_change;

impl Api {
    /// Applies a request that is written to the log unchanged.
    async fn change_auth<T>(
        &self,
        request: Request<T>,
        change: fn(T) -> Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        let credentials = credentials(&request);
        let change = change(request.into_inner());
        self.write_auth(&credentials, change).await
    }

    async fn write_auth(
        &self,
        credentials: &Credentials,
        change: Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        let op = Op::Auth(AuthChange { change: Some(change) });
        self.server.write_as(credentials, op).await.map_err(status)?;
        Ok(self.header())
    }

    /// Returns the current users and roles after a linearizable read. The caller needs the `root` role,
    /// unless `or_if` permits the request.
    async fn read_auth(
        &self,
        credentials: &Credentials,
        or_if: impl Fn(&state::auth::Auth, &str) -> bool,
    ) -> Result<std::sync::Arc<state::auth::Auth>, Status> {
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        let caller = self.caller(credentials).await?;
        let auth = self.server.reader().auth();
        let who = caller.principal();
        auth.permit_user(&who).map_err(status)?;
        if !or_if(&auth, who.user) {
            auth.permit_root(&who).map_err(status)?;
        }
        Ok(auth)
    }

    /// Returns the hash that is written to the log instead of the password. A hash sent by the client is
    /// ignored, as in etcd. An empty password has no hash, so it cannot be used to authenticate.
    async fn hash_password(&self, credentials: &Credentials, password: String) -> Result<String, Status> {
        if password.is_empty() {
            return Ok(String::new());
        }
        self.server
            .authenticator()
            .hash_password(credentials.ticket.account(), password)
            .await
            .map_err(status)
    }
}

/// Rejects names that are too long to be stored in a backup.
fn check_name(name: &str) -> Result<(), Status> {
    if name.len() > MAX_NAME_BYTES {
        Err(status(Error::NameTooLong))
    } else {
        Ok(())
    }
}

/// Permits only the `root` role.
fn root_only(_: &state::auth::Auth, _: &str) -> bool {
    false
}

#[tonic::async_trait]
impl Service for Api {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.change_auth(request, Change::Enable).await?;
        key_change::wait(self.server.replica()).await;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.change_auth(request, Change::Disable).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        // Clients call this to find out whether they need to authenticate.
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        let auth = self.server.reader().auth();
        Ok(Response::new(AuthStatusResponse {
            header: self.header(),
            enabled: auth.enabled(),
            auth_revision: auth.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let credentials = credentials(&request);
        let AuthenticateRequest { name, password } = request.into_inner();
        let token = self
            .server
            .authenticate(&credentials, &name, &password)
            .await
            .map_err(status)?;
        Ok(Response::new(AuthenticateResponse {
            header: self.header(),
            token,
        }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let credentials = credentials(&request);
        let mut user = request.into_inner();
        check_name(&user.name)?;
        let has_none = user.options.as_ref().is_some_and(|options| options.no_password);
        let password = std::mem::take(&mut user.password);
        user.hashed_password = if has_none {
            String::new()
        } else {
            self.hash_password(&credentials, password).await?
        };
        let header = self.write_auth(&credentials, Change::UserAdd(user)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let name = &request.get_ref().name;
        let auth = self
            .read_auth(&credentials(&request), |_, user| user == name)
            .await?;
        Ok(Response::new(AuthUserGetResponse {
            header: self.header(),
            roles: auth.user(name).map_err(status)?.to_vec(),
        }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let auth = self.read_auth(&credentials(&request), root_only).await?;
        Ok(Response::new(AuthUserListResponse {
            header: self.header(),
            users: auth.users().cloned().collect(),
        }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let header = self.change_auth(request, Change::UserDelete).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let credentials = credentials(&request);
        let mut user = request.into_inner();
        let password = std::mem::take(&mut user.password);
        user.hashed_password = self.hash_password(&credentials, password).await?;
        let header = self
            .write_auth(&credentials, Change::UserChangePassword(user))
            .await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let header = self.change_auth(request, Change::UserGrantRole).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let header = self.change_auth(request, Change::UserRevokeRole).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        check_name(&request.get_ref().name)?;
        let header = self.change_auth(request, Change::RoleAdd).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let role = &request.get_ref().role;
        let has_role = |auth: &state::auth::Auth, user: &str| {
            auth.user(user)
                .is_ok_and(|roles| roles.iter().any(|own| own == role))
        };
        let auth = self.read_auth(&credentials(&request), has_role).await?;
        Ok(Response::new(AuthRoleGetResponse {
            header: self.header(),
            perm: auth.role(role).map_err(status)?,
        }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let auth = self.read_auth(&credentials(&request), root_only).await?;
        Ok(Response::new(AuthRoleListResponse {
            header: self.header(),
            roles: auth.roles().cloned().collect(),
        }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let header = self.change_auth(request, Change::RoleDelete).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let header = self.change_auth(request, Change::RoleGrantPermission).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let header = self.change_auth(request, Change::RoleRevokePermission).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
