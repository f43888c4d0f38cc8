//! The network between the members of `pontoon cluster`. Each member dials each other one through a TCP proxy
//! here, so that links can be cut or slowed, in one direction or in both, without root.
//!
//! A *link* leads from one member to another and carries all bytes in that direction: requests on the
//! sender's own connections, and responses on the receiver's. A cut link holds bytes back, as a network that
//! loses packets does: connections stay open, no end gets an error, and the bytes arrive once the link is up
//! again.
//!
//! A *firewall* acts on connections instead: it blocks those that a member dials (outbound) or those that are
//! dialled to it (inbound). A blocked connection passes no bytes in either direction, while connections
//! dialled the other way work fully. Unlike a real firewall, the proxy still accepts a connection and passes
//! on its close.
//!
//! While a member is down, its proxies do not listen either. Dialling it is refused, as it would be without a
//! proxy.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Chunks that a link holds. When it is full, reading from the sender pauses.
const QUEUED_CHUNKS: usize = 64;
const CHUNK_BYTES: usize = 64 << 10;
/// Pause before the next attempt to bind an address that is in use for the moment.
const REBIND_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkMode {
    /// Bytes pass.
    #[default]
    Up,
    /// Bytes are held back.
    Cut,
    /// Bytes pass after a delay.
    Slow,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkState {
    pub mode: LinkMode,
    /// For [`LinkMode::Slow`].
    pub delay: Duration,
}

/// Which of a member's peer connections are blocked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Firewall {
    #[default]
    Open,
    /// Those that other members dial to it.
    Inbound,
    /// Those that it dials.
    Outbound,
}

/// The injected faults.
struct Faults {
    /// By sender and receiver.
    links: BTreeMap<(usize, usize), LinkState>,
    firewalls: Vec<Firewall>,
}

/// The combined effect of all faults on the connections that one member dials to another.
#[derive(Default)]
struct Route {
    requests: watch::Sender<LinkState>,
    responses: watch::Sender<LinkState>,
}

/// The proxies between all members of a cluster.
pub struct LinkProxies {
    faults: Mutex<Faults>,
    /// By dialling and dialled member.
    routes: BTreeMap<(usize, usize), Route>,
    /// Whether each member runs.
    running: Vec<watch::Sender<bool>>,
    /// Where each member (first) dials each other one (second).
    addresses: BTreeMap<(usize, usize), SocketAddr>,
}

impl LinkProxies {
    /// Starts the proxies for members with these peer ports. None of the members runs yet.
    pub fn open(peer_ports: &[u16]) -> io::Result<LinkProxies> {
        let count = peer_ports.len();
        let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        let pairs: Vec<(usize, usize)> = pairs.filter(|(from, to)| from != to).collect();
        let routes: BTreeMap<_, _> = pairs.iter().map(|pair| (*pair, Route::default())).collect();
        let faults = Mutex::new(Faults {
            links: pairs.iter().map(|pair| (*pair, LinkState::default())).collect(),
            firewalls: vec![Firewall::Open; count],
        });
        let running: Vec<_> = peer_ports.iter().map(|_| watch::channel(false).0).collect();
        // Binding all of them before any is closed gives each link a unique port.
        let free = |_| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let listeners = pairs.iter().map(free).collect::<io::Result<Vec<_>>>()?;
        let mut addresses = BTreeMap::new();
        for ((from, to), listener) in pairs.into_iter().zip(&listeners) {
            let address = listener.local_addr()?;
            addresses.insert((from, to), address);
            let outbound = routes[&(from, to)].requests.subscribe();
            let inbound = routes[&(from, to)].responses.subscribe();
            tokio::spawn(serve(
                address,
                peer_ports[to],
                running[to].subscribe(),
                outbound,
                inbound,
            ));
        }
        Ok(LinkProxies {
            faults,
            routes,
            running,
            addresses,
        })
    }

    pub fn address(&self, from: usize, to: usize) -> Option<SocketAddr> {
        self.addresses.get(&(from, to)).copied()
    }

