//! The JoinTokens service: creates the tokens of `pontoon member token`.

use pontoon_proto::pb::pontoon::client::join_tokens_server::JoinTokens as Service;
use pontoon_proto::pb::pontoon::client::{CreateJoinTokenRequest, CreateJoinTokenResponse};
use tonic::{Request, Response, Status};

use super::{Api, credentials, status};
use crate::audit::Object;
use crate::server::members::{join_token, key_change};

/// A token must expire, because only the removal of a member revokes it.
const MAX_TTL_SECONDS: u64 = 7 * 24 * 3600;

#[tonic::async_trait]
impl Service for Api {
    async fn create(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let ttl = request.get_ref().ttl;
        let credentials = credentials(&request);
        credentials.ticket.audit().add_change(Object::default());
        if !(1..=MAX_TTL_SECONDS).contains(&ttl) {
            return Err(Status::invalid_argument(
                "a join token's TTL must be from 1s to 7d",
            ));
        }
        let replica = self.server.replica();
        let Some(keys) = replica.identity().cluster_keys() else {
            return Err(Status::failed_precondition(
                "this cluster has no join tokens: give the new member a certificate from the peer CA",
            ));
        };
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        // The policy was checked before the barrier, when this member may have had authentication disabled.
        self.server.permit_root(&credentials).await.map_err(status)?;
        key_change::wait(replica).await;
        let Some(key) = keys.newest().filter(|_| keys.are_needed(replica.reader())) else {
            return Err(Status::failed_precondition(
                "the members do not authenticate each other, so a new member needs only --join",
            ));
        };
        let token = join_token::create(&key, replica.journal().now() / 1000 + ttl);
        Ok(Response::new(CreateJoinTokenResponse { token }))
    }
}
