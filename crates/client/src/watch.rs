//! A watch that survives endpoint failures.
//!
//! `next` is the first revision that the caller has not received. Events below it are dropped, every stream
//! starts at it, and it advances only when events are returned to the caller. So each event is returned
//! exactly once, even across endpoints:
//!
//! ```text
//! created at 7          next = 8      (start revision 0 means "after the current one", which is fixed here)
//! events 8, 9           next = 10
//! stream lost           a watch from revision 10 is created at the next endpoint
//! events 10             next = 11
//! ```
//!
//! Fragmented responses are joined before they are returned, as a watch can't be resumed in the middle of a
//! revision. A periodic progress notification advances `next` too, so that an idle watch does not request
//! compacted revisions later. The response to a progress *request* does not, as old servers send it too
//! early.
//!
//! A watch continues until the server rejects it because the revision is compacted or permission is denied.

use std::time::Duration;

use pontoon_proto::pb::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::pb::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pontoon_proto::pb::mvccpb::Event;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, Streaming};

use super::error::is_from_learner;
use super::{Client, ClientError};

/// Delays between rounds over all endpoints.
const BACKOFF: [Duration; 4] = [
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_secs(1),
];
/// Buffered requests per stream: one create request, and progress requests. Further progress requests are
/// dropped, as one response covers them all.
const REQUESTS: usize = 4;

/// Why a watch has ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The start revision was compacted. The response has the oldest available revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted(Box<WatchResponse>),
    /// The server cancelled the watch.
    #[error("{}", .0.cancel_reason)]
    Canceled(Box<WatchResponse>),
    /// The watch could not be created or resumed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A watch, created by [`Client::watch`], that resumes on another endpoint if its stream breaks.
pub struct Watcher<'a> {
    client: &'a Client,
    request: WatchCreateRequest,
    /// The first revision that the caller has not received; 0 before the watch is created.
    next: i64,
    stream: Option<WatchStream>,
    /// The fragments of an incomplete response.
    fragments: Option<WatchResponse>,
    /// Failed attempts since the last response.
    failures: usize,
}

/// A stream to one endpoint.
struct WatchStream {
    index: usize,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Client {
    /// Creates a watch and waits for the server to confirm it.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watcher<'_>, WatchError> {
        let mut watcher = Watcher {
            client: self,
            next: request.start_revision.max(0),
            request,
            stream: None,
            fragments: None,
            failures: 0,
        };
        // Allow one extra attempt to refresh the token.
        let mut attempts_left = self.endpoints.len() + usize::from(self.options.has_login());
        loop {
            match watcher.open().await {
                Ok(()) => return Ok(watcher),
                Err(WatchError::Client(error)) if attempts_left > 1 && is_resumable(&error) => {
                    attempts_left -= 1
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn watch_stream(&self, create: WatchCreateRequest) -> Result<WatchStream, ClientError> {
        let (index, channel) = self.connect().await?;
        let (requests, receiver) = mpsc::channel(REQUESTS);
        // Sent before the call, as a server may delay the response headers until the first response.
        let _ = requests.try_send(watch_request(RequestUnion::CreateRequest(create)));
        let mut message = self
            .request((index, &channel), ReceiverStream::new(receiver))
            .await?;
        // A member without a leader closes the stream, instead of keeping it open without events.
        let require_leader = MetadataValue::from_static("true");
        message.metadata_mut().insert("hasleader", require_leader);
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let opening = tokio::time::timeout(self.options.timeout, client.watch(message));
        match opening.await.unwrap_or_else(timed_out) {
            Ok(responses) => Ok(WatchStream {
                index,
                requests,
                responses: responses.into_inner(),
            }),
            Err(status) => {
                self.skip_endpoint(index);
                self.forget_stale_token(status.message());
                Err(status.into())
            }
        }
    }
}

impl Watcher<'_> {
    /// Waits for the next response. It has events, or is empty if it reports progress. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchResponse, WatchError> {
        loop {
            if self.stream.is_none() {
                self.reopen().await?;
            }
            let Some(stream) = &mut self.stream else { continue };
            match stream.responses.message().await {
                Ok(Some(response)) => {
                    if let Some(response) = self.accept_response(response)? {
                        return Ok(response);
                    }
                }
                Ok(None) => self.drop_stream(&Status::unavailable("the stream has ended")),
                Err(status) if is_resumable_code(status.code()) => self.drop_stream(&status),
                Err(status) => return Err(ClientError::Server(status).into()),
            }
        }
    }

    /// The first revision that has not been returned yet.
    pub fn next_revision(&self) -> i64 {
        self.next
    }

    /// Requests the current revision of the watch; [`Self::next`] returns the response.
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let request = watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            let _ = stream.requests.try_send(request);
        }
    }

