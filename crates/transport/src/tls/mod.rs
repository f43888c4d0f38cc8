//! TLS for the client port, the peer port and outgoing connections.
//!
//! The URL scheme selects TLS: `https://` uses it, `http://` does not. Certificates are reloaded when their
//! [`files`] change, so they can be rotated without a restart. If the new files are invalid, the old
//! certificates stay in use, and a warning is logged.
//!
//! With a CA configured, the peer must present a certificate that is well-formed (`certificate`), has a valid
//! chain to the CA (`chain`), is not revoked (`revocation`), and has an allowed name ([`admission`]). The
//! goal is to accept no certificate that etcd rejects, and to derive the same user name from it. [`protocol`]
//! selects the TLS versions and cipher suites.
//!
//! Without an operator's CA, members authenticate each other by a shared key (`cluster_key`, [`keyring`]).
//!
//! Handshakes between members run on their own threads (`handshake_thread`).

pub mod admission;
mod certificate;
mod chain;
mod cluster_key;
mod ecdsa;
mod expiry;
pub mod files;
mod handshake_thread;
mod http1;
pub mod keyring;
mod mismatch;
mod name_constraints;
mod pem;
pub mod protocol;
mod refusal;
mod revocation;
mod verifier;
mod x509;

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use anyhow::{Context, ensure};
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint, Uri};

pub use self::admission::Admission;
use self::admission::common_name;
pub use self::cluster_key::ClusterKey;
use self::expiry::ClientExpiries;
pub use self::expiry::Expiry;
pub use self::files::Files;
use self::files::{Reloading, is_unset};
use self::handshake_thread::HandshakeThread;
pub use self::mismatch::find_mismatch;
pub(crate) use self::mismatch::find_refusal;
pub use self::pem::Pem;
pub use self::protocol::Protocol;
use self::refusal::with_plain_reason;
pub use self::verifier::system_certificates;
use self::verifier::{AnyCertificate, Verifier};
use super::CoalescingWriter;
use super::address::{Address, Stream};

/// The TLS options of one side of a connection.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Options {
    /// The certificate to present, and the CAs to trust.
    pub files: Files,
    /// TLS versions and cipher suites.
    pub protocol: Protocol,
    /// Restrictions on the peer's certificate.
    pub admission: Admission,
}

impl From<Files> for Options {
    fn from(files: Files) -> Self {
        Options {
            files,
            ..Options::default()
        }
    }
}

/// The server side of TLS.
pub struct ServerTls {
    certificate: Reloading<Loaded<ServerConfig>>,
    clients: ClientExpiries,
    admission: Admission,
    thread: HandshakeThread,
}

/// The configuration that one version of the files gives.
#[derive(Clone)]
struct Loaded<C> {
    config: Arc<C>,
    expiry: Arc<Expiry>,
}

impl<C> Loaded<C> {
    fn new(config: Arc<C>, expiry: Expiry) -> Loaded<C> {
        let expiry = Arc::new(expiry);
        Loaded { config, expiry }
    }
}

/// An accepted connection, with or without TLS.
pub type ServerStream = Either<TcpStream, server::TlsStream<TcpStream>>;

/// A request extension that marks requests received over TLS.
#[derive(Debug, Clone, Copy)]
pub struct Encrypted;

/// The common name in a client's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub String);

impl ServerTls {
    /// Loads the files, and fails if they are not valid.
    pub fn new(options: Options) -> anyhow::Result<Self> {
        let protocol = options.protocol;
        Ok(ServerTls {
            certificate: Reloading::new(options.files, move |files| {
                Ok(Loaded::new(server_config(files, &protocol)?, files.expiry()))
            })?,
            clients: ClientExpiries::default(),
            admission: options.admission,
            thread: HandshakeThread::default(),
        })
    }

    /// Moves the handshakes from the caller's task to a new thread.
    pub fn with_handshake_thread(self) -> io::Result<Self> {
        let thread = HandshakeThread::start("tls accept")?;
        Ok(ServerTls { thread, ..self })
    }

    pub fn expiry(&self) -> Arc<Expiry> {
        self.certificate.get().expiry
    }

