//! Validates the TLS settings, which are the same for the client port and the peer port except for their
//! names.
//!
//! The URLs determine whether a port is encrypted. A TLS setting that would have no effect is an error,
//! because an operator who sets a CA, a revocation list or allowed names expects access to be restricted.
//! Under the name etcd, a certificate that restricts nothing is only a warning.

use std::path::PathBuf;

use anyhow::bail;
use pontoon_transport::address;
use pontoon_transport::tls::{Admission, Files, Options, Protocol};

use super::origin::Dialect;
use super::server_config::Tls;
use super::sources::Values;

/// The names of the TLS settings of one port.
pub(super) struct TlsSettings {
    /// The prefix of most names.
    prefix: &'static str,
    crl: &'static str,
    allowed_cn: Option<&'static str>,
    allowed_hostname: &'static str,
    skip_address: Option<&'static str>,
    /// The settings that hold listen URLs.
    listen: &'static [&'static str],
    /// The settings that hold URLs to dial.
    dial: &'static [&'static str],
    /// The setting that discovers more URLs to dial.
    discovery: Option<&'static str>,
}

/// The client port and the metrics port.
pub(super) const CLIENTS: TlsSettings = TlsSettings {
    prefix: "",
    crl: "client-crl-file",
    allowed_cn: None,
    allowed_hostname: "client-cert-allowed-hostname",
    skip_address: None,
    listen: &[
        "listen-client-urls",
        "listen-client-http-urls",
        "listen-metrics-urls",
    ],
    dial: &[],
    discovery: None,
};

/// The peer port.
pub(super) const PEERS: TlsSettings = TlsSettings {
    prefix: "peer-",
    crl: "peer-crl-file",
    allowed_cn: Some("peer-cert-allowed-cn"),
    allowed_hostname: "peer-cert-allowed-hostname",
    skip_address: Some("peer-skip-client-san-verification"),
    listen: &["listen-peer-urls"],
    dial: &["initial-advertise-peer-urls", "initial-cluster", "join"],
    discovery: Some("discovery-srv"),
};

impl TlsSettings {
    fn of(&self, rest: &str) -> String {
        format!("{}{rest}", self.prefix)
    }
}

impl Values {
    /// Validates the TLS settings of one port.
    pub(super) fn tls(&self, names: &TlsSettings) -> anyhow::Result<Tls> {
        let options = self.tls_options(names)?;
        let cert = names.of("cert-file");
        let key = names.of("key-file");
        let ca = names.of("trusted-ca-file");
        let auto = names.of("auto-tls");
        let is_auto_tls = self.boolean(&auto);
        let is_served = self.is_encrypted(names.listen);
        let is_generated = is_auto_tls && !self.is_given(&cert) && !self.is_given(&key);
        // etcd checks no client certificates on a port without TLS, or with a generated certificate.
        let is_lenient = self.dialect == Dialect::Etcd && (is_generated || !self.uses_tls(names));
        if !is_lenient {
            self.check_authority(names)?;
        }
        if !self.uses_tls(names) {
            return match self.unused_tls(names) {
                Some(problem) if self.dialect == Dialect::Pontoon => bail!(problem),
                _ => Ok(Tls::Off),
            };
        }
        match (self.is_given(&cert), self.is_given(&key), is_auto_tls) {
            (true, true, _) => Ok(Tls::On(options)),
            (false, false, true) if self.is_given(&ca) && !is_lenient => {
                bail!(
                    "--{auto}: generates a self-signed certificate; with --{ca}, set --{cert} and --{key} \
                     instead"
                )
            }
            (false, false, true) => Ok(Tls::Auto(options.protocol)),
            (false, false, false) if !is_served => Ok(Tls::On(options)),
            _ => bail!("an https:// URL needs --{cert} and --{key}, or --{auto}"),
        }
    }

    fn uses_tls(&self, names: &TlsSettings) -> bool {
        let uses_discovery = names.discovery.is_some_and(|name| self.is_given(name));
        uses_discovery || self.is_encrypted(names.listen) || self.is_encrypted(names.dial)
    }

