//! Turns a cluster's secret into the configuration for mutual TLS between its members.
//!
//! Every member derives the same Ed25519 key pair from the secret. Each side of a TLS 1.3 handshake presents a
//! self-signed certificate for that pair, and accepts only the same public key. There is deliberately no CA,
//! no validity period and no host name: all holders of the secret are equal, so none of those would add a
//! check, and each could fail.
//!
//! The client names the key in its ALPN protocol, because proxies may route by the server name.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::pb::pontoon::peer;
use ring::hmac;
use rustls::client::Resumption;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig, version};

use super::ecdsa;
use super::verifier::{AnyCertificate, PinnedKey, public_key};

/// The start of every ALPN protocol of this module.
pub(super) const PROTOCOL_PREFIX: &str = "pontoon-peer/";
const SECRET_BYTES: usize = 32;
/// What precedes the seed in an Ed25519 key in PKCS #8 (RFC 8410, section 10.3).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A key of a cluster. It does not implement `Debug`, so that it cannot be logged.
pub struct ClusterKey {
    record: peer::ClusterKey,
    id: u64,
    pub(super) tls: Configs,
}

impl ClusterKey {
    /// Creates a key with a random secret, and the other fields of `record`.
    pub fn generate(record: peer::ClusterKey) -> io::Result<ClusterKey> {
        let secret = rand::random::<[u8; SECRET_BYTES]>().to_vec().into();
        ClusterKey::new(peer::ClusterKey { secret, ..record })
    }

    /// Uses a key that was stored or delivered.
    pub fn new(record: peer::ClusterKey) -> io::Result<ClusterKey> {
        if record.secret.len() != SECRET_BYTES {
            return Err(io::Error::other("the cluster key has the wrong length"));
        }
        let id = (truncate(derive(&record.secret, "id")) as u64).max(1);
        let seed = derive(&record.secret, "tls");
        let tls = Configs::new(seed.as_ref(), Some(id)).map_err(io::Error::other)?;
        Ok(ClusterKey { record, id, tls })
    }

    /// The secret, and when it was created.
    pub fn record(&self) -> &peer::ClusterKey {
        &self.record
    }

    /// A public fingerprint. Never 0.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The lineage for a key that replaces this one.
    pub fn lineage_of_successor(&self) -> impl Iterator<Item = Bytes> {
        let own = Bytes::copy_from_slice(&self.sign("successor").to_be_bytes());
        [own].into_iter().chain(self.record.lineage.iter().cloned())
    }

    /// Whether the creator of `later` held this key, or one that has replaced it.
    pub fn is_replaced_by(&self, later: &peer::ClusterKey) -> bool {
        let own = self.lineage_of_successor().next();
        own.is_some_and(|own| later.lineage.contains(&own))
    }

    /// A message authentication code, which only holders of the key can compute.
    pub fn sign(&self, message: &str) -> u128 {
        truncate(derive(derive(&self.record.secret, "sign").as_ref(), message))
    }
}

fn derive(secret: &[u8], label: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label.as_bytes())
}

fn truncate(tag: hmac::Tag) -> u128 {
    u128::from_be_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Both sides of the connections with one ALPN protocol.
pub(super) struct Configs {
    pub protocol: Vec<u8>,
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
}

impl Configs {
    /// For connections that are encrypted, but authenticate neither side.
    pub fn anonymous() -> Configs {
        Configs::new(&rand::random::<[u8; 32]>(), None).expect("any 32 bytes are an Ed25519 key")
    }

    /// With the `id` of a key, both sides must have the key pair of `seed`.
    fn new(seed: &[u8], id: Option<u64>) -> anyhow::Result<Configs> {
        let provider = Arc::new(ecdsa::provider());
        let private_key = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, seed].concat());
        let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&private_key, &rcgen::PKCS_ED25519)?;
        let certificate = rcgen::CertificateParams::default().self_signed(&pair)?;
        let pinned = Arc::new(PinnedKey(public_key(certificate.der())?.into_owned()));
        let signer = (provider.key_provider).load_private_key(PrivateKeyDer::Pkcs8(private_key))?;
        let own = CertifiedKey::new(vec![certificate.into()], signer);
        let own = Arc::new(SingleCertAndKey::from(own));

        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous();
        let server =
            ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&version::TLS13])?;
        let (name, mut client, server) = match id {
            Some(id) => (
                format!("{id:x}"),
                client
                    .with_custom_certificate_verifier(pinned.clone())
                    .with_client_cert_resolver(own.clone()),
                server.with_client_cert_verifier(pinned),
            ),
            None => (
                "anonymous".to_string(),
                client
                    .with_custom_certificate_verifier(Arc::new(AnyCertificate))
                    .with_no_client_auth(),
                server.with_no_client_auth(),
            ),
        };
        let mut server = server.with_cert_resolver(own);
        let protocol = format!("{PROTOCOL_PREFIX}{name}").into_bytes();
        client.alpn_protocols = vec![protocol.clone()];
        server.alpn_protocols = vec![protocol.clone()];
        // A resumed session skips the verifier.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Configs {
            protocol,
            client: Arc::new(client),
            server: Arc::new(server),
        })
    }
}
