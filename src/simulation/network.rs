//! The simulated network. Members and clients reach each member through a proxy, which can delay traffic,
//! block it in one or both directions, drop large packets, and refuse or reset connections.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_cli::tools::cluster::link_proxy::{LinkMode, LinkState, forward};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use super::plan::Plan;

/// The origin of a connection: a member, by its number, or any client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum From {
    Member(usize),
    Clients,
}

/// The socket on which a member listens for clients or for other members.
pub fn socket(member: usize, from: From) -> String {
    match from {
        From::Clients => format!("m{member}.clients"),
        From::Member(_) => format!("m{member}.peers"),
    }
}

/// The socket at which `from` reaches a member through the network.
pub fn link(from: From, to: usize) -> String {
    match from {
        From::Clients => format!("clients-m{to}"),
        From::Member(from) => format!("m{from}-m{to}"),
    }
}

/// The largest packet that a member with a wrong MTU can send, in bytes.
pub const SMALL_MTU: usize = 1400;

/// The faults that affect the connections between members, but not those of clients.
#[derive(Clone, Copy, Default)]
pub struct ConnectionFaults {
    /// Open connections work but new ones fail, as without DNS or with an expired certificate.
    pub refuses_new: bool,
    /// The member whose large packets are dropped. TCP then delivers nothing more on that connection.
    pub small_mtu: Option<usize>,
}

pub struct Network {
    pub faults: watch::Sender<ConnectionFaults>,
    /// Closes all connections of a member.
    resets: Vec<watch::Sender<()>>,
    /// Each direction of a link has its own state.
    outbound: BTreeMap<(From, usize), watch::Sender<LinkState>>,
    inbound: BTreeMap<(From, usize), watch::Sender<LinkState>>,
    delays: BTreeMap<(From, usize), Duration>,
}

impl Network {
    /// Starts the proxies as tasks of the current runtime. Each link has a delay between 1 ms and
    /// [`Plan::max_delay_ms`].
    pub fn open(plan: &Plan, rng: &mut StdRng) -> Network {
        let members = plan.members;
        let mut network = Network {
            faults: watch::Sender::default(),
            resets: (0..members).map(|_| watch::Sender::new(())).collect(),
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            delays: BTreeMap::new(),
        };
        let dialers = (0..members).map(From::Member).chain([From::Clients]);
        for (from, to) in dialers.flat_map(|from| (0..members).map(move |to| (from, to))) {
            if from == From::Member(to) {
                continue;
            }
            let delay = Duration::from_millis(rng.random_range(1..=plan.max_delay_ms));
            let outbound = watch::Sender::new(slow(delay));
            let inbound = watch::Sender::new(slow(delay));
            let ends = match from {
                From::Member(from) => vec![from, to],
                From::Clients => Vec::new(),
            };
            let may_reuse = |_: &usize| plan.reuses_addresses && from != From::Clients;
            let route = Route {
                from,
                to,
                successor: Some((to + 1) % members).filter(may_reuse),
                outbound: outbound.subscribe(),
                inbound: inbound.subscribe(),
                faults: network.faults.subscribe(),
                resets: ends.iter().map(|end| network.resets[*end].subscribe()).collect(),
            };
            tokio::spawn(route.accept());
            network.outbound.insert((from, to), outbound);
            network.inbound.insert((from, to), inbound);
            network.delays.insert((from, to), delay);
        }
        network
    }

    /// Allows or blocks traffic from one member to another: both its requests and its responses to the other
    /// member's requests.
    pub fn set_link(&self, from: usize, to: usize, is_up: bool) {
        self.set(&self.outbound, (From::Member(from), to), is_up);
        self.set(&self.inbound, (From::Member(to), from), is_up);
    }

    /// Blocks both directions of the connections that `from` opens to `to`, as a firewall does.
    pub fn block_connections(&self, from: usize, to: usize) {
        self.set(&self.outbound, (From::Member(from), to), false);
        self.set(&self.inbound, (From::Member(from), to), false);
    }

