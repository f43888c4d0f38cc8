//! Decides whether a certificate is trusted, by the rules of Go's `crypto/x509`, which etcd uses.
//!
//! A certificate is trusted if a valid chain of signatures leads from it to a certificate in the CA file. The
//! chain may have length one: a certificate in the file is itself trusted. Unlike in RFC 5280 and webpki, the
//! last certificate is checked like the others. A client certificate in the CA file therefore authenticates
//! its holder, but cannot issue other certificates.
//!
//! `tests/it/tls/differential` compares these rules with a real etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use webpki::RawPublicKeyEntity;
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::certificate::Certificate;
use super::ecdsa::ALGORITHMS;
use super::name_constraints;
use super::refusal::{Refusal, refuse};

/// Go's limit. It bounds the work that an unauthenticated client can cause.
const MAX_SIGNATURE_CHECKS: usize = 100;
/// The object identifier 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];

/// The side of the connection that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    Client,
    Server,
}

/// The trusted certificates, by subject.
#[derive(Debug, Default)]
pub struct Roots(BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>);

impl Roots {
    /// Fails only if the subject is unreadable. Other defects are reported when a chain leads to the
    /// certificate.
    pub fn add(&mut self, der: CertificateDer<'static>) -> anyhow::Result<()> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)?;
        let subject = parsed.subject().as_raw().to_vec();
        self.0.entry(subject).or_default().push(der);
        Ok(())
    }

    /// The subjects, from which a client chooses its certificate.
    pub fn subjects(&self) -> Vec<DistinguishedName> {
        self.0.keys().cloned().map(DistinguishedName::from).collect()
    }

    fn with_subject(&self, subject: &[u8]) -> &[CertificateDer<'static>] {
        self.0.get(subject).map_or(&[], Vec::as_slice)
    }

    /// Verifies `leaf`. `intermediates` are the other certificates that the peer sent, in any order.
    pub fn verify(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[Certificate<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Refusal> {
        let same_subject = self.with_subject(leaf.x509.subject().as_raw());
        if same_subject.iter().any(|root| root.as_ref() == leaf.der) {
            return check_chain(&[leaf], usage, now);
        }
        let mut search = Search {
            roots: self,
            intermediates,
            usage,
            now,
            signature_checks: 0,
            refusal: None,
        };
        if search.completes(&[leaf]) {
            return Ok(());
        }
        Err(search.refusal.unwrap_or(CertificateError::UnknownIssuer))
    }
}

/// A depth-first search for a valid chain. Several CAs may share a subject, for example after a renewal.
struct Search<'a> {
    roots: &'a Roots,
    intermediates: &'a [Certificate<'a>],
    usage: Usage,
    now: UnixTime,
    signature_checks: usize,
    /// The first reason why a candidate failed.
    refusal: Option<Refusal>,
}

impl Search<'_> {
    /// Whether `chain`, which starts at the leaf, can be extended to a valid one.
    fn completes(&mut self, chain: &[&Certificate<'_>]) -> bool {
        let issuer = chain[chain.len() - 1].x509.issuer().as_raw();
        for root in self.roots.with_subject(issuer) {
            let Some(root) = self.record(Certificate::parse(root)) else {
                continue;
            };
            if self.extends(chain, &root) {
                let checked = check_chain(&[chain, &[&root]].concat(), self.usage, self.now);
                if self.record(checked).is_some() {
                    return true;
                }
            }
        }
        self.intermediates.iter().any(|ca| {
            ca.x509.subject().as_raw() == issuer
                && self.extends(chain, ca)
                && self.completes(&[chain, &[ca]].concat())
        })
    }

    /// Whether `ca` signed the last certificate of `chain`, and is not in the chain already.
    fn extends(&mut self, chain: &[&Certificate<'_>], ca: &Certificate<'_>) -> bool {
        let is_same = |other: &&Certificate<'_>| {
            other.x509.subject().as_raw() == ca.x509.subject().as_raw()
                && other.x509.public_key().raw == ca.x509.public_key().raw
                && other.alternative_names() == ca.alternative_names()
        };
        if self.signature_checks == MAX_SIGNATURE_CHECKS || chain.iter().any(is_same) {
            return false;
        }
        self.signature_checks += 1;
        self.record(is_signed_by(chain[chain.len() - 1], ca)) == Some(true)
    }

    fn record<T>(&mut self, result: Result<T, Refusal>) -> Option<T> {
        result.map_err(|refusal| self.refusal.get_or_insert(refusal)).ok()
    }
}

fn is_signed_by(certificate: &Certificate<'_>, ca: &Certificate<'_>) -> Result<bool, Refusal> {
    check_key(ca)?;
    let is_used = |algorithm: &&&dyn SignatureVerificationAlgorithm| {
        algorithm.signature_alg_id().as_ref() == certificate.signature_algorithm
    };
    let mut algorithms = ALGORITHMS.all.iter().filter(is_used).peekable();
    if algorithms.peek().is_none() {
        return refuse!(
            "{certificate} has an unsupported signature algorithm, such as SHA-1 or MD5; reissue it with SHA-256"
        );
    }
    let key = SubjectPublicKeyInfoDer::from(ca.x509.public_key().raw);
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let message = certificate.x509.tbs_certificate.as_ref();
    let signature = &certificate.x509.signature_value.data;
    Ok(algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()))
}

