//! The TLS versions and cipher suites of one side of a connection.
//!
//! Suites use their IANA names, as in etcd and Go. A list of suites restricts TLS 1.2. TLS 1.3 has its own
//! suites, which are all secure; as in etcd, they all stay enabled unless the list names some of them. Weak
//! suites (CBC, RSA key exchange, RC4) are not supported.

use std::sync::Arc;

use anyhow::bail;
use rustls::crypto::{CryptoProvider, ring};
use rustls::{ProtocolVersion, SupportedCipherSuite, SupportedProtocolVersion, version};

/// Enabled versions and cipher suites, at least one of each.
#[derive(Debug, Clone, PartialEq)]
pub struct Protocol {
    versions: Vec<&'static SupportedProtocolVersion>,
    /// In order of preference.
    suites: Vec<SupportedCipherSuite>,
}

impl Default for Protocol {
    fn default() -> Self {
        Protocol {
            versions: vec![&version::TLS13, &version::TLS12],
            suites: ring::DEFAULT_CIPHER_SUITES.to_vec(),
        }
    }
}

impl Protocol {
    /// Parses the values of etcd's flags. Empty values mean the defaults: TLS 1.2, TLS 1.3, and all safe
    /// suites.
    pub fn new(min: &str, max: &str, suites: &[String]) -> anyhow::Result<Self> {
        let oldest = parse_version("--tls-min-version", min, ProtocolVersion::TLSv1_2)?;
        let newest = parse_version("--tls-max-version", max, ProtocolVersion::TLSv1_3)?;
        if u16::from(oldest) > u16::from(newest) {
            bail!("--tls-min-version {min} is greater than --tls-max-version {max}");
        }
        if oldest == ProtocolVersion::TLSv1_3 && !suites.is_empty() {
            bail!("--cipher-suites cannot be configured when only TLS1.3 is enabled, by --tls-min-version");
        }
        let all = Protocol::default();
        let is_enabled =
            |version: ProtocolVersion| (u16::from(oldest)..=u16::from(newest)).contains(&u16::from(version));
        let mut chosen = choose(all.suites, suites)?;
        chosen.retain(|suite| is_enabled(suite.version().version));
        if chosen.is_empty() {
            bail!("--cipher-suites: none of them supports {max}, the --tls-max-version");
        }
        let mut versions = all.versions;
        versions.retain(|version| chosen.iter().any(|suite| suite.version() == *version));
        Ok(Protocol {
            versions,
            suites: chosen,
        })
    }

    pub(crate) fn versions(&self) -> &[&'static SupportedProtocolVersion] {
        &self.versions
    }

    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        Arc::new(CryptoProvider {
            cipher_suites: self.suites.clone(),
            ..super::ecdsa::provider()
        })
    }
}

fn parse_version(flag: &str, text: &str, default: ProtocolVersion) -> anyhow::Result<ProtocolVersion> {
    match text {
        "" => Ok(default),
        "TLS1.2" => Ok(ProtocolVersion::TLSv1_2),
        "TLS1.3" => Ok(ProtocolVersion::TLSv1_3),
        _ => bail!("{flag} {text:?}: expected TLS1.2 or TLS1.3"),
    }
}

/// Returns the named suites, plus all TLS 1.3 suites if none of those is named.
fn choose(all: Vec<SupportedCipherSuite>, names: &[String]) -> anyhow::Result<Vec<SupportedCipherSuite>> {
    if names.is_empty() {
        return Ok(all);
    }
    let mut chosen = Vec::new();
    for given in names {
        match all.iter().find(|suite| has_name(suite, given)) {
            Some(suite) => chosen.push(*suite),
            None if is_weak(given) => {}
            None => return Err(unsupported_suite(given, &all)),
        }
    }
    if chosen.is_empty() {
        return Err(unsupported_suite(&names.join(","), &all));
    }
    if !chosen.iter().any(is_tls13) {
        chosen.extend(all.into_iter().filter(is_tls13));
    }
    Ok(chosen)
}

fn unsupported_suite(given: &str, all: &[SupportedCipherSuite]) -> anyhow::Error {
    let known: Vec<String> = all.iter().map(name).collect();
    anyhow::anyhow!(
        "--cipher-suites {given:?}: unknown or insecure; supported suites: {}",
        known.join(", ")
    )
}

