//! The client and metrics ports, from startup to shutdown.
//!
//! The metrics ports respond from the start, so that a health check can report why a member is not serving.
//! The client ports wait until the member is ready, so that clients with other endpoints use those. The
//! exception is a member that has no cluster yet: there may be no other endpoint, so it responds with what it
//! is waiting for.
//!
//! A request passes these modules in order:
//!
//! 1. [`listen`] accepts its connection. The peer port uses it too.
//! 2. [`startup`] delays or rejects it while the member is starting.
//! 3. [`service`] passes it to [`crate::grpc`] if it is HTTP/2 with a gRPC content type, and otherwise to
//!    [`crate::http`].
//! 4. [`response_body`] holds its memory until the response is sent.

mod exposure;
pub mod listen;
mod response_body;
mod service;
pub mod startup;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::listen::bind::Socket;
use self::service::PortService;
use self::startup::StartupResponder;
use crate::admission::{Admission, Resource};
use crate::config::Config;
use crate::server::Server;
use crate::server::StartupStatus;
use crate::server::member_status::exposure::ClientSocket;
use crate::server::resources::fd_limit;
use crate::tasks::erased;

/// Time allowed for in-flight requests to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent connections to the metrics ports.
pub const MAX_METRICS_CONNECTIONS: usize = 64;
/// The memory for those connections and their requests, and the number of scrapes that are rendered at once.
const METRICS_MEMORY_BYTES: u64 = 16 << 20;
const MAX_SCRAPES: u64 = 2;

/// All ports except the peer ports.
pub struct Ports {
    clients: Port,
    metrics: Port,
    /// The client addresses, for logging.
    addresses: String,
    client_sockets: Vec<ClientSocket>,
}

/// The sockets of one service.
struct Port {
    responder: StartupResponder,
    task: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl Port {
    /// Accepts connections after `begin`.
    fn open(
        sockets: Vec<Socket>,
        max_connections: usize,
        config: &Config,
        admission: Arc<Admission>,
        responder: StartupResponder,
        begin: impl Future<Output = ()> + Send + 'static,
    ) -> Port {
        let (stop, stopping) = watch::channel(false);
        let connections = config.connections;
        let service = responder.clone();
        let task = erased::spawn(async move {
            begin.await;
            let accepting = listen::serve(
                sockets,
                max_connections,
                connections,
                admission,
                service,
                &stopping,
            );
            erased::join_all(accepting).await;
        });
        Port {
            responder,
            task,
            stop,
        }
    }
}

/// The metrics ports have their own pools, so that probes and scrapes never wait for clients.
fn metrics_admission() -> Arc<Admission> {
    let admission = Admission::default();
    admission
        .pool(Resource::Memory)
        .set_capacity(METRICS_MEMORY_BYTES);
    admission.pool(Resource::Reads).set_capacity(MAX_SCRAPES);
    Arc::new(admission)
}

impl Ports {
    /// Opens the ports at startup.
    pub fn open(
        clients: Vec<Socket>,
        metrics: Vec<Socket>,
        config: &Config,
        status: StartupStatus,
        admission: &Arc<Admission>,
    ) -> Ports {
        let addresses: Vec<String> = clients.iter().map(|socket| socket.listener.address()).collect();
        let client_sockets = exposure::describe(&clients, &config.client_tls);
        let for_clients = StartupResponder::for_clients(config.http.clone(), status.clone())
            .with_peer_urls(&config.initial_advertise_peer_urls);
        let for_metrics = StartupResponder::for_metrics(config.http.clone(), status.clone());
        let serving = for_clients.clone();
        let begin = async move {
            tokio::select! {
                () = status.has_no_cluster() => {}
                () = serving.has_started() => {}
            }
        };
        let max_connections = fd_limit::max_connections();
        Ports {
            clients: Port::open(
                clients,
                max_connections,
                config,
                admission.clone(),
                for_clients,
                begin,
            ),
            metrics: Port::open(
                metrics,
                MAX_METRICS_CONNECTIONS,
                config,
                metrics_admission(),
                for_metrics,
                std::future::ready(()),
            ),
            addresses: addresses.join(","),
            client_sockets,
        }
    }

    /// Starts routing requests to `server`.
    pub fn serve(&self, server: &Server, config: &Config) -> anyhow::Result<()> {
        let service = PortService::for_clients(server, config.http.clone())?;
        exposure::report(server, &self.client_sockets);
        // The health checks come first, so that they never fail on a member that has served a client.
        let for_metrics = PortService::for_metrics(server, config.http.clone());
        self.metrics.responder.switch_to(for_metrics);
        self.clients.responder.switch_to(service);
        // Test harnesses wait for this line. Some match etcd's message, and Testcontainers for Node matches
        // `"status":"SERVING"`.
        tracing::info!(
            name = %config.name,
            addresses = self.addresses,
            status = "SERVING",
            "ready to serve client requests"
        );
        Ok(())
    }

    /// Refuses new connections, and finishes the requests in flight.
    pub async fn drain(self) {
        let ports = [self.clients, self.metrics];
        for port in &ports {
            port.stop.send_replace(true);
        }
        let finished = erased::join_all(ports.map(|port| port.task));
        if tokio::time::timeout(DRAIN_TIMEOUT, finished).await.is_err() {
            tracing::warn!("aborted the requests still in flight");
        }
    }
}
