//! The UserKeys service: manages the public keys that users authenticate with.

use pontoon_proto::error::Error;
use pontoon_proto::pb::authpb::PublicKey;
use pontoon_proto::pb::pontoon::client::user_keys_server::UserKeys as Service;
use pontoon_proto::pb::pontoon::client::{
    AddKeyRequest, AddKeyResponse, ListKeysRequest, ListKeysResponse, RevokeKeyRequest, RevokeKeyResponse,
};
use pontoon_proto::pb::pontoon::command::UserKey;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use tonic::{Request, Response, Status};

use crate::api::{Api, credentials, status};
use crate::server::auth::key_login;

#[tonic::async_trait]
impl Service for Api {
    async fn add(&self, request: Request<AddKeyRequest>) -> Result<Response<AddKeyResponse>, Status> {
        let creds = credentials(&request);
        let AddKeyRequest { user, key } = request.into_inner();
        let key = key_login::check_key(key.unwrap_or_default()).map_err(status)?;
        let change = Change::UserAddKey(UserKey { user, key: Some(key) });
        let header = self.write_auth(&creds, change).await?;
        Ok(Response::new(AddKeyResponse { header }))
    }

    async fn revoke(
        &self,
        request: Request<RevokeKeyRequest>,
    ) -> Result<Response<RevokeKeyResponse>, Status> {
        let creds = credentials(&request);
        let RevokeKeyRequest { user, blob } = request.into_inner();
        let key = PublicKey {
            blob,
            ..PublicKey::default()
        };
        let change = Change::UserRevokeKey(UserKey { user, key: Some(key) });
        let header = self.write_auth(&creds, change).await?;
        Ok(Response::new(RevokeKeyResponse { header }))
    }

    /// Permitted for root and for the owner of the keys.
    async fn list(&self, request: Request<ListKeysRequest>) -> Result<Response<ListKeysResponse>, Status> {
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        let creds = credentials(&request);
        let user = request.into_inner().user;
        let keys = self.server.read_as(
            &creds,
            |auth, principal| {
                if principal.user == user {
                    auth.permit_user(principal)
                } else {
                    auth.permit_root(principal)
                }
            },
            |reader| reader.auth().public_keys(&user).map(<[PublicKey]>::to_vec),
        );
        let keys = keys.await.map_err(|error: Error| status(error))?;
        let header = self.header();
        Ok(Response::new(ListKeysResponse { header, keys }))
    }
}
