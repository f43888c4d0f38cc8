//! Sends HTTP requests to the API server. They use HTTP/1.1, because an API server can be configured without HTTP/2.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::header::HOST;
use http::{Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::ClientTls;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// Opens connections to one server, and keeps one for the next request.
pub(super) struct Connections {
    /// The host and the port.
    authority: String,
    options: pontoon_client::Options,
    idle: Mutex<Option<Connection>>,
}

/// Closes when it is dropped, so a request that failed or timed out leaves no broken connection for the next.
struct Connection {
    sender: SendRequest<String>,
    _task: JoinSet<hyper::Result<()>>,
}

impl Connections {
    pub fn new(host: &str, port: &str, ca_file: PathBuf) -> anyhow::Result<Connections> {
        Ok(Connections {
            authority: if host.contains(':') {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            },
            options: pontoon_client::Options {
                dial_timeout: TIMEOUT,
                tls: Some(Arc::new(ClientTls::for_http1(ca_file)?)),
                ..Default::default()
            },
            idle: Mutex::default(),
        })
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.authority)
    }

    /// Sends a request whose URI is a path, and returns the whole response.
    pub async fn send(&self, mut request: Request<String>) -> anyhow::Result<Response<Bytes>> {
        request.headers_mut().insert(HOST, self.authority.parse()?);
        let response = tokio::time::timeout(TIMEOUT, self.exchange(request)).await;
        response.context("the request timed out")?
    }

    async fn exchange(&self, request: Request<String>) -> anyhow::Result<Response<Bytes>> {
        let mut connection = self.connection().await?;
        let response = connection.sender.send_request(request).await;
        let response = response.map_err(|error| anyhow::Error::msg(root_cause(&error)))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        *self.idle.lock() = Some(connection);
        Ok(Response::from_parts(head, body))
    }

    async fn connection(&self) -> anyhow::Result<Connection> {
        let idle = self.idle.lock().take();
        if let Some(mut connection) = idle
            && connection.sender.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let stream = self.options.dial(&self.url()).await?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        let mut task = JoinSet::new();
        task.spawn(driver);
        Ok(Connection { sender, _task: task })
    }
}
