//! etcd's v3 gRPC services. Each method validates the request, calls [`Server`], and fills in the response
//! header.
//!
//! The services make no decisions about data; the state machine does. [`status`] maps errors to etcd's gRPC
//! codes and texts. Methods that are not implemented return UNIMPLEMENTED with their name.
//!
//! | module | purpose |
//! |---|---|
//! | `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth` | one etcd service each |
//! | `concurrency` | the Lock and Election services |
//! | `auth::user_keys`, `diagnostics`, `discovery`, `history`, `history_follow` | Pontoon's own services |
//! | `policy` | the authorization policy of each method |
//! | `reflection` | lists the services for tools such as grpcurl |
//! | `services` | combines all services into one |
//! | `streamed`, `watch_pieces` | send a large message in pieces |
//! | `learner_filter`, `require_leader` | reject requests that a learner or a leaderless member cannot serve |
//! | `yield_filter` | rejects all requests while this member yields to another cluster |
//! | `headers`, `message_size_error`, `stall_timeout`, `terminable_body` | helpers for requests and responses |

mod auth;
mod cluster;
mod concurrency;
mod diagnostics;
mod discovery;
mod encoded_stream;
mod headers;
mod history;
mod history_follow;
mod join_tokens;
mod kv;
mod learner_filter;
mod lease;
mod maintenance;
mod message_size_error;
mod policy;
mod reflection;
mod require_leader;
mod services;
mod stall_timeout;
mod streamed;
mod terminable_body;
mod watch;
mod watch_pieces;
mod yield_filter;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

pub use headers::optional_header;
use http::{HeaderMap, HeaderName, header};
pub use learner_filter::LearnerFilter;
pub use message_size_error::rewrite_limit_error;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use pontoon_proto::pb::etcdserverpb::auth_server::AuthServer;
use pontoon_proto::pb::etcdserverpb::cluster_server::ClusterServer;
use pontoon_proto::pb::etcdserverpb::kv_server::KvServer;
use pontoon_proto::pb::etcdserverpb::lease_server::LeaseServer;
use pontoon_proto::pb::etcdserverpb::maintenance_server::MaintenanceServer;
use pontoon_proto::pb::pontoon::client::diagnostics_server::DiagnosticsServer;
use pontoon_proto::pb::pontoon::client::discovery_server::DiscoveryServer;
use pontoon_proto::pb::pontoon::client::history_server::HistoryServer;
use pontoon_proto::pb::pontoon::client::join_tokens_server::JoinTokensServer;
use pontoon_proto::pb::pontoon::client::user_keys_server::UserKeysServer;
use pontoon_proto::pb::v3electionpb::election_server::ElectionServer;
use pontoon_proto::pb::v3lockpb::lock_server::LockServer;
use pontoon_store::state::ReadError;
use pontoon_transport::tls::CommonName;
pub use require_leader::{RequireLeader, RequireLeaderService};
pub use services::Services;
pub use terminable_body::terminate_on;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
pub use yield_filter::YieldFilter;

use crate::server::credentials::{Caller, Credentials};
use crate::server::{GRPC_OVERHEAD_BYTES, Server};
use crate::tasks::erased;

/// The pending response of a gRPC call.
pub type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<::http::Response<tonic::body::Body>, Infallible>> + Send>>;

/// Implements every service except Watch, each in its own file. Cheap to clone.
///
/// The services share one type to reduce compile time: the compiler proves again for each type that the
/// futures its methods await are `Send`.
#[derive(Clone)]
pub struct Api {
    server: Server,
}

impl Api {
    /// The response header for the current revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(header(&self.server, self.server.reader().revision()))
    }

    /// Completes a response header: the revision comes from the state machine, the rest from this member.
    fn complete(&self, given: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(header(&self.server, given.map_or(0, |header| header.revision)))
    }

    async fn caller(&self, credentials: &Credentials) -> Result<Caller, Status> {
        let caller = self.server.authenticator().identify(credentials).await;
        caller.map_err(status)
    }
}

/// The maximum size of a client message, in bytes.
pub fn message_limit(server: &Server) -> usize {
    server.limits().request_bytes + GRPC_OVERHEAD_BYTES
}

