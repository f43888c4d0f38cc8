//! The stream of all changes, with their times and authors. Only Pontoon provides it.

use std::any::type_name;
use std::sync::Arc;

use pontoon_proto::pb::pontoon::client::history_client::HistoryClient;
use pontoon_proto::pb::pontoon::client::{FollowRequest, FollowResponse};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};

use super::failover::{Connection, Retry, Scope, stub};
use super::{Client, ClientError};

impl Client {
    /// Streams every change from a revision on, without failover. Requires the root role.
    ///
    /// Each value of `archived` is reported to the member as the newest revision that the caller has stored.
    pub async fn follow(
        &self,
        request: FollowRequest,
        archived: watch::Receiver<i64>,
    ) -> Result<tonic::Streaming<FollowResponse>, ClientError> {
        let acknowledgements = move || {
            WatchStream::new(archived.clone()).map(|archived_revision| FollowRequest {
                archived_revision,
                ..FollowRequest::default()
            })
        };
        self.follow_with_reports(request, acknowledgements).await
    }

    /// Like [`follow`](Self::follow), but sends the requests of `reports` after the first one.
    pub async fn follow_with_reports<S: Stream<Item = FollowRequest> + Send + 'static>(
        &self,
        request: FollowRequest,
        reports: impl Fn() -> S,
    ) -> Result<tonic::Streaming<FollowResponse>, ClientError> {
        let send = |connection: Arc<Connection>, token, deadline| {
            let request = self.request(request.clone(), token, deadline);
            let request = request.map(|first| tokio_stream::once(first).chain(reports()));
            let mut client = stub!(HistoryClient, connection);
            async move { Ok(client.follow(request).await?.into_inner()) }
        };
        self.namespace.require_none()?;
        let (name, deadline) = (type_name::<FollowRequest>(), self.deadline(Scope::Opening));
        self.call_with_token(name, deadline, Retry::Idempotent, send)
            .await
    }
}
