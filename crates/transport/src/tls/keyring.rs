//! The cluster keys that a member accepts and dials with, on any peer URL.
//!
//! A member dials with its newest key first, then with its earlier ones, and finally, unless it is *closed*, as
//! the URL says. It accepts exactly the same. So two members can connect for as long as they have one of these
//! in common, and a key can change without coordination.
//!
//! Each connection remembers its [`Proof`], and ends as soon as that is no longer accepted. Requests therefore
//! need no check of their own.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use rustls::{AlertDescription, ClientConfig};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, server};
use tokio_util::either::Either;

use super::cluster_key::{ClusterKey, Configs, PROTOCOL_PREFIX};
use super::refusal::with_plain_reason;
use super::{ClientStream, ClientTls, CommonName, HandshakeThread, ServerTls, dial_address};
use crate::address::{Address, Stream};

/// The reason for refusing a handshake on a port without TLS.
pub const UNEXPECTED_TLS: &str = "the client uses TLS, but this port does not: use an http:// URL";
const NO_COMMON_KEY: &str = "the members have no cluster key in common yet";

static ANONYMOUS: LazyLock<Configs> = LazyLock::new(Configs::anonymous);

/// The peers that a member treats as members.
#[derive(Clone, Default)]
pub struct Trust {
    /// Newest first.
    pub keys: Vec<Arc<ClusterKey>>,
    /// Whether a peer needs one of the keys, or a certificate of the operator's CA.
    pub is_closed: bool,
}

impl Trust {
    fn accepts(&self, proof: Proof) -> bool {
        match proof {
            Proof::Nothing => !self.is_closed,
            Proof::Key(id) => self.keys.iter().any(|key| key.id() == id),
            Proof::Certificate => true,
        }
    }
}

/// How the other side of a connection has authenticated itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// It has not.
    Nothing,
    /// By the cluster key with this id.
    Key(u64),
    /// By a certificate of the operator's peer CA.
    Certificate,
}

/// A request extension that marks requests from a peer that is not treated as a member.
#[derive(Debug, Clone, Copy)]
pub struct Outsider;

/// What an outgoing connection must achieve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// The peer is treated as a member.
    Member,
    /// The peer has the newest key.
    NewestKey,
    /// The traffic is encrypted. The peer needs no key.
    Encrypted,
}

/// A member's current [`Trust`], and the handshakes that follow from it.
pub struct Keyring {
    trust: watch::Sender<Trust>,
    /// Whether the operator's CA authenticates the members at `https://` URLs.
    has_ca: bool,
    may_start_threads: bool,
    /// The threads start on first use, as most members without authentication never need them.
    accepting: OnceLock<HandshakeThread>,
    dialing: OnceLock<HandshakeThread>,
}

impl Keyring {
    /// Without `may_start_threads`, handshakes run in the caller's task.
    pub fn new(trust: Trust, has_ca: bool, may_start_threads: bool) -> Keyring {
        Keyring {
            trust: watch::Sender::new(trust),
            has_ca,
            may_start_threads,
            accepting: OnceLock::new(),
            dialing: OnceLock::new(),
        }
    }

    /// The current trust.
    pub fn trust(&self) -> Trust {
        self.trust.borrow().clone()
    }

    /// Replaces the trust, and ends the connections that it no longer covers.
    pub fn set_trust(&self, trust: Trust) {
        self.trust.send_replace(trust);
    }

    /// Whether a peer with this proof is treated as a member.
    pub fn accepts(&self, proof: Proof) -> bool {
        self.trust.borrow().accepts(proof)
    }

    /// Returns once a peer with this proof is not treated as a member.
    pub async fn revoked(&self, proof: Proof) {
        // The sender is `self`, so the channel stays open.
        let _ = self
            .trust
            .subscribe()
            .wait_for(|trust| !trust.accepts(proof))
            .await;
    }

