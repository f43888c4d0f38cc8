//! The client side of Raft's RPCs.
//!
//! A member has up to five connections to each peer, one for each [`ChannelKind`]: a long-lived stream for
//! log entries, with many requests in flight; one for heartbeats, votes and read indexes, so that these never
//! queue behind entries; one for snapshots; one for forwarded client requests; and one for statuses. A
//! further one carries the requests that need no cluster key.
//!
//! | file | |
//! |---|---|
//! | [`cluster_keys`] | the keys by which members authenticate each other |
//! | `arriving` | how much of a large request has arrived |
//! | `connection` | openraft's calls to one peer, as gRPC requests |
//! | `heartbeats` | heartbeats that tolerate long round trips |
//! | `peers` | addresses and connections of all peers |
//! | `requests` | fences, statuses and activity |
//! | `stall` | a time limit for stalls instead of whole transfers |
//! | `votes` | vote requests, and their results for the journal |
//! | `voter_logs` | shortens a new leader's search for the end of each log |
//! | [`peer_metrics`] | bytes and failures per peer |
//! | [`append_coalescing`] | fewer messages to followers |
//!
//! The server side is [`crate::raft::peer_service`].

pub mod append_coalescing;
mod arriving;
pub mod cluster_keys;
mod connection;
mod heartbeats;
pub mod peer_metrics;
mod peers;
mod requests;
mod stall;
mod voter_logs;
mod votes;

use std::sync::Arc;

use openraft::network::RaftNetworkFactory;

pub use self::connection::{PeerConnection, wire_vote};
use self::heartbeats::Heartbeats;
pub use self::peers::{ChannelKind, MAX_MESSAGE, Peers, with_timeout};
pub use self::stall::unless_stalled;
use super::log::log_store::LogStore;
use crate::raft::{Node, Types};

/// Creates openraft's connections to the peers.
pub struct Network {
    peers: Arc<Peers>,
    log: LogStore,
}

impl Network {
    pub fn new(peers: Arc<Peers>, log: &LogStore) -> Self {
        Network {
            peers,
            log: log.clone(),
        }
    }

    fn connect(&self, target: u64, node: &Node, kind: ChannelKind) -> PeerConnection {
        PeerConnection {
            peers: self.peers.clone(),
            log: self.log.clone(),
            target,
            node: node.clone(),
            kind,
            heartbeats: Heartbeats::default(),
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, node: &Node) -> PeerConnection {
        self.connect(target, node, ChannelKind::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> PeerConnection {
        self.connect(target, node, ChannelKind::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Node) -> PeerConnection {
        self.connect(target, node, ChannelKind::Snapshot)
    }
}
