//! Restricts which peer certificates are accepted beyond the CA check, because a CA may also issue
//! certificates to non-members.
//!
//! The rules are etcd's. A certificate may be required to contain a given common name or host name, and to
//! match the address from which the client connects. To match the address, one of its subject alternative
//! names must be that address, be a DNS name that resolves to it, or match the result of a reverse lookup
//! (the only case in which wildcards apply). A certificate without IP addresses and DNS names matches any
//! address.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustls::pki_types::{CertificateDer, ServerName};

use super::certificate::Certificate;
use crate::host::describe_failed_lookup;

/// The restrictions on the peer's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// The allowed common names. An empty list allows any.
    pub common_names: Vec<String>,
    /// The allowed host names. An empty list allows any.
    pub hosts: Vec<String>,
    /// Whether the certificate must match the address of the client.
    pub from_its_address: bool,
}

impl Admission {
    /// Fails unless the certificate has an allowed name. A missing certificate fails if any names are
    /// configured.
    pub(crate) fn check_name(&self, certificate: Option<&CertificateDer<'_>>) -> io::Result<()> {
        let has_common_name = |name: &String| certificate.and_then(common_name).as_ref() == Some(name);
        if !self.common_names.is_empty() && !self.common_names.iter().any(has_common_name) {
            return Err(refused("has a common name that is not allowed"));
        }
        let matches_host =
            |host: &String| certificate.is_some_and(|certificate| is_valid_for_host(certificate, host));
        if !self.hosts.is_empty() && !self.hosts.iter().any(matches_host) {
            return Err(refused("is not valid for any allowed host name"));
        }
        Ok(())
    }

    /// Fails unless the certificate matches the address of the client. A missing certificate is accepted
    /// here.
    pub(crate) async fn check_address(
        &self,
        certificate: Option<&CertificateDer<'_>>,
        remote: SocketAddr,
    ) -> io::Result<()> {
        let Some(certificate) = certificate.filter(|_| self.from_its_address) else {
            return Ok(());
        };
        let names = Names::of(certificate).ok_or_else(|| refused("can't be read"))?;
        // A dual-stack listener reports IPv4 clients with mapped addresses.
        let address = remote.ip().to_canonical();
        if names.is_empty() || names.addresses.contains(&address) {
            return Ok(());
        }
        names.check_dns(address).await
    }
}

fn refused(reason: &str) -> io::Error {
    let text = format!("the certificate of the other side {reason}");
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// The common name of a certificate.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    Certificate::parse(certificate).ok()?.common_name()
}

/// Whether a subject alternative name of the certificate matches the host.
fn is_valid_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(name) = ServerName::try_from(host) else {
        return false;
    };
    Certificate::parse(certificate).is_ok_and(|parsed| parsed.is_valid_for(&name))
}

/// The subject alternative names of a certificate.
struct Names {
    addresses: Vec<IpAddr>,
    dns: Vec<String>,
}

impl Names {
    /// None if the certificate is malformed.
    fn of(certificate: &CertificateDer<'_>) -> Option<Names> {
        let parsed = Certificate::parse(certificate).ok()?;
        Some(Names {
            addresses: parsed.addresses().collect(),
            dns: parsed.dns_names().map(str::to_string).collect(),
        })
    }

    fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.dns.is_empty()
    }

    /// Fails unless a DNS name matches `remote`. The error includes the first failed lookup, as the cause may
    /// be a DNS outage rather than the certificate.
    async fn check_dns(&self, remote: IpAddr) -> io::Result<()> {
        let mut failure = None;
        for name in self.dns.iter().filter(|name| !name.starts_with("*.")) {
            match tokio::net::lookup_host((name.as_str(), 0)).await {
                Ok(mut found) => {
                    if found.any(|found| found.ip().to_canonical() == remote) {
                        return Ok(());
                    }
                }
                Err(error) => failure = failure.or_else(|| Some(describe_failed_lookup(name, &error))),
            }
        }
        if self.matches_reverse_name(remote).await {
            return Ok(());
        }
        let cause = failure.map(|failure| format!("; {failure}")).unwrap_or_default();
        Err(refused(&format!("is not valid for this address{cause}")))
    }

    async fn matches_reverse_name(&self, remote: IpAddr) -> bool {
        if self.dns.is_empty() {
            return false;
        }
        // The reverse lookup blocks. The number of handshakes in progress limits the threads.
        let hostname = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&remote)).await;
        hostname.is_ok_and(|hostname| {
            hostname.is_ok_and(|hostname| self.dns.iter().any(|name| name_matches(name, &hostname)))
        })
    }
}

