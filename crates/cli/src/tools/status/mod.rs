//! Fetches the status that a member serves over HTTP: its view of the cluster, its journals and its metrics.
//!
//! None of these needs a login, so a member without a quorum serves them even with authentication.
//! [`StatusClient`] queries one member once, and [`Updates`] follows a member's stream.

mod metrics;
mod updates;

use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Body;
use hyper_util::rt::TokioIo;
use pontoon_client::Options;
use pontoon_proto::status::cluster::ClusterSnapshot;
use pontoon_transport::address::is_encrypted;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;
use tower::ServiceExt;

pub use self::metrics::Metrics;
pub use self::updates::{Update, Updates};

const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_BYTES: usize = 16 << 20;

/// A connection to one member. It never retries, and never moves to another member.
pub struct StatusClient<'a> {
    options: &'a Options,
    url: &'a str,
    channel: Channel,
}

impl<'a> StatusClient<'a> {
    pub async fn connect(options: &'a Options, url: &'a str) -> anyhow::Result<Self> {
        let channel = options.connect(url, None).await?;
        Ok(StatusClient {
            options,
            url,
            channel,
        })
    }

    /// The member's view of the cluster. This fails for etcd.
    pub async fn state(&self) -> anyhow::Result<ClusterSnapshot> {
        self.get_json("/ui/state").await
    }

    /// The records of each member that this one reaches. This fails for etcd.
    pub async fn journal<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        self.get_json("/ui/journal").await
    }

    pub async fn metrics(&self) -> anyhow::Result<Metrics> {
        let fetch = async {
            match self.get("/metrics").await {
                // Without TLS, etcd treats every HTTP/2 request as gRPC.
                Err(_) if !is_encrypted(&self.options.url(self.url)) => self.get_http1("/metrics").await,
                page => page,
            }
        };
        let Page { body, date } = in_time(fetch).await?;
        Ok(Metrics::new(String::from_utf8(body.into())?, date))
    }

    async fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_slice(&in_time(self.get(path)).await?.body)?)
    }

    async fn get(&self, path: &str) -> anyhow::Result<Page> {
        let request = Request::get(path).body(tonic::body::Body::empty())?;
        Page::read(self.channel.clone().oneshot(request).await?).await
    }

    async fn get_http1(&self, path: &str) -> anyhow::Result<Page> {
        let stream = TokioIo::new(self.options.dial(self.url).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        // The task ends when the sender and the response are dropped.
        tokio::spawn(connection);
        let request = Request::get(path).header(header::HOST, "localhost");
        Page::read(sender.send_request(request.body(Empty::<Bytes>::new())?).await?).await
    }
}

/// The view of the member at `url`, if it is a Pontoon member and responds.
pub async fn state_at(options: &Options, url: &str) -> Option<ClusterSnapshot> {
    StatusClient::connect(options, url).await.ok()?.state().await.ok()
}

pub async fn metrics_at(options: &Options, url: &str) -> anyhow::Result<Metrics> {
    StatusClient::connect(options, url).await?.metrics().await
}

struct Page {
    body: Bytes,
    /// The server's time.
    date: Option<SystemTime>,
}

impl Page {
    async fn read<B>(response: Response<B>) -> anyhow::Result<Page>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static>,
    {
        let (head, body) = response.into_parts();
        ensure!(head.status.is_success(), "the server returned {}", head.status);
        ensure!(
            !head.headers.contains_key("grpc-status"),
            "the server returned a gRPC error"
        );
        let date = head.headers.get(header::DATE);
        let body = Limited::new(body, MAX_BYTES).collect().await;
        Ok(Page {
            body: body.map_err(|error| anyhow!(error))?.to_bytes(),
            date: date.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok()),
        })
    }
}

async fn in_time(fetch: impl Future<Output = anyhow::Result<Page>>) -> anyhow::Result<Page> {
    let fetched = tokio::time::timeout(TIMEOUT, fetch).await;
    fetched
        .ok()
        .with_context(|| format!("no response within {TIMEOUT:?}"))?
}