    /// The common name and the expiry of the client certificate that expires next, among the names that
    /// `is_wanted` selects.
    pub fn next_client_expiry(&self, now: i64, is_wanted: impl Fn(&str) -> bool) -> Option<(String, i64)> {
        self.clients.next(now, is_wanted)
    }

    /// Performs the handshake. Returns the client's common name, if it presented a certificate.
    pub async fn accept(
        self: &Arc<Self>,
        stream: TcpStream,
    ) -> io::Result<(ServerStream, Option<CommonName>)> {
        let remote = stream.peer_addr()?;
        let (stream, name) = self.handshake(stream, remote).await?;
        Ok((Either::Right(stream), name))
    }

    /// Performs the handshake on any kind of stream from `remote`.
    pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self: &Arc<Self>,
        stream: S,
        remote: SocketAddr,
    ) -> io::Result<(server::TlsStream<S>, Option<CommonName>)> {
        self.thread.run(self.clone().admit(stream, remote)).await
    }

    async fn admit<S: AsyncRead + AsyncWrite + Unpin>(
        self: Arc<Self>,
        stream: S,
        remote: SocketAddr,
    ) -> io::Result<(server::TlsStream<S>, Option<CommonName>)> {
        let stream = TlsAcceptor::from(self.certificate.get().config)
            .accept(stream)
            .await
            .map_err(with_plain_reason)?;
        self.check(stream, remote).await
    }

    /// Applies the restrictions on the client's certificate, after the handshake.
    async fn check<S>(
        &self,
        stream: server::TlsStream<S>,
        remote: SocketAddr,
    ) -> io::Result<(server::TlsStream<S>, Option<CommonName>)> {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        self.admission.check_name(certificate)?;
        self.admission.check_address(certificate, remote).await?;
        let name = certificate.and_then(common_name).map(CommonName);
        if let Some((CommonName(name), certificate)) = name.as_ref().zip(certificate) {
            self.clients.record(name, certificate);
        }
        Ok((stream, name))
    }
}

fn server_config(files: &Files, protocol: &Protocol) -> anyhow::Result<Arc<ServerConfig>> {
    let provider = protocol.provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(protocol.versions())
        .context("TLS")?;
    let verifies_clients = !is_unset(&files.ca);
    let builder = if verifies_clients {
        builder.with_client_cert_verifier(Arc::new(Verifier::new(files)?))
    } else {
        builder.with_no_client_auth()
    };
    let mut config = builder.with_cert_resolver(Arc::new(certified_key(files, &provider)?));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    if verifies_clients {
        // A resumed session skips the verifier, so it would outlive the certificate's expiry or revocation.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

/// Loads the certificate chain to present and its key.
fn certified_key(files: &Files, provider: &CryptoProvider) -> anyhow::Result<SingleCertAndKey> {
    let names = [&files.cert, &files.key].map(|path| path.display().to_string());
    key_pair(files.chain()?, files.private_key()?, names, provider)
}

/// Any X.509 version is accepted. The names are for errors.
fn key_pair(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    [chain_name, key_name]: [String; 2],
    provider: &CryptoProvider,
) -> anyhow::Result<SingleCertAndKey> {
    let key = provider.key_provider.load_private_key(key);
    let key = key.with_context(|| format!("{key_name}: no usable private key"))?;
    let public_key = verifier::public_key(&chain[0])?;
    ensure!(
        key.public_key().is_none_or(|own| own == public_key),
        "{chain_name} and {key_name} do not match"
    );
    Ok(SingleCertAndKey::from(CertifiedKey::new(chain, key)))
}

/// The client side of TLS.
pub struct ClientTls {
    config: Reloading<Loaded<ClientConfig>>,
    admission: Admission,
    thread: HandshakeThread,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientTls").field(self.config.files()).finish()
    }
}

impl ClientTls {
    /// Verifies servers against the configured CAs, or the system's by default. Presents a client certificate
    /// if one is configured.
    pub fn new(options: impl Into<Options>) -> anyhow::Result<Self> {
        ClientTls::verified_by(|files| Ok(Arc::new(Verifier::new(files)?)), options.into())
    }

    /// Accepts any certificate: the connection is encrypted, but the server is not authenticated.
    pub fn trusting_anybody(options: impl Into<Options>) -> anyhow::Result<Self> {
        ClientTls::verified_by(|_| Ok(Arc::new(AnyCertificate)), options.into())
    }

    fn verified_by(verifier: MakeVerifier, options: Options) -> anyhow::Result<Self> {
        let protocol = options.protocol;
        Ok(ClientTls {
            config: Reloading::new(options.files, move |files| {
                let verifier = verifier(files)?;
                let own = (!is_unset(&files.cert)).then(|| certified_key(files, &protocol.provider()));
                let config = client_config(own.transpose()?, &protocol, verifier)?;
                Ok(Loaded::new(config, files.expiry()))
            })?,
            admission: options.admission,
            thread: HandshakeThread::default(),
        })
    }

    /// Moves the handshakes from the caller's task to a new thread. It is not shared with a [`ServerTls`], so
    /// outgoing connections never queue behind unauthenticated clients.
    pub fn with_handshake_thread(self) -> io::Result<Self> {
        let thread = HandshakeThread::start("tls dial")?;
        Ok(ClientTls { thread, ..self })
    }

    pub fn expiry(&self) -> Arc<Expiry> {
        self.config.get().expiry
    }

    async fn connect(self: Arc<Self>, host: String, stream: Stream) -> io::Result<client::TlsStream<Stream>> {
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let stream = TlsConnector::from(self.config.get().config)
            .connect(name, stream)
            .await
            .map_err(with_plain_reason)?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        self.admission.check_name(certificate)?;
        Ok(stream)
    }
}

type MakeVerifier = fn(&Files) -> anyhow::Result<Arc<dyn ServerCertVerifier>>;

fn client_config(
    own: Option<SingleCertAndKey>,
    protocol: &Protocol,
    verifier: Arc<dyn ServerCertVerifier>,
) -> anyhow::Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(protocol.provider())
        .with_protocol_versions(protocol.versions())
        .context("TLS")?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(own)),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session skips the verifier.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Creates a gRPC channel, with TLS if the URL requires it. The channel connects on first use, and resolves
