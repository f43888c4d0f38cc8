//! A stand-in for the Kubernetes API server, which serves only the scale of StatefulSets. `just
//! test-kubernetes` tests against a real one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use pontoon::tls::{Files, ServerTls};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

use crate::support::tls::Authority;

const NAMESPACE: &str = "stores";
const TOKEN: &str = "service-account-token";

/// The responses, by path.
type Scales = Arc<Mutex<BTreeMap<String, Value>>>;

pub struct ApiServer {
    pub port: u16,
    pub service_account_dir: PathBuf,
    scales: Scales,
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
        let scales = Scales::default();
        ApiServer {
            port: listener.local_addr().unwrap().port(),
            service_account_dir: authority.dir,
            task: tokio::spawn(serve(listener, Arc::new(tls), scales.clone())),
            scales,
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
        let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{set}/scale");
        let scale = json!({"kind": "Scale", "spec": spec, "status": {"replicas": current}});
        self.scales.lock().unwrap().insert(path, scale);
    }

    /// Closes the port and all connections.
    pub fn stop(&self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, tls: Arc<ServerTls>, scales: Scales) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let (tls, scales) = (tls.clone(), scales.clone());
        connections.spawn(async move {
            let (stream, _) = tls.accept(stream).await.ok()?;
            let service =
                service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(&request, &scales))));
            let connection =
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
            connection.await.ok()
        });
    }
}

fn respond(request: &Request<Incoming>, scales: &Scales) -> Response<String> {
    let is_authenticated = request.headers()["authorization"] == format!("Bearer {TOKEN}");
    let (status, body) = match scales.lock().unwrap().get(request.uri().path()) {
        _ if !is_authenticated => (StatusCode::UNAUTHORIZED, String::new()),
        Some(scale) => (StatusCode::OK, scale.to_string()),
        None => (StatusCode::FORBIDDEN, String::new()),
    };
    Response::builder().status(status).body(body).unwrap()
}
