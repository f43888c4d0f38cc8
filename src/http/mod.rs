//! The endpoints of the client port and the metrics port besides gRPC, over HTTP/1.1 or HTTP/2.
//!
//! | path | purpose |
//! |---|---|
//! | `/v3/…`, `/v3beta/…` | etcd's JSON gateway ([`gateway`]), also as a [`gateway::websocket`] |
//! | `/kv/…` | keys and values without JSON or base64, for curl ([`kv`]) |
//! | `/health`, `/livez`, `/readyz`, `/version` | health checks ([`health`]) |
//! | `/metrics` | metrics for Prometheus ([`metrics`]) |
//! | `/debug/vars` | Raft's state for other collectors ([`debug_vars`]) |
//! | `/`, `/ui/…` | the web page ([`page`]), and the cluster state that it shows ([`cluster_view`]) |
//!
//! The gateway and `/kv/` call the gRPC services in process, so the same permissions and limits apply. Health
//! checks, metrics and the cluster view read the member's state directly.
//!
//! Before a request to the client port is routed, its `Host` is checked against `--host-whitelist`. Every
//! response has CORS headers, as a member's web page also sends requests to the other members ([`access`]).

mod access;
mod cluster_view;
mod debug_vars;
mod gateway;
mod health;
mod kv;
mod local_call;
mod metrics;
mod page;
mod query;
mod redirect;
mod response;

use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use pontoon_store::state::ReadSize;
use tonic::body::Body;

pub use self::access::without_host_whitelist;
use self::access::{HOST_REFUSED, ORIGIN_REFUSED, add_cors_headers, host_of, is_host_allowed};
use self::gateway::Gateway;
use self::kv::KvEndpoint;
use self::query::Query;
use self::response::{add_date_header, method_not_allowed, set_header, text_response};
use crate::admission::Ticket;
use crate::api;
use crate::config::HttpOptions;
use crate::grpc::request_body::{Messages, RequestBody};
use crate::grpc::{CountedBody, Grpc, ResponseFuture};
use crate::server::Server;

/// The text of an upload, its parsed JSON and the decoded message exist at the same time.
const UPLOAD_COPIES: u64 = 3;

/// The HTTP endpoints of a client port or of a metrics port.
pub struct Http {
    server: Server,
    options: HttpOptions,
    /// None on a metrics port.
    kv: Option<KvEndpoint>,
    /// None on a metrics port, or if it is disabled.
    gateway: Option<Arc<Gateway>>,
}

impl Http {
    /// Creates all endpoints. Those that read or write keys call `grpc`.
    pub fn for_clients(server: &Server, grpc: &Grpc, options: HttpOptions) -> anyhow::Result<Http> {
        let limit = api::message_limit(server);
        let gateway = options
            .gateway
            .then(|| Gateway::new(grpc.clone(), server.long_work().clone(), limit))
            .transpose()?
            .map(Arc::new);
        Ok(Http {
            server: server.clone(),
            options,
            kv: Some(KvEndpoint::new(grpc.clone(), server.long_work().clone(), limit)),
            gateway,
        })
    }

    /// Serves health and metrics only.
    pub fn for_metrics(server: &Server, options: HttpOptions) -> Http {
        Http {
            server: server.clone(),
            options: without_host_whitelist(options),
            kv: None,
            gateway: None,
        }
    }

    /// Handles a request, whose memory is charged to `ticket`.
    pub fn call(self: Arc<Self>, request: Request<Incoming>, ticket: Ticket) -> ResponseFuture {
        ticket.set_copies(local_call::CONVERSION_COPIES);
        let messages = Messages {
            is_grpc: false,
            max_bytes: gateway::json_limit(api::message_limit(&self.server)) as u64,
            copies: UPLOAD_COPIES,
        };
        let request = RequestBody::wrap(request, ticket, messages);
        Box::pin(async move { Ok(self.respond(request).await.map(CountedBody::uncounted)) })
    }

    async fn respond(&self, request: Request<RequestBody>) -> Response<Body> {
        let origin = request.headers().get(header::ORIGIN).cloned();
        // A metrics port allows few connections, so idle ones would block the probes.
        let is_last = self.kv.is_none() && request.version() < http::Version::HTTP_2;
        let mut response = match is_host_allowed(&self.options, &request) {
            false => text_response(StatusCode::MISDIRECTED_REQUEST, HOST_REFUSED),
            true if request.method() == Method::OPTIONS => Response::new(Body::empty()),
            true if self.is_cross_origin_write(&request) => {
                text_response(StatusCode::FORBIDDEN, ORIGIN_REFUSED)
            }
            true => self.route(request).await,
        };
        let is_ours = origin
            .as_ref()
            .is_some_and(|origin| self.is_member_origin(origin));
        add_cors_headers(&self.options, origin, is_ours, response.headers_mut());
        add_date_header(response.headers_mut());
        if is_last {
            set_header(response.headers_mut(), header::CONNECTION, "close");
        }
        response
    }

    /// Whether this is a cross-origin write. Browsers send such requests, and only hide the response from the
    /// page.
    fn is_cross_origin_write<B>(&self, request: &Request<B>) -> bool {
        let Some(origin) = request
            .headers()
            .get(header::ORIGIN)
            // A WebSocket can carry any write, and browsers open WebSockets to any host.
            .filter(|_| !is_read_only(request) || gateway::websocket::is_upgrade(request))
        else {
            return false;
        };
        let is_listed = |allowed: &String| allowed == "*" || origin == allowed.as_str();
        let host = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        let is_same = host.is_some_and(|(_, host)| !host.is_empty() && host == host_of(request));
        !is_same && !self.options.cors.iter().any(is_listed) && !self.is_member_origin(origin)
    }

