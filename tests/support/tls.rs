//! TLS helpers: CAs, certificates, members that use them, and admission checks.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;

use pontoon::pb::etcdserverpb::PutRequest;
use pontoon::pb::etcdserverpb::kv_client::KvClient;
use pontoon::tls::{self, ClientTls, Files, Options};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams, DnType,
    IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber, date_time_ymd,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::cluster::{BINARY, PATIENCE};
use super::process::{await_exit, free_port, kill_and_reap, spawn_logged, tail, wait_for};

/// A CA that signs certificates for 127.0.0.1.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The directory that holds the certificates that it signs.
    pub dir: PathBuf,
}

impl Authority {
    /// Creates a CA whose certificate is in the subdirectory `name` of `dir`.
    pub fn new(dir: &Path, name: &str) -> Authority {
        Authority::with_constraints(dir, name, IsCa::Ca(BasicConstraints::Unconstrained))
    }

    /// Like `new`, with basic constraints that may forbid signing.
    pub fn with_constraints(dir: &Path, name: &str, is_ca: IsCa) -> Authority {
        let dir = dir.join(name);
        std::fs::create_dir(&dir).unwrap();
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = is_ca;
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        std::fs::write(dir.join("ca.pem"), cert.pem()).unwrap();
        Authority {
            issuer: Issuer::new(params, key),
            dir,
        }
    }

    /// Returns the path of the CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Issues or reissues a certificate for 127.0.0.1 with this common name.
    pub fn sign(&self, name: &str) -> Files {
        self.sign_for(name, &["127.0.0.1"])
    }

    /// Like `sign`, for these addresses and host names. The serial number is derived from the common name.
    pub fn sign_for(&self, name: &str, hosts: &[&str]) -> Files {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        self.issue(name, CertificateParams::new(hosts).unwrap())
    }

    /// Issues a certificate that is valid only in `year`, to mimic a machine with a wrong clock.
    pub fn sign_for_year(&self, year: i32) -> Files {
        let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(year, 1, 1), date_time_ymd(year, 12, 31));
        self.issue(&year.to_string(), params)
    }

    fn issue(&self, name: &str, mut params: CertificateParams) -> Files {
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial(name));
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let files = Files {
            cert: self.dir.join(format!("{name}.pem")),
            key: self.dir.join(format!("{name}.key")),
            ca: self.ca(),
            ..Files::default()
        };
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        std::fs::write(&files.cert, cert.pem()).unwrap();
        files
    }

    /// Returns a CRL that revokes the certificates with these common names.
    pub fn revoke(&self, names: &[&str]) -> CertificateRevocationList {
        let revoked = |name: &&str| RevokedCertParams {
            serial_number: serial(name),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(4000, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: names.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap()
    }
}

fn serial(name: &str) -> SerialNumber {
    name.as_bytes().to_vec().into()
}

/// A process and its log file. The process is killed on drop.
pub struct Running(pub Child, pub PathBuf);

impl Drop for Running {
    fn drop(&mut self) {
        kill_and_reap(&mut self.0);
        if std::thread::panicking() {
            eprintln!("--- {}:\n{}", self.1.display(), tail(&self.1));
        }
    }
}

/// The members' client and peer URLs. They use `https://` unless a test changes them.
pub struct Addresses {
    pub clients: Vec<String>,
    pub peers: Vec<String>,
}

impl Addresses {
    /// Chooses URLs for `count` members.
    pub fn choose(count: usize) -> Addresses {
        let urls = || {
            (0..count)
                .map(|_| format!("https://127.0.0.1:{}", free_port()))
                .collect()
        };
        Addresses {
            clients: urls(),
            peers: urls(),
        }
    }

    /// Chooses URLs for one member that uses TLS only for clients.
    pub fn with_plain_peers() -> Addresses {
        let mut addresses = Addresses::choose(1);
        addresses.peers[0] = addresses.peers[0].replace("https", "http");
        addresses
    }

    /// Starts member `at`, with its data and its log under `dir`.
    pub fn start(&self, at: usize, dir: &Path, flags: &[impl AsRef<OsStr>]) -> Running {
        let mut command = Command::new(BINARY);
        command.args(["serve", "--founding-wait", "0"]);
        self.spawn(command, at, dir, flags)
    }

    /// Starts an etcd as the first member.
    pub fn start_etcd(&self, binary: &Path, dir: &Path, flags: &[impl AsRef<OsStr>]) -> Running {
        self.spawn(Command::new(binary), 0, dir, flags)
    }

    fn spawn(&self, mut command: Command, at: usize, dir: &Path, flags: &[impl AsRef<OsStr>]) -> Running {
        let all: Vec<String> = self
            .peers
            .iter()
            .enumerate()
            .map(|(at, url)| format!("n{at}={url}"))
            .collect();
        command
            .args(["--name", &format!("n{at}"), "--data-dir"])
            .arg(dir.join(format!("n{at}")));
        for (flag, url) in [
            ("--listen-client-urls", &self.clients[at]),
            ("--advertise-client-urls", &self.clients[at]),
            ("--listen-peer-urls", &self.peers[at]),
            ("--initial-advertise-peer-urls", &self.peers[at]),
            ("--initial-cluster", &all.join(",")),
        ] {
            command.args([flag, url]);
        }
        command.args(flags);
        let log = dir.join(format!("n{at}.log"));
        Running(spawn_logged(&mut command, &log), log)
    }
}

/// Returns a lazily connected channel that uses these TLS options.
pub fn connect(url: &str, options: impl Into<Options>) -> Channel {
    channel(url, ClientTls::new(options).unwrap())
}

/// Returns a lazily connected channel that uses this TLS configuration.
pub fn channel(url: &str, tls: ClientTls) -> Channel {
    let endpoint = Endpoint::from_shared(url.to_string()).unwrap();
    tls::channel(&endpoint.connect_timeout(PATIENCE), Some(Arc::new(tls)))
}

/// Puts a key.
pub async fn put(channel: &Channel) -> Result<(), Status> {
    let request = PutRequest {
        key: "key".into(),
        value: "value".into(),
        ..PutRequest::default()
    };
    KvClient::new(channel.clone()).put(request).await.map(drop)
}

/// Returns a path as a string argument.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns whether a port admits a client with these TLS options. The probe is a put, so `Unimplemented` from
/// the peer port also counts as admitted.
pub async fn is_let_in(url: &str, options: impl Into<Options>) -> bool {
    match put(&connect(url, options)).await {
        Ok(()) => true,
        Err(status) => status.code() == Code::Unimplemented,
    }
}

/// Waits until a port admits a client with these TLS options.
pub async fn let_in(url: &str, options: impl Into<Options>) {
    let options = options.into();
    wait_for(PATIENCE, &format!("{url} to admit {options:?}"), || async {
        is_let_in(url, options.clone()).await.then_some(())
    })
    .await;
}

/// Returns the certificate, key and CA flags for these files. `prefix` is `peer-` for the peer port.
pub fn flags_of(prefix: &str, files: &Files) -> Vec<String> {
    [
        ("cert-file", &files.cert),
        ("key-file", &files.key),
        ("trusted-ca-file", &files.ca),
    ]
    .iter()
    .map(|(flag, path)| format!("--{prefix}{flag}={}", path.display()))
    .collect()
}

/// Waits until the member fails to start, and returns the end of its log.
pub async fn refusal(mut member: Running) -> String {
    let status = tokio::time::timeout(PATIENCE, await_exit(&mut member.0)).await;
    let status = status.expect("startup did not fail in time");
    assert_eq!(status.code(), Some(1));
    tail(&member.1)
}
