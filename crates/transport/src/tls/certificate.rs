//! Parses one X.509 certificate, and rejects the malformed ones that Go's `crypto/x509` rejects.

use std::fmt;
use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, ServerName};

use super::refusal::{Refusal, because};
use super::x509::{
    Extension, Extensions, Fields, GeneralName, INTEGER, KeySupport, Name, Reader, SEQUENCE, constructed,
    primitive, read_algorithm,
};

/// Limits the untrusted text in an error.
const MAX_SUBJECT_CHARS: usize = 200;

/// A well-formed certificate, which is not necessarily trusted.
pub struct Certificate<'a> {
    pub der: &'a [u8],
    /// The part that the signature covers.
    pub signed: &'a [u8],
    /// The content of the signature's `AlgorithmIdentifier`.
    pub signature_algorithm: &'a [u8],
    pub signature: &'a [u8],
    /// 1, 2 or 3.
    pub version: u64,
    /// Big-endian, and not negative.
    pub serial: &'a [u8],
    pub issuer: Name<'a>,
    pub subject: Name<'a>,
    /// Seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
    /// The `SubjectPublicKeyInfo`.
    pub public_key: &'a [u8],
    pub key_support: KeySupport,
    pub extensions: Extensions<'a>,
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a CertificateDer<'_>) -> Result<Self, Refusal> {
        let fields = Fields::split(der).ok_or(CertificateError::BadEncoding)?;
        Certificate::decode(der, &fields).map_err(|defect| {
            let subject = Name::decode(fields.subject);
            let certificate = subject
                .as_ref()
                .map_or_else(|| "a certificate".to_string(), describe);
            because(format!("{certificate} is malformed: {defect}; reissue it"))
        })
    }

    fn decode(der: &'a [u8], fields: &Fields<'a>) -> Result<Self, String> {
        let version = fields.version.map_or(Some(0), |bytes| {
            Reader::all(bytes, |version| version.count(INTEGER))
        });
        let version = version
            .filter(|version| *version < 3)
            .ok_or("its version is invalid")?
            + 1;
        let serial =
            Reader::all(fields.serial, Reader::integer).filter(|serial| matches!(serial, [0..=0x7f, ..]));
        let (not_before, not_after) = fields.decode_validity().ok_or("its validity period is invalid")?;
        let extensions = Reader::all(fields.optional, |optional| read_extensions(optional, version));
        let extensions = Extensions::decode(&extensions.ok_or("its list of extensions is invalid")?);
        Ok(Certificate {
            der,
            signed: fields.signed,
            signature_algorithm: fields.algorithm,
            signature: signature(fields).ok_or("its signature is inconsistent")?,
            version,
            serial: serial.ok_or("its serial number is negative or padded")?,
            issuer: Name::decode(fields.issuer).ok_or("its issuer is invalid")?,
            subject: Name::decode(fields.subject).ok_or("its subject is invalid")?,
            not_before,
            not_after,
            public_key: fields.public_key,
            key_support: KeySupport::decode(fields.public_key)
                .ok_or("its public key is invalid, too large, or on an unsupported curve")?,
            extensions: extensions.map_err(|bad| format!("extension {bad} is invalid or repeated"))?,
        })
    }

    pub fn common_name(&self) -> Option<String> {
        self.subject.common_name().map(str::to_string)
    }

    /// The subject alternative names.
    pub fn alternative_names(&self) -> &[GeneralName<'a>] {
        &self.extensions.alternative_names
    }

    pub fn dns_names(&self) -> impl Iterator<Item = &'a str> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::Dns(name) => Some(*name),
            _ => None,
        })
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::Ip(bytes) => address(bytes).map(|address| address.to_canonical()),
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
        f.write_str(&describe(&self.subject))
    }
}

fn describe(subject: &Name<'_>) -> String {
    let subject: String = subject.to_string().chars().take(MAX_SUBJECT_CHARS).collect();
    format!("certificate {subject:?}")
}

/// Whether a DNS name in a certificate, which may be a wildcard, matches a host.
pub fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
        _ => name.eq_ignore_ascii_case(host),
    }
}

/// None unless the algorithm next to the signature is the same as in the signed part.
fn signature<'a>(fields: &Fields<'a>) -> Option<&'a [u8]> {
    Reader::all(fields.algorithm, read_algorithm)?;
    Reader::all(fields.signature, |reader| {
        reader
            .content(SEQUENCE)
            .filter(|algorithm| *algorithm == fields.algorithm)?;
        reader.bytes()
    })
}

/// Reads the fields after the public key. Go would ignore the extensions of an older version.
fn read_extensions<'a>(reader: &mut Reader<'a>, version: u64) -> Option<Vec<Extension<'a>>> {
    for unique_id in [primitive(1), primitive(2)] {
        reader.optional(unique_id, |id| Some(id.skip_rest()))?;
    }
    let extensions = reader
        .optional(constructed(3), Extension::read_list)?
        .unwrap_or_default();
    (version == 3 || extensions.is_empty()).then_some(extensions)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let sixteen = || <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| sixteen()).ok()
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