    /// Whether `origin` is the origin of a member's web page.
    fn is_member_origin(&self, origin: &HeaderValue) -> bool {
        let named = |own: &String| origin == own.as_str();
        self.kv.is_some() && self.options.page && page::member_origins(&self.server).iter().any(named)
    }

    async fn route(&self, mut request: Request<RequestBody>) -> Response<Body> {
        let path = request.uri().path().to_string();
        if let Err(refused) = request.body_mut().admit().await {
            return match gateway_path(&path) {
                Some(_) => gateway::error_response(&refused),
                None => text_response(StatusCode::TOO_MANY_REQUESTS, format!("{}\n", refused.message())),
            };
        }
        if let Some(response) = redirect::response(request.uri()) {
            return response;
        }
        if let Some(response) = self.health_response(&path, &request).await {
            return response;
        }
        if let Some(response) = self.ui_response(&path, &request).await {
            return response;
        }
        if let (Some(gateway), Some(path)) = (&self.gateway, gateway_path(&path)) {
            let is_other = |id| u64::from_str_radix(id, 16) != Ok(self.server.cluster_id());
            if Query::of(&request).get("cluster_id").is_some_and(is_other) {
                let error = serde_json::json!({"error": "this address belongs to another cluster"});
                return response::json_response(StatusCode::PRECONDITION_FAILED, error);
            }
            return if gateway::websocket::is_upgrade(&request) {
                gateway::websocket::respond(gateway.clone(), path, request)
            } else {
                gateway.respond(&path, request).await
            };
        }
        if let (Some(kv), Some(key)) = (&self.kv, path.strip_prefix("/kv/")) {
            return kv.respond(key, request).await;
        }
        text_response(StatusCode::NOT_FOUND, "404 page not found\n")
    }

    /// The response for a path of the web page, on the client port only.
    async fn ui_response(&self, path: &str, request: &Request<RequestBody>) -> Option<Response<Body>> {
        let is_page = self.options.page && page::is_path(path);
        if self.kv.is_none() || !(is_page || cluster_view::is_path(path)) {
            return None;
        }
        let control = self.options.control.as_deref();
        match is_read_only(request) {
            false => Some(method_not_allowed()),
            true if is_page => Some(page::respond(&self.server, control, path)),
            true => Some(cluster_view::respond(&self.server, &self.options, path, &Query::of(request)).await),
        }
    }

    /// Rendering takes milliseconds, so a flood of scrapes must not run among the small requests.
    async fn metrics(&self, request: &Request<RequestBody>) -> Response<Body> {
        let ticket: Ticket = request.extensions().get().cloned().unwrap_or_default();
        let server = self.server.clone();
        let options = self.options.clone();
        let compress = accepts_gzip(request);
        let is_client_port = self.kv.is_some();
        let render = async move { metrics::respond(&server, &options, is_client_port, compress) };
        let page = self
            .server
            .long_work()
            .read(ticket.account(), ReadSize::Long, render)
            .await;
        page.unwrap_or_else(|error| text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")))
    }

    /// The response for a health, version or metrics path.
    async fn health_response(&self, path: &str, request: &Request<RequestBody>) -> Option<Response<Body>> {
        let server = &self.server;
        let query = Query::of(request);
        let is_ours = is_monitoring_path(path);
        if is_ours && !is_read_only(request) {
            return Some(method_not_allowed());
        }
        match path {
            "/metrics" => Some(self.metrics(request).await),
            "/version" => Some(health::version(server.etcd_version())),
            "/debug/vars" => Some(debug_vars::respond(server)),
            _ if is_ours => Some(health::respond(server, path, &query).await),
            _ => None,
        }
    }
}

/// The response while the member is starting. `reason` is what it is waiting for.
pub fn starting_response<B>(options: &HttpOptions, request: &Request<B>, reason: &str) -> Response<Body> {
    if !is_host_allowed(options, request) {
        return text_response(StatusCode::MISDIRECTED_REQUEST, HOST_REFUSED);
    }
    redirect::response(request.uri())
        .unwrap_or_else(|| health::starting_response(request.uri().path(), reason, options.etcd_version))
}

/// Whether the path reports the state of a member, and must therefore not wait while it is starting.
pub fn is_status_path(path: &str) -> bool {
    let target = redirect::target(path);
    let path = target.as_deref().unwrap_or(path);
    health::is_path(path) || path == "/version"
}

/// Whether the metrics port also serves the path.
fn is_monitoring_path(path: &str) -> bool {
    ["/metrics", "/version", "/debug/vars"].contains(&path) || health::is_path(path)
}

fn accepts_gzip<B>(request: &Request<B>) -> bool {
    let accepted = request.headers().get_all(header::ACCEPT_ENCODING).iter();
    accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|encoding| {
            let (name, weight) = encoding.split_once(';').unwrap_or((encoding, ""));
            let weight = weight
                .trim()
                .strip_prefix("q=")
                .and_then(|weight| weight.parse().ok());
            name.trim() == "gzip" && weight != Some(0.0)
        })
}

/// Whether the HTTP method is read-only.
fn is_read_only<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET || request.method() == Method::HEAD
}

/// The `/v3/` path of a gateway request. Older clients use `/v3beta/`.
fn gateway_path(path: &str) -> Option<String> {
    match path.strip_prefix("/v3beta/") {
        Some(rest) => Some(format!("/v3/{rest}")),
        None => path.starts_with("/v3/").then(|| path.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_accepts_the_beta_path() {
        assert_eq!(gateway_path("/v3beta/kv/put").as_deref(), Some("/v3/kv/put"));
        assert_eq!(gateway_path("/v3/kv/put").as_deref(), Some("/v3/kv/put"));
        assert_eq!(gateway_path("/v3alpha/kv/put"), None);
    }
}
