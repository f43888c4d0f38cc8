//! A client for the three Kubernetes API requests that a pod makes: get the scale of a StatefulSet, list the
//! volume claims, and annotate its own claim.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::{ClientTls, Files};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use tokio::sync::OnceCell;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const CLAIMS_PER_PAGE: usize = 100;
/// The annotation of a volume claim that records the id of its cluster, in hexadecimal.
const CLUSTER_ANNOTATION: &str = "pontoon/cluster-id";

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ApiError {
    message: String,
    /// `None` if the server did not respond.
    pub status: Option<StatusCode>,
}

/// The fields of a PersistentVolumeClaim that the decision needs.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Claim {
    pub metadata: ClaimMetadata,
    spec: ClaimSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimMetadata {
    pub name: String,
    annotations: BTreeMap<String, String>,
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSpec {
    volume_name: String,
    data_source: Option<IgnoredAny>,
    data_source_ref: Option<IgnoredAny>,
}

impl Claim {
    /// Whether the operator is deleting it.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether it has a volume, or will get one that is not empty.
    pub fn may_have_data(&self) -> bool {
        let spec = &self.spec;
        !spec.volume_name.is_empty() || spec.data_source.is_some() || spec.data_source_ref.is_some()
    }

    /// The cluster that a pod recorded on it, or 0.
    pub fn recorded_cluster(&self) -> u64 {
        let id = self.metadata.annotations.get(CLUSTER_ANNOTATION);
        id.and_then(|id| u64::from_str_radix(id, 16).ok()).unwrap_or(0)
    }
}

#[derive(Deserialize)]
struct ClaimPage {
    items: Vec<Claim>,
    #[serde(default)]
    metadata: PageMetadata,
}

#[derive(Default, Deserialize)]
struct PageMetadata {
    /// Empty on the last page.
    #[serde(default, rename = "continue")]
    next: String,
}

/// The `scale` subresource of a StatefulSet.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub(super) struct Scale {
    /// The desired number of pods.
    pub spec: Count,
    /// The number of existing pods, including those that are terminating.
    pub status: Count,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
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
    pub async fn scale(&self, name: &str) -> Result<Scale, ApiError> {
        let path = format!(
            "/apis/apps/v1/namespaces/{}/statefulsets/{name}/scale",
            self.namespace
        );
        let what = format!("read the scale of StatefulSet {name}");
        self.call(&what, "get statefulsets/scale", &path, None).await
    }

    /// The claims whose names start with `prefix`. A claim that was restored by hand may lack the release's
    /// labels, so this uses no selector.
    pub async fn claims(&self, prefix: &str) -> Result<Vec<Claim>, ApiError> {
        let mut claims = Vec::new();
        let mut next = String::new();
        loop {
            // The token is in URL-safe base64.
            let path = format!("{}?limit={CLAIMS_PER_PAGE}&continue={next}", self.claims_path());
            let permission = "list persistentvolumeclaims";
            let page: ClaimPage = self
                .call("list the volume claims", permission, &path, None)
                .await?;
            claims.extend(
                page.items
                    .into_iter()
                    .filter(|claim| claim.metadata.name.starts_with(prefix)),
            );
            next = page.metadata.next;
            if next.is_empty() {
                return Ok(claims);
            }
        }
    }

    /// Records on the claim `name` that its volume belongs to `cluster`.
    pub async fn record_cluster(&self, name: &str, cluster: u64) -> Result<(), ApiError> {
        let path = format!("{}/{name}", self.claims_path());
        let patch = json!({"metadata": {"annotations": {CLUSTER_ANNOTATION: format!("{cluster:x}")}}});
        let what = format!("annotate the volume claim {name}");
        let patched = self.call(&what, "patch that claim", &path, Some(patch.to_string()));
        patched.await.map(|IgnoredAny| ())
    }

    fn claims_path(&self) -> String {
        format!("/api/v1/namespaces/{}/persistentvolumeclaims", self.namespace)
    }

    /// Sends a GET request, or a PATCH request with `patch`. `what` and `permission` describe it in an error.
    async fn call<T: DeserializeOwned>(
        &self,
        what: &str,
        permission: &str,
        path: &str,
        patch: Option<String>,
    ) -> Result<T, ApiError> {
        let error = |problem: String, status| ApiError {
            message: format!("cannot {what} at {}: {problem}", self.url),
            status,
        };
        let response = tokio::time::timeout(TIMEOUT, self.send(path, patch)).await;
        match response
            .context("the request timed out")
            .and_then(|response| response)
        {
            Ok((StatusCode::OK, body)) => serde_json::from_slice(&body)
                .map_err(|invalid| error(format!("unexpected response: {invalid}"), None)),
            Ok((status @ StatusCode::FORBIDDEN, _)) => Err(error(
                format!("{status}: allow the service account to {permission}"),
                Some(status),
            )),
            Ok((status, _)) => Err(error(status.to_string(), Some(status))),
            Err(cause) => Err(error(format!("{cause:#}"), None)),
        }
    }

    async fn send(&self, path: &str, patch: Option<String>) -> anyhow::Result<(StatusCode, Bytes)> {
        // The kubelet rotates the token.
        let token = tokio::fs::read_to_string(&self.token_file).await;
        let token = token.with_context(|| format!("cannot read {}", self.token_file.display()))?;
        let mut authorization = HeaderValue::try_from(format!("Bearer {}", token.trim()))?;
        authorization.set_sensitive(true);
        let request = Request::builder()
            .uri(path)
            .header(AUTHORIZATION, authorization)
            .header(ACCEPT, "application/json");
        let request = match patch {
            None => request.body(Body::empty())?,
            Some(patch) => request
                .method(Method::PATCH)
                .header(CONTENT_TYPE, "application/merge-patch+json")
                .body(Body::new(Full::<Bytes>::from(patch)))?,
        };

        let connect = || self.options.connect(&self.url, None);
        let channel = self.channel.get_or_try_init(connect).await?;
        let response = channel.clone().oneshot(request).await;
        let response = response.map_err(|error| anyhow::Error::msg(root_cause(&error)))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await;
        Ok((status, body.map_err(anyhow::Error::from_boxed)?.to_bytes()))
    }
}