    /// Proxies to a member listen only while it runs.
    pub fn set_running(&self, member: usize, is_running: bool) {
        if let Some(running) = self.running.get(member) {
            running.send_replace(is_running);
        }
    }

    /// False if there is no such link.
    pub fn set(&self, from: usize, to: usize, state: LinkState) -> bool {
        let mut faults = self.faults.lock();
        let Some(link) = faults.links.get_mut(&(from, to)) else {
            return false;
        };
        *link = state;
        self.update_routes(&faults);
        true
    }

    pub fn all(&self) -> BTreeMap<(usize, usize), LinkState> {
        self.faults.lock().links.clone()
    }

    pub fn set_firewall(&self, member: usize, firewall: Firewall) {
        let mut faults = self.faults.lock();
        faults.firewalls[member] = firewall;
        self.update_routes(&faults);
    }

    pub fn firewall(&self, member: usize) -> Firewall {
        self.faults.lock().firewalls[member]
    }

    fn update_routes(&self, faults: &Faults) {
        for (&(from, to), route) in &self.routes {
            let is_blocked =
                faults.firewalls[from] == Firewall::Outbound || faults.firewalls[to] == Firewall::Inbound;
            for (direction, link) in [(&route.requests, (from, to)), (&route.responses, (to, from))] {
                let mut state = faults.links[&link];
                if is_blocked {
                    state.mode = LinkMode::Cut;
                }
                direction.send_replace(state);
            }
        }
    }
}

/// Accepts connections for a member while it runs.
async fn serve(
    address: SocketAddr,
    port: u16,
    mut running: watch::Receiver<bool>,
    outbound: watch::Receiver<LinkState>,
    inbound: watch::Receiver<LinkState>,
) {
    while running.wait_for(|is_running| *is_running).await.is_ok() {
        let Ok(listener) = TcpListener::bind(address).await else {
            tokio::time::sleep(REBIND_INTERVAL).await;
            continue;
        };
        let mut stopped = running.clone();
        let accepting = async {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(proxy_connection(
                    client,
                    port,
                    running.clone(),
                    outbound.clone(),
                    inbound.clone(),
                ));
            }
        };
        tokio::select! {
            () = accepting => {}
            _ = stopped.wait_for(|is_running| !*is_running) => {}
        }
    }
}

async fn proxy_connection(
    client: TcpStream,
    port: u16,
    mut running: watch::Receiver<bool>,
    outbound: watch::Receiver<LinkState>,
    inbound: watch::Receiver<LinkState>,
) {
    let Ok(member) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else {
        return;
    };
    // This fails only on a closed socket.
    let _ = client.set_nodelay(true);
    let _ = member.set_nodelay(true);
    let (from_client, to_client) = client.into_split();
    let (from_member, to_member) = member.into_split();
    tokio::select! {
        () = forward(from_client, to_member, outbound) => {}
        () = forward(from_member, to_client, inbound) => {}
        _ = running.wait_for(|is_running| !*is_running) => {}
    }
}

