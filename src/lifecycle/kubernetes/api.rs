//! Reads the replica count of a StatefulSet from the Kubernetes API. No other API is used.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::{ClientTls, Files};
use serde::Deserialize;
use tokio::sync::OnceCell;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The `scale` subresource of a StatefulSet.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Scale {
    /// The desired number of pods.
    pub spec: Count,
    /// The number of existing pods, including those that are terminating.
    pub status: Count,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Count {
    /// The API omits a zero.
    #[serde(default)]
    pub replicas: u32,
}

/// A client of the API server, with the pod's service account.
pub(super) struct ApiClient {
    url: String,
    namespace: String,
    token_file: PathBuf,
    options: pontoon_client::Options,
    /// Reconnects by itself once it has been connected.
    channel: OnceCell<Channel>,
}

impl ApiClient {
    /// Reads the pod's environment and service account, without connecting.
    pub fn new(service_account_dir: PathBuf) -> anyhow::Result<ApiClient> {
        let variable = |name| {
            std::env::var(name).with_context(|| format!("{name} is not set: this process is not in a pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let namespace_file = service_account_dir.join("namespace");
        let namespace = std::fs::read_to_string(&namespace_file).with_context(|| {
            format!(
                "cannot read {}: mount the service account token",
                namespace_file.display()
            )
        })?;
        let tls = ClientTls::new(Files {
            ca: service_account_dir.join("ca.crt"),
            ..Files::default()
        })?;
        Ok(ApiClient {
            url: if host.contains(':') {
                format!("https://[{host}]:{port}")
            } else {
                format!("https://{host}:{port}")
            },
            namespace: namespace.trim().to_string(),
            token_file: service_account_dir.join("token"),
            options: pontoon_client::Options {
                dial_timeout: TIMEOUT,
                tls: Some(Arc::new(tls)),
                ..Default::default()
            },
            channel: OnceCell::new(),
        })
    }

    /// The current scale of the StatefulSet `name`.
    pub async fn scale(&self, name: &str) -> Result<Scale, String> {
        let response = tokio::time::timeout(TIMEOUT, self.request_scale(name)).await;
        response
            .context("the request timed out")
            .and_then(|scale| scale)
            .map_err(|error| {
                format!(
                    "cannot read the scale of StatefulSet {name} from {}: {error:#}",
                    self.url
                )
            })
    }

    async fn request_scale(&self, name: &str) -> anyhow::Result<Scale> {
        // The kubelet rotates the token.
        let token = tokio::fs::read_to_string(&self.token_file).await;
        let token = token.with_context(|| format!("cannot read {}", self.token_file.display()))?;
        let mut authorization = HeaderValue::try_from(format!("Bearer {}", token.trim()))?;
        authorization.set_sensitive(true);
        let path = format!(
            "/apis/apps/v1/namespaces/{}/statefulsets/{name}/scale",
            self.namespace
        );
        let request = Request::get(path)
            .header(AUTHORIZATION, authorization)
            .header(ACCEPT, "application/json")
            .body(Body::empty())?;

        let connect = || self.options.connect(&self.url, None);
        let channel = self.channel.get_or_try_init(connect).await?;
        let response = channel.clone().oneshot(request).await;
        let response = response.map_err(|error| anyhow::Error::msg(root_cause(&error)))?;
        match response.status() {
            StatusCode::OK => {}
            status @ StatusCode::FORBIDDEN => {
                bail!("{status}: allow the service account to get statefulsets/scale")
            }
            status => bail!("{status}"),
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        serde_json::from_slice(&body).context("the response is not a Scale object")
    }
}
