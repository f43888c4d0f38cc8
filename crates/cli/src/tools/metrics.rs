//! Reads a server's Prometheus metrics.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use pontoon_client::Options;
use pontoon_transport::address::is_encrypted;

use crate::terminal::context::Context;

/// Fetches `/metrics` from one endpoint.
pub async fn fetch(context: &Context, endpoint: &str, timeout: Duration) -> anyhow::Result<String> {
    let fetch = async {
        match context.client.of(endpoint)?.look("/metrics").await {
            Ok(body) => Ok(body.all().await?),
            Err(error) if is_encrypted(&context.options.url(endpoint)) => Err(error.into()),
            Err(_) => fetch_http1(&context.options, endpoint).await,
        }
    };
    match tokio::time::timeout(timeout, fetch).await {
        Ok(body) => Ok(String::from_utf8(body?)?),
        Err(_) => anyhow::bail!("no response within {timeout:?}"),
    }
}

/// Without TLS, etcd treats every HTTP/2 request as gRPC and serves `/metrics` only over HTTP/1.
async fn fetch_http1(options: &Options, endpoint: &str) -> anyhow::Result<Vec<u8>> {
    let stream = TokioIo::new(options.dial(endpoint).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    // The task ends when the sender and the response are dropped.
    tokio::spawn(connection);
    let request = http::Request::get("/metrics").header(http::header::HOST, "localhost");
    let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
    Ok(response.into_body().collect().await?.to_bytes().into())
}

/// The value of a metric without labels.
pub fn value(metrics: &str, name: &str) -> Option<f64> {
    let mut lines = metrics.lines();
    let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.trim().parse().ok()
}
