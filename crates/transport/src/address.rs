//! Parses a URL into a host and port or a Unix socket path, and connects to it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use http::Uri;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use crate::host::Host;

/// A connection without TLS.
pub type Stream = Either<TcpStream, UnixStream>;

/// The address in a URL, `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
///
/// Clones share their DNS lookups and the results, so keep an address in order to reconnect to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// Whether connections use TLS: `https` and `unixs`.
    pub is_encrypted: bool,
    target: Target,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    Host { uri: Uri, host: Host },
    Socket(PathBuf),
}

impl Address {
    /// Parses a URL. Fails if it is malformed or has an unsupported scheme.
    pub fn parse(url: &str) -> io::Result<Address> {
        if let Some((is_encrypted, path)) = socket_path(url) {
            let target = Target::Socket(path.to_path_buf());
            return Ok(Address { is_encrypted, target });
        }
        url.parse::<Uri>().map_err(io::Error::other)?.try_into()
    }

    /// The scheme and authority for requests to this address. A Unix socket uses `localhost`.
    pub fn origin(&self) -> Uri {
        match &self.target {
            Target::Host { uri, .. } => uri.clone(),
            Target::Socket(_) if self.is_encrypted => Uri::from_static("https://localhost"),
            Target::Socket(_) => Uri::from_static("http://localhost"),
        }
    }

    /// The name that the server's certificate must match.
    pub fn host(&self) -> &str {
        match &self.target {
            Target::Host { host, .. } => host.name(),
            Target::Socket(_) => "localhost",
        }
    }

    /// Connects, without TLS and without a timeout. A name is resolved each time, but its previous addresses
    /// are used if the lookup fails or is slow.
    pub async fn connect(&self) -> io::Result<Stream> {
        match &self.target {
            Target::Host { host, .. } => {
                let stream = host.connect().await?;
                stream.set_nodelay(true)?;
                Ok(Either::Left(stream))
            }
            Target::Socket(path) => UnixStream::connect(path).await.map(Either::Right),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.target {
            Target::Host { host, .. } => host.fmt(f),
            Target::Socket(path) => path.display().fmt(f),
        }
    }
}

impl TryFrom<Uri> for Address {
    type Error = io::Error;

    fn try_from(uri: Uri) -> io::Result<Address> {
        let is_encrypted = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => {
                return Err(io::Error::other(
                    "not http://host:port, https://host:port or unix://path",
                ));
            }
        };
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(if is_encrypted { 443 } else { 80 });
        let host = Host::new(host.trim_start_matches('[').trim_end_matches(']'), port);
        let target = Target::Host { uri, host };
        Ok(Address { is_encrypted, target })
    }
}

/// Returns whether a `unix://path` or `unixs://path` URL uses TLS, and its path. As in etcd, the path is
/// everything after the slashes: `unix://a.sock:1` is a file in the working directory.
pub fn socket_path(url: &str) -> Option<(bool, &Path)> {
    let plain = url.strip_prefix("unix://").map(|path| (false, path));
    let (is_encrypted, path) = plain.or_else(|| url.strip_prefix("unixs://").map(|path| (true, path)))?;
    (!path.is_empty()).then(|| (is_encrypted, Path::new(path)))
}

/// Whether this URL, or any URL in this list, uses TLS.
pub fn is_encrypted(urls: &str) -> bool {
    urls.contains("https://") || urls.contains("unixs://")
}

/// The remote address of a connection. The peer of a Unix socket is on this machine, so it is reported as
/// loopback. An IPv4 client of a dual-stack socket is reported with its IPv4 address, not the mapped one.
pub fn remote(stream: &Stream) -> io::Result<SocketAddr> {
    match stream {
        Either::Left(stream) => {
            let mut remote = stream.peer_addr()?;
            remote.set_ip(remote.ip().to_canonical());
            Ok(remote)
        }
        Either::Right(_) => Ok((Ipv4Addr::LOCALHOST, 0).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_socket_urls_are_parsed() {
        for (url, is_encrypted, host, origin) in [
            ("http://a:1", false, "a", "http://a:1/"),
            ("https://[::1]:2", true, "::1", "https://[::1]:2/"),
            ("https://a", true, "a", "https://a/"),
            ("unix:///run/a.sock", false, "localhost", "http://localhost/"),
            ("unixs://a.sock:1", true, "localhost", "https://localhost/"),
        ] {
            let address = Address::parse(url).unwrap();
            assert_eq!(address.is_encrypted, is_encrypted, "{url}");
            assert_eq!(address.host(), host, "{url}");
            assert_eq!(address.origin().to_string(), origin, "{url}");
        }
    }

    #[test]
    fn unsupported_urls_are_rejected() {
        for url in ["", "a:1", "ftp://a:1", "unix://", "unix:a", "http://"] {
            assert!(Address::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn socket_path_is_everything_after_scheme() {
        assert_eq!(
            socket_path("unix://a.sock:1"),
            Some((false, Path::new("a.sock:1")))
        );
        assert_eq!(socket_path("unixs:///run/a"), Some((true, Path::new("/run/a"))));
        assert_eq!(socket_path("http://a:1"), None);
    }
}
