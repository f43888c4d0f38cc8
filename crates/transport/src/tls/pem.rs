//! A client's certificates from memory, for programs that get them from a secret store.

use std::sync::Arc;

use anyhow::{Context, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::chain::Roots;
use super::files::Reloading;
use super::verifier::Verifier;
use super::{
    Admission, ClientTls, Expiry, Files, HandshakeThread, Loaded, Protocol, client_config, key_pair,
};

/// Certificates and a key in PEM format.
#[derive(Clone, Copy, Default)]
pub struct Pem<'a> {
    /// The CA certificates to trust, instead of the system's.
    pub ca: Option<&'a [u8]>,
    /// The certificate chain to present, and its private key.
    pub cert_and_key: Option<(&'a [u8], &'a [u8])>,
}

impl ClientTls {
    /// Like [`new`](Self::new), but without files. The certificates are therefore never reloaded.
    pub fn from_pem(pem: Pem<'_>) -> anyhow::Result<ClientTls> {
        let protocol = Protocol::default();
        let verifier = Verifier::with_roots(pem.ca.map(roots).transpose()?);
        let own = pem.cert_and_key.map(|(cert, key)| {
            // The parser's error can quote its input, which is secret.
            let key = PrivateKeyDer::from_pem_slice(key).ok();
            let key = key.context("the key is not a private key in PEM format")?;
            let names = ["the certificate", "the key"].map(String::from);
            key_pair(certificates(cert, &names[0])?, key, names, &protocol.provider())
        });
        let config = client_config(own.transpose()?, &protocol, Arc::new(verifier))?;
        let [chain, authorities] = [pem.cert_and_key.map(|(cert, _)| cert), pem.ca]
            .map(|pem| certificates(pem.unwrap_or_default(), "").unwrap_or_default());
        let loaded = Loaded::new(config, Expiry::of(&chain, &authorities));
        Ok(ClientTls {
            config: Reloading::new(Files::default(), move |_| Ok(loaded.clone()))?,
            admission: Admission::default(),
            thread: HandshakeThread::default(),
        })
    }
}

fn roots(pem: &[u8]) -> anyhow::Result<Roots> {
    let mut roots = Roots::default();
    for certificate in certificates(pem, "the CA")? {
        roots
            .add(certificate)
            .context("the CA has an invalid certificate")?;
    }
    Ok(roots)
}

fn certificates(pem: &[u8], name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let read = read.unwrap_or_default();
    ensure!(!read.is_empty(), "{name} is not a certificate in PEM format");
    Ok(read)
}
