//! The client side of a watch stream.

use std::collections::VecDeque;
use std::time::Duration;

use pontoon::pb::etcdserverpb::watch_client::WatchClient;
use pontoon::pb::etcdserverpb::watch_request::RequestUnion;
use pontoon::pb::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pontoon::pb::mvccpb::Event;
use pontoon::pb::mvccpb::event::EventType;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::process::PATIENCE;
use super::rpc::channel;

/// Larger than any response in the tests.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// A watch stream. Dropping it closes the stream.
pub struct WatchStream {
    requests: Option<mpsc::Sender<WatchRequest>>,
    responses: Streaming<WatchResponse>,
    /// Responses that arrived while waiting for a create response.
    early: VecDeque<WatchResponse>,
    /// The time limit for each response.
    pub patience: Duration,
}

impl WatchStream {
    /// Opens a stream at an endpoint.
    pub async fn open(endpoint: &str) -> Result<WatchStream, Status> {
        WatchStream::open_with(endpoint, &[]).await
    }

    /// Like `open`, with metadata.
    pub async fn open_with(endpoint: &str, metadata: &[(&'static str, &str)]) -> Result<WatchStream, Status> {
        WatchStream::begin(endpoint, metadata, None).await
    }

    /// Like `open`, with an initial watcher whose create response comes first. etcd sends nothing until it
    /// has received a request.
    pub async fn open_and_create(endpoint: &str, first: WatchCreateRequest) -> Result<WatchStream, Status> {
        WatchStream::begin(endpoint, &[], Some(first)).await
    }

    async fn begin(
        endpoint: &str,
        metadata: &[(&'static str, &str)],
        first: Option<WatchCreateRequest>,
    ) -> Result<WatchStream, Status> {
        let (requests, outgoing) = mpsc::channel(16);
        if let Some(first) = first {
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(first)),
            };
            requests.send(request).await.unwrap();
        }
        let mut request = Request::new(ReceiverStream::new(outgoing));
        for (name, value) in metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        let mut client = WatchClient::new(channel(endpoint)).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let responses = client.watch(request).await?.into_inner();
        Ok(WatchStream {
            requests: Some(requests),
            responses,
            early: VecDeque::new(),
            patience: PATIENCE,
        })
    }

    /// Sends a request without waiting for a response.
    pub async fn send(&self, request: RequestUnion) {
        self.try_send(request).await.unwrap();
    }

    /// Creates a watcher and waits for the response. Other responses are buffered for [`WatchStream::next`].
    pub async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        loop {
            let response = self.receive().await.unwrap();
            if response.created {
                return response;
            }
            self.early.push_back(response);
        }
    }

    /// Sends a create request without waiting for the response. Fails if the stream has ended.
    pub async fn try_create(&self, request: WatchCreateRequest) -> Result<(), Status> {
        self.try_send(RequestUnion::CreateRequest(request)).await
    }

    /// Sends a progress request. Fails if the stream has ended.
    pub async fn try_ask_progress(&self) -> Result<(), Status> {
        self.try_send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await
    }

    async fn try_send(&self, request: RequestUnion) -> Result<(), Status> {
        let requests = self.requests.as_ref().unwrap();
        let request = WatchRequest {
            request_union: Some(request),
        };
        let sent = requests.send(request).await;
        sent.map_err(|_| Status::unavailable("the stream has ended"))
    }

    /// Sends a cancel request.
    pub async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
    }

    /// Sends a progress request.
    pub async fn ask_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await;
    }

    /// Half-closes the stream, so that no more requests can be sent.
    pub fn close_requests(&mut self) {
        self.requests = None;
    }

    async fn receive(&mut self) -> Result<WatchResponse, Status> {
        let patience = self.patience;
        let next = tokio::time::timeout(patience, self.responses.message()).await;
        let next =
            next.unwrap_or_else(|_| panic!("timed out after {patience:?} waiting for a watch response"));
        next?.ok_or_else(|| Status::ok("the stream has ended"))
    }

    /// Returns the next response, or the status with which the stream ended.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        match self.early.pop_front() {
            Some(response) => Ok(response),
            None => self.receive().await,
        }
    }

    /// The next response, if one comes within `limit`.
    pub async fn next_within(&mut self, limit: Duration) -> Option<WatchResponse> {
        let next = tokio::time::timeout(limit, self.next()).await.ok()?;
        Some(next.unwrap())
    }

    /// Collects events across messages until there are at least `count`.
    pub async fn events(&mut self, count: usize) -> Vec<Event> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await.unwrap();
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events);
        }
        events
    }

    /// Like `events`, formatted with [`short`].
    pub async fn short_events(&mut self, count: usize) -> Vec<String> {
        self.events(count).await.iter().map(short).collect()
    }
}

/// Returns a request to watch a range from `start_revision`, or from now if that is 0.
pub fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.as_bytes().to_vec().into(),
        range_end: range_end.as_bytes().to_vec().into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// A watch of all keys.
pub fn watch_all(start_revision: i64) -> WatchCreateRequest {
    watch("\0", "\0", start_revision)
}

/// The revision of an event.
pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Formats an event as `+key=value @revision` or `-key @revision`, with `<value` for the previous value if
/// there is one.
pub fn short(event: &Event) -> String {
    let kv = event.kv.clone().unwrap_or_default();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let before = event
        .prev_kv
        .as_ref()
        .map_or(String::new(), |kv| format!("<{}", text(&kv.value)));
    let what = match event.r#type() {
        EventType::Put => format!("+{}={}", text(&kv.key), text(&kv.value)),
        EventType::Delete => format!("-{}", text(&kv.key)),
    };
    format!("{what}{before} @{}", kv.mod_revision)
}
