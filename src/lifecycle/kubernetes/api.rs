//! A client for the three Kubernetes API requests that a pod makes: get the scale of a StatefulSet, list the
//! volume claims, and annotate its own claim.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use tokio::time::Instant;

use super::connection::Connections;

/// The longest `Retry-After` that is honored, so that a wrong one cannot block scaling for long.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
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
    connections: Connections,
    namespace: String,
    token_file: PathBuf,
    /// When the last `Retry-After` ends, and the status of its response. Until then, all requests fail with that
    /// status without being sent. They do not wait, because a pod that starts or terminates has other work.
    pause: Mutex<Option<(Instant, StatusCode)>>,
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
        Ok(ApiClient {
            connections: Connections::new(&host, &port, service_account_dir.join("ca.crt"))?,
            namespace: namespace.trim().to_string(),
            token_file: service_account_dir.join("token"),
            pause: Mutex::default(),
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
            message: format!("cannot {what} at {}: {problem}", self.connections.url()),
            status,
        };
        match self.send(path, patch).await {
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
        let pause = *self.pause.lock();
        if let Some((_, status)) = pause.filter(|(end, _)| Instant::now() < *end) {
            return Ok((status, Bytes::new()));
        }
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
            None => request.body(String::new())?,
            Some(patch) => request
                .method(Method::PATCH)
                .header(CONTENT_TYPE, "application/merge-patch+json")
                .body(patch)?,
        };

        let response = self.connections.send(request).await?;
        if let Some(delay) = retry_after(&response) {
            let mut pause = self.pause.lock();
            *pause = (*pause).max(Some((Instant::now() + delay, response.status())));
        }
        Ok((response.status(), response.into_body()))
    }
}

/// The delay that an overloaded or unavailable server requests, in seconds or as a date.
fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let status = response.status();
    if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
        return None;
    }
    let value = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let delay = match value.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = httpdate::parse_http_date(value).ok()?;
            date.duration_since(SystemTime::now()).ok()?
        }
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_bounded() {
        for (status, value, expected) in [
            (429, "2", Some(Duration::from_secs(2))),
            (503, "86400", Some(MAX_RETRY_AFTER)),
            (503, "Thu, 01 Jan 2150 00:00:00 GMT", Some(MAX_RETRY_AFTER)),
            (503, "Sat, 01 Jan 2000 00:00:00 GMT", None),
            (429, "-1", None),
            (200, "2", None),
        ] {
            let response = Response::builder().status(status).header(RETRY_AFTER, value);
            let response = response.body(Bytes::new()).unwrap();
            assert_eq!(retry_after(&response), expected, "{status} {value}");
        }
    }
}
