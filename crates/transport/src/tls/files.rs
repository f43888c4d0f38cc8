//! Loads certificates, keys and CAs from files, and reloads them when they change.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::chain::Roots;
use super::expiry::Expiry;

/// The TLS files of one side of a connection. An empty path means that the file is not configured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// Certificate chain, PEM.
    pub cert: PathBuf,
    /// Private key, PEM.
    pub key: PathBuf,
    /// Trusted CA certificates, PEM.
    pub ca: PathBuf,
    /// Revocation lists: several in PEM, or one in DER, as etcd reads it.
    pub crl: PathBuf,
}

impl Files {
    fn all(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.cert, &self.key, &self.ca, &self.crl]
            .into_iter()
            .filter(|path| !is_unset(path))
    }

    fn versions(&self) -> Vec<Option<FileVersion>> {
        self.all().map(|path| FileVersion::of(path)).collect()
    }

    /// The certificate chain.
    pub(crate) fn chain(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        certificates(&self.cert)
    }

    /// The expiry of the certificates. Unreadable ones are left out.
    pub fn expiry(&self) -> Expiry {
        let [chain, authorities] = [&self.cert, &self.ca].map(|path| certificates(path).unwrap_or_default());
        Expiry::of(&chain, &authorities)
    }

    /// The private key.
    pub(crate) fn private_key(&self) -> anyhow::Result<PrivateKeyDer<'static>> {
        PrivateKeyDer::from_pem_file(&self.key)
            .with_context(|| format!("{}: no private key can be read from it", self.key.display()))
    }

    /// The trusted certificates.
    pub(super) fn roots(&self) -> anyhow::Result<Roots> {
        let mut roots = Roots::default();
        for certificate in certificates(&self.ca)? {
            let added = roots.add(certificate);
            added.with_context(|| format!("{}: invalid certificate", self.ca.display()))?;
        }
        Ok(roots)
    }
}

/// Changes when a file is written or replaced. The modification time would not: `cp -p` and `rsync -a`
/// preserve it.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

impl FileVersion {
    fn of(path: &Path) -> Option<FileVersion> {
        let file = std::fs::metadata(path).ok()?;
        Some(FileVersion {
            inode: file.ino(),
            size: file.size(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}

/// Whether no file was given.
pub(crate) fn is_unset(path: &Path) -> bool {
    path.is_empty()
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let read = read.with_context(|| format!("{}: no certificate can be read from it", path.display()))?;
    if read.is_empty() {
        bail!("{}: the file contains no certificate", path.display());
    }
    Ok(read)
}

type Build<T> = dyn Fn(&Files) -> anyhow::Result<T> + Send + Sync;

/// A value that is built from files, and rebuilt when they change.
pub(crate) struct Reloading<T> {
    files: Files,
    build: Box<Build<T>>,
    current: Mutex<(Vec<Option<FileVersion>>, T)>,
}

impl<T: Clone> Reloading<T> {
    /// Builds the value now, and fails if the files are not valid.
    pub(crate) fn new(
        files: Files,
        build: impl Fn(&Files) -> anyhow::Result<T> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let current = Mutex::new((files.versions(), build(&files)?));
        Ok(Reloading {
            files,
            build: Box::new(build),
            current,
        })
    }

    /// The current value. Fails if the files have changed and are not valid; the next call reads them again.
    pub(crate) fn try_get(&self) -> anyhow::Result<T> {
        let mut current = self.current.lock();
        let versions = self.files.versions();
        if current.0 != versions {
            *current = (versions, (self.build)(&self.files)?);
        }
        Ok(current.1.clone())
    }

    /// Returns the current value, or the last valid one if the files are invalid, as they may be while being
    /// replaced.
    pub(crate) fn get(&self) -> T {
        self.try_get().unwrap_or_else(|error| {
            tracing::warn!(%error, "the renewed certificates can't be used yet");
            self.current.lock().1.clone()
        })
    }

    /// The files.
    pub(crate) fn files(&self) -> &Files {
        &self.files
    }
}

/// Creates a self-signed certificate for these hosts in `dir`, or reuses the existing one. It does not
/// authenticate the server.
pub fn self_signed(dir: &Path, hosts: Vec<String>) -> anyhow::Result<Files> {
    let files = Files {
        cert: dir.join("cert.pem"),
        key: dir.join("key.pem"),
        ..Files::default()
    };
    if files.cert.exists() && files.key.exists() {
        return Ok(files);
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let generated = rcgen::generate_simple_self_signed(hosts).context("cannot generate a certificate")?;
    write_private(&files.key, &generated.signing_key.serialize_pem())?;
    std::fs::write(&files.cert, generated.cert.pem())
        .with_context(|| format!("cannot write {}", files.cert.display()))?;
    Ok(files)
}

fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    let file = options
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}