    /// Describes the problem if a port has certificates, but no TLS.
    pub(super) fn unused_tls(&self, names: &TlsSettings) -> Option<String> {
        let files = ["cert-file", "key-file", "trusted-ca-file"].map(|name| names.of(name));
        let auto = Some(names.of("auto-tls")).filter(|auto| self.boolean(auto));
        let given = files.into_iter().find(|name| self.is_given(name)).or(auto)?;
        let problem = format!("--{given}: certificates are configured, but no listen URL uses https://");
        (!self.uses_tls(names)).then_some(problem)
    }

    /// Describes the problem if client certificates are to be checked, on a port that cannot do that.
    pub(super) fn unchecked_clients(&self, names: &TlsSettings) -> Option<String> {
        let (auth, ca) = (names.of("client-cert-auth"), names.of("trusted-ca-file"));
        let is_wanted = self.boolean(&auth) || (self.is_given(&ca) && self.boolean(&names.of("auto-tls")));
        (is_wanted && !matches!(self.tls(names), Ok(Tls::On(_)))).then(|| {
            format!("--{auth} and --{ca} have no effect: that port has no TLS, or a generated certificate")
        })
    }

    fn tls_options(&self, names: &TlsSettings) -> anyhow::Result<Options> {
        let path = |name: &str| PathBuf::from(self.get(name));
        let [min, max] = ["tls-min-version", "tls-max-version"].map(|name| self.get(name));
        let skips_address = names.skip_address.map(|name| self.boolean(name));
        Ok(Options {
            files: Files {
                cert: path(&names.of("cert-file")),
                key: path(&names.of("key-file")),
                ca: path(&names.of("trusted-ca-file")),
                crl: path(names.crl),
            },
            protocol: Protocol::new(min, max, &self.list("cipher-suites"))?,
            admission: Admission {
                common_names: names.allowed_cn.map(|name| self.list(name)).unwrap_or_default(),
                hosts: self.list(names.allowed_hostname),
                from_its_address: skips_address == Some(false),
            },
        })
    }

    /// Fails if client certificate checks are configured without a CA.
    fn check_authority(&self, names: &TlsSettings) -> anyhow::Result<()> {
        let ca = names.of("trusted-ca-file");
        if self.is_given(&ca) {
            return Ok(());
        }
        let must_show = names.of("client-cert-auth");
        if self.boolean(&must_show) {
            bail!("--{must_show}: needs --{ca}");
        }
        let mut checks = names
            .allowed_cn
            .into_iter()
            .chain([names.crl, names.allowed_hostname]);
        if let Some(name) = checks.find(|name| self.is_given(name)) {
            bail!("--{name}: needs --{ca}");
        }
        Ok(())
    }