/// Whether `name` is a weak suite that etcd supports: one without forward secrecy, or with CBC, RC4 or 3DES.
/// The lists in hardening guides include some of these, so they are skipped instead of rejected.
pub fn is_weak(name: &str) -> bool {
    let is_old = || {
        ["_CBC_", "_RC4_", "_3DES_"]
            .iter()
            .any(|part| name.contains(part))
    };
    name.starts_with("TLS_RSA_WITH_") || (name.starts_with("TLS_") && is_old())
}

fn is_tls13(suite: &SupportedCipherSuite) -> bool {
    suite.version() == &version::TLS13
}

/// Compares names. Older versions of Go omit the hash in the names of the ChaCha20 suites.
fn has_name(suite: &SupportedCipherSuite, given: &str) -> bool {
    let name = name(suite);
    name == given || (given.ends_with("_POLY1305") && name.strip_suffix("_SHA256") == Some(given))
}

/// The IANA name.
fn name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn protocol(min: &str, max: &str, suites: &[&str]) -> anyhow::Result<Protocol> {
        let suites: Vec<String> = suites.iter().map(ToString::to_string).collect();
        Protocol::new(min, max, &suites)
    }

    fn enabled_suites(min: &str, max: &str, suites: &[&str]) -> Vec<String> {
        let protocol = protocol(min, max, suites).unwrap();
        protocol.suites.iter().map(name).collect()
    }

    const TLS13_SUITES: [&str; 3] = [
        "TLS_AES_256_GCM_SHA384",
        "TLS_AES_128_GCM_SHA256",
        "TLS_CHACHA20_POLY1305_SHA256",
    ];

    #[test]
    fn default_enables_all_secure_suites() {
        assert_eq!(protocol("", "", &[]).unwrap(), Protocol::default());
        assert_eq!(protocol("TLS1.2", "TLS1.3", &[]).unwrap(), Protocol::default());
    }

    #[test]
    fn versions_limit_the_suites() {
        let versions = |min, max| protocol(min, max, &[]).unwrap().versions;
        assert_eq!(versions("TLS1.3", ""), [&version::TLS13]);
        assert_eq!(versions("", "TLS1.2"), [&version::TLS12]);
        assert_eq!(enabled_suites("TLS1.3", "", &[]), TLS13_SUITES);
    }

    #[test]
    fn named_suites_restrict_tls_12_only() {
        let named = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        assert_eq!(
            enabled_suites("", "", &[named]),
            [&[named][..], &TLS13_SUITES].concat()
        );
        assert_eq!(enabled_suites("", "TLS1.2", &[named]), [named]);
        assert_eq!(
            enabled_suites("", "TLS1.2", &["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"]),
            ["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"]
        );
    }

    #[test]
    fn weak_suites_are_skipped() {
        let named = [
            "TLS_RSA_WITH_AES_256_GCM_SHA384",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        ];
        assert_eq!(enabled_suites("", "TLS1.2", &named), named[1..]);
    }

    #[test]
    fn tls_13_suites_can_be_selected() {
        let both = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"];
        assert_eq!(enabled_suites("", "", &both), both);
        let only = protocol("", "", &both[1..]).unwrap();
        assert_eq!(
            only.versions,
            [&version::TLS13],
            "TLS 1.2 is enabled without a suite"
        );
    }

    #[test]
    fn unsupported_combinations_are_rejected() {
        for (min, max, suites, expected) in [
            (
                "TLS1.1",
                "",
                &[][..],
                "--tls-min-version \"TLS1.1\": expected TLS1.2 or TLS1.3",
            ),
            (
                "",
                "1.3",
                &[],
                "--tls-max-version \"1.3\": expected TLS1.2 or TLS1.3",
            ),
            (
                "TLS1.3",
                "TLS1.2",
                &[],
                "is greater than --tls-max-version TLS1.2",
            ),
            (
                "TLS1.3",
                "",
                &["TLS_AES_128_GCM_SHA256"],
                "cannot be configured when only TLS1.3 is enabled",
            ),
            (
                "",
                "TLS1.2",
                &["TLS_AES_128_GCM_SHA256"],
                "none of them supports TLS1.2, the --tls-max-version",
            ),
            (
                "",
                "",
                &["TLS_RSA_WITH_RC4_128_SHA"],
                "unknown or insecure; supported suites: TLS_",
            ),
            ("", "", &["TLS_AES_256_GCM"], "unknown or insecure"),
        ] {
            let error = protocol(min, max, suites).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }
}
