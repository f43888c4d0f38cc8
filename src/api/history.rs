//! The History service: who changed a key and when, and which revision was current at a time.

use futures::stream::BoxStream;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::pontoon::client::history_server::History as Service;
use pontoon_proto::pb::pontoon::client::summarize_request::Kind;
use pontoon_proto::pb::pontoon::client::{
    FollowRequest, FollowResponse, ListHistoryRequest, ListHistoryResponse, RevisionAtRequest,
    RevisionAtResponse, Stamp, SummarizeRequest, SummarizeResponse,
};
use pontoon_store::state::auth::{Access, Auth, Principal};
use pontoon_store::state::{ReadError, ReadSize, Reader};
use tonic::{Request, Response, Status, Streaming};

use super::{Api, credentials, history_follow, read_error, status};
use crate::audit::Object;
use crate::server::credentials::Credentials;

/// A page of about 1 MiB, as structs and encoded. Larger values are an overdraft.
const PAGE_BYTES: u64 = 2 << 20;

impl Api {
    /// Runs a linearizable read away from small requests, as it may scan many keys or wait for the disk.
    async fn read_history<T: Send + 'static>(
        &self,
        credentials: Credentials,
        permit: impl Fn(&Auth, &Principal<'_>) -> Result<(), Error> + Send + Sync + 'static,
        read: impl FnOnce(&Reader, &VisibleAuthors) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        self.server.barrier().wait_linearizable().await.map_err(status)?;
        let visible = self.visible_authors(&credentials).await?;
        let read = move |reader: &Reader| read(reader, &visible);
        credentials
            .ticket
            .reserve_response(PAGE_BYTES)
            .await
            .map_err(status)?;
        let account = credentials.ticket.account().clone();
        let server = self.server.clone();
        let read = async move { server.read_as(&credentials, permit, read).await };
        let result = self.server.long_work().read(&account, ReadSize::Long, read).await;
        result
            .map_err(status)?
            .map_err(|error| read_error(&self.server, error))
    }

    async fn visible_authors(&self, credentials: &Credentials) -> Result<VisibleAuthors, Status> {
        let caller = self.caller(credentials).await?;
        let principal = caller.principal();
        Ok(VisibleAuthors {
            is_root: self.server.reader().auth().permit_root(&principal).is_ok(),
            caller: Stamp {
                user: principal.user.to_string(),
                client: credentials.ticket.account().name().to_string(),
                ..Stamp::default()
            },
        })
    }
}

/// Only root sees other users' names and addresses. Permission to read a key does not include permission to
/// learn who else uses the cluster. A label is visible like the value, as its writer has chosen it.
struct VisibleAuthors {
    is_root: bool,
    caller: Stamp,
}

impl VisibleAuthors {
    /// Removes the author unless it is visible, and returns whether anything was removed.
    fn hide_other(&self, stamp: &mut Stamp) -> bool {
        if self.is_root || (!stamp.user.is_empty() && stamp.user == self.caller.user) {
            return false;
        }
        let had_author = !(stamp.user.is_empty() && stamp.client.is_empty());
        stamp.user.clear();
        stamp.client.clear();
        stamp.address.clear();
        had_author
    }
}

#[tonic::async_trait]
impl Service for Api {
    type FollowStream = BoxStream<'static, Result<FollowResponse, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let credentials = credentials(&request);
        credentials.ticket.audit().add_change(Object::default());
        let responses = history_follow::start(self.server.clone(), credentials, request.into_inner());
        Ok(super::encoded_stream::respond(responses.await?))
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
        self.server.audit_read(&credentials.ticket, &key, &range_end);
        let mut response = self
            .read_history(
                credentials,
                move |auth, principal| auth.permit_keys(principal, Access::Read, &key, &range_end),
                move |reader, visible| {
                    let mut page = reader.history(&request)?;
                    for change in &mut page.changes {
                        change.author_hidden = change
                            .stamp
                            .as_mut()
                            .is_some_and(|stamp| visible.hide_other(stamp));
                    }
                    page.caller = Some(visible.caller.clone());
                    Ok(page)
                },
            )
            .await?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }

    async fn summarize(
        &self,
        request: Request<SummarizeRequest>,
    ) -> Result<Response<SummarizeResponse>, Status> {
        let credentials = credentials(&request);
        let request = request.into_inner();
        if request.key.is_empty() {
            return Err(status(Error::EmptyKey));
        }
        if Kind::try_from(request.kind).is_err() {
            return Err(message::bad_history_kind());
        }
        let key = request.key.clone();
        let range_end = request.range_end.clone();
        self.server.audit_read(&credentials.ticket, &key, &range_end);
        let mut response = self
            .read_history(
                credentials,
                move |auth, principal| auth.permit_keys(principal, Access::Read, &key, &range_end),
                move |reader, visible| reader.summarize(&request, |stamp| visible.hide_other(stamp)),
            )
            .await?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }

    async fn revision_at(
        &self,
        request: Request<RevisionAtRequest>,
    ) -> Result<Response<RevisionAtResponse>, Status> {
        let RevisionAtRequest {
            mut time_ms,
            min_age_ms,
        } = *request.get_ref();
        if min_age_ms > 0 {
            time_ms = time_ms.min(self.server.journal().now() as i64 - min_age_ms);
        }
        let read = move |reader: &Reader, _: &VisibleAuthors| reader.revision_at(time_ms);
        let mut response = self
            .read_history(credentials(&request), Auth::permit_user, read)
            .await?;
        response.header = self.complete(response.header);
        Ok(Response::new(response))
    }
}