/// Reports an unsupported key explicitly. It would otherwise look like an invalid signature.
fn check_key(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    let key = certificate.x509.public_key();
    let is_supported = match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => {
            (256..=1024).contains(&rsa.modulus.iter().skip_while(|byte| **byte == 0).count())
        }
        // An uncompressed point on P-256, P-384 or P-521.
        Ok(PublicKey::EC(point)) => matches!(point.data().len(), 65 | 97 | 133),
        _ => key.algorithm.algorithm == OID_SIG_ED25519,
    };
    if !is_supported {
        return refuse!(
            "{certificate} has an unsupported key; reissue it with RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519"
        );
    }
    Ok(())
}

/// Checks a chain, ordered from the leaf to the root, whose signatures have been verified.
fn check_chain(chain: &[&Certificate<'_>], usage: Usage, now: UnixTime) -> Result<(), Refusal> {
    check_key(chain[0])?;
    check_dates(chain[0], now)?;
    for (depth, certificate) in chain.iter().enumerate() {
        let is_root = depth == chain.len() - 1;
        if depth > 0 {
            check_ca(certificate, &chain[..depth], is_root, now)?;
        }
        if !is_root {
            check_policies(certificate)?;
        }
        check_critical_extensions(certificate)?;
        check_usage(certificate, usage)?;
    }
    Ok(())
}

/// Checks that `ca` may issue the certificates `below` it.
fn check_ca(
    ca: &Certificate<'_>,
    below: &[&Certificate<'_>],
    is_root: bool,
    now: UnixTime,
) -> Result<(), Refusal> {
    let issued = below[below.len() - 1];
    // Before version 3 there are no extensions, so only the CA file can declare such a certificate a CA.
    let is_old_root = is_root && ca.x509.version() != X509Version::V3;
    if !ca.x509.is_ca() && !is_old_root {
        return refuse!(
            "{issued} is signed by {ca}, which lacks basicConstraints CA:TRUE; have a CA issue it"
        );
    }
    if check_dates(ca, now).is_err() {
        let validity = ca.x509.validity();
        let from = validity.not_before;
        let to = validity.not_after;
        return refuse!("CA {ca} is only valid from {from} to {to}; renew it, or correct the clock");
    }
    for extension in ca.extensions() {
        match extension {
            ParsedExtension::KeyUsage(usage) if usage.flags != 0 && !usage.key_cert_sign() => {
                return refuse!("CA {ca} lacks keyUsage keyCertSign; reissue it with that usage");
            }
            ParsedExtension::BasicConstraints(basic) => {
                if let Some(limit) = basic
                    .path_len_constraint
                    .filter(|limit| below.len() - 1 > *limit as usize)
                {
                    return refuse!(
                        "CA {ca} allows at most {limit} intermediate CAs below it; shorten the chain, or raise its pathlen"
                    );
                }
            }
            ParsedExtension::NameConstraints(constraints) => {
                for certificate in below {
                    name_constraints::check(ca, constraints, certificate)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_dates(certificate: &Certificate<'_>, time: UnixTime) -> Result<(), Refusal> {
    let unix = |time: ASN1Time| {
        let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    };
    let validity = certificate.x509.validity();
    let not_before = unix(validity.not_before);
    let not_after = unix(validity.not_after);
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    Ok(())
}

/// A certificate without extended key usages allows every usage. A CA's usages restrict the whole chain.
fn check_usage(certificate: &Certificate<'_>, usage: Usage) -> Result<(), Refusal> {
    for extension in certificate.extensions() {
        if let ParsedExtension::ExtendedKeyUsage(allowed) = extension {
            let (is_allowed, name) = match usage {
                Usage::Client => (allowed.client_auth, "clientAuth"),
                Usage::Server => (allowed.server_auth, "serverAuth"),
            };
            if !is_allowed && !allowed.any {
                return refuse!("{certificate} lacks extendedKeyUsage {name}; reissue it with that usage");
            }
        }
    }
    Ok(())
}

/// etcd requests no policy, so policies can invalidate a chain only through `requireExplicitPolicy` or a
/// mapping of `anyPolicy`. Rejecting both avoids implementing the policy graph of RFC 5280.
fn check_policies(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    let needs_graph = certificate.extensions().any(|extension| match extension {
        ParsedExtension::PolicyConstraints(constraints) => constraints.require_explicit_policy.is_some(),
        ParsedExtension::PolicyMappings(policies) => policies.mappings.iter().any(|mapping| {
            [&mapping.issuer_domain_policy, &mapping.subject_domain_policy]
                .iter()
                .any(|policy| policy.as_bytes() == ANY_POLICY)
        }),
        _ => false,
    });
    if needs_graph {
        return refuse!(
            "{certificate} has requireExplicitPolicy or maps anyPolicy, which is not supported; \
             reissue it without that extension, or add it to the trusted CA file"
        );
    }
    Ok(())
}

fn check_critical_extensions(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    let mut extensions = certificate.x509.extensions().iter();
    match extensions.find(|extension| extension.critical && !is_supported(extension)) {
        Some(extension) => refuse!(
            "{certificate} has the unsupported critical extension {}; reissue it without that extension",
            extension.oid
        ),
        None => Ok(()),
    }
}

fn is_supported(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().any(name_constraints::is_supported)
        }
        ParsedExtension::NameConstraints(constraints) => {
            name_constraints::all(constraints).all(name_constraints::is_supported)
        }
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::InhibitAnyPolicy(_) => true,
        _ => false,
    }
}
