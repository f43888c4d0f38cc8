//! A certificate authority (CA), and the certificates that it issues.
//!
//! Each certificate is limited to its purpose. A member's server certificate has no common name and cannot
//! authenticate a client, so it is no user. Its peer certificate comes from the other CA, which the client port does
//! not trust. All have the key usages and key identifiers that strict verifiers require.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pontoon_transport::tls::Files;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use crate::terminal::error::CommandError;
use crate::terminal::private_file;

const DAY: Duration = Duration::from_hours(24);
const CA_DAYS: u32 = 3650;

pub struct Authority {
    /// Its common name, which includes the cluster's token.
    name: String,
    key: KeyPair,
    cert_file: PathBuf,
}

/// The holder of a certificate.
pub enum Subject<'a> {
    User(&'a str),
    /// A member's name, and its hosts.
    Server(&'a str, Vec<String>),
    Peer(&'a str, Vec<String>),
}

/// A certificate and its private key, in PEM format.
pub struct Issued {
    pub cert: String,
    pub key: String,
}

impl Authority {
    /// Creates the files of the CA for `port`, which is `client` or `peer`.
    pub fn create(dir: &Path, port: &str, token: &str) -> Result<Authority, CommandError> {
        private_file::create(&key_file(dir, port), &new_key()?.serialize_pem())?;
        let authority = Authority::open(dir, port, token)?;
        authority.renew()?;
        Ok(authority)
    }

    pub fn open(dir: &Path, port: &str, token: &str) -> Result<Authority, CommandError> {
        let file = key_file(dir, port);
        let key = KeyPair::from_pem(&read(&file)?);
        Ok(Authority {
            name: format!("{token} {port} CA"),
            key: key.map_err(|_| CommandError::other(format!("{} is not a private key", file.display())))?,
            cert_file: file.with_extension("crt"),
        })
    }

    /// Writes the CA's certificate. With the same name and key, the certificates that it has issued stay valid.
    pub fn renew(&self) -> Result<(), CommandError> {
        let cert = self.params().self_signed(&self.key).map_err(failed)?;
        private_file::replace(&self.cert_file, &cert.pem())
    }

    /// Keeps the old key under another name. The certificate must be [renewed](Self::renew) afterward.
    pub fn replace_key(&mut self) -> Result<(), CommandError> {
        let file = self.cert_file.with_extension("key");
        let old = file.with_added_extension(format!("replaced-{}", since_epoch().as_secs()));
        private_file::create(&old, &read(&file)?)?;
        self.key = new_key()?;
        private_file::replace(&file, &self.key.serialize_pem())
    }

    /// The CA's certificate. Fails if it has expired.
    pub fn cert(&self) -> Result<String, CommandError> {
        let pem = read(&self.cert_file)?;
        let files = Files {
            cert: self.cert_file.clone(),
            ..Files::default()
        };
        if files
            .expiry()
            .own
            .is_none_or(|expiry| expiry < since_epoch().as_secs() as i64)
        {
            let file = self.cert_file.display();
            return Err(CommandError::other(format!(
                "{file} has expired, or is damaged: run pontoon cert ca"
            )));
        }
        Ok(pem)
    }

    pub fn issue(&self, subject: Subject<'_>, days: u32) -> Result<Issued, CommandError> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

        let (field, name, hosts, purposes) = match subject {
            Subject::User(name) => (DnType::CommonName, name, Vec::new(), vec![ClientAuth]),
            Subject::Server(name, hosts) => (DnType::OrganizationalUnitName, name, hosts, vec![ServerAuth]),
            Subject::Peer(name, hosts) => (
                DnType::OrganizationalUnitName,
                name,
                hosts,
                vec![ServerAuth, ClientAuth],
            ),
        };
        let mut params = common_params(field, name, days);
        params.subject_alt_names = CertificateParams::new(hosts).map_err(failed)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes;
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let cert = params.signed_by(&key, &Issuer::new(self.params(), &self.key));
        Ok(Issued {
            cert: cert.map_err(failed)?.pem(),
            key: key.serialize_pem(),
        })
    }

    fn params(&self) -> CertificateParams {
        let mut params = common_params(DnType::CommonName, &self.name, CA_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }
}

fn common_params(field: DnType, name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "Pontoon");
    params.distinguished_name.push(field, name);
    // Firefox refuses two certificates with the same issuer and serial number.
    params.serial_number = Some(rand::random::<u128>().to_be_bytes().to_vec().into());
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_epoch();
    // Another machine's clock may be behind.
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    params
}

/// Every TLS library and browser supports P-256.
fn new_key() -> Result<KeyPair, CommandError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn key_file(dir: &Path, port: &str) -> PathBuf {
    dir.join(format!("{port}-ca.key"))
}

fn read(file: &Path) -> Result<String, CommandError> {
    std::fs::read_to_string(file)
        .map_err(|error| CommandError::other(format!("cannot read {}: {error}", file.display())))
}

fn since_epoch() -> Duration {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Duration::from_secs(since.as_secs())
}

fn failed(error: rcgen::Error) -> CommandError {
    CommandError::other(format!("cannot create a certificate: {error}"))
}
