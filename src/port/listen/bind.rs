//! Binds the sockets that a member listens on. Each URL has one or more sockets, and its scheme determines
//! whether they use TLS.
//!
//! `0.0.0.0` and `[::]` both accept IPv4 and IPv6. The exception is a port that is listed with several
//! addresses, perhaps with different schemes: each wildcard then covers only its own family.
//!
//! Sockets are bound before anything is written to disk, so that a port conflict is detected first.
//! Certificates are added later, as they may be in the data directory.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, bail};
use pontoon_transport::address::{is_encrypted, socket_path};
use pontoon_transport::tls::ServerTls;
use pontoon_transport::tls::keyring::Keyring;

use super::socket::Listener;
use crate::process::umask;

/// A bound socket, before TLS is set up.
pub struct BoundListener {
    listener: Listener,
    url: String,
    /// Whether the same port is listed with `http://` and with `https://`.
    has_both_schemes: bool,
}

/// A socket to accept connections on.
pub struct Socket {
    /// The bound socket.
    pub listener: Listener,
    /// Whether connections are encrypted.
    pub encryption: Encryption,
    /// On the peer port, the cluster keys. A peer may use them whatever the encryption is.
    pub keyring: Option<Arc<Keyring>>,
}

/// Whether the connections of a socket are encrypted.
#[derive(Clone)]
pub enum Encryption {
    /// No connection uses TLS.
    Off,
    /// Every connection uses TLS.
    On(Arc<ServerTls>),
    /// The first byte of each connection determines whether it uses TLS.
    Optional(Arc<ServerTls>),
}

impl Socket {
    /// Returns another handle to the socket, on the current runtime.
    pub fn try_clone(&self) -> std::io::Result<Socket> {
        Ok(Socket {
            listener: self.listener.try_clone()?,
            encryption: self.encryption.clone(),
            keyring: self.keyring.clone(),
        })
    }
}

impl BoundListener {
    /// Lets other users connect to a Unix socket, as far as the inherited umask permits.
    pub fn share(&self) {
        if let Some((_, path)) = socket_path(&self.url)
            && let Err(error) = umask::share_socket(path)
        {
            tracing::warn!(url = self.url, %error, "failed to set the permissions of a socket");
        }
    }

    /// Sets up TLS for `https://` URLs only. Fails if there are no certificates, as such a URL is never
    /// served unencrypted.
    pub fn encrypt(bound: Vec<BoundListener>, tls: Option<&Arc<ServerTls>>) -> anyhow::Result<Vec<Socket>> {
        if tls.is_some() {
            for plain in bound
                .iter()
                .filter(|bound| !is_encrypted(&bound.url) || bound.has_both_schemes)
            {
                tracing::warn!(
                    url = plain.url,
                    "not encrypted, and open to any client: certificates apply only to https:// URLs"
                );
            }
        }
        bound.into_iter().map(|bound| bound.encrypted_by(tls)).collect()
    }

    fn encrypted_by(self, tls: Option<&Arc<ServerTls>>) -> anyhow::Result<Socket> {
        let is_encrypted = is_encrypted(&self.url) || self.has_both_schemes;
        let encryption = match (is_encrypted, tls) {
            (false, _) => Encryption::Off,
            (true, Some(tls)) if self.has_both_schemes => Encryption::Optional(tls.clone()),
            (true, Some(tls)) => Encryption::On(tls.clone()),
            (true, None) => bail!("{}: no certificates are configured for it", self.url),
        };
        Ok(Socket {
            listener: self.listener,
            encryption,
            keyring: None,
        })
    }
}

/// Binds every address of the URLs given by `flag`. One port may have both schemes. `all_urls` are those of
/// all flags.
pub async fn bind(urls: &[String], flag: &str, all_urls: &[String]) -> anyhow::Result<Vec<BoundListener>> {
    let mut bound: Vec<BoundListener> = Vec::new();
    for url in urls {
        let mut same = bound
            .iter_mut()
            .filter(|bound| address(&bound.url) == address(url) && socket_path(url).is_none())
            .peekable();
        if same.peek().is_some() {
            same.for_each(|bound| bound.has_both_schemes |= is_encrypted(&bound.url) != is_encrypted(url));
            continue;
        }
        let listeners = bind_one(url, all_urls, flag).await?;
        bound.extend(listeners.into_iter().map(|listener| BoundListener {
            listener,
            url: url.clone(),
            has_both_schemes: false,
        }));
    }
    Ok(bound)
}

