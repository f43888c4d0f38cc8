//! Refuses every request that a web browser could have sent.
//!
//! Any process that can reach the peer port is trusted as a member, and a browser on the same machine or
//! network can reach it on behalf of any web page. A page can POST arbitrary bytes as `text/plain` without a
//! CORS preflight, and tonic decodes a request regardless of its protocol and content type. So a request
//! needs:
//!
//! * HTTP/2, which browsers use only over TLS.
//! * A gRPC content type, which a page can set for another origin only after a preflight.
//! * No `Origin` header. Browsers add one to every POST, even to the page's own origin, so this also stops
//!   DNS rebinding.
//!
//! The requests of etcd members and of gRPC clients are refused too. All refusals are logged, because the
//! error of the other side often does not show the cause.

use std::sync::LazyLock;
use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use http::{Request, Response, StatusCode, Version, header};
use pontoon_transport::tls::CommonName;
use tonic::{Code, Status};
use tower::Service;

use super::warnings::Warnings;
use crate::admission::Ticket;

/// The start of the path of every call between members.
const PEER_SERVICES: &str = "/pontoon.peer.";
const REFUSAL: &str =
    "this is the peer port, which accepts only gRPC from other members: use the client port\n";

static WARNINGS: LazyLock<Warnings> = LazyLock::new(Warnings::default);

/// Passes the calls of members on to the inner service, and responds to all other requests with an error.
#[derive(Clone)]
pub struct GrpcOnly<S>(pub S);

impl<S, B, A> Service<Request<B>> for GrpcOnly<S>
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
        let response = if let Some(status) = refusal(&request) {
            let mut response = Response::new(A::from(REFUSAL));
            *response.status_mut() = status;
            response
        } else if !request.uri().path().starts_with(PEER_SERVICES) {
            let status = Status::new(refusal_code(request.uri().path()), REFUSAL.trim_end());
            status.into_http::<()>().map(|()| A::from(""))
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

fn log_refusal<B>(request: &Request<B>) {
    let path = request.uri().path();
    let certificate = request.extensions().get::<CommonName>().map(|name| &name.0);
    // etcd requests `/members` before it joins, and sends its Raft messages to paths under `/raft`.
    if path == "/members" || path.starts_with("/raft") {
        if WARNINGS.due("etcd").is_some() {
            tracing::warn!(
                certificate,
                "refused an etcd member that tried to join, because etcd and Pontoon cannot be mixed; start that \
                 member with Pontoon, or remove it with `pontoon member remove`; with kubeadm, set \
                 etcd.local.imageRepository and imageTag in its configuration"
            );
        }
    } else if let Some(repeated) = WARNINGS.due("client") {
        let ticket = request.extensions().get::<Ticket>();
        tracing::warn!(
            client = ticket.map(|ticket| ticket.account().name()),
            repeated,
            "refused a client on the peer port: it must use a URL from --advertise-client-urls"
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