    /// Opens a stream and waits for the confirmation.
    async fn open(&mut self) -> Result<(), WatchError> {
        let create = WatchCreateRequest {
            start_revision: self.next,
            fragment: true,
            ..self.request.clone()
        };
        let mut stream = self.client.watch_stream(create).await?;
        let response = tokio::time::timeout(self.client.options.timeout, stream.responses.message());
        let response = response.await.unwrap_or_else(timed_out);
        let response = match response {
            Ok(Some(response)) => response,
            Ok(None) => {
                self.client.skip_endpoint(stream.index);
                return Err(ClientError::Server(Status::unavailable("the stream has ended")).into());
            }
            Err(status) => {
                self.client.skip_endpoint(stream.index);
                self.client.forget_stale_token(status.message());
                return Err(ClientError::Server(status).into());
            }
        };
        if response.canceled && self.client.forget_stale_token(&response.cancel_reason) {
            return Err(ClientError::Server(Status::unauthenticated(response.cancel_reason)).into());
        }
        check_canceled(&response)?;
        if self.next == 0 {
            self.next = response.header.as_ref().map_or(0, |header| header.revision) + 1;
        }
        self.stream = Some(stream);
        Ok(())
    }

    /// Tries all endpoints repeatedly, until one accepts the watch or refuses it.
    async fn reopen(&mut self) -> Result<(), WatchError> {
        loop {
            // Try each endpoint once before backing off.
            if let Some(round) = (self.failures / self.client.endpoints.len()).checked_sub(1) {
                tokio::time::sleep(BACKOFF[round.min(BACKOFF.len() - 1)]).await;
            }
            match self.open().await {
                Ok(()) => return Ok(()),
                Err(WatchError::Client(error)) if is_resumable(&error) => self.failures += 1,
                Err(error) => return Err(error),
            }
        }
    }

    fn drop_stream(&mut self, status: &Status) {
        if let Some(stream) = self.stream.take() {
            let endpoint = &self.client.endpoints[stream.index];
            tracing::debug!(endpoint, error = status.message(), next = self.next, "watch lost");
            self.client.skip_endpoint(stream.index);
            self.client.forget_stale_token(status.message());
        }
        self.fragments = None;
        self.failures += 1;
    }

    /// Processes a response. Returns the part that the caller has not received yet.
    fn accept_response(&mut self, response: WatchResponse) -> Result<Option<WatchResponse>, WatchError> {
        self.failures = 0;
        check_canceled(&response)?;
        let mut whole = match self.fragments.take() {
            Some(mut first) => {
                first.events.extend(response.events);
                first.header = response.header;
                first.fragment = response.fragment;
                first
            }
            None => response,
        };
        if whole.fragment {
            self.fragments = Some(whole);
            return Ok(None);
        }
        if whole.events.is_empty() {
            let revision = whole.header.as_ref().map_or(0, |header| header.revision);
            if whole.watch_id >= 0 && !whole.created {
                self.next = self.next.max(revision + 1);
            }
            return Ok((!whole.created).then_some(whole));
        }
        let next = self.next;
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        whole.events.retain(|event| revision(event) >= next);
        let Some(last) = whole.events.last() else {
            return Ok(None);
        };
        self.next = revision(last) + 1;
        Ok(Some(whole))
    }
}

/// A timeout counts as an unavailable endpoint.
fn timed_out<T>(_: tokio::time::error::Elapsed) -> Result<T, Status> {
    Err(Status::unavailable("the watch request timed out"))
}

fn watch_request(request: RequestUnion) -> WatchRequest {
    WatchRequest {
        request_union: Some(request),
    }
}