    /// Performs the handshake of an incoming connection. `configured` serves the clients that name no key.
    pub async fn accept(
        &self,
        stream: Stream,
        remote: SocketAddr,
        configured: Option<Arc<ServerTls>>,
    ) -> io::Result<(server::TlsStream<Stream>, Option<CommonName>, Proof)> {
        let trust = self.trust.subscribe();
        let handshake = async move {
            let mut start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let first = start
                .client_hello()
                .alpn()
                .and_then(|mut all| all.next().map(<[u8]>::to_vec));
            let Some(protocol) = first.filter(|name| name.starts_with(PROTOCOL_PREFIX.as_bytes())) else {
                let Some(tls) = configured else {
                    // From a response in plaintext, the client can detect that its URL has the wrong scheme.
                    start.io.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await?;
                    return Err(io::Error::other(UNEXPECTED_TLS));
                };
                let stream = start.into_stream(tls.certificate.get().config).await;
                let (stream, name) = tls.check(stream.map_err(with_plain_reason)?, remote).await?;
                // A certificate is requested only if there is a CA to verify it.
                let proof = match stream.get_ref().1.peer_certificates() {
                    Some(_) => Proof::Certificate,
                    None => Proof::Nothing,
                };
                return Ok((stream, name, proof));
            };
            let keys = trust.borrow().keys.clone();
            let (config, proof) = match keys.iter().find(|key| key.tls.protocol == protocol) {
                Some(key) => (key.tls.server.clone(), Proof::Key(key.id())),
                // For an unknown key, this sends the alert that makes the client try its next one.
                None => (ANONYMOUS.server.clone(), Proof::Nothing),
            };
            match start.into_stream(config).await {
                Ok(stream) => Ok((stream, None, proof)),
                // That is normal while the key changes, and this kind of error is not logged.
                Err(error) if proof == Proof::Nothing => {
                    Err(io::Error::new(ErrorKind::ConnectionReset, error))
                }
                Err(error) => Err(error),
            }
        };
        self.thread(&self.accepting, "key accept").run(handshake).await
    }

    /// Opens a connection. `configured` is for `https://` URLs.
    pub(crate) async fn dial(
        &self,
        address: &Address,
        configured: Option<Arc<ClientTls>>,
        security: Security,
    ) -> io::Result<(ClientStream, Proof)> {
        if address.is_encrypted && self.has_ca {
            return Ok((dial_address(address, configured).await?, Proof::Certificate));
        }
        let Trust { mut keys, is_closed } = self.trust();
        match security {
            Security::Member => {}
            Security::NewestKey => keys.truncate(1),
            Security::Encrypted => {
                let stream = if address.is_encrypted {
                    dial_address(address, configured).await?
                } else {
                    let stream = address.connect().await?;
                    self.handshake(address, stream, &ANONYMOUS.client).await?
                };
                return Ok((stream, Proof::Nothing));
            }
        }
        let mut problem = io::Error::other(NO_COMMON_KEY);
        for key in keys {
            let stream = address.connect().await?;
            match self.handshake(address, stream, &key.tls.client).await {
                Ok(stream) => return Ok((stream, Proof::Key(key.id()))),
                Err(error) if is_unknown_key(&error) => {}
                Err(error) => problem = error,
            }
        }
        if is_closed || security == Security::NewestKey {
            return Err(problem);
        }
        Ok((dial_address(address, configured).await?, Proof::Nothing))
    }

    async fn handshake(
        &self,
        address: &Address,
        stream: Stream,
        config: &Arc<ClientConfig>,
    ) -> io::Result<ClientStream> {
        // The name is not verified, so a host that TLS cannot express is no obstacle.
        let name = ServerName::try_from(address.host().to_string());
        let name = name.unwrap_or(std::net::IpAddr::from([0; 4]).into());
        let handshake = TlsConnector::from(config.clone()).connect(name, stream);
        let stream = self.thread(&self.dialing, "key dial").run(handshake).await;
        stream.map(Either::Right)
    }

    fn thread<'a>(&self, thread: &'a OnceLock<HandshakeThread>, name: &str) -> &'a HandshakeThread {
        // If no thread can be started, a handshake in the caller's task is better than none.
        let start = || HandshakeThread::start(name).unwrap_or_default();
        thread.get_or_init(|| self.may_start_threads.then(start).unwrap_or_default())
    }
}

