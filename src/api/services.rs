//! Combines all services of the client port into one, and enforces the [`policy`] of each method.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::TryFutureExt;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body::Body as HttpBody;
use pontoon_proto::error::Error;
use pontoon_proto::message;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

use super::encoded_stream::install_body;
use super::kv::unary::{Encoding, FastMethod};
use super::{Api, ResponseFuture, credentials_in, optional_header, policy, status};

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = optional_header(headers, &ACCEPT_ENCODING).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.split(',').any(|name| name.trim() == "gzip"))
}

/// The status for an unauthorized call. For some methods, etcd returns the unwrapped error of its auth store.
fn refusal(path: &str, refused: Error) -> Status {
    let method = path.strip_prefix("/etcdserverpb.Maintenance/");
    let is_bare = matches!(method, Some("Defragment" | "Hash" | "HashKV" | "Snapshot"));
    match refused {
        Error::PermissionDenied if is_bare => message::bare_permission_denied(),
        refused => status(refused),
    }
}

/// The combined service. Cheap to clone.
#[derive(Clone)]
pub struct Services {
    /// Used by the fast path of the KV service.
    pub(super) api: Arc<Api>,
    /// The maximum size of a request, in bytes.
    pub(super) limit: usize,
    pub(super) routes: Routes,
}

impl<B> Service<Request<B>> for Services
where
    B: HttpBody<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> ResponseFuture {
        let compression = optional_header(request.headers(), &ENCODING).filter(|name| *name != "identity");
        // tonic rejects other compressions.
        if compression.is_none_or(|name| name == "gzip")
            && let Some(method) = FastMethod::of(request.uri().path())
        {
            let encoding = Encoding {
                limit: self.limit,
                has_gzip_request: compression.is_some(),
                has_gzip_response: compression.is_some() && accepts_gzip(request.headers()),
            };
            return method.call(self.api.clone(), encoding, request.map(Body::new));
        }
        if compression.is_none() {
            // As in etcd, an uncompressed request gets an uncompressed response, even if the client accepts
            // compression.
            request.headers_mut().remove(&ACCEPT_ENCODING);
        }
        let path = request.uri().path();
        let is_guarded = self.api.server.reader().auth().enabled();
        let Some(policy) = is_guarded.then(|| policy::required_role(path)).flatten() else {
            return Box::pin(self.routes.call(request).map_ok(install_body));
        };
        let api = self.api.clone();
        let mut routes = self.routes.clone();
        Box::pin(async move {
            let creds = credentials_in(request.headers(), request.extensions());
            match policy::permit(&api.server, policy, &creds).await {
                Ok(()) => routes.call(request).await.map(install_body),
                Err(refused) => Ok(refusal(request.uri().path(), refused).into_http()),
            }
        })
    }
}
