//! Parses one X.509 certificate, and rejects the malformed ones that Go's `crypto/x509` rejects.
//!
//! `x509-parser` is lenient by design, so it may parse a certificate that etcd rejects.

use std::collections::HashSet;
use std::fmt;
use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, ServerName};
use x509_parser::asn1_rs::{Any, FromDer, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::x509::{AttributeTypeAndValue, X509Version};

use super::refusal::{Refusal, refuse};

/// Limits the untrusted text in an error.
const MAX_SUBJECT_CHARS: usize = 200;

/// A well-formed certificate, which is not necessarily trusted.
pub struct Certificate<'a> {
    pub der: &'a [u8],
    pub x509: X509Certificate<'a>,
    /// The content of the signature's `AlgorithmIdentifier`.
    pub signature_algorithm: &'a [u8],
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a CertificateDer<'_>) -> Result<Self, Refusal> {
        let Ok(([], x509)) = x509_parser::parse_x509_certificate(der) else {
            return Err(CertificateError::BadEncoding);
        };
        let algorithm = signature_algorithm(der, x509.tbs_certificate.as_ref());
        let certificate = Certificate {
            der,
            signature_algorithm: algorithm.ok_or(CertificateError::BadEncoding)?,
            x509,
        };
        match certificate.defect() {
            Some(defect) => refuse!("{certificate} is malformed: {defect}; reissue it"),
            None => Ok(certificate),
        }
    }

    fn defect(&self) -> Option<String> {
        let x509 = &self.x509;
        let is_version_valid = match x509.version() {
            X509Version::V1 | X509Version::V2 => x509.extensions().is_empty(),
            version => version == X509Version::V3,
        };
        if !is_version_valid {
            return Some("its version is invalid".into());
        }
        if matches!(x509.raw_serial(), [] | [0x80..=0xff, ..] | [0, 0..=0x7f, ..]) {
            return Some("its serial number is negative or padded".into());
        }
        if x509.signature != x509.signature_algorithm || x509.signature_value.unused_bits != 0 {
            return Some("its signature is inconsistent".into());
        }
        let names = [x509.subject(), x509.issuer()];
        let mut attributes = names.iter().flat_map(|name| name.iter_attributes());
        if attributes.any(|attribute| decode(attribute).is_none()) {
            return Some("its subject or issuer contains an invalid string".into());
        }
        let mut seen = HashSet::new();
        let mut extensions = x509.extensions().iter();
        let bad = extensions.find(|extension| !seen.insert(&extension.oid) || is_malformed(extension))?;
        Some(format!("extension {} is invalid or repeated", bad.oid))
    }

    /// The parsed extensions. Each kind occurs at most once.
    pub fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.x509.extensions().iter().map(X509Extension::parsed_extension)
    }

    /// The common name. If the subject has several, Go uses the last, which is the most specific.
    pub fn common_name(&self) -> Option<String> {
        self.x509.subject().iter_common_name().last().and_then(decode)
    }

    /// The subject alternative names.
    pub fn alternative_names(&self) -> &[GeneralName<'a>] {
        let names = self.extensions().find_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names[..]),
            _ => None,
        });
        names.unwrap_or_default()
    }

    pub fn dns_names(&self) -> impl Iterator<Item = &'a str> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(*name),
            _ => None,
        })
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => address(bytes).map(|address| address.to_canonical()),
            _ => None,
        })
    }

    /// Whether an alternative name matches the host. A wildcard matches one label, and the common name is
    /// ignored.
    pub fn is_valid_for(&self, host: &ServerName<'_>) -> bool {
        match host {
            ServerName::IpAddress(host) => {
                let host = IpAddr::from(*host).to_canonical();
                self.addresses().any(|address| address == host)
            }
            ServerName::DnsName(host) => {
                let host = host.as_ref().trim_end_matches('.');
                self.dns_names().any(|name| matches_host(name, host))
            }
            _ => false,
        }
    }
}

impl fmt::Display for Certificate<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.x509.subject().to_string();
        let subject: String = subject.chars().take(MAX_SUBJECT_CHARS).collect();
        write!(f, "certificate {subject:?}")
    }
}

