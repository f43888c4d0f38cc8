//! Connects [`chain`](super::chain) and [`revocation`](super::revocation) to rustls' handshake.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::RawPublicKeyEntity;

use super::certificate::Certificate;
use super::chain::{Roots, Usage};
use super::ecdsa::ALGORITHMS;
use super::files::{Files, Reloading, is_unset};
use super::refusal::{Refusal, because};
use super::revocation::Revoked;
use super::x509::Fields;

/// The CAs for connections without a CA file: the system's, or Mozilla's if the system has none, as in a
/// minimal image.
pub fn system_certificates() -> Vec<CertificateDer<'static>> {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    match (is_set("SSL_CERT_FILE"), is_set("SSL_CERT_DIR")) {
        // In Go, this variable replaces the system's bundle, but not its directories.
        (true, false) => {
            for dir in ["/etc/ssl/certs", "/etc/pki/tls/certs"] {
                certificates
                    .extend(rustls_native_certs::load_certs_from_paths(None, Some(Path::new(dir))).certs);
            }
        }
        (false, false) if certificates.is_empty() => {
            certificates = webpki_root_certs::TLS_SERVER_ROOT_CERTS.to_vec();
        }
        _ => {}
    }
    certificates
}

static SYSTEM_ROOTS: LazyLock<Roots> = LazyLock::new(|| {
    let mut roots = Roots::default();
    for certificate in system_certificates() {
        // One unreadable certificate must not disable the rest.
        let _ = roots.add(certificate);
    }
    roots
});

/// Verifies the certificate of a client or a server.
pub struct Verifier {
    /// `None` selects the system's CAs.
    roots: Option<Roots>,
    subjects: Vec<DistinguishedName>,
    /// Reloaded separately, so that a half-renewed certificate cannot delay a revocation.
    revoked: Option<Reloading<Arc<Revoked>>>,
}

impl Verifier {
    pub fn new(files: &Files) -> anyhow::Result<Self> {
        let roots = (!is_unset(&files.ca)).then(|| files.roots()).transpose()?;
        let crl = Files {
            crl: files.crl.clone(),
            ..Files::default()
        };
        let read = |files: &Files| Revoked::read(&files.crl).map(Arc::new);
        Ok(Verifier {
            revoked: (!is_unset(&files.crl))
                .then(|| Reloading::new(crl, read))
                .transpose()?,
            ..Verifier::with_roots(roots)
        })
    }

    /// `None` selects the system's roots.
    pub fn with_roots(roots: Option<Roots>) -> Self {
        Verifier {
            subjects: roots.as_ref().map(Roots::subjects).unwrap_or_default(),
            roots,
            revoked: None,
        }
    }

    fn verify(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let intermediates: Vec<_> = intermediates
            .iter()
            .map(Certificate::parse)
            .collect::<Result<_, _>>()?;
        let roots = self.roots.as_ref().unwrap_or_else(|| &SYSTEM_ROOTS);
        roots.verify(leaf, &intermediates, usage, now)?;
        let Some(revoked) = &self.revoked else {
            return Ok(());
        };
        // Falling back to the previous list would accept certificates that the new list revokes.
        let revoked = revoked
            .try_get()
            .map_err(|error| because(format!("cannot check revocation: {error:#}; repair the file")))?;
        let mut presented = std::iter::once(leaf).chain(&intermediates);
        presented.try_for_each(|certificate| revoked.check(certificate))
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

/// Implements the methods that verify that the peer holds the private key of its certificate. The
/// implementations in rustls accept only X.509 version 3.
macro_rules! verify_handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12(message, &public_key(certificate)?, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = public_key(certificate)?;
            rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(&Certificate::parse(leaf)?, intermediates, Usage::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let leaf = Certificate::parse(leaf)?;
        self.verify(&leaf, intermediates, Usage::Server, now)?;
        if !leaf.is_valid_for(host) {
            let names = leaf.dns_names().map(|name| name.escape_debug().to_string());
            let addresses = leaf.addresses().map(|address| address.to_string());
            return Err(Error::from(CertificateError::NotValidForNameContext {
                expected: host.to_owned(),
                presented: names.chain(addresses).collect(),
            }));
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

/// Accepts any certificate, but verifies that the server holds its private key.
#[derive(Debug)]
pub struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

/// Accepts a client or a server only if it holds the private key for this public key.
#[derive(Debug)]
pub struct PinnedKey(pub SubjectPublicKeyInfoDer<'static>);

impl PinnedKey {
    fn verify(&self, leaf: &CertificateDer<'_>) -> Result<(), Error> {
        if public_key(leaf)? != self.0 {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Ok(())
    }
}

impl ClientCertVerifier for PinnedKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf).map(|()| ClientCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf).map(|()| ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

fn verify_tls12(
    message: &[u8],
    key: &SubjectPublicKeyInfoDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = RawPublicKeyEntity::try_from(key).map_err(|_| CertificateError::BadEncoding)?;
    let schemes = ALGORITHMS.mapping.iter();
    let is_valid = schemes
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, algorithms)| *algorithms)
        .any(|algorithm| {
            key.verify_signature(*algorithm, message, signed.signature())
                .is_ok()
        });
    if !is_valid {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// The public key in a certificate.
pub fn public_key<'a>(certificate: &'a CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'a>, Error> {
    let fields = Fields::split(certificate).ok_or(CertificateError::BadEncoding)?;
    Ok(fields.public_key.into())
}