/// Forwards bytes in one direction until either end closes.
pub async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut state: watch::Receiver<LinkState>,
) {
    let (chunks, mut queue) = mpsc::channel::<(Instant, Bytes)>(QUEUED_CHUNKS);
    let reading = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if chunks.send((Instant::now(), chunk)).await.is_err() {
                return;
            }
        }
    };
    let writing = async {
        while let Some((received_at, chunk)) = queue.recv().await {
            let Ok(current) = state
                .wait_for(|state| state.mode != LinkMode::Cut)
                .await
                .map(|state| *state)
            else {
                return;
            };
            if current.mode == LinkMode::Slow {
                tokio::time::sleep_until(received_at + current.delay).await;
            }
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A server that replies to each byte with its successor.
    async fn member() -> u16 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    while let Ok(byte) = stream.read_u8().await {
                        stream.write_u8(byte + 1).await.unwrap();
                    }
                });
            }
        });
        port
    }

    async fn dial(links: &LinkProxies, from: usize, to: usize) -> TcpStream {
        let address = links.address(from, to).unwrap();
        let dialled = async {
            loop {
                if let Ok(stream) = TcpStream::connect(address).await {
                    return stream;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, dialled).await.unwrap()
    }

    async fn read_reply(stream: &mut TcpStream) -> u8 {
        let byte = tokio::time::timeout(TIMEOUT, stream.read_u8());
        byte.await.unwrap().unwrap()
    }

    #[test]
    async fn each_link_has_a_unique_address() {
        // So many that ports would collide if they were chosen one by one.
        let links = LinkProxies::open(&[1; 25]).unwrap();
        let addresses: BTreeSet<SocketAddr> = links.addresses.values().copied().collect();
        assert_eq!(addresses.len(), 25 * 24);
    }

    #[test]
    async fn cut_link_holds_back_requests_and_responses() {
        let ports = [member().await, member().await];
        let links = LinkProxies::open(&ports).unwrap();
        assert!(
            TcpStream::connect(links.address(0, 1).unwrap()).await.is_err(),
            "the member is not running"
        );
        links.set_running(0, true);
        links.set_running(1, true);
        let mut outbound = dial(&links, 0, 1).await;
        let mut inbound = dial(&links, 1, 0).await;
        outbound.write_u8(1).await.unwrap();
        assert_eq!(read_reply(&mut outbound).await, 2);

        let cut = LinkState {
            mode: LinkMode::Cut,
            ..LinkState::default()
        };
        assert!(links.set(0, 1, cut) && !links.set(0, 0, cut) && !links.set(0, 7, cut));
        outbound.write_u8(10).await.unwrap();
        inbound.write_u8(20).await.unwrap();
        let silent = |stream: &mut TcpStream| {
            let mut byte = [0];
            matches!(stream.try_read(&mut byte), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
        };
        // A request in the other direction arrives, but its response takes the cut link.
        let mut third = dial(&links, 1, 0).await;
        third.write_u8(30).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(silent(&mut outbound) && silent(&mut inbound) && silent(&mut third));
        links.set(0, 1, LinkState::default());
        assert_eq!(
            [
                read_reply(&mut outbound).await,
                read_reply(&mut inbound).await,
                read_reply(&mut third).await
            ],
            [11, 21, 31]
        );
    }

    #[test]
    async fn firewall_blocks_only_connections_dialled_in_one_direction() {
        let links = LinkProxies::open(&[member().await, member().await]).unwrap();
        links.set_running(0, true);
        links.set_running(1, true);
        for (firewall, from, to) in [(Firewall::Outbound, 0, 1), (Firewall::Inbound, 1, 0)] {
            let mut blocked = dial(&links, from, to).await;
            let mut open = dial(&links, to, from).await;
            links.set_firewall(0, firewall);
            blocked.write_u8(1).await.unwrap();
            open.write_u8(10).await.unwrap();
            assert_eq!(read_reply(&mut open).await, 11);
            let response = tokio::time::timeout(Duration::from_millis(50), blocked.read_u8());
            assert!(response.await.is_err(), "{firewall:?}");
            links.set_firewall(0, Firewall::Open);
            assert_eq!(read_reply(&mut blocked).await, 2);
        }
    }

    #[test]
    async fn slow_link_delays_and_a_link_to_a_stopped_member_closes() {
        let ports = [member().await, member().await];
        let links = LinkProxies::open(&ports).unwrap();
        links.set_running(1, true);
        let mut stream = dial(&links, 0, 1).await;
        let slow = LinkState {
            mode: LinkMode::Slow,
            delay: Duration::from_millis(80),
        };
        links.set(0, 1, slow);
        let began = Instant::now();
        stream.write_u8(1).await.unwrap();
        assert_eq!(read_reply(&mut stream).await, 2);
        assert!(began.elapsed() >= slow.delay);
        links.set_running(1, false);
        let ended = tokio::time::timeout(TIMEOUT, stream.read_u8()).await;
        assert!(ended.unwrap().is_err());
    }
}
