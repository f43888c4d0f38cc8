//! The client APIs: gRPC, the JSON gateway and plain HTTP.

mod admission;
mod authority;
mod bad_input;
mod browsers;
mod concurrency;
mod exposure;
mod gateway;
mod grpc;
pub mod history;
mod http;
mod http_pages;
mod leader_id;
mod lease;
mod maintenance;
mod public_routes;
mod range_stream;
mod streamed;
mod watch;
mod websocket;
