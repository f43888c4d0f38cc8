//! A listener on a TCP port or a Unix socket.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pontoon_transport::address::Stream;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio_util::either::Either;

/// The listen backlog. The kernel lowers it to `net.core.somaxconn`, and drops further connections until the
/// member accepts some. Tokio's default of 128 is too small for clients that reconnect after a failover. For
/// Unix sockets, Tokio already uses the kernel's limit.
const BACKLOG: u32 = u32::MAX;

/// A bound socket.
pub enum Listener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket and its file, which is removed with its last clone.
    Unix(UnixListener, Arc<SocketFile>),
}

/// The file of a Unix socket. It is removed on drop.
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If that fails, the next start removes it.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Binds a port on exactly this address. A wildcard address covers only its own family.
    pub fn tcp(address: SocketAddr) -> io::Result<Listener> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(address) => ipv6_socket(address.ip().is_unspecified())?,
        };
        Listener::listen(socket, address)
    }

    /// Binds a port on every IPv4 and IPv6 address, as etcd does for both `0.0.0.0` and `[::]`. A host
    /// without IPv6 gets an IPv4 socket.
    pub fn dual_stack(wildcard: SocketAddr) -> io::Result<Listener> {
        let port = wildcard.port();
        let both = ipv6_socket(false)
            .and_then(|socket| Listener::listen(socket, (Ipv6Addr::UNSPECIFIED, port).into()));
        match both {
            Ok(listener) => Ok(listener),
            Err(error) if error.kind() != ErrorKind::AddrInUse => {
                Listener::tcp((Ipv4Addr::UNSPECIFIED, port).into())
            }
            // The conflict may be only in the family that the URL does not name.
            Err(_) => Listener::tcp(wildcard).inspect(|_| {
                let family = if wildcard.is_ipv4() { "IPv4" } else { "IPv6" };
                tracing::warn!(
                    address = %wildcard,
                    "listening on {family} only: the port is in use in the other address family"
                );
            }),
        }
    }

    fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<Listener> {
        // A restarted member must be able to bind while its old connections are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG).map(Listener::Tcp)
    }

    /// Binds a Unix socket. An existing socket file is replaced if no process is listening on it, as after a
    /// crash.
    pub fn unix(path: &Path) -> io::Result<Listener> {
        if is_abandoned(path) {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        Ok(Listener::Unix(listener, Arc::new(SocketFile(path.to_path_buf()))))
    }

    /// Accepts a connection.
    pub async fn accept(&self) -> io::Result<Stream> {
        match self {
            Listener::Tcp(listener) => listener.accept().await.map(|(stream, _)| Either::Left(stream)),
            Listener::Unix(listener, _) => listener.accept().await.map(|(stream, _)| Either::Right(stream)),
        }
    }

    /// Returns another handle to the socket, on the current runtime.
    pub fn try_clone(&self) -> io::Result<Listener> {
        Ok(match self {
            Listener::Tcp(listener) => Listener::Tcp(TcpListener::from_std(
                listener.as_fd().try_clone_to_owned()?.into(),
            )?),
            Listener::Unix(listener, file) => {
                let listener = UnixListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
                Listener::Unix(listener, file.clone())
            }
        })
    }

    /// The address of a TCP port.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Listener::Tcp(listener) => listener.local_addr().ok(),
            Listener::Unix(..) => None,
        }
    }

    /// The address, for display.
    pub fn address(&self) -> String {
        match self {
            Listener::Tcp(listener) => listener
                .local_addr()
                .map_or_else(|error| error.to_string(), |address| address.to_string()),
            Listener::Unix(_, file) => file.0.display().to_string(),
        }
    }
}

/// Always sets `IPV6_V6ONLY`, because its default depends on the system (`net.ipv6.bindv6only`).
fn ipv6_socket(is_ipv6_only: bool) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    set_ipv6_v6only(&socket, is_ipv6_only)?;
    Ok(socket)
}

fn is_abandoned(path: &Path) -> bool {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    is_socket
        && std::os::unix::net::UnixStream::connect(path)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    async fn socket_file_is_removed_on_drop() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.sock");
        let first = Listener::unix(&path).unwrap();
        let second = Listener::unix(&path).err().unwrap();
        assert_eq!(second.kind(), ErrorKind::AddrInUse);
        drop(first);
        assert!(!path.exists());
    }

    #[test]
    async fn stale_socket_file_is_replaced() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("a.sock");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        assert!(Listener::unix(&path).is_ok());
    }

    #[test]
    async fn regular_file_at_socket_path_is_kept() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("notes");
        std::fs::write(&path, "mine").unwrap();
        assert!(Listener::unix(&path).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"mine");
    }
}
