//! Loads a member's certificates according to its settings.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use pontoon_transport::address::socket_path;
use pontoon_transport::tls::files::self_signed;
use pontoon_transport::tls::{ClientTls, Options, ServerTls};

use super::bind::{BoundListener, Socket};
use crate::config::{Config, Tls};
use crate::server::CertificatesInUse;
use crate::server::members::ClusterKeys;

/// The TLS configuration for each direction, or `None` where TLS is disabled.
pub struct Certificates {
    /// For connections from clients.
    pub clients: Option<Arc<ServerTls>>,
    /// For connections from members.
    pub peers: Option<Arc<ServerTls>>,
    /// For connections to members.
    pub to_peers: Option<Arc<ClientTls>>,
    /// For connections between members that the operator's CA does not authenticate.
    pub cluster_keys: Option<Arc<ClusterKeys>>,
}

impl Certificates {
    /// Reads the files, or creates self-signed certificates in the data directory for `--auto-tls` and
    /// `--peer-auto-tls`.
    pub fn open(
        config: &Config,
        data_dir: &Path,
        cluster_keys: Option<Arc<ClusterKeys>>,
    ) -> anyhow::Result<Self> {
        let clients = options(
            &config.client_tls,
            &config.advertise_client_urls,
            data_dir,
            "client",
        )?;
        let peers = options(
            &config.peer_tls,
            &config.initial_advertise_peer_urls,
            data_dir,
            "peer",
        )?;
        let to_peers = match (&config.peer_tls, peers.clone()) {
            (Tls::Auto(_), Some(options)) => Some(ClientTls::trusting_anybody(options)?),
            (_, options) => options
                .map(|options| shown_by(config.peer_client_cert.as_ref(), options))
                .map(ClientTls::new)
                .transpose()
                .context("--peer-cert-file")?,
        };
        let clients = server(clients, "--cert-file")?;
        let peers = server(peers, "--peer-cert-file")?;
        // Peer connections belong to the consensus runtime, where a slow handshake would delay heartbeats.
        let peers = peers.map(ServerTls::with_handshake_thread).transpose()?;
        let to_peers = to_peers.map(ClientTls::with_handshake_thread).transpose()?;
        Ok(Certificates {
            clients: clients.map(Arc::new),
            peers: peers.map(Arc::new),
            to_peers: to_peers.map(Arc::new),
            cluster_keys,
        })
    }

    /// Sets up TLS and the cluster keys on the sockets of the peer port.
    pub fn secure_peer_port(&self, bound: Vec<BoundListener>) -> anyhow::Result<Vec<Socket>> {
        let mut sockets = BoundListener::encrypt(bound, self.peers.as_ref())?;
        for socket in &mut sockets {
            socket.keyring = self.cluster_keys.as_ref().map(|keys| keys.keyring().clone());
        }
        Ok(sockets)
    }

    pub fn in_use(&self) -> CertificatesInUse {
        CertificatesInUse::new(self.clients.clone(), self.peers.clone(), self.to_peers.clone())
    }
}

/// Replaces the certificate in `options`, if a separate one is configured for outgoing connections.
fn shown_by(certificate: Option<&(PathBuf, PathBuf)>, mut options: Options) -> Options {
    if let Some((cert, key)) = certificate {
        options.files.cert.clone_from(cert);
        options.files.key.clone_from(key);
    }
    options
}

/// TLS for accepting connections, if there is a certificate. A member that only connects to `https://` needs
/// none.
fn server(options: Option<Options>, flag: &str) -> anyhow::Result<Option<ServerTls>> {
    let options = options.filter(|options| !options.files.cert.is_empty());
    let tls = options.map(ServerTls::new).transpose();
    tls.with_context(|| flag.to_string())
}

fn options(tls: &Tls, urls: &[String], data_dir: &Path, port: &str) -> anyhow::Result<Option<Options>> {
    match tls {
        Tls::Off => Ok(None),
        Tls::On(options) => Ok(Some(options.clone())),
        Tls::Auto(protocol) => Ok(Some(Options {
            protocol: protocol.clone(),
            ..self_signed(
                &auto_tls_dir(data_dir, port),
                urls.iter().map(|url| host(url)).collect(),
            )?
            .into()
        })),
    }
}

/// The directory of a self-signed certificate. The path is the same as etcd's, because scripts pass its files
/// to `etcdctl`, and because clients that trust the certificate must keep working after a takeover.
fn auto_tls_dir(data_dir: &Path, port: &str) -> PathBuf {
    data_dir.join("fixtures").join(port)
}

/// The host of `https://host:port`.
fn host(url: &str) -> String {
    if socket_path(url).is_some() {
        return "localhost".to_string();
    }
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').to_string()
}

#[cfg(test)]
mod tests {
    use super::host;

    #[test]
    fn host_is_extracted_from_url() {
        assert_eq!(host("https://n1:2380"), "n1");
        assert_eq!(host("https://[::1]:2380"), "::1");
        assert_eq!(host("https://10.0.0.1:2380"), "10.0.0.1");
        assert_eq!(host("unixs:///run/a.sock"), "localhost");
    }
}