fn is_unknown_key(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    cause
        == Some(&rustls::Error::AlertReceived(
            AlertDescription::NoApplicationProtocol,
        ))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;

    use super::*;

    fn key() -> Arc<ClusterKey> {
        Arc::new(ClusterKey::generate(Default::default()).unwrap())
    }

    fn keyring(keys: &[&Arc<ClusterKey>], is_closed: bool) -> Keyring {
        let keys = keys.iter().copied().cloned().collect();
        Keyring::new(Trust { keys, is_closed }, false, false)
    }

    /// The proofs that the client and the server get from a TLS handshake, or `None` if one of them refuses.
    async fn connect(client: &Keyring, server: &Keyring, security: Security) -> Option<(Proof, Proof)> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let (proofs, mut accepted) = tokio::sync::mpsc::unbounded_channel();
        let serve = async {
            while let Ok((stream, remote)) = listener.accept().await {
                let handshake = server.accept(Either::Left(stream), remote, None).await;
                proofs.send(handshake.ok().map(|(_, _, proof)| proof)).unwrap();
            }
        };
        let dial = async {
            let (_stream, own) = client.dial(&address, None, security).await.ok()?;
            let position = |id| client.trust().keys.iter().position(|key| key.id() == id);
            let refused = if let Proof::Key(id) = own {
                position(id)?
            } else {
                0
            };
            for _ in 0..refused {
                assert_eq!(accepted.recv().await?, None);
            }
            Some((own, accepted.recv().await??))
        };
        tokio::select! {
            () = serve => None,
            proofs = dial => proofs,
        }
    }

    #[test]
    async fn members_use_their_newest_common_key() {
        let (old, new) = (key(), key());
        let both = keyring(&[&new, &old], true);
        let proofs = |key: &ClusterKey| Some((Proof::Key(key.id()), Proof::Key(key.id())));
        let (behind, ahead) = (keyring(&[&old], true), keyring(&[&new], true));
        assert_eq!(connect(&both, &both, Security::Member).await, proofs(&new));
        assert_eq!(connect(&both, &behind, Security::Member).await, proofs(&old));
        assert_eq!(connect(&behind, &both, Security::Member).await, proofs(&old));
        assert_eq!(connect(&both, &behind, Security::NewestKey).await, None);
        assert_eq!(connect(&behind, &ahead, Security::Member).await, None);
        let anonymous = connect(&behind, &ahead, Security::Encrypted).await;
        assert_eq!(anonymous, Some((Proof::Nothing, Proof::Nothing)));
    }

    #[test]
    async fn naming_a_key_without_having_it_fails_on_either_side() {
        let real = key();
        // It accepts the real key's certificate, so only the real member can refuse the handshake.
        let mut forged = ClusterKey::generate(Default::default()).unwrap();
        let mut client = ClientConfig::clone(&real.tls.client);
        client.client_auth_cert_resolver = forged.tls.client.client_auth_cert_resolver.clone();
        let mut server = rustls::ServerConfig::clone(&real.tls.server);
        server.cert_resolver = forged.tls.server.cert_resolver.clone();
        forged.tls = Configs {
            protocol: real.tls.protocol.clone(),
            client: Arc::new(client),
            server: Arc::new(server),
        };
        let (member, forger) = (keyring(&[&real], true), keyring(&[&Arc::new(forged)], true));
        assert_eq!(connect(&forger, &member, Security::Member).await, None);
        assert_eq!(connect(&member, &forger, Security::Member).await, None);
    }

    #[test]
    async fn proofs_are_revoked_with_the_trust() {
        let (old, new) = (key(), key());
        let keyring = keyring(&[&new, &old], false);
        let proofs = [
            Proof::Nothing,
            Proof::Key(old.id()),
            Proof::Key(new.id()),
            Proof::Certificate,
        ];
        let revoked = || proofs.map(|proof| keyring.revoked(proof).now_or_never().is_some());
        assert_eq!(revoked(), [false; 4]);
        keyring.set_trust(Trust {
            keys: vec![new],
            is_closed: true,
        });
        assert_eq!(revoked(), [true, true, false, false]);
    }
}