/// Builds all services of the client port.
pub fn services(server: &Server) -> anyhow::Result<Services> {
    let limit = message_limit(server);
    let api = Arc::new(Api {
        server: server.clone(),
    });
    // The overall service ("") is SERVING from the start; other names are NOT_FOUND.
    let (reporter, health) = tonic_health::server::health_reporter();
    erased::spawn(report_health(server.clone(), reporter));
    macro_rules! limited {
        ($server:expr) => {
            $server
                .max_decoding_message_size(limit)
                .max_encoding_message_size(usize::MAX)
                .accept_compressed(CompressionEncoding::Gzip)
                .send_compressed(CompressionEncoding::Gzip)
        };
    }
    let routes = Routes::new(limited!(ClusterServer::from_arc(api.clone())))
        .add_service(limited!(KvServer::from_arc(api.clone())))
        .add_service(limited!(LeaseServer::from_arc(api.clone())))
        .add_service(watch::WatchServer::new(server.clone()))
        .add_service(limited!(AuthServer::from_arc(api.clone())))
        .add_service(limited!(MaintenanceServer::from_arc(api.clone())))
        .add_service(limited!(LockServer::from_arc(api.clone())))
        .add_service(limited!(ElectionServer::from_arc(api.clone())))
        .add_service(limited!(DiagnosticsServer::from_arc(api.clone())))
        .add_service(limited!(UserKeysServer::from_arc(api.clone())))
        .add_service(limited!(HistoryServer::from_arc(api.clone())))
        .add_service(limited!(JoinTokensServer::from_arc(api.clone())))
        .add_service(DiscoveryServer::from_arc(api.clone()))
        .add_service(health)
        .add_service(reflection::builder().build_v1()?)
        // Older tools support only this version.
        .add_service(reflection::builder().build_v1alpha()?);
    Ok(Services {
        api,
        limit,
        routes: Routes::from(routes.into_axum_router().fallback(unknown_service)).prepare(),
    })
}

/// Reports NOT_SERVING while the member is unavailable, and when it stops. Then it closes the streams of the
/// watchers, which would otherwise delay the shutdown.
async fn report_health(server: Server, mut health: HealthReporter) {
    let follow_availability = async {
        let member = server.replica().health();
        loop {
            member.wait_for(|state| state.unavailable.is_some()).await;
            health.set_service_status("", ServingStatus::NotServing).await;
            member.wait_for(|state| state.unavailable.is_none()).await;
            health.set_service_status("", ServingStatus::Serving).await;
        }
    };
    tokio::select! {
        biased;
        () = server.wait_stopping() => {}
        () = follow_availability => {}
    }
    health.set_service_status("", ServingStatus::NotServing).await;
    health.clear_service_status("").await;
}

/// The response for an unknown service, with grpc-go's error text.
async fn unknown_service(uri: http::Uri) -> http::Response<tonic::body::Body> {
    let (service, _) = split_path(uri.path());
    message::unknown_service(service).into_http()
}

/// The status for an unknown method of a known service.
pub fn unknown_method(path: &str) -> Status {
    let (service, method) = split_path(path);
    message::unknown_method(method, service)
}

/// Splits `/service/method` into its two parts.
fn split_path(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    path.split_once('/').unwrap_or((path, ""))
}

/// Converts an error to a gRPC status with etcd's code and text.
pub fn status(error: Error) -> Status {
    Status::new(Code::from(error.code() as i32), error.to_string())
}

static TOKEN: HeaderName = HeaderName::from_static("token");
static LABEL: HeaderName = HeaderName::from_static(pontoon_proto::label::HEADER);

fn credentials<T>(request: &tonic::Request<T>) -> Credentials {
    credentials_in(request.metadata().as_ref(), request.extensions())
}

/// The caller's token and certificate name. etcd's clients send the token as `token`, newer ones as
/// `authorization`.
fn credentials_in(headers: &HeaderMap, extensions: &http::Extensions) -> Credentials {
    let text = |name| optional_header(headers, name)?.to_str().ok();
    let token = text(&TOKEN).or_else(|| text(&header::AUTHORIZATION));
    let common_name = extensions.get::<CommonName>();
    let label = optional_header(headers, &LABEL).filter(|label| !label.is_empty());
    Credentials {
        common_name: common_name.map(|name| name.0.clone()),
        token: token.map(|token| token.trim_prefix("Bearer ").to_string()),
        verified_user: extensions.get().cloned(),
        label: label.map(|label| String::from_utf8_lossy(label.as_bytes()).into()),
        ticket: extensions.get().cloned().unwrap_or_default(),
    }
}

fn read_error(server: &Server, error: ReadError) -> Status {
    status(client_error(server, error))
}

/// Converts a failed read to the error for its client. Stops this member if the local storage failed.
fn client_error(server: &Server, error: ReadError) -> Error {
    match error {
        ReadError::Refused(Error::VersionDamaged) => server.reader().damage_error(),
        ReadError::Refused(error) => error,
        ReadError::Local(error) => {
            server.fail(format!("cannot read the applied state: {error}"));
            Error::Stopped
        }
    }
}

/// The status for a reply that does not match its request. Only a leader running a newer version can send
/// one.
fn unexpected() -> Status {
    message::unexpected_reply()
}

/// The response header for `revision`.
fn header(server: &Server, revision: i64) -> ResponseHeader {
    let (raft_term, leader_id) = server.replica().term_and_leader_id();
    ResponseHeader {
        cluster_id: server.cluster_id(),
        member_id: server.member_id(),
        revision,
        raft_term,
        leader_id,
    }
}
