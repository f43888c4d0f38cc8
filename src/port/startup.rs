//! Serves a port while the member is starting.
//!
//! Until the member is ready, health checks and status requests return immediately and report what it is
//! waiting for. All other client requests wait, because most starts take less than a second, and a script may
//! write to a member right after starting it. A waiting request fails with the reason shortly before the
//! client's deadline.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::service::Service;
use pontoon_proto::error::Error;
use tokio::sync::SetOnce;
use tonic::Status;
use tonic::body::Body;

use super::response_body::{PendingResponse, ResponseBody};
use super::service::{PortService, is_grpc};
use crate::admission::Ticket;
use crate::config::HttpOptions;
use crate::grpc::{self, CountedBody, CountedResponse};
use crate::http::{is_status_path, starting_response, without_host_whitelist};
use crate::server::StartupStatus;

/// How long a request waits for the member to become ready, unless its own timeout is shorter.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// How long before its deadline a request is rejected, so that the response arrives in time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(300);
/// Has the member's peer URL in a gRPC refusal, for a member whose `--join` is a client URL.
pub const PEER_URL_HEADER: &str = "pontoon-peer-url";
/// Methods that report the state of a member.
const STATUS_METHODS: [&str; 2] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Cluster/MemberList",
];

/// Handles requests until [`switch_to`](Self::switch_to) is called, and then delegates to the given service.
/// Cheap to clone.
#[derive(Clone)]
pub struct StartupResponder {
    options: Arc<HttpOptions>,
    status: StartupStatus,
    is_for_clients: bool,
    peer_url: Option<HeaderValue>,
    /// The service that takes over once the member is ready.
    port: Arc<SetOnce<PortService>>,
}

impl StartupResponder {
    /// Creates the responder for a client port.
    pub fn for_clients(options: HttpOptions, status: StartupStatus) -> Self {
        StartupResponder {
            options: Arc::new(options),
            status,
            is_for_clients: true,
            peer_url: None,
            port: Arc::default(),
        }
    }

    /// Sets the value of [`PEER_URL_HEADER`] to the first of these URLs.
    pub fn with_peer_urls(self, urls: &[String]) -> Self {
        StartupResponder {
            peer_url: urls.first().and_then(|url| url.parse().ok()),
            ..self
        }
    }

    /// Creates the responder for a metrics port, where requests never wait.
    pub fn for_metrics(options: HttpOptions, status: StartupStatus) -> Self {
        StartupResponder {
            is_for_clients: false,
            ..StartupResponder::for_clients(without_host_whitelist(options), status)
        }
    }

    /// Forwards all waiting and future requests to `port`.
    pub fn switch_to(&self, port: PortService) {
        // This is called only once per run.
        let _ = self.port.set(port);
    }

    /// Returns once there is a service to pass requests to.
    pub async fn has_started(&self) {
        self.port.wait().await;
    }

    async fn respond(
        self,
        request: Request<Incoming>,
        ticket: Ticket,
    ) -> Result<CountedResponse, Infallible> {
        if self.is_for_clients && !is_status_request(request.uri().path()) {
            let max_wait = grpc::deadline(request.headers())
                .ok()
                .flatten()
                .map_or(MAX_WAIT, |limit| {
                    limit.saturating_sub(DEADLINE_MARGIN).min(MAX_WAIT)
                });
            if let Ok(port) = tokio::time::timeout(max_wait, self.port.wait()).await {
                return port.call(request, ticket).await;
            }
        }
        Ok(self.startup_response(&request).map(CountedBody::uncounted))
    }

    fn startup_response(&self, request: &Request<Incoming>) -> Response<Body> {
        let reason = self.status.describe();
        if is_grpc(request) {
            let mut refusal = Status::unavailable(format!("{}: {reason}", Error::NotInCluster)).into_http();
            if let Some(url) = &self.peer_url {
                refusal.headers_mut().insert(PEER_URL_HEADER, url.clone());
            }
            return refusal;
        }
        starting_response(&self.options, request, &reason)
    }
}

fn is_status_request(path: &str) -> bool {
    STATUS_METHODS.contains(&path) || is_status_path(path)
}

impl Service<Request<Incoming>> for StartupResponder {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = PendingResponse;

    fn call(&self, request: Request<Incoming>) -> PendingResponse {
        let ticket: Ticket = request.extensions().get().cloned().unwrap_or_default();
        let response = match self.port.get() {
            Some(port) => port.call(request, ticket.clone()),
            None => Box::pin(self.clone().respond(request, ticket.clone())),
        };
        PendingResponse { response, ticket }
    }
}