/// Returns an error if the response ends the watch.
fn check_canceled(response: &WatchResponse) -> Result<(), WatchError> {
    match response {
        WatchResponse {
            compact_revision: 1..,
            ..
        } => Err(WatchError::Compacted(Box::new(response.clone()))),
        WatchResponse { canceled: true, .. } => Err(WatchError::Canceled(Box::new(response.clone()))),
        _ => Ok(()),
    }
}

/// Whether the watch may succeed at another endpoint, or later.
fn is_resumable(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } => true,
        ClientError::Server(status) => is_resumable_code(status.code()) || is_from_learner(status),
        ClientError::Address(_) | ClientError::Login(_) => false,
    }
}

/// Errors that every endpoint would return are final.
fn is_resumable_code(code: Code) -> bool {
    !matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::DataLoss
    )
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::etcdserverpb::ResponseHeader;
    use pontoon_proto::pb::mvccpb::KeyValue;

    use super::*;

    /// A response with events at these revisions.
    fn response(revision: i64, events: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision: *revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            events: events.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    fn revisions(response: &WatchResponse) -> Vec<i64> {
        let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
        kvs.map(|kv| kv.mod_revision).collect()
    }

    fn with_watcher(next: i64, test: impl FnOnce(&mut Watcher)) {
        let client: Client = "a:1".parse().unwrap();
        test(&mut Watcher {
            client: &client,
            request: WatchCreateRequest::default(),
            next,
            stream: None,
            fragments: None,
            failures: 0,
        });
    }

    #[test]
    fn no_event_is_returned_twice() {
        with_watcher(8, |watcher| {
            let first = watcher.accept_response(response(9, &[8, 9, 9])).ok().flatten();
            assert_eq!(first.as_ref().map(revisions), Some(vec![8, 9, 9]));
            // The next endpoint replays events that were already returned.
            let second = watcher
                .accept_response(response(11, &[9, 9, 10, 11]))
                .ok()
                .flatten();
            assert_eq!(second.as_ref().map(revisions), Some(vec![10, 11]));
            assert!(
                watcher
                    .accept_response(response(11, &[10, 11]))
                    .ok()
                    .flatten()
                    .is_none()
            );
            assert_eq!(watcher.next_revision(), 12);
        });
    }

    #[test]
    fn fragments_are_joined_and_incomplete_ones_dropped() {
        with_watcher(5, |watcher| {
            let part = |events: &[i64]| WatchResponse {
                fragment: true,
                ..response(6, events)
            };
            assert!(watcher.accept_response(part(&[5, 6])).ok().flatten().is_none());
            // The stream breaks, and another endpoint resends both fragments.
            watcher.drop_stream(&Status::unavailable(""));
            assert_eq!(watcher.next_revision(), 5);
            assert!(watcher.accept_response(part(&[5])).ok().flatten().is_none());
            assert!(watcher.accept_response(part(&[6])).ok().flatten().is_none());
            let whole = watcher.accept_response(response(6, &[6])).ok().flatten();
            assert_eq!(whole.as_ref().map(revisions), Some(vec![5, 6, 6]));
            assert!(whole.is_some_and(|whole| !whole.fragment));
        });
    }

    #[test]
    fn only_periodic_progress_advances_the_resume_revision() {
        with_watcher(5, |watcher| {
            let requested = WatchResponse {
                watch_id: -1,
                ..response(20, &[])
            };
            assert!(watcher.accept_response(requested).ok().flatten().is_some());
            assert_eq!(watcher.next_revision(), 5);
            assert!(
                watcher
                    .accept_response(response(20, &[]))
                    .ok()
                    .flatten()
                    .is_some()
            );
            assert_eq!(watcher.next_revision(), 21);
        });
    }

    #[test]
    fn compaction_and_cancellation_end_the_watch() {
        with_watcher(5, |watcher| {
            let compacted = WatchResponse {
                canceled: true,
                compact_revision: 7,
                ..WatchResponse::default()
            };
            assert!(matches!(
                watcher.accept_response(compacted),
                Err(WatchError::Compacted(_))
            ));
            let refused = WatchResponse {
                canceled: true,
                ..WatchResponse::default()
            };
            assert!(matches!(
                watcher.accept_response(refused),
                Err(WatchError::Canceled(_))
            ));
        });
    }
}
