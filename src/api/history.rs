//! The History service: who changed a key and when, and which revision was current at a time.

use pontoon_proto::error::Error;
use pontoon_proto::pb::pontoon::client::history_server::History as Service;
use pontoon_proto::pb::pontoon::client::{
    Change, FollowRequest, ListHistoryRequest, ListHistoryResponse, RevisionAtRequest, RevisionAtResponse,
};
use tonic::{Request, Response, Status, Streaming};

use super::{Api, credentials, history_follow, read_error, status};
use crate::server::auth::Credentials;
use crate::state::auth::{Access, Auth, Principal};
use crate::state::{ReadError, ReadSize, Reader};

impl Api {
    /// Runs a linearizable read away from small requests, as it may scan many keys or wait for the disk.
    async fn read_history<T: Send + 'static>(
        &self,
        credentials: Credentials,
        permit: impl Fn(&Auth, &Principal<'_>) -> Result<(), Error> + Send + Sync + 'static,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        let server = self.server.clone();
        let read = async move { server.read_as(&credentials, permit, read).await };
        let result = self.server.long_work().read(ReadSize::Long, read).await;
        result
            .map_err(status)?
            .map_err(|error| read_error(&self.server, error))
    }

    /// Removes the names and addresses of other users, unless the caller is root. Permission to read a key
    /// does not include permission to learn who else uses the cluster.
    async fn hide_other_authors(
        &self,
        credentials: &Credentials,
        changes: &mut [Change],
    ) -> Result<(), Error> {
        let caller = self.server.authenticator().identify(credentials).await?;
        let principal = caller.principal();
        if self.server.reader().auth().permit_root(&principal).is_ok() {
            return Ok(());
        }
        for change in changes {
            if let Some(stamp) = &mut change.stamp
                && (stamp.user.is_empty() || stamp.user != principal.user)
            {
                change.author_hidden = !(stamp.user.is_empty() && stamp.client.is_empty());
                stamp.user.clear();
                stamp.client.clear();
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Service for Api {
    type FollowStream = history_follow::Responses;

    async fn follow(
        &self,
        request: Request<Streaming<FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let credentials = credentials(&request);
        let responses = history_follow::start(self.server.clone(), credentials, request.into_inner());
        Ok(Response::new(responses.await?))
    }

    async fn list(
        &self,
        request: Request<ListHistoryRequest>,
    ) -> Result<Response<ListHistoryResponse>, Status> {
        let credentials = credentials(&request);
        let request = request.into_inner();
        if request.key.is_empty() {
            return Err(status(Error::EmptyKey));
        }
        let key = request.key.clone();
        let range_end = request.range_end.clone();
        let mut response = self
            .read_history(
                credentials.clone(),
                move |auth, principal| auth.permit_keys(principal, Access::Read, &key, &range_end),
                move |reader| reader.history(&request),
            )
            .await?;
        let hidden = self.hide_other_authors(&credentials, &mut response.changes);
        hidden.await.map_err(status)?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }

    async fn revision_at(
        &self,
        request: Request<RevisionAtRequest>,
    ) -> Result<Response<RevisionAtResponse>, Status> {
        let time_ms = request.get_ref().time_ms;
        let read = move |reader: &Reader| reader.revision_at(time_ms);
        let mut response = self
            .read_history(credentials(&request), Auth::permit_user, read)
            .await?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }
}
