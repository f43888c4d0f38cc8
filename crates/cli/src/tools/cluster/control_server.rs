//! The HTTP interface through which the web page injects faults into `pontoon cluster`.
//!
//! ```text
//! GET  /state   {"members":[{"name":"node1","state":"running","pid":4711,"url":"http://127.0.0.1:2379",
//!                            "firewall":"open","disk":"slow","disk_ms":400},…],
//!                "links":[{"from":"node1","to":"node2","mode":"up"},…]}
//! POST /do      {"act":"kill","member":"node1"}        kill, stop, pause, resume, start, wipe, lead
//! POST /do      {"act":"link","from":"node1","to":"node2","mode":"slow","ms":150}      up, cut, slow
//! POST /do      {"act":"firewall","member":"node1","mode":"inbound"}                 open, inbound, outbound
//! POST /do      {"act":"disk","member":"node1","mode":"slow","ms":400}               ok, slow, hung
//! ```
//!
//! Link, firewall and disk faults last until they are healed, even if the member restarts.
//!
//! Requests can kill processes, so access is narrow:
//!
//! - The server listens on loopback only.
//! - Each request needs the token of this run. The terminal prints it within the fragment of the page's URL,
//!   which browsers do not send to servers.
//! - The `Host` header must be the server's own address. This stops pages that reach it by DNS rebinding.
//! - The `Origin` header, if there is one, must be that of a member's page.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpListener;

use super::link_proxy::{Firewall, LinkMode, LinkState};
use super::local_cluster::LocalCluster;
use super::member::MemberAction;
use crate::tools::cluster::playground::{DiskMode, DiskState};

const MAX_REQUEST_BYTES: usize = 4096;
/// Pause after a failed accept.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// The delay of each sync on a slow disk, unless the request specifies one.
const DEFAULT_DELAY_MS: u64 = 400;
pub const MAX_DELAY_MS: u64 = 10_000;

/// The body of `POST /do`.
#[derive(Debug, Deserialize)]
#[serde(tag = "act", rename_all = "lowercase")]
enum ControlRequest {
    Kill {
        member: String,
    },
    Stop {
        member: String,
    },
    Pause {
        member: String,
    },
    Resume {
        member: String,
    },
    Start {
        member: String,
    },
    Wipe {
        member: String,
    },
    Lead {
        member: String,
    },
    Link {
        from: String,
        to: String,
        mode: LinkMode,
        #[serde(default)]
        ms: u64,
    },
    Firewall {
        member: String,
        mode: Firewall,
    },
    Disk {
        member: String,
        mode: DiskMode,
        ms: Option<u64>,
    },
}

pub async fn listen() -> std::io::Result<(SocketAddr, TcpListener)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    Ok((listener.local_addr()?, listener))
}

pub fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub async fn serve(cluster: Arc<LocalCluster>, listener: TcpListener) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // The usual cause is a temporary lack of file descriptors.
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let cluster = cluster.clone();
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let cluster = cluster.clone();
                async move { Ok::<_, Infallible>(handle(&cluster, request).await) }
            });
            let server = auto::Builder::new(TokioExecutor::new());
            // An error here means that the client closed the connection.
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

