//! A stand-in for the Kubernetes API server, which serves the scale of StatefulSets and the volume claims.
//! It has no HTTP/2, as with `--disable-http2-serving`. `just test-kubernetes` tests against a real one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use pontoon::tls::{Files, ServerTls};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

use crate::support::tls::Authority;

const NAMESPACE: &str = "stores";
/// Sent with status 429.
pub const RETRY_AFTER_SECONDS: u64 = 2;
const TOKEN: &str = "service-account-token";

#[derive(Default)]
struct Objects {
    /// By path.
    scales: BTreeMap<String, Value>,
    /// By name.
    claims: BTreeMap<String, Value>,
    error: Option<StatusCode>,
    /// When the requests arrived that failed with `error`.
    failures: Vec<Instant>,
}

type Shared = Arc<Mutex<Objects>>;

pub struct ApiServer {
    pub port: u16,
    pub service_account_dir: PathBuf,
    objects: Shared,
    task: JoinHandle<()>,
}

impl ApiServer {
    pub async fn start(dir: &Path) -> ApiServer {
        let authority = Authority::new(dir, "service-account");
        std::fs::copy(authority.ca(), authority.dir.join("ca.crt")).unwrap();
        std::fs::write(authority.dir.join("namespace"), NAMESPACE).unwrap();
        std::fs::write(authority.dir.join("token"), TOKEN).unwrap();
        let files = Files {
            ca: PathBuf::new(),
            ..authority.sign("api-server")
        };
        let tls = ServerTls::new(files.into()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let objects = Shared::default();
        ApiServer {
            port: listener.local_addr().unwrap().port(),
            service_account_dir: authority.dir,
            task: tokio::spawn(serve(listener, Arc::new(tls), objects.clone())),
            objects,
        }
    }

    /// Sets the desired and the current number of pods.
    pub fn set_scale(&self, set: &str, desired: usize, current: usize) {
        // The real server omits a desired count of zero.
        let spec = if desired == 0 {
            json!({})
        } else {
            json!({"replicas": desired})
        };
        let scale = json!({"kind": "Scale", "spec": spec, "status": {"replicas": current}});
        self.objects.lock().unwrap().scales.insert(scale_path(set), scale);
    }

    /// Creates a bound claim for the pod, unless it has one.
    pub fn create_claim(&self, pod: &str) {
        let name = format!("data-{pod}");
        let claim = json!({"metadata": {"name": name}, "spec": {"volumeName": "volume"}});
        self.objects.lock().unwrap().claims.entry(name).or_insert(claim);
    }

    /// Deletes a claim that its pod still uses.
    pub fn terminate_claim(&self, pod: &str) {
        let claims = &mut self.objects.lock().unwrap().claims;
        let claim = claims.get_mut(&format!("data-{pod}")).unwrap();
        claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    }

    /// Deletes a StatefulSet, but not its pods.
    pub fn orphan(&self, set: &str) {
        self.objects
            .lock()
            .unwrap()
            .scales
            .insert(scale_path(set), Value::Null);
    }

    pub fn delete_claim(&self, pod: &str) {
        self.objects.lock().unwrap().claims.remove(&format!("data-{pod}"));
    }

    pub fn has_record(&self, pod: &str) -> bool {
        let claims = &self.objects.lock().unwrap().claims;
        claims[&format!("data-{pod}")]["metadata"]["annotations"]["pontoon/cluster-id"].is_string()
    }

    /// Makes all requests fail, or succeed again.
    pub fn set_error(&self, error: Option<StatusCode>) {
        self.objects.lock().unwrap().error = error;
    }

    pub fn failures(&self) -> Vec<Instant> {
        self.objects.lock().unwrap().failures.clone()
    }

    /// Closes the port and all connections.
    pub fn stop(&self) {
        self.task.abort();
    }
}

fn scale_path(set: &str) -> String {
    format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{set}/scale")
}

async fn serve(listener: TcpListener, tls: Arc<ServerTls>, objects: Shared) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let (tls, objects) = (tls.clone(), objects.clone());
        connections.spawn(async move {
            let (stream, _) = tls.accept(stream).await.ok()?;
            let service = service_fn(|request| respond(request, objects.clone()));
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            connection.await.ok()
        });
    }
}

async fn respond(request: Request<Incoming>, objects: Shared) -> hyper::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let objects = &mut *objects.lock().unwrap();
    let path = head.uri.path();
    let claims = format!("/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims");
    let result = if let Some(error) = objects.error {
        objects.failures.push(Instant::now());
        Err(error)
    } else if !head.headers.contains_key("host") {
        Err(StatusCode::BAD_REQUEST)
    } else if head.headers["authorization"] != format!("Bearer {TOKEN}") {
        Err(StatusCode::UNAUTHORIZED)
    } else if path == claims {
        // One claim per page, to exercise the pagination.
        let page = head.uri.query().unwrap().split("continue=").nth(1).unwrap();
        let page: usize = page.parse().unwrap_or(0);
        let items = Vec::from_iter(objects.claims.values().nth(page));
        let next = items.first().map_or(String::new(), |_| (page + 1).to_string());
        Ok(json!({"items": items, "metadata": {"continue": next}}))
    } else if let Some(name) = path.strip_prefix(&format!("{claims}/")) {
        let patch: Value = serde_json::from_slice(&body).unwrap();
        let claim = objects.claims.get_mut(name).ok_or(StatusCode::NOT_FOUND);
        claim.map(|claim| {
            claim["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
            claim.clone()
        })
    } else {
        objects.scales.get(path).cloned().ok_or(StatusCode::FORBIDDEN)
    };
    let (status, body) = match result {
        Ok(Value::Null) => (StatusCode::NOT_FOUND, String::new()),
        Ok(object) => (StatusCode::OK, object.to_string()),
        Err(status) => (status, String::new()),
    };
    let mut response = Response::builder().status(status);
    if status == StatusCode::TOO_MANY_REQUESTS {
        response = response.header("retry-after", RETRY_AFTER_SECONDS);
    }
    Ok(response.body(body).unwrap())
}