    /// Allows or blocks traffic between all clients and a member.
    pub fn set_clients(&self, member: usize, is_up: bool) {
        self.set(&self.outbound, (From::Clients, member), is_up);
        self.set(&self.inbound, (From::Clients, member), is_up);
    }

    fn set(
        &self,
        states: &BTreeMap<(From, usize), watch::Sender<LinkState>>,
        link: (From, usize),
        is_up: bool,
    ) {
        let state = if is_up {
            slow(self.delays[&link])
        } else {
            LinkState {
                mode: LinkMode::Cut,
                ..LinkState::default()
            }
        };
        states[&link].send_replace(state);
    }

    /// Closes the connections between `member` and all other members.
    pub fn reset_connections(&self, member: usize) {
        self.resets[member].send_replace(());
    }

    /// Heals all faults.
    pub fn restore(&self) {
        self.faults.send_replace(ConnectionFaults::default());
        for states in [&self.outbound, &self.inbound] {
            for link in states.keys() {
                self.set(states, *link, true);
            }
        }
    }
}

fn slow(delay: Duration) -> LinkState {
    LinkState {
        mode: LinkMode::Slow,
        delay,
    }
}

/// The way from one dialer to one member.
#[derive(Clone)]
struct Route {
    from: From,
    to: usize,
    /// The member that takes over the address while `to` is down, as a container does. It may be the dialer.
    successor: Option<usize>,
    outbound: watch::Receiver<LinkState>,
    inbound: watch::Receiver<LinkState>,
    faults: watch::Receiver<ConnectionFaults>,
    resets: Vec<watch::Receiver<()>>,
}

impl Route {
    async fn accept(self) {
        let listener = UnixListener::bind(link(self.from, self.to)).unwrap();
        while let Ok((dialer, _)) = listener.accept().await {
            if self.from != From::Clients && self.faults.borrow().refuses_new {
                continue;
            }
            let mut member = UnixStream::connect(socket(self.to, self.from)).await;
            if let Some(successor) = self.successor.filter(|_| member.is_err()) {
                member = UnixStream::connect(socket(successor, self.from)).await;
            }
            // If no member has the address, the connection is closed.
            if let Ok(member) = member {
                tokio::spawn(self.clone().proxy(dialer, member));
            }
        }
    }

    async fn proxy(mut self, dialer: UnixStream, member: UnixStream) {
        let (from_dialer, to_dialer) = dialer.into_split();
        let (from_member, to_member) = member.into_split();
        let From::Member(from) = self.from else {
            return tokio::select! {
                () = forward(from_dialer, to_member, self.outbound) => {}
                () = forward(from_member, to_dialer, self.inbound) => {}
            };
        };
        let resets = self.resets.iter_mut().map(|reset| {
            reset.mark_unchanged();
            Box::pin(reset.changed())
        });
        tokio::select! {
            () = send(from, from_dialer, to_member, self.outbound, self.faults.clone()) => {}
            () = send(self.to, from_member, to_dialer, self.inbound, self.faults) => {}
            _ = futures::future::select_all(resets) => {}
        }
    }
}

/// Forwards the bytes of member `sender`, and holds back a packet that is too large.
async fn send(
    sender: usize,
    mut from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
    state: watch::Receiver<LinkState>,
    mut faults: watch::Receiver<ConnectionFaults>,
) {
    let mut packet = vec![0; 64 << 10];
    let (mut link_input, link_output) = duplex(packet.len());
    let filter = async {
        while let Ok(length @ 1..) = from.read(&mut packet).await {
            let fits = |faults: &ConnectionFaults| length <= SMALL_MTU || faults.small_mtu != Some(sender);
            if faults.wait_for(fits).await.is_err() || link_input.write_all(&packet[..length]).await.is_err()
            {
                return;
            }
        }
    };
    tokio::select! {
        () = filter => {}
        () = forward(link_output, to, state) => {}
    }
}