/// Whether a DNS name in a certificate, which may be a wildcard, matches a host.
pub fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
        _ => name.eq_ignore_ascii_case(host),
    }
}

/// Whether all labels are non-empty, printable ASCII.
pub fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.split('.').all(is_label)
}

/// The host of `scheme://host/path`.
pub fn uri_host(uri: &str) -> Option<String> {
    let uri: http::Uri = uri.parse().ok()?;
    let host = uri.scheme().and(uri.host())?;
    is_domain(host).then(|| host.to_string())
}

/// Returns the raw signature algorithm, which follows the signed part. `x509-parser` does not keep its
/// encoding.
fn signature_algorithm<'a>(der: &'a [u8], signed: &[u8]) -> Option<&'a [u8]> {
    let (_, certificate) = Any::from_der(der).ok()?;
    let (_, algorithm) = Any::from_der(certificate.data.strip_prefix(signed)?).ok()?;
    Some(algorithm.data)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let sixteen = || <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| sixteen()).ok()
}

/// The text of an attribute in a subject or issuer. None if it is invalid for its string type.
fn decode(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    let latin1 = || bytes.iter().copied().map(char::from).collect();
    let is_printable = |byte: &u8| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte);
    let is_numeric = |byte: &u8| byte.is_ascii_digit() || *byte == b' ';
    match attribute.attr_value().tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::PrintableString => bytes.iter().all(is_printable).then(latin1),
        Tag::NumericString => bytes.iter().all(is_numeric).then(latin1),
        Tag::Ia5String => bytes.is_ascii().then(latin1),
        Tag::T61String => Some(latin1()),
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else {
                return None;
            };
            let units = units.iter().map(|unit| u16::from_be_bytes(*unit));
            units.map(|unit| char::from_u32(unit.into())).collect()
        }
        _ => None,
    }
}

/// Whether Go would fail to parse this extension. Go ignores the content of extensions that are not listed
/// here.
fn is_malformed(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => matches!(
            extension.oid.as_bytes(),
            // 2.5.29.x, and authority information access.
            [0x55, 0x1d, 14 | 15 | 17 | 19 | 30..=33 | 35..=37 | 54] | [0x2b, 6, 1, 5, 5, 7, 1, 1]
        ),
        ParsedExtension::AuthorityKeyIdentifier(_)
        | ParsedExtension::SubjectKeyIdentifier(_)
        | ParsedExtension::AuthorityInfoAccess(_) => extension.critical,
        ParsedExtension::SubjectAlternativeName(names) => !names.general_names.iter().all(is_valid_name),
        ParsedExtension::NameConstraints(constraints) => !super::name_constraints::are_valid(constraints),
        ParsedExtension::CertificatePolicies(policies) => {
            let mut seen = HashSet::new();
            !policies.iter().all(|policy| seen.insert(&policy.policy_id))
        }
        _ => false,
    }
}

fn is_valid_name(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(name) | GeneralName::RFC822Name(name) => name.is_ascii(),
        GeneralName::URI(uri) => {
            let has_host = uri.contains("://") && !uri.contains(":///");
            let is_text = uri.is_ascii() && !uri.contains(|c: char| c.is_ascii_control());
            is_text && (!has_host || uri_host(uri).is_some())
        }
        GeneralName::IPAddress(bytes) => address(bytes).is_some(),
        // An email address, DNS name or URI that is not even UTF-8.
        GeneralName::Invalid(Tag(1 | 2 | 6), _) => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_cas_are_well_formed() {
        for der in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
            if let Err(refusal) = Certificate::parse(der) {
                panic!("{refusal:?}");
            }
        }
    }

    #[test]
    fn wildcard_matches_one_label() {
        assert!(matches_host("*.localhost", "a.LocalHost"));
        assert!(matches_host("LOCALHOST", "localhost"));
        for (name, host) in [
            ("*.localhost", "localhost"),
            ("*.localhost", "a.b.localhost"),
            ("a*.localhost", "ab.localhost"),
            ("*", "localhost"),
        ] {
            assert!(!matches_host(name, host), "{name} {host}");
        }
    }
}
