//! Serves the peer port: a few services while the member starts, and all of them once its replica is open.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, header};
use hyper_util::service::TowerToHyperService;
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_proto::pb::pontoon::peer::peer_server::PeerServer;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;

use super::bootstrap::{BootstrapConfig, TakeoverService};
use super::cluster_key::service::{KeyService, KeySource};
use crate::port::listen;
use crate::port::listen::bind::Socket;
use crate::port::listen::peer_gate::{PAGES, PeerGate};
use crate::raft::identity::Identity;
use crate::raft::network::peer_metrics::MeteredService;
use crate::raft::peer_service::PeerService;
use crate::raft::recovery::repair::RepairService;
use crate::server::Server;
use crate::server::resources::fd_limit;

/// Serves peer requests on `runtime`, which must work before this member can serve clients. The tasks exit after
/// `stopping`.
pub fn serve(
    server: &Server,
    service: PeerServer<PeerService>,
    bootstrap: &BootstrapConfig,
    sockets: &[Socket],
    runtime: &Handle,
    stopping: &watch::Receiver<bool>,
) -> io::Result<()> {
    let replica = server.replica();
    let identity = replica.identity();
    let source = KeySource::Running {
        replica: replica.clone(),
        pod: bootstrap.pod.clone(),
    };
    let mut routes = Routes::new(service)
        .add_service(TakeoverService::server(identity.clone(), bootstrap))
        .add_service(RepairService::server(identity.clone(), replica.repair().clone()))
        .add_service(KeyService::server(identity, Some(source)))
        .prepare()
        .into_axum_router();
    for path in PAGES {
        // The state is not read on the runtime of votes and heartbeats.
        let (server, background) = (server.clone(), Handle::current());
        let respond = move |_: Request<_>| {
            let server = server.clone();
            let page = background.spawn(async move { page(&server, path) });
            async {
                Ok::<_, Infallible>(
                    page.await
                        .unwrap_or_else(|_| unavailable("the member is stopping")),
                )
            }
        };
        routes = routes.route_service(path, tower::service_fn(respond));
    }
    let service = MeteredService::new(PeerGate(routes), replica.metrics().clone());
    let _on_its_runtime = runtime.enter();
    listen::serve(
        clone_all(sockets)?,
        fd_limit::max_connections(),
        listen::PEER_CONNECTIONS,
        Arc::default(),
        TowerToHyperService::new(service),
        stopping,
    );
    Ok(())
}

/// Serves `routes` and receives a cluster key, until the result is dropped. With a `source`, it also delivers
/// its key. Other requests fail with `reason`.
pub fn serve_while_starting(
    routes: Routes,
    identity: &Identity,
    source: Option<KeySource>,
    sockets: &[Socket],
    reason: &'static str,
) -> io::Result<watch::Sender<bool>> {
    // `Unimplemented` would be mistaken for an older release.
    let refuse = move |method: Method| async move {
        match method {
            Method::GET => unavailable(reason).map(Body::new),
            _ => Status::unavailable(reason).into_http(),
        }
    };
    let routes = routes.add_service(KeyService::server(identity, source));
    let (stop, stopping) = watch::channel(false);
    listen::serve(
        clone_all(sockets)?,
        fd_limit::max_connections(),
        listen::PEER_CONNECTIONS,
        Arc::default(),
        TowerToHyperService::new(PeerGate(routes.into_axum_router().fallback(refuse))),
        &stopping,
    );
    Ok(stop)
}

fn clone_all(sockets: &[Socket]) -> io::Result<Vec<Socket>> {
    sockets.iter().map(Socket::try_clone).collect()
}

/// One of etcd's pages. Unlike etcd's, the member list has no header with the cluster id. An etcd member that
/// tries to join therefore exits before it has written any data.
fn page(server: &Server, path: &str) -> Response<String> {
    let json = if path == "/version" {
        let version = server.etcd_version();
        json!({"etcdserver": version.to_string(), "etcdcluster": version.of_cluster().to_string()})
    } else {
        match server.members() {
            members if members.is_empty() => return unavailable("the member is not in a cluster yet"),
            members => members.into_iter().map(member_json).collect(),
        }
    };
    let mut response = Response::new(format!("{json}\n"));
    let content_type = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// As in etcd, empty fields are omitted.
fn member_json(member: Member) -> Value {
    let mut json = json!({"id": member.id, "peerURLs": member.peer_ur_ls});
    if member.is_learner {
        json["isLearner"] = true.into();
    }
    if !member.name.is_empty() {
        json["name"] = member.name.into();
    }
    if !member.client_ur_ls.is_empty() {
        json["clientURLs"] = member.client_ur_ls.into();
    }
    json
}

fn unavailable(reason: &str) -> Response<String> {
    let mut response = Response::new(format!("{reason}\n"));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
