//! The expiry of every certificate that a member depends on: its own, its CAs, and those of its clients.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use pontoon_proto::status::health::MIN_CERTIFICATE_DAYS;
use pontoon_store::state::Reader;
use pontoon_transport::tls::{ClientTls, Expiry, ServerTls};

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct CertificatesInUse {
    clients: Option<Arc<ServerTls>>,
    peers: Option<Arc<ServerTls>>,
    to_peers: Option<Arc<ClientTls>>,
    /// Set if common names are user names.
    users: Arc<OnceLock<Reader>>,
    /// The client certificate that was last named in the log.
    logged: Arc<Mutex<Option<(String, i64)>>>,
}

/// The next expiry among the certificates of one kind.
pub struct CertificateExpiry {
    /// `client` or `peer`.
    pub port: &'static str,
    /// `own`, `ca` or `client`.
    pub kind: &'static str,
    /// In seconds since the Unix epoch.
    pub at: i64,
}

impl CertificatesInUse {
    pub fn new(
        clients: Option<Arc<ServerTls>>,
        peers: Option<Arc<ServerTls>>,
        to_peers: Option<Arc<ClientTls>>,
    ) -> CertificatesInUse {
        CertificatesInUse {
            clients,
            peers,
            to_peers,
            ..CertificatesInUse::default()
        }
    }

    /// From now on, the certificate of a deleted user does not count.
    pub fn limit_to_users(&self, reader: &Reader) {
        self.users.get_or_init(|| reader.clone());
    }

    pub fn expiries(&self) -> Vec<CertificateExpiry> {
        let now = jiff::Timestamp::now().as_second();
        let client = self.clients.as_ref().map(|tls| tls.expiry());
        let peer = self.peers.as_ref().map(|tls| tls.expiry());
        let to_peers = self.to_peers.as_ref().map(|tls| tls.expiry());
        let of_peer_port = |expiry: &dyn Fn(&Expiry) -> Option<i64>| {
            [&peer, &to_peers]
                .into_iter()
                .flatten()
                .filter_map(|it| expiry(it))
                .min()
        };
        let all = [
            ("client", "own", client.as_ref().and_then(|it| it.own)),
            ("client", "ca", client.and_then(|it| it.authority(now))),
            ("client", "client", self.next_of_clients(now)),
            ("peer", "own", of_peer_port(&|it| it.own)),
            ("peer", "ca", of_peer_port(&|it| it.authority(now))),
        ];
        let known = |(port, kind, at): (_, _, Option<i64>)| Some(CertificateExpiry { port, kind, at: at? });
        all.into_iter().filter_map(known).collect()
    }

    /// Only the log names the client, because the status and the metrics are public.
    fn next_of_clients(&self, now: i64) -> Option<i64> {
        let auth = self.users.get().map(Reader::auth).filter(|auth| auth.enabled());
        let is_user = |name: &str| auth.as_ref().is_none_or(|auth| auth.user(name).is_ok());
        let next = self.clients.as_ref()?.next_client_expiry(now, is_user)?;
        let (common_name, at) = next.clone();
        let days = (at - now) / 86_400;
        if days < MIN_CERTIFICATE_DAYS && self.logged.lock().replace(next.clone()) != Some(next) {
            tracing::warn!(common_name, days, "the certificate of a client expires soon");
        }
        Some(at)
    }
}

impl CertificateExpiry {
    /// The subject of a sentence about this certificate.
    pub fn description(&self) -> String {
        match self.kind {
            "own" => format!(
                "its {} certificate",
                if self.port == "client" { "server" } else { "peer" }
            ),
            "ca" => format!("its {} CA", self.port),
            _ => "the certificate of a client, which its log names,".to_string(),
        }
    }
}
