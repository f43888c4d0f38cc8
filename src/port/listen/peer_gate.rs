//! Decides which requests reach the services of the peer port.
//!
//! **Outsiders.** Once the members authenticate each other, a peer without their key may call only
//! [`PUBLIC_METHODS`]. A new method is therefore private unless it is listed.
//!
//! **Browsers.** Until then, any process that can reach the port is trusted as a member, and a browser on the
//! same machine or network can reach it on behalf of any web page. A page can POST arbitrary bytes as `text/plain` without a
//! CORS preflight, and tonic decodes a request regardless of its protocol and content type. So a request
//! needs:
//!
//! * HTTP/2, which browsers use only over TLS.
//! * A gRPC content type, which a page can set for another origin only after a preflight.
//! * No `Origin` header. Browsers add one to every POST, even to the page's own origin, so this also stops
//!   DNS rebinding.
//!
//! A GET for one of the [`PAGES`] needs only the last of these. The requests of etcd members and of gRPC clients are refused too. All refusals are logged, because the
//! error of the other side often does not show the cause.

use std::sync::LazyLock;
use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use http::{Method, Request, Response, StatusCode, Version, header};
use pontoon_transport::tls::CommonName;
use pontoon_transport::tls::keyring::Outsider;
use tonic::{Code, Status};
use tower::Service;

use super::warnings::Warnings;
use crate::admission::Ticket;

/// The start of the path of every call between members.
const PEER_SERVICES: &str = "/pontoon.peer.";
const REFUSAL: &str =
    "this is the peer port, which accepts only gRPC from other members: use the client port\n";

/// The methods that need no cluster key. None of them returns stored data, or changes a member.
const PUBLIC_METHODS: [&str; 4] = [
    "/pontoon.peer.Peer/Identify",
    "/pontoon.peer.Takeover/Describe",
    "/pontoon.peer.ClusterKeys/Request",
    "/pontoon.peer.ClusterKeys/Deliver",
];
/// etcd's read-only pages.
pub const PAGES: [&str; 2] = ["/members", "/version"];
const KEY_REQUIRED: &str =
    "the members of this cluster authenticate each other, and the caller lacks their key";

static WARNINGS: LazyLock<Warnings> = LazyLock::new(Warnings::default);

/// Passes the calls of members on to the inner service, and responds to all other requests with an error.
#[derive(Clone)]
pub struct PeerGate<S>(pub S);

impl<S, B, A> Service<Request<B>> for PeerGate<S>
where
    S: Service<Request<B>, Response = Response<A>>,
    A: From<&'static str>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let response = if is_page_request(&request) {
            // etcd requests the list before it joins, and exits because the response names no cluster.
            if path == "/members" && is_from_go(&request) {
                log_etcd_member(&request);
            }
            return Either::Left(self.0.call(request));
        } else if let Some(status) = refusal(&request) {
            let mut response = Response::new(A::from(REFUSAL));
            *response.status_mut() = status;
            response
        } else if !path.starts_with(PEER_SERVICES) {
            let status = Status::new(refusal_code(path), REFUSAL.trim_end());
            status.into_http::<()>().map(|()| A::from(""))
        } else if request.extensions().get::<Outsider>().is_some() && !PUBLIC_METHODS.contains(&path) {
            // A member that is new or was down gets here too, before it has requested the key.
            if let Some(repeated) = WARNINGS.due("outsider") {
                let client = client_name(&request);
                tracing::info!(client, repeated, "refused a peer that lacks the cluster key");
            }
            let refusal = Status::unauthenticated(KEY_REQUIRED).into_http::<()>();
            return Either::Right(ready(Ok(refusal.map(|()| A::from("")))));
        } else {
            return Either::Left(self.0.call(request));
        };
        log_refusal(&request);
        Either::Right(ready(Ok(response)))
    }
}

/// `pontoon-client` skips an endpoint without etcd's services. For any other service, clients take
/// `Unimplemented` to mean that the server lacks a feature, and hide the message.
fn refusal_code(path: &str) -> Code {
    if path.starts_with("/etcdserverpb.") {
        Code::Unimplemented
    } else {
        Code::FailedPrecondition
    }
}

fn is_page_request<B>(request: &Request<B>) -> bool {
    request.method() == Method::GET
        && PAGES.contains(&request.uri().path())
        && !request.headers().contains_key(header::ORIGIN)
}

fn is_from_go<B>(request: &Request<B>) -> bool {
    let agent = request.headers().get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client/"))
}

fn client_name<B>(request: &Request<B>) -> Option<String> {
    let ticket = request.extensions().get::<Ticket>()?;
    Some(ticket.account().name().to_string())
}

fn log_refusal<B>(request: &Request<B>) {
    // etcd sends its Raft messages to paths under `/raft`.
    if request.uri().path().starts_with("/raft") {
        log_etcd_member(request);
    } else if let Some(repeated) = WARNINGS.due("client") {
        tracing::warn!(
            client = client_name(request),
            repeated,
            "refused a client on the peer port: it must use a URL from --advertise-client-urls"
        );
    }
}

fn log_etcd_member<B>(request: &Request<B>) {
    if WARNINGS.due("etcd").is_some() {
        tracing::warn!(
            certificate = request.extensions().get::<CommonName>().map(|name| &name.0),
            "refused an etcd member that tried to join, because etcd and Pontoon cannot be mixed; start that \
             member with Pontoon, or remove it with `pontoon member remove`; with kubeadm, set \
             etcd.local.imageRepository and imageTag in its configuration. Ignore this if another Go program \
             requested /members"
        );
    }
}

fn refusal<B>(request: &Request<B>) -> Option<StatusCode> {
    let headers = request.headers();
    let content_type = headers.get(header::CONTENT_TYPE).map(|value| value.as_bytes());
    if headers.contains_key(header::ORIGIN) {
        Some(StatusCode::FORBIDDEN)
    } else if request.version() != Version::HTTP_2 {
        Some(StatusCode::HTTP_VERSION_NOT_SUPPORTED)
    } else if !matches!(
        content_type,
        Some(b"application/grpc" | b"application/grpc+proto")
    ) {
        Some(StatusCode::UNSUPPORTED_MEDIA_TYPE)
    } else {
        None
    }
}
