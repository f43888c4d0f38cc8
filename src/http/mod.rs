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
//! Before a request is [routed](routes), [`access`] refuses it if a website may have sent it through a browser.
//! [`credentials`] then verifies a password or accepts a certificate.

mod access;
mod cluster_view;
mod credentials;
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
mod routes;

use std::sync::Arc;
use std::time::Instant;

use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use pontoon_proto::error::Error;
use pontoon_store::state::ReadSize;
use tonic::Status;
use tonic::body::Body;

pub use self::access::without_host_whitelist;
use self::access::{Access, Grant, RecentMembers, Refusal};
use self::credentials::CertificateUser;
use self::gateway::Gateway;
use self::kv::KvEndpoint;
use self::query::Query;
use self::response::{add_date_header, method_not_allowed, set_header, text_response};
use self::routes::Endpoint;
pub use self::routes::all_paths;
use crate::admission::Ticket;
use crate::api;
use crate::config::HttpOptions;
use crate::grpc::request_body::{Messages, RequestBody};
use crate::grpc::{CountedBody, Grpc, ResponseFuture};
use crate::server::Server;

/// The text of an upload, its gRPC message and the service's copy of that exist at the same time.
const UPLOAD_COPIES: u64 = 3;

/// The HTTP endpoints of a client port or of a metrics port.
pub struct Http {
    server: Server,
    options: HttpOptions,
    recent_members: RecentMembers,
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
            recent_members: RecentMembers::default(),
            kv: Some(KvEndpoint::new(grpc.clone(), server.long_work().clone(), limit)),
            gateway,
        })
    }

    /// Serves health and metrics only.
    pub fn for_metrics(server: &Server, options: HttpOptions) -> Http {
        Http {
            server: server.clone(),
            options: without_host_whitelist(options),
            recent_members: RecentMembers::default(),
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

    async fn respond(&self, mut request: Request<RequestBody>) -> Response<Body> {
        let mut access = Access {
            is_strict: false,
            options: &self.options,
            members: &|| {
                self.recent_members
                    .update(self.server.reader().members(), Instant::now())
            },
        };
        let uses_ambient = self.has_ambient_credentials(&request) && access.trusts(&request);
        if uses_ambient {
            // The response is then for this user only.
            access.is_strict = true;
            self.accept_certificate(&mut request);
        }
        let access_headers = access.response_headers(&request);
        // A metrics port allows few connections, so idle ones would block the probes.
        let is_last = self.kv.is_none() && request.version() < http::Version::HTTP_2;
        // hyper omits the body only for HTTP/1.
        let omits_body = request.method() == Method::HEAD && request.version() >= http::Version::HTTP_2;
        let mut response = match access.check(&request) {
            // The page's files have no data, and the page then shows why its other requests are refused.
            Err(Refusal::UnknownHost) if self.is_page_file(&request) => {
                self.route(request, Grant::NoAnonymousKeys, false).await
            }
            Err(refusal) => refusal.response(),
            Ok(_) if request.method() == Method::OPTIONS => Response::new(Body::empty()),
            Ok(grant) => self.route(request, grant, uses_ambient).await,
        };
        response.headers_mut().extend(access_headers);
        add_date_header(response.headers_mut());
        if omits_body {
            *response.body_mut() = Body::empty();
        }
        if is_last {
            set_header(response.headers_mut(), header::CONNECTION, "close");
        }
        response
    }

    fn is_page_file<B>(&self, request: &Request<B>) -> bool {
        is_read_only(request) && matches!(Endpoint::of(request.uri().path()), Some((Endpoint::Page, _)))
    }

    async fn route(
        &self,
        mut request: Request<RequestBody>,
        grant: Grant,
        uses_ambient: bool,
    ) -> Response<Body> {
        let path = request.uri().path().to_string();
        let route = Endpoint::of(&path);
        if let Err(refused) = request.body_mut().admit().await {
            return refusal(route, StatusCode::TOO_MANY_REQUESTS, &refused);
        }
        if let Some(response) = redirect::response(request.uri()) {
            return response;
        }
        let is_served = |endpoint: Endpoint| match endpoint {
            Endpoint::Page => self.kv.is_some() && self.options.page,
            _ => self.kv.is_some() || endpoint.is_for_monitoring(),
        };
        let Some((endpoint, rest)) = route.filter(|(endpoint, _)| is_served(*endpoint)) else {
            return not_found();
        };
        if uses_ambient
            && matches!(endpoint, Endpoint::Gateway | Endpoint::Kv)
            && let Err(error) = self.accept_password(&mut request).await
        {
            let refused = match error {
                Error::AuthFailed => Status::unauthenticated(error.text()),
                error => api::status(error),
            };
            return refusal(route, response::status_code(refused.code()), &refused);
        }
        let server = &self.server;
        match endpoint {
            Endpoint::Gateway => self.gateway(rest, request).await,
            Endpoint::Kv => self.kv(rest, request, grant).await,
            _ if !is_read_only(&request) => method_not_allowed(),
            Endpoint::Health => health::respond(server, &path, &Query::of(&request)).await,
            Endpoint::Metrics => self.metrics(&request).await,
            Endpoint::Version => health::version(server.etcd_version()),
            Endpoint::DebugVars => debug_vars::respond(server),
            Endpoint::Page => page::respond(server, self.options.control.as_deref(), &path),
            Endpoint::ClusterView => {
                let user = request.extensions_mut().remove::<CertificateUser>();
                cluster_view::respond(server, &self.options, &path, &Query::of(&request), grant, user).await
            }
        }
    }

    /// The gateway needs no [`Grant`], because it serves only POSTs and WebSockets.
    async fn gateway(&self, method: &str, request: Request<RequestBody>) -> Response<Body> {
        let Some(gateway) = &self.gateway else {
            return not_found();
        };
        let is_other = |id| u64::from_str_radix(id, 16) != Ok(self.server.cluster_id());
        if Query::of(&request).get("cluster_id").is_some_and(is_other) {
            let error = serde_json::json!({"error": "this address belongs to another cluster"});
            return response::json_response(StatusCode::PRECONDITION_FAILED, error);
        }
        let path = [gateway::PREFIX, method].concat();
        if gateway::websocket::is_upgrade(&request) {
            gateway::websocket::respond(gateway.clone(), path, request)
        } else {
            gateway.respond(&path, request).await
        }
    }

    async fn kv(&self, key: &str, request: Request<RequestBody>, grant: Grant) -> Response<Body> {
        let Some(kv) = &self.kv else {
            return not_found();
        };
        // A site can send any token, which nothing verifies while authentication is disabled.
        let has_credentials = || {
            request.headers().contains_key(header::AUTHORIZATION) && self.server.reader().is_auth_enabled()
        };
        if grant == Grant::NoAnonymousKeys && !has_credentials() {
            return Refusal::UnknownHost.response();
        }
        kv.respond(key, request).await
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
}

/// The response while the member is starting. `reason` is what it is waiting for.
pub fn starting_response<B>(options: &HttpOptions, request: &Request<B>, reason: &str) -> Response<Body> {
    if let Err(refusal) = access::check_whitelist(options, request) {
        return refusal.response();
    }
    redirect::response(request.uri())
        .unwrap_or_else(|| health::starting_response(request.uri().path(), reason, options.etcd_version))
}

/// Whether the path reports the state of a member, and must therefore not wait while it is starting.
pub fn is_status_path(path: &str) -> bool {
    let target = redirect::target(path);
    let path = target.as_deref().unwrap_or(path);
    matches!(
        Endpoint::of(path),
        Some((Endpoint::Health | Endpoint::Version, _))
    )
}

/// An error in the format of the endpoint.
fn refusal(route: Option<(Endpoint, &str)>, code: StatusCode, refused: &Status) -> Response<Body> {
    match route {
        Some((Endpoint::Gateway, _)) => gateway::error_response(refused),
        _ => text_response(code, format!("{}\n", refused.message())),
    }
}

fn not_found() -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "404 page not found\n")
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