/// the host name again for each connection.
pub fn channel(endpoint: &Endpoint, tls: Option<Arc<ClientTls>>) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        connect(uri.try_into(), tls.clone())
    }))
}

/// Like [`channel`], but connects immediately.
pub async fn connected(
    endpoint: &Endpoint,
    tls: Option<Arc<ClientTls>>,
) -> Result<Channel, tonic::transport::Error> {
    let connector = tower::service_fn(move |uri: Uri| connect(uri.try_into(), tls.clone()));
    endpoint.connect_with_connector(connector).await
}

/// Like [`connected`], but `address` may be a Unix socket. Only the options of `endpoint` are used, not its
/// URL.
pub async fn connected_to(
    address: Address,
    endpoint: &Endpoint,
    tls: Option<Arc<ClientTls>>,
) -> Result<Channel, tonic::transport::Error> {
    let connector = tower::service_fn(move |_: Uri| connect(Ok(address.clone()), tls.clone()));
    endpoint.connect_with_connector(connector).await
}

/// An outgoing connection, with or without TLS.
pub type ClientStream = Either<Stream, client::TlsStream<Stream>>;

async fn connect(
    address: io::Result<Address>,
    tls: Option<Arc<ClientTls>>,
) -> io::Result<TokioIo<CoalescingWriter<ClientStream>>> {
    let stream = dial_address(&address?, tls).await?;
    Ok(TokioIo::new(CoalescingWriter::new(stream)))
}

/// Opens a connection, with TLS for `https://`.
pub async fn dial(uri: &Uri, tls: Option<Arc<ClientTls>>) -> io::Result<ClientStream> {
    dial_address(&uri.clone().try_into()?, tls).await
}

/// Opens a connection to an address that may be a Unix socket.
pub async fn dial_address(address: &Address, tls: Option<Arc<ClientTls>>) -> io::Result<ClientStream> {
    let stream = address.connect().await?;
    match (address.is_encrypted, tls) {
        (false, _) => Ok(Either::Left(stream)),
        (true, Some(tls)) => {
            let handshake = tls.clone().connect(address.host().to_string(), stream);
            tls.thread.run(handshake).await.map(Either::Right)
        }
        (true, None) => Err(io::Error::other("https:// needs certificates to be configured")),
    }
}