/// The part of a URL after the scheme.
fn address(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    address.trim_end_matches('/')
}

/// The other addresses in `urls` that have the same port as `url`.
fn sharing_port<'a>(url: &str, urls: &'a [String]) -> Vec<&'a str> {
    let port = |url: &str| url.trim_end_matches('/').rsplit(':').next()?.parse::<u16>().ok();
    let tcp = urls.iter().filter(|other| socket_path(other).is_none());
    tcp.filter(|other| port(other) == port(url) && address(other) != address(url))
        .map(|other| address(other))
        .collect()
}

async fn bind_one(url: &str, urls: &[String], flag: &str) -> anyhow::Result<Vec<Listener>> {
    if let Some((_, path)) = socket_path(url) {
        return match Listener::unix(path) {
            Ok(listener) => Ok(vec![listener]),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                bail!("{flag}: {url}: the file is in use by another process, or is not a socket")
            }
            Err(error) => bail!("{flag}: cannot listen on {url}: {error}"),
        };
    }
    let others = sharing_port(url, urls);
    let has_ipv4_wildcard = others.iter().any(|other| other.starts_with("0.0.0.0:"));
    let address = address(url);
    let resolved: Vec<SocketAddr> = tokio::net::lookup_host(address)
        .await
        .with_context(|| format!("{flag}: {url}: cannot resolve {address}"))?
        .collect();
    // A name such as localhost may resolve to an IPv6 address that this machine lacks.
    let mut problem = None;
    let mut listeners = Vec::new();
    for address in resolved {
        let is_wildcard = address.ip().is_unspecified();
        let listener = if is_wildcard && others.is_empty() {
            Listener::dual_stack(address)
        } else {
            Listener::tcp(address)
        };
        match listener {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                bail!("{flag}: {address} is in use by another process: stop it, or choose another port")
            }
            // This host has no IPv6, and `0.0.0.0` already is the fallback for `[::]`.
            Err(_) if is_wildcard && has_ipv4_wildcard => return Ok(Vec::new()),
            Err(error) => problem = Some(error),
        }
    }
    if listeners.is_empty() {
        let problem = problem.map_or("it resolves to no address".to_string(), |error| error.to_string());
        bail!("{flag}: cannot listen on {url}: {problem}");
    }
    Ok(listeners)
}

#[cfg(test)]
mod tests {
    use pontoon_transport::tls::Options;
    use pontoon_transport::tls::files::self_signed;

    use super::*;

    async fn bound(urls: &[&str]) -> Vec<BoundListener> {
        let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
        bind(&urls, "--listen", &urls).await.unwrap()
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
    async fn url_scheme_selects_tls() {
        let dir = tempfile::TempDir::new().unwrap();
        let files = self_signed(dir.path(), vec!["localhost".to_string()]).unwrap();
        let tls = Arc::new(ServerTls::new(Options::from(files)).unwrap());
        let kinds = async |urls: &[&str]| {
            let sockets = BoundListener::encrypt(bound(urls).await, Some(&tls)).unwrap();
            let kind = |socket: &Socket| match socket.encryption {
                Encryption::Off => "off",
                Encryption::On(_) => "on",
                Encryption::Optional(_) => "optional",
            };
            sockets.iter().map(kind).collect::<Vec<_>>()
        };
        assert_eq!(
            kinds(&["http://127.0.0.1:0", "https://127.0.0.2:0"]).await,
            ["off", "on"]
        );
        assert_eq!(
            kinds(&["http://127.0.0.1:0", "https://127.0.0.1:0"]).await,
            ["optional"]
        );
    }

    #[test]
    async fn https_without_certificates_is_rejected() {
        let error = BoundListener::encrypt(bound(&["https://127.0.0.1:0"]).await, None).err();
        let error = error.unwrap().to_string();
        assert!(error.contains("no certificates are configured for it"), "{error}");
    }

    #[test]
    async fn port_conflict_error_names_flag_and_address() {
        let first = bound(&["http://127.0.0.1:0"]).await;
        let address = first[0].listener.address();
        let again = bind(&[format!("http://{address}")], "--listen-client-urls", &[]).await;
        let error = again.err().unwrap().to_string();
        assert!(
            error.contains(&format!("--listen-client-urls: {address} is in use")),
            "{error}"
        );
    }
}
