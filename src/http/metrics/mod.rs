//! The Prometheus metrics page: every metric of a member, with its name, unit and description.
//!
//! The names are etcd's, so that its dashboards and alerts work. Metrics that etcd does not have begin with
//! `pontoon_`. Most values are read from the state at scrape time; events are counted by [`crate::metrics`].
//! Durations are in seconds, and sizes in bytes.
//!
//! - [`text`] covers the text format
//! - [`raft`] covers consensus
//! - [`store`] covers the applied state
//! - [`archive`] covers the reports of archivers
//! - [`disk`] covers disk latencies
//! - [`network`] covers peer traffic
//! - [`requests`] covers client requests
//! - [`process`] covers the process

mod admission;
mod archive;
mod disk;
mod network;
mod process;
mod raft;
mod requests;
mod store;
mod text;

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::{Response, header};
use http_body_util::Full;
use tonic::body::Body;

use self::text::MetricsText;
use super::response::set_header;
use crate::config::HttpOptions;
use crate::server::Server;
use crate::server::archives::hide_locations;

/// Renders the metrics page of `server`.
pub fn respond(
    server: &Server,
    options: &HttpOptions,
    is_client_port: bool,
    compress: bool,
) -> Response<Body> {
    let metrics = server.metrics();
    let mut page = MetricsText(String::with_capacity(128 << 10));
    raft::write(&mut page, server);
    store::write(&mut page, server);
    let mut archives = server.archives().all();
    if is_client_port && server.reader().is_auth_enabled() {
        hide_locations(&mut archives);
    }
    archive::write(&mut page, &archives, server.journal().now() as i64);
    disk::write(&mut page, metrics, server.journal());
    let is_probed = |id| server.replica().health().link(id, |_| ()).is_some();
    network::write(&mut page, server.member_id(), metrics, is_probed);
    requests::write(&mut page, metrics);
    admission::write(&mut page, server);
    process::write(&mut page, server, options);
    let compressed = compress.then(|| gzip(page.0.as_bytes())).and_then(Result::ok);
    let is_compressed = compressed.is_some();
    let text = compressed.unwrap_or_else(|| page.0.into_bytes());
    let mut response = Response::new(Body::new(Full::from(text)));
    if is_compressed {
        set_header(response.headers_mut(), header::CONTENT_ENCODING, "gzip");
    }
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    set_header(response.headers_mut(), header::CONTENT_TYPE, content_type);
    response
}

fn gzip(text: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text)?;
    encoder.finish()
}