/// Whether a name in a certificate matches a DNS name. `*.` matches any number of labels, as in etcd.
fn name_matches(name: &str, reverse_name: &str) -> bool {
    let name = name.to_lowercase();
    let hostname = reverse_name.to_lowercase();
    let hostname = hostname.trim_end_matches('.');
    match name.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => hostname.ends_with(domain),
        _ => name == hostname,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair, SanType};

    use super::*;

    fn certificate(name: &str, alternative: &[&str]) -> CertificateDer<'static> {
        let alternative: Vec<String> = alternative.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(alternative).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        signed(params)
    }

    fn signed(params: CertificateParams) -> CertificateDer<'static> {
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    fn remote() -> SocketAddr {
        ([10, 0, 0, 1], 2380).into()
    }

    fn strings(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn any_allowed_common_name_is_accepted() {
        let rules = Admission {
            common_names: strings(&["a", "b"]),
            ..Admission::default()
        };
        assert!(rules.check_name(Some(&certificate("b", &[]))).is_ok());
        assert!(rules.check_name(Some(&certificate("c", &["a", "b"]))).is_err());
        assert!(rules.check_name(None).is_err());
        assert!(Admission::default().check_name(None).is_ok());
    }

    #[test]
    fn any_allowed_host_is_accepted() {
        let rules = Admission {
            hosts: strings(&["n1.example.com", "10.0.0.1"]),
            ..Admission::default()
        };
        for names in [
            &["n1.example.com"][..],
            &["*.example.com"],
            &["10.0.0.1"],
            &["x", "10.0.0.1"],
        ] {
            assert!(
                rules.check_name(Some(&certificate("a", names))).is_ok(),
                "{names:?}"
            );
        }
        for names in [&["n2.example.com"][..], &["10.0.0.2"], &[]] {
            let certificate = certificate("n1.example.com", names);
            assert!(rules.check_name(Some(&certificate)).is_err(), "{names:?}");
        }
        assert!(rules.check_name(None).is_err());
    }

    #[test]
    fn constructed_dns_name_matches_no_host() {
        let rules = Admission {
            hosts: strings(&["localhost"]),
            ..Admission::default()
        };
        for (tag, is_accepted) in [(0x82, true), (0xa2, false)] {
            let names = [&[0x30, 11, tag, 9], &b"localhost"[..]].concat();
            let mut params = CertificateParams::default();
            params.custom_extensions = vec![CustomExtension::from_oid_content(&[2, 5, 29, 17], names)];
            assert_eq!(rules.check_name(Some(&signed(params))).is_ok(), is_accepted);
        }
    }

    #[test]
    async fn certificate_must_match_client_address() {
        let rules = Admission {
            from_its_address: true,
            ..Admission::default()
        };
        for (names, remote, is_accepted) in [
            (&["10.0.0.1"][..], "10.0.0.1:1", true),
            (&["10.0.0.1"], "[::ffff:10.0.0.1]:1", true),
            (&["10.0.0.1", "10.0.0.2"], "10.0.0.2:1", true),
            (&["fd00::1"], "[fd00::1]:1", true),
            (&["10.0.0.1"], "10.0.0.2:1", false),
            (&["fd00::1"], "10.0.0.1:1", false),
            (&["localhost"], "127.0.0.1:1", true),
            (&["10.0.0.1", "localhost"], "127.0.0.1:1", true),
            (&["nowhere.invalid"], "127.0.0.1:1", false),
            (&["*.invalid"], "127.0.0.1:1", false),
            (&[], "10.0.0.2:1", true),
        ] {
            let certificate = certificate("a", names);
            let remote = remote.parse().unwrap();
            let result = rules.check_address(Some(&certificate), remote).await;
            assert_eq!(result.is_ok(), is_accepted, "{names:?} from {remote}: {result:?}");
            let unrestricted = Admission::default()
                .check_address(Some(&certificate), remote)
                .await;
            assert!(unrestricted.is_ok());
        }
        assert!(rules.check_address(None, remote()).await.is_ok());
    }

    #[test]
    async fn email_san_does_not_restrict_client_address() {
        let rules = Admission {
            from_its_address: true,
            ..Admission::default()
        };
        let mut params = CertificateParams::default();
        let mail = "a@example.com".try_into().unwrap();
        params.subject_alt_names.push(SanType::Rfc822Name(mail));
        assert!(rules.check_address(Some(&signed(params)), remote()).await.is_ok());
    }

    #[test]
    fn reverse_lookup_name_matches_san_or_wildcard() {
        for (name, reverse_name, is_covered) in [
            ("n1.example.com", "n1.example.com", true),
            ("n1.example.com", "N1.Example.com.", true),
            ("*.example.com", "n1.example.com", true),
            ("*.example.com", "a.n1.example.com", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", "n1.badexample.com", false),
            ("*", "n1", false),
            ("n1", "n2", false),
        ] {
            assert_eq!(
                name_matches(name, reverse_name),
                is_covered,
                "{name} {reverse_name}"
            );
        }
    }
}
