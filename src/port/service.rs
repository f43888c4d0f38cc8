//! Passes each request of a serving member to the gRPC services or to the HTTP endpoints.

use std::sync::Arc;

use http::{HeaderValue, Request, header};
use hyper::body::Incoming;
use tower::Service as _;

use crate::admission::Ticket;
use crate::api;
use crate::config::HttpOptions;
use crate::grpc::request_body::{GRPC_COPIES, Messages, RequestBody};
use crate::grpc::{Grpc, ResponseFuture};
use crate::http::Http;
use crate::server::Server;

/// The service of a client port or of a metrics port.
pub struct PortService {
    server: Server,
    /// None on a metrics port.
    grpc: Option<Grpc>,
    http: Arc<Http>,
}

impl PortService {
    /// Serves every endpoint.
    pub fn for_clients(server: &Server, options: HttpOptions) -> anyhow::Result<PortService> {
        let grpc = Grpc::new(server)?;
        Ok(PortService {
            server: server.clone(),
            http: Arc::new(Http::for_clients(server, &grpc, options)?),
            grpc: Some(grpc),
        })
    }

    /// Serves health and metrics only.
    pub fn for_metrics(server: &Server, options: HttpOptions) -> PortService {
        PortService {
            server: server.clone(),
            grpc: None,
            http: Arc::new(Http::for_metrics(server, options)),
        }
    }

    #[inline]
    pub fn call(&self, request: Request<Incoming>, ticket: Ticket) -> ResponseFuture {
        let Some(grpc) = self.grpc.as_ref().filter(|_| is_grpc(&request)) else {
            return self.http.clone().call(request, ticket);
        };
        let messages = Messages {
            is_grpc: true,
            max_bytes: api::message_limit(&self.server) as u64,
            copies: GRPC_COPIES,
        };
        grpc.clone().call(RequestBody::wrap(request, ticket, messages))
    }
}

pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let is_grpc_type = |kind: &HeaderValue| kind.as_bytes().starts_with(b"application/grpc");
    request.version() == http::Version::HTTP_2
        && request
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(is_grpc_type)
}