async fn handle(cluster: &LocalCluster, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let mut response = match check_access(cluster, &request) {
        Err(refused) => text_response(StatusCode::FORBIDDEN, refused),
        Ok(()) if request.method() == Method::OPTIONS => text_response(StatusCode::NO_CONTENT, ""),
        Ok(()) => route(cluster, request).await,
    };
    // An origin that passed `check_access` is a member's page.
    if let Some(origin) = origin.filter(|_| response.status() != StatusCode::FORBIDDEN) {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let allowed = HeaderValue::from_static("authorization, content-type");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
        headers.insert(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// The reason if the request is refused. A CORS preflight (`OPTIONS`) carries no token.
fn check_access<B>(cluster: &LocalCluster, request: &Request<B>) -> Result<(), &'static str> {
    let header_value = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let own_address = cluster.control.to_string();
    let host = header_value(header::HOST).or(request.uri().authority().map(http::uri::Authority::as_str));
    if host != Some(own_address.as_str()) {
        return Err("the Host header names another address\n");
    }
    let is_ours = |origin: &str| {
        let rest = ["http://127.0.0.1:", "http://localhost:"];
        let port = rest.iter().find_map(|prefix| origin.strip_prefix(prefix));
        let port = port.and_then(|port| port.parse::<u16>().ok());
        port.is_some_and(|port| cluster.members.iter().any(|member| member.client_port == port))
    };
    if header_value(header::ORIGIN).is_some_and(|origin| !is_ours(origin)) {
        return Err("requests from other origins are refused\n");
    }
    let token = header_value(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    if request.method() == Method::OPTIONS || token == Some(cluster.token.as_str()) {
        Ok(())
    } else {
        Err("the token is missing or wrong: open the address that pontoon cluster printed\n")
    }
}

async fn route(cluster: &LocalCluster, request: Request<Incoming>) -> Response<Full<Bytes>> {
    match (request.method(), request.uri().path()) {
        (&Method::GET, "/state") => {
            let mut response = text_response(StatusCode::OK, state(cluster).to_string());
            let kind = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        (&Method::POST, "/do") => {
            let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES)
                .collect()
                .await;
            let command = body
                .ok()
                .and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
            let Some(command) = command else {
                return text_response(StatusCode::BAD_REQUEST, "the request is malformed\n");
            };
            match execute(cluster, command).await {
                Ok(message) => text_response(StatusCode::OK, message),
                Err(error) => text_response(StatusCode::CONFLICT, format!("{error:#}")),
            }
        }
        _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn state(cluster: &LocalCluster) -> serde_json::Value {
    let name = |at: usize| cluster.members.get(at).map(|member| member.name.as_str());
    let members = cluster.members.iter().enumerate().map(|(index, member)| {
        let (state, pid) = member.state();
        let disk = member.disk();
        json!({
            "name": member.name,
            "state": state,
            "pid": pid,
            "url": member.client_url(),
            "firewall": cluster.links.firewall(index),
            "disk": disk.mode,
            "disk_ms": disk.ms,
        })
    });
    let links = cluster.links.all().into_iter().map(|((from, to), link)| {
        json!({"from": name(from), "to": name(to), "mode": link.mode, "ms": link.delay.as_millis() as u64})
    });
    json!({"members": members.collect::<Vec<_>>(), "links": links.collect::<Vec<_>>()})
}

async fn execute(cluster: &LocalCluster, command: ControlRequest) -> anyhow::Result<String> {
    let (action, member) = match command {
        ControlRequest::Link { from, to, mode, ms } => {
            let link = LinkState {
                mode,
                delay: Duration::from_millis(ms.min(MAX_DELAY_MS)),
            };
            let from = cluster.index_of(&from)?;
            let to = cluster.index_of(&to)?;
            anyhow::ensure!(cluster.links.set(from, to, link), "there is no such link");
            return Ok("done".to_string());
        }
        ControlRequest::Firewall { member, mode } => return set_firewall(cluster, &member, mode),
        ControlRequest::Disk { member, mode, ms } => return set_disk(cluster, &member, mode, ms),
        ControlRequest::Lead { member } => return cluster.transfer_leadership(&member).await,
        ControlRequest::Start { member } => return cluster.request_start(&member),
        ControlRequest::Kill { member } => (MemberAction::Kill, member),
        ControlRequest::Stop { member } => (MemberAction::Stop, member),
        ControlRequest::Pause { member } => (MemberAction::Pause, member),
        ControlRequest::Resume { member } => (MemberAction::Resume, member),
        ControlRequest::Wipe { member } => (MemberAction::Wipe, member),
    };
    cluster.members[cluster.index_of(&member)?].perform(action)
}

fn set_firewall(cluster: &LocalCluster, name: &str, mode: Firewall) -> anyhow::Result<String> {
    cluster.links.set_firewall(cluster.index_of(name)?, mode);
    Ok(match mode {
        Firewall::Open => format!("the firewall of {name} is open"),
        Firewall::Inbound => format!("peer connections to {name} are blocked"),
        Firewall::Outbound => format!("peer connections from {name} are blocked"),
    })
}

fn set_disk(cluster: &LocalCluster, name: &str, mode: DiskMode, ms: Option<u64>) -> anyhow::Result<String> {
    let ms = match mode {
        DiskMode::Slow => ms.unwrap_or(DEFAULT_DELAY_MS).min(MAX_DELAY_MS),
        DiskMode::Ok | DiskMode::Hung => 0,
    };
    cluster.members[cluster.index_of(name)?].set_disk(DiskState { mode, ms })?;
    Ok(match mode {
        DiskMode::Ok => format!("the disk of {name} is healthy"),
        DiskMode::Slow => format!("the disk of {name} takes {ms} ms per sync"),
        DiskMode::Hung => format!("the disk of {name} is hung"),
    })
}

fn text_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response
}
