//! A fault-injecting TCP proxy in front of a member's peer port.
//!
//! It carries the peers' requests to this member and their responses, but not the connections that this
//! member opens. Cutting it therefore creates an asymmetric partition in which the member can send but not
//! receive, which is the hardest kind for elections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::process::free_listener;

/// How the proxy treats traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// Forwards all traffic.
    Up,
    /// Closes every connection and rejects new ones.
    Cut,
    /// Keeps connections open but forwards nothing, like a network that drops packets.
    Hold,
    /// Forwards all traffic after this delay.
    Late(Duration),
    /// Limits each connection to about this many Mbit/s.
    Throttled(u64),
    /// Rejects new connections, as without DNS. Open ones work.
    RefuseNew,
    /// Holds the connections that are open, as TCP's backoff does after a partition. New ones work.
    HoldOld,
    /// Holds a connection from its first packet of more than 1,400 bytes.
    SmallMtu,
}

/// A running proxy. It stops when dropped.
pub struct Proxy {
    port: u16,
    link: watch::Sender<Link>,
    /// The accept loop and each connection hold a reference.
    connections: Weak<()>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Listens on a free port for connections to `target`, a port on loopback.
    pub async fn start(target: u16) -> Proxy {
        let listener = free_listener();
        let port = listener.local_addr().unwrap().port();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let (link, state) = watch::channel(Link::Up);
        let counted = Arc::new(());
        let connections = Arc::downgrade(&counted);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if !matches!(*state.borrow(), Link::Cut | Link::RefuseNew) {
                    let (forwarding, counted) = (forward(client, target, state.clone()), counted.clone());
                    tokio::spawn(async move {
                        forwarding.await;
                        drop(counted);
                    });
                }
            }
        });
        Proxy {
            port,
            link,
            connections,
            task,
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        self.connections.strong_count() - 1
    }

    /// Sets the behavior for current and future connections.
    pub fn set(&self, link: Link) {
        self.link.send_replace(link);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves one connection until either side closes it, or the link is cut.
async fn forward(client: TcpStream, target: u16, mut state: watch::Receiver<Link>) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", target)).await else {
        return;
    };
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::select! {
        () = pump(from_client, to_server, state.clone()) => {}
        () = pump(from_server, to_client, state.clone()) => {}
        _ = state.wait_for(|link| *link == Link::Cut) => {}
    }
}

/// Copies one direction, and stalls while the link is held.
async fn pump(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut state: watch::Receiver<Link>,
) {
    let (sent, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(64);
    let delays = state.clone();
    let is_old = *state.borrow() != Link::HoldOld;
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            let delay = match *delays.borrow() {
                Link::Late(delay) => delay,
                _ => Duration::ZERO,
            };
            let due = Instant::now() + delay;
            if sent.send((due, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            tokio::time::sleep_until(due).await;
            let link = *state.borrow();
            if let Link::Throttled(mbit) = link {
                tokio::time::sleep(Duration::from_micros(8 * bytes.len() as u64 / mbit)).await;
            }
            let passes = |link: &Link| match link {
                Link::Hold => false,
                Link::HoldOld => !is_old,
                Link::SmallMtu => bytes.len() <= 1400,
                _ => true,
            };
            if state.wait_for(passes).await.is_err() || to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    // The writer finishes after the reader, once everything has been delivered.
    tokio::join!(read, write);
}
