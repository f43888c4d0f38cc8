//! The simulated network. Members and clients reach each member through a proxy, which can delay traffic or
//! block it in one or both directions.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_cli::tools::cluster::link_proxy::{LinkMode, LinkState, forward};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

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

pub struct Network {
    /// Each direction of a link has its own state.
    outbound: BTreeMap<(From, usize), watch::Sender<LinkState>>,
    inbound: BTreeMap<(From, usize), watch::Sender<LinkState>>,
    delays: BTreeMap<(From, usize), Duration>,
}

impl Network {
    /// Starts the proxies as tasks of the current runtime. Each link has a delay between 1 ms and
    /// `max_delay_ms`.
    pub fn open(members: usize, max_delay_ms: u64, rng: &mut StdRng) -> Network {
        let mut network = Network {
            outbound: BTreeMap::new(),
            inbound: BTreeMap::new(),
            delays: BTreeMap::new(),
        };
        let dialers = (0..members).map(From::Member).chain([From::Clients]);
        for (from, to) in dialers.flat_map(|from| (0..members).map(move |to| (from, to))) {
            if from == From::Member(to) {
                continue;
            }
            let delay = Duration::from_millis(rng.random_range(1..=max_delay_ms));
            let outbound = watch::Sender::new(slow(delay));
            let inbound = watch::Sender::new(slow(delay));
            tokio::spawn(accept(from, to, outbound.subscribe(), inbound.subscribe()));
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

    /// Unblocks all links.
    pub fn restore(&self) {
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

async fn accept(
    from: From,
    to: usize,
    outbound: watch::Receiver<LinkState>,
    inbound: watch::Receiver<LinkState>,
) {
    let listener = UnixListener::bind(link(from, to)).unwrap();
    while let Ok((dialer, _)) = listener.accept().await {
        // If the member is down, the connection is closed.
        if let Ok(member) = UnixStream::connect(socket(to, from)).await {
            tokio::spawn(proxy(dialer, member, outbound.clone(), inbound.clone()));
        }
    }
}

async fn proxy(
    dialer: UnixStream,
    member: UnixStream,
    outbound: watch::Receiver<LinkState>,
    inbound: watch::Receiver<LinkState>,
) {
    let (from_dialer, to_dialer) = dialer.into_split();
    let (from_member, to_member) = member.into_split();
    tokio::select! {
        () = forward(from_dialer, to_member, outbound) => {}
        () = forward(from_member, to_dialer, inbound) => {}
    }
}
