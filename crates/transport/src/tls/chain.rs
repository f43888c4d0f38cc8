//! Decides whether a certificate is trusted, by the rules of Go's `crypto/x509`, which etcd uses.
//!
//! A certificate is trusted if a valid chain of signatures leads from it to a certificate in the CA file. The
//! chain may have length one: a certificate in the file is itself trusted. Unlike in RFC 5280 and webpki, the
//! last certificate is checked like the others. A client certificate in the CA file therefore authenticates
//! its holder, but cannot issue other certificates.
//!
//! Unlike Go, this module verifies a signature only with a key that a trusted CA has certified. An
//! unauthenticated client could otherwise cause a hundred verifications with the slowest kind of key.
//! Skipped certificates do not count toward [`MAX_SIGNATURE_CHECKS`], whereas Go counts them.
//!
//! `tests/it/tls/differential` compares these rules with a real etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use webpki::RawPublicKeyEntity;
use x509_parser::time::ASN1Time;

use super::certificate::Certificate;
use super::ecdsa::ALGORITHMS;
use super::name_constraints;
use super::refusal::{Refusal, refuse};
use super::x509::{Fields, KeySupport};

/// Go's limit. It bounds the work that an unauthenticated client can cause.
const MAX_SIGNATURE_CHECKS: usize = 100;
/// The object identifiers of extended key usages.
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 37, 0];
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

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
        let subject = Fields::split(&der)
            .context("its encoding is not DER")?
            .subject
            .to_vec();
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
        let same_subject = self.with_subject(leaf.subject.encoded);
        if same_subject.iter().any(|root| root.as_ref() == leaf.der) {
            return check_chain(&[leaf], usage, now);
        }
        let new_search = || Search {
            roots: self,
            intermediates,
            usage,
            now,
            signature_checks: 0,
            refusal: None,
        };
        let mut downward = new_search();
        let certified = downward.certified_intermediates();
        let mut upward = new_search();
        if upward.completes(&[leaf], &certified) {
            return Ok(());
        }
        let refusal = upward.refusal.or(downward.refusal);
        Err(refusal.unwrap_or(CertificateError::UnknownIssuer))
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

impl<'a> Search<'a> {
    /// The intermediates to which signatures lead from a root, in the order presented. No other intermediate
    /// can be part of a valid chain.
    fn certified_intermediates(&mut self) -> Vec<&'a Certificate<'a>> {
        let intermediates = self.intermediates;
        let mut is_certified: Vec<bool> = intermediates
            .iter()
            .map(|ca| self.is_signed_by_root(ca))
            .collect();
        let mut issuers: Vec<usize> = (0..intermediates.len()).filter(|&at| is_certified[at]).collect();
        while let Some(issuer) = issuers.pop() {
            let issuer = &intermediates[issuer];
            for (at, ca) in intermediates.iter().enumerate() {
                let names_issuer = ca.issuer.encoded == issuer.subject.encoded;
                if !is_certified[at] && names_issuer && self.extends(&[ca], issuer) {
                    is_certified[at] = true;
                    issuers.push(at);
                }
            }
        }
        let marked = intermediates.iter().zip(is_certified);
        marked
            .filter_map(|(ca, is_certified)| is_certified.then_some(ca))
            .collect()
    }

    fn is_signed_by_root(&mut self, certificate: &Certificate<'_>) -> bool {
        let roots = self.roots.with_subject(certificate.issuer.encoded);
        roots.iter().any(|root| {
            self.record(Certificate::parse(root))
                .is_some_and(|root| self.extends(&[certificate], &root))
        })
    }

    /// Whether `chain`, which starts at the leaf, can be extended to a valid one.
    fn completes(&mut self, chain: &[&Certificate<'_>], certified: &[&Certificate<'_>]) -> bool {
        let issuer = chain[chain.len() - 1].issuer.encoded;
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
        certified.iter().any(|&ca| {
            ca.subject.encoded == issuer
                && self.extends(chain, ca)
                && self.completes(&[chain, &[ca]].concat(), certified)
        })
    }

    /// Whether `ca` signed the last certificate of `chain`, and is not in the chain already.
    fn extends(&mut self, chain: &[&Certificate<'_>], ca: &Certificate<'_>) -> bool {
        let is_same = |other: &&Certificate<'_>| {
            other.subject.encoded == ca.subject.encoded
                && other.public_key == ca.public_key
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
            "{certificate} has an unsupported signature algorithm, such as SHA-1 or MD5; \
             reissue it with SHA-256"
        );
    }
    let key = SubjectPublicKeyInfoDer::from(ca.public_key);
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let message = certificate.signed;
    let signature = certificate.signature;
    Ok(algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()))
}