    /// The client certificate that this member presents to peers, if a separate one is configured.
    pub(super) fn peer_client_cert(&self) -> anyhow::Result<Option<(PathBuf, PathBuf)>> {
        let cert = self.optional::<PathBuf>("peer-client-cert-file");
        match (cert, self.optional::<PathBuf>("peer-client-key-file")) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => Ok(Some((cert, key))),
            _ => bail!("--peer-client-cert-file and --peer-client-key-file must be set together"),
        }
    }

    fn is_encrypted(&self, urls: &[&str]) -> bool {
        urls.iter().any(|name| address::is_encrypted(self.get(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{config_of, gather, refusal, words};
    use super::*;

    const FILES: &str = "--cert-file c.pem --key-file c.key --trusted-ca-file ca.pem";
    const PEER_FILES: &str = "--peer-cert-file p.pem --peer-key-file p.key --peer-trusted-ca-file ca.pem";
    const HTTPS: &str = "--listen-client-urls https://a:1 --listen-peer-urls https://a:2";

    fn both(given: &str) -> (Tls, Tls) {
        let config = config_of(&words(given));
        (config.client_tls, config.peer_tls)
    }

    fn options(tls: Tls) -> Options {
        match tls {
            Tls::On(options) => options,
            other => panic!("unexpected result: {other:?}"),
        }
    }

    #[test]
    fn one_https_url_enables_tls_for_its_port() {
        for urls in [
            "--listen-client-urls http://127.0.0.1:2379,https://10.0.0.1:2379",
            "--listen-metrics-urls https://10.0.0.1:2381",
            "--listen-client-http-urls https://10.0.0.1:2382",
        ] {
            let (clients, peers) = both(&format!("{urls} {FILES}"));
            assert_eq!(options(clients).files.cert, PathBuf::from("c.pem"), "{urls:?}");
            assert_eq!(peers, Tls::Off);
        }
    }

    #[test]
    fn member_with_plaintext_port_can_dial_https_peers() {
        let urls = "--initial-cluster default=http://a:1,b=https://b:1 \
                    --initial-advertise-peer-urls http://a:1";
        let (_, peers) = both(urls);
        assert_eq!(options(peers).files, Files::default());
        let (_, peers) = both(&format!("{urls} {PEER_FILES}"));
        assert_eq!(options(peers).files.ca, PathBuf::from("ca.pem"));
    }

    #[test]
    fn versions_suites_and_names_are_read() {
        let suite = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let (clients, peers) = both(&format!(
            "{HTTPS} {FILES} {PEER_FILES} --cipher-suites {suite} --tls-max-version TLS1.2 \
             --peer-cert-allowed-cn a,b --client-cert-allowed-hostname c \
             --experimental-peer-skip-client-san-verification"
        ));
        let clients = options(clients);
        let peers = options(peers);
        let protocol = Protocol::new("", "TLS1.2", &[suite.to_string()]).unwrap();
        assert_eq!((&clients.protocol, &peers.protocol), (&protocol, &protocol));
        assert_eq!(peers.admission.common_names, ["a", "b"]);
        assert_eq!(clients.admission.hosts, ["c"]);
        assert!(!peers.admission.from_its_address && !clients.admission.from_its_address);
        let (_, peers) = both(&format!("{HTTPS} {FILES} {PEER_FILES}"));
        assert!(options(peers).admission.from_its_address);
    }

    #[test]
    fn tls_is_configurable_by_environment_and_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "cipher-suites = [\"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\"]\ntls-max-version = \"TLS1.2\"\n\
                    listen-peer-urls = \"https://a:2\"\npeer-cert-file = \"p.pem\"\npeer-key-file = \"p.key\"\n";
        std::fs::write(file.path(), text).unwrap();
        let file = file.path().to_string_lossy().into_owned();
        let environment = [
            ("ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION", "true"),
            ("ETCD_PEER_TRUSTED_CA_FILE", "ca.pem"),
            ("ETCD_PEER_CRL_FILE", "a.crl"),
            (
                "PONTOON_CIPHER_SUITES",
                "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            ),
        ];
        let values = gather(&["--config-file", &file], &environment);
        let config = values.and_then(|values| values.config()).unwrap();
        let peers = options(config.peer_tls);
        let suites = [
            "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        ];
        let protocol = Protocol::new("TLS1.2", "TLS1.2", &suites.map(String::from)).unwrap();
        assert_eq!(peers.protocol, protocol);
        assert!(!peers.admission.from_its_address);
        assert_eq!(peers.files.crl, PathBuf::from("a.crl"));
    }

    #[test]
    fn settings_without_effect_are_refused() {
        let auto_tls = format!("{HTTPS} --auto-tls --peer-auto-tls");
        for (flag, value, problem) in [
            ("--client-crl-file", "x", ": needs --trusted-ca-file"),
            ("--peer-crl-file", "x", ": needs --peer-trusted-ca-file"),
            ("--peer-cert-allowed-cn", "x", ": needs --peer-trusted-ca-file"),
            (
                "--peer-cert-allowed-hostname",
                "x",
                ": needs --peer-trusted-ca-file",
            ),
            ("--client-cert-allowed-hostname", "x", ": needs --trusted-ca-file"),
            ("--client-cert-auth", "", ": needs --trusted-ca-file"),
            ("--cipher-suites", "TLS_NULL", " \"TLS_NULL\": unknown"),
        ] {
            let expected = format!("{flag}{problem}");
            for others in ["", auto_tls.as_str()] {
                let error = refusal(&words(&format!("{others} {flag} {value}")));
                assert!(error.contains(&expected), "{expected:?} is not in {error}");
            }
        }
        let error = refusal(&words(&format!("{auto_tls} --trusted-ca-file x")));
        assert!(
            error.contains("--auto-tls: generates a self-signed certificate"),
            "{error}"
        );
        for given in [FILES, "--key-file x", "--auto-tls", PEER_FILES] {
            assert!(refusal(&words(given)).contains("no listen URL uses https://"));
        }
    }
}