/// Reports an unsupported key explicitly. It would otherwise look like an invalid signature.
fn check_key(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    if certificate.key_support == KeySupport::Unsupported {
        return refuse!(
            "{certificate} has an unsupported key; \
             reissue it with RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519"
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
    let is_old_root = is_root && ca.version < 3;
    if !ca.extensions.is_ca && !is_old_root {
        return refuse!(
            "{issued} is signed by {ca}, which lacks basicConstraints CA:TRUE; have a CA issue it"
        );
    }
    if check_dates(ca, now).is_err() {
        let date =
            |seconds| ASN1Time::from_timestamp(seconds).map_or("?".to_string(), |time| time.to_string());
        let from = date(ca.not_before);
        let to = date(ca.not_after);
        return refuse!("CA {ca} is only valid from {from} to {to}; renew it, or correct the clock");
    }
    let extensions = &ca.extensions;
    if extensions.lacks_cert_sign {
        return refuse!("CA {ca} lacks keyUsage keyCertSign; reissue it with that usage");
    }
    if let Some(limit) = extensions
        .path_length
        .filter(|limit| below.len() as u64 - 1 > *limit)
    {
        return refuse!(
            "CA {ca} allows at most {limit} intermediate CAs below it; \
             shorten the chain, or raise its pathlen"
        );
    }
    if let Some(constraints) = &extensions.name_constraints {
        for certificate in below {
            name_constraints::check(ca, constraints, certificate)?;
        }
    }
    Ok(())
}

fn check_dates(certificate: &Certificate<'_>, time: UnixTime) -> Result<(), Refusal> {
    let unix = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)));
    let not_before = unix(certificate.not_before);
    let not_after = unix(certificate.not_after);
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
    let (id, name) = match usage {
        Usage::Client => (CLIENT_AUTH, "clientAuth"),
        Usage::Server => (SERVER_AUTH, "serverAuth"),
    };
    let allowed = &certificate.extensions.usages;
    if !allowed.is_empty() && !allowed.contains(&id) && !allowed.contains(&ANY_USAGE) {
        return refuse!("{certificate} lacks extendedKeyUsage {name}; reissue it with that usage");
    }
    Ok(())
}

/// etcd requests no policy, so policies can invalidate a chain only through `requireExplicitPolicy` or a
/// mapping of `anyPolicy`. Rejecting both avoids implementing the policy graph of RFC 5280.
fn check_policies(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    if certificate.extensions.restricts_policies {
        return refuse!(
            "{certificate} has requireExplicitPolicy or maps anyPolicy, which is not supported; \
             reissue it without that extension, or add it to the trusted CA file"
        );
    }
    Ok(())
}

fn check_critical_extensions(certificate: &Certificate<'_>) -> Result<(), Refusal> {
    match certificate.extensions.unsupported {
        Some(extension) => refuse!(
            "{certificate} has the unsupported critical extension {extension}; \
             reissue it without that extension"
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    /// A self-signed root, and `length` CAs below it, from the top down.
    fn chain(length: usize) -> Vec<CertificateDer<'static>> {
        let mut issuer: Option<Issuer<'_, KeyPair>> = None;
        let issue = |depth: usize| {
            let mut params = CertificateParams::default();
            params
                .distinguished_name
                .push(DnType::CommonName, depth.to_string());
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().unwrap();
            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            issuer = Some(Issuer::new(params, key));
            certificate.unwrap().der().clone()
        };
        (0..=length).map(issue).collect()
    }

    fn parse<'a>(chain: &'a [CertificateDer<'_>]) -> Vec<Certificate<'a>> {
        chain.iter().map(|der| Certificate::parse(der).unwrap()).collect()
    }

    #[test]
    fn longest_chain_is_accepted_in_any_order() {
        let chain = chain(MAX_SIGNATURE_CHECKS + 1);
        let mut roots = Roots::default();
        roots.add(chain[0].clone()).unwrap();
        for (length, is_valid) in [(MAX_SIGNATURE_CHECKS, true), (MAX_SIGNATURE_CHECKS + 1, false)] {
            let mut presented = parse(&chain[1..=length]);
            let leaf = presented.pop().unwrap();
            presented[length / 2..].reverse();
            let result = roots.verify(&leaf, &presented, Usage::Client, UnixTime::now());
            assert_eq!(result.is_ok(), is_valid, "{length}: {result:?}");
        }
    }

    #[test]
    fn forged_chain_costs_one_signature_check() {
        let mut roots = Roots::default();
        roots.add(chain(0).remove(0)).unwrap();
        // Its root has the same subject as the trusted one.
        let forged = chain(20);
        let mut presented = parse(&forged[1..]);
        let leaf = presented.pop().unwrap();
        let mut search = Search {
            roots: &roots,
            intermediates: &presented,
            usage: Usage::Client,
            now: UnixTime::now(),
            signature_checks: 0,
            refusal: None,
        };
        let certified = search.certified_intermediates();
        assert!(!search.completes(&[&leaf], &certified));
        assert_eq!(search.signature_checks, 1);
    }
}
