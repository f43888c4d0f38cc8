//! Addresses of the other members, and the connections to them.
//!
//! A connection is made on first use, or in advance by the probe task, and kept. Host names are resolved on
//! every connection attempt, so a member whose IP address changed is found again. A member whose URL changed
//! is found through [`Peers::set_addresses`]: every call looks up the current URL. If a member has several
//! URLs and one can't be reached, the next call uses the next.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderValue;
use parking_lot::{Mutex, RwLock};
use pontoon_proto::pb::pontoon::peer;
use pontoon_proto::pb::pontoon::peer::peer_client::PeerClient;
use pontoon_proto::pb::pontoon::peer::repair_client::RepairClient;
use pontoon_transport::keep_alive::Progress;
use pontoon_transport::peer_channel::PeerChannel;
use pontoon_transport::tls::ClientTls;
use pontoon_transport::tls::keyring::Security;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::peer_metrics;
use super::peer_metrics::{MeteredClient, PeerMetrics, ReceivedAt};
use super::voter_logs::VoterLogs;
use crate::journal::Journal;
use crate::journal::votes::VoteEvents;
use crate::metrics::Metrics;
use crate::raft::health::Health;
use crate::raft::identity::Identity;
use crate::raft::leadership::Link;
use crate::raft::log::purge::Purge;
use crate::raft::recovery::rollback::PeerPositions;
use crate::raft::{Node, Role, Timing};

/// The largest message between members: one read of the log (1 MiB) or an entry with the largest request fits
/// easily.
pub const MAX_MESSAGE: usize = 64 << 20;

/// A longer attempt would wait out TCP's backoff after a partition has healed.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The purpose of a connection. Each kind has its own connection, to avoid head-of-line blocking.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChannelKind {
    /// Log entries.
    Replication,
    /// Heartbeats, votes, leadership transfer, read confirmations.
    Control,
    /// Snapshot files.
    Snapshot,
    /// Client requests that are forwarded to the leader.
    Forward,
    /// Member statuses and copies for repairs, which are large and must not delay writes.
    Status,
    /// Requests that need no cluster key, to a process that may not have it. The responder is not
    /// authenticated.
    Public,
}

impl ChannelKind {
    fn has_large_requests(self) -> bool {
        matches!(
            self,
            ChannelKind::Replication | ChannelKind::Snapshot | ChannelKind::Forward
        )
    }
}

/// Identifies a shared connection.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChannelKey {
    url: String,
    /// The addressee, or `None` for whichever member is at the URL. The outdated URL of one member may be the
    /// current URL of another. A misdirected request closes its connection, so they must not share one.
    member: Option<u64>,
    kind: ChannelKind,
}

impl ChannelKey {
    fn may_be_for(&self, id: u64) -> bool {
        self.member.is_none_or(|member| member == id)
    }
}

/// The addresses of the other members and the connections to them.
pub struct Peers {
    identity: Arc<Identity>,
    /// This member's id in request headers.
    sender: HeaderValue,
    pub(super) metrics: Arc<Metrics>,
    pub(super) journal: Arc<Journal>,
    health: Arc<Health>,
    pub(super) vote_events: VoteEvents,
    pub(super) voter_logs: VoterLogs,
    positions: PeerPositions,
    /// See [`Peers::set_voter`].
    is_voter: AtomicBool,
    pub(super) timing: Timing,
    tls: Option<Arc<ClientTls>>,
    /// Maps a peer URL to the address to dial instead.
    dial_overrides: BTreeMap<String, String>,
    /// See [`Peers::send_snapshots_before`].
    oldest_sent: watch::Sender<u64>,
    oldest_sent_to_read_replicas: watch::Sender<u64>,
    /// See [`Peers::begin_transit`].
    in_transit: Mutex<Vec<Weak<(u64, u64)>>>,
    /// Drives the connections.
    runtime: Handle,
    channels: Mutex<BTreeMap<ChannelKey, PeerChannel>>,
    /// The latest known URLs of each member. They take precedence over those in the membership.
    addresses: RwLock<BTreeMap<u64, Address>>,
}

/// The URLs of a member, and the index of the one in use.
struct Address {
    urls: Vec<String>,
    in_use: usize,
}

impl Peers {
    /// `tls` is used for `https://` URLs.
    pub fn new(
        identity: Arc<Identity>,
        timing: Timing,
        tls: Option<Arc<ClientTls>>,
        metrics: Arc<Metrics>,
        journal: Arc<Journal>,
    ) -> Self {
        Peers {
            sender: peer_metrics::sender_header(identity.member_id()),
            health: Arc::new(Health::new(identity.member_id(), timing)),
            identity,
            metrics,
            journal,
            vote_events: VoteEvents::default(),
            voter_logs: VoterLogs::default(),
            positions: PeerPositions::default(),
            is_voter: AtomicBool::new(false),
            timing,
            tls,
            dial_overrides: BTreeMap::new(),
            oldest_sent: watch::channel(0).0,
            oldest_sent_to_read_replicas: watch::channel(0).0,
            in_transit: Mutex::default(),
            runtime: Handle::current(),
            channels: Mutex::default(),
            addresses: RwLock::default(),
        }
    }

    /// The runtime that drives the connections.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Drives the connections on `runtime` instead of the current runtime.
    pub fn on_runtime(mut self, runtime: Handle) -> Self {
        self.runtime = runtime;
        self
    }

    /// Overrides the address that is dialled for these URLs.
    pub fn with_dial_overrides(mut self, dial_overrides: BTreeMap<String, String>) -> Self {
        self.dial_overrides = dial_overrides;
        self
    }

    /// This member's id, and its cluster's.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Receives every response of a peer.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Sets the current peers, and drops the counters, positions and connections of all others.
    pub fn retain_members(&self, ids: &BTreeSet<u64>) {
        self.metrics.peer_traffic.set_peers(ids);
        self.positions.retain(ids);
        let mut channels = self.channels.lock();
        channels.retain(|key, _| key.member.is_none_or(|id| ids.contains(&id)));
    }

    /// Records the durable log position that member `id` reported.
    pub fn record_position(&self, id: u64, position: Option<peer::DiskPosition>) {
        self.positions.record(id, position);
    }

    /// The latest position that member `id` has reported.
    pub fn position(&self, id: u64) -> Option<peer::DiskPosition> {
        self.positions.get(id)
    }

    /// Sets whether this member is a voter. Only a voter's requests carry the position of their receiver,
    /// which can stop that member. The sender decides, because a receiver that was rolled back has an
    /// outdated membership.
    pub fn set_voter(&self, is_voter: bool) {
        self.is_voter.store(is_voter, Ordering::Relaxed);
    }

    /// Members that lack the last entry of a purge get a snapshot instead of the entries, because openraft
    /// postpones the purge while it sends them. Unless the purge is forced, this applies only to read
    /// replicas.
    pub fn send_snapshots_before(&self, purge: &Purge) {
        let update = |oldest: &mut u64| std::mem::replace(oldest, purge.upto) != purge.upto;
        self.oldest_sent_to_read_replicas.send_if_modified(update);
        if purge.is_forced {
            self.oldest_sent.send_if_modified(update);
        }
    }

    /// The index set by [`Peers::send_snapshots_before`] for this member.
    pub(super) fn oldest_sent(&self, node: &Node) -> watch::Receiver<u64> {
        match node.role {
            Role::ReadReplica => self.oldest_sent_to_read_replicas.subscribe(),
            _ => self.oldest_sent.subscribe(),
        }
    }

    /// Counts a snapshot up to this entry as in transit to member `id` until the returned value is dropped.
    pub(super) fn begin_transit(&self, id: u64, index: u64) -> Arc<(u64, u64)> {
        let transit = Arc::new((id, index));
        let mut all = self.in_transit.lock();
        // A transfer does not remove its own entry when it ends.
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&transit));
        transit
    }

    /// The recipient and the last entry of each snapshot that is in transit.
    pub fn snapshots_in_transit(&self) -> Vec<(u64, u64)> {
        let all = self.in_transit.lock();
        all.iter()
            .filter_map(Weak::upgrade)
            .map(|transit| *transit)
            .collect()
    }

    /// Sets the URLs of a member.
    pub fn set_addresses(&self, member_id: u64, urls: &[String]) {
        let mut addresses = self.addresses.write();
        let known = addresses.get(&member_id);
        // An address needs a URL to rotate to, and unchanged URLs must not reset the one in use.
        if urls.is_empty() || known.is_some_and(|address| address.urls == urls) {
            return;
        }
        let address = Address {
            urls: urls.to_vec(),
            in_use: 0,
        };
        let Some(old) = addresses.insert(member_id, address) else {
            return;
        };
        tracing::info!(
            member = format!("{member_id:x}"),
            urls = urls.join(","),
            "the peer URLs of a member changed"
        );
        // Close the connections to its old URLs, except for those to other members.
        let is_unused = |key: &ChannelKey| old.urls.contains(&key.url) && !urls.contains(&key.url);
        let mut channels = self.channels.lock();
        channels.retain(|key, _| !(key.may_be_for(member_id) && is_unused(key)));
    }

    /// The URLs that were last set for member `id`.
    pub fn addresses(&self, id: u64) -> Option<Vec<String>> {
        let addresses = self.addresses.read();
        addresses.get(&id).map(|address| address.urls.clone())
    }

    /// The URL in use for member `id`. Falls back to the URL of `node`, its entry in the Raft membership.
    pub fn url(&self, id: u64, node: &Node) -> String {
        let addresses = self.addresses.read();
        let in_use = addresses.get(&id).and_then(|at| at.urls.get(at.in_use));
        in_use.or(node.peer_urls.first()).cloned().unwrap_or_default()
    }

    /// A client for member `id`. See [`Peers::url`] for `node`.
    pub fn client(
        &self,
        id: u64,
        node: &Node,
        kind: ChannelKind,
    ) -> Result<PeerClient<MeteredClient>, Status> {
        Ok(self.metered_client(id, self.channel_to(id, &self.url(id, node), kind)?))
    }

    /// A client with its own connection, for one snapshot transfer.
    pub(super) fn snapshot_client(&self, id: u64, node: &Node) -> Result<PeerClient<MeteredClient>, Status> {
        let channel = self.channel_to(id, &self.url(id, node), ChannelKind::Snapshot)?;
        Ok(self.metered_client(id, channel.duplicate()))
    }

    /// A function that returns when member `id` last reported that more of a large request had arrived.
    pub fn progress(&self, id: u64) -> impl Fn() -> Option<Instant> + Clone + Send + Sync + use<> {
        let health = self.health.clone();
        move || health.link(id, Link::progress_at)?
    }

    fn metered_client(&self, id: u64, channel: PeerChannel) -> PeerClient<MeteredClient> {
        let to = (PeerMetrics::new(id, self.metrics.clone()), self.health.clone());
        self.client_over(channel, Some(to))
    }

    /// Exchanges `padding` bytes with member `id`. Only a response shows that a connection works, as TLS 1.3
    /// rejects a client after the handshake.
    pub async fn ping(&self, id: u64, channel: PeerChannel, padding: usize) -> Result<(), Status> {
        let request = peer::ConfirmVoteRequest {
            target: Some(self.target(id)),
            padding: vec![0; padding].into(),
        };
        self.client_over(channel, None)
            .confirm_vote(request)
            .await
            .map(drop)
    }

    /// Closes the connections to member `id` at `url`, except that for snapshots, which would have to start
    /// over.
    pub fn close_connections(&self, id: u64, url: &str) {
        let channels = self.channels.lock();
        for (key, channel) in channels.iter() {
            if key.url == url && key.may_be_for(id) && key.kind != ChannelKind::Snapshot {
                channel.close();
            }
        }
    }

    /// Makes the next control request to whichever member is at `url` resolve that URL again. Such a request
    /// names no member, so its connection is not closed as misdirected if an outdated address led to another.
    pub fn redial(&self, url: &str) {
        if let Ok(channel) = self.channel_at(url, ChannelKind::Control) {
            channel.close();
        }
        self.redial_publicly(url);
    }

    /// Like [`Peers::redial`], only for the requests that need no cluster key.
    pub fn redial_publicly(&self, url: &str) {
        if let Ok(channel) = self.channel_at(url, ChannelKind::Public) {
            channel.close();
        }
    }

    /// Switches to the member's next URL, because the current one is unreachable.
    pub(super) fn rotate_url(&self, id: u64) {
        let mut addresses = self.addresses.write();
        if let Some(address) = addresses.get_mut(&id) {
            assert!(address.in_use < address.urls.len(), "the URL in use must exist");
            address.in_use = (address.in_use + 1) % address.urls.len();
        }
    }

    /// Switches to the member's next URL, unless another call has already switched away from `failed`.
    pub fn rotate_url_from(&self, id: u64, failed: &str) {
        if self.url(id, &Node::default()) == failed {
            self.rotate_url(id);
        }
    }

    /// A client for `url`, whichever member is there.
    pub fn client_at(&self, url: &str, kind: ChannelKind) -> Result<PeerClient<MeteredClient>, Status> {
        Ok(self.client_over(self.channel_at(url, kind)?, None))
    }

    /// A client for the `Repair` service at `url`, which records the progress of its responses.
    pub fn repair_client_at(
        &self,
        url: &str,
        received_at: ReceivedAt,
    ) -> Result<RepairClient<MeteredClient>, Status> {
        let channel = self.channel_at(url, ChannelKind::Status)?;
        let origin = channel.origin();
        let service = MeteredClient::new(channel, self.sender.clone(), None).with_progress(received_at);
        Ok(RepairClient::with_origin(service, origin).max_decoding_message_size(MAX_MESSAGE))
    }

    pub(super) fn client_over(
        &self,
        channel: PeerChannel,
        to: Option<(PeerMetrics, Arc<Health>)>,
    ) -> PeerClient<MeteredClient> {
        let origin = channel.origin();
        let service = MeteredClient::new(channel, self.sender.clone(), to);
        PeerClient::with_origin(service, origin)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE)
    }

    /// A channel to `url`, whichever member is there.
    pub fn channel_at(&self, url: &str, kind: ChannelKind) -> Result<PeerChannel, Status> {
        self.channel(url, None, kind)
    }

    /// A channel to member `id` at `url`.
    pub fn channel_to(&self, id: u64, url: &str, kind: ChannelKind) -> Result<PeerChannel, Status> {
        self.channel(url, Some(id), kind)
    }

    fn channel(&self, url: &str, member: Option<u64>, kind: ChannelKind) -> Result<PeerChannel, Status> {
        let mut channels = self.channels.lock();
        let key = ChannelKey {
            url: url.to_string(),
            member,
            kind,
        };
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        // Channels to one URL share its resolved addresses.
        let sibling = channels.iter().find(|(key, _)| key.url == url);
        let channel = match sibling {
            Some((_, sibling)) => sibling.clone(),
            None => {
                let address = self.dial_overrides.get(url).map_or(url, String::as_str);
                let connect_timeout = self.timing.patience().min(MAX_CONNECT_TIMEOUT);
                PeerChannel::new(address, self.tls.clone(), connect_timeout, self.runtime.clone())
                    .map_err(|error| Status::unavailable(format!("peer URL {url}: {error}")))?
            }
        };
        let keys = self
            .identity
            .cluster_keys()
            .filter(|_| kind != ChannelKind::Public);
        let progress = member.filter(|_| kind.has_large_requests());
        let channel = channel
            .duplicate_with_keyring(keys.map(|keys| (keys.keyring().clone(), Security::Member)))
            .duplicate_with_progress(progress.map(|id| Arc::new(self.progress(id)) as Progress));
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// The target of a request to `id`.
    pub fn target(&self, id: u64) -> peer::Target {
        peer::Target {
            seen: self
                .position(id)
                .filter(|_| self.is_voter.load(Ordering::Relaxed)),
            ..self.identity.target(id)
        }
    }
}

/// Fails with `Unavailable` if there is no reply within `limit`.
pub async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match timeout(limit, call).await {
        Ok(reply) => Ok(reply?.into_inner()),
        Err(_) => Err(Status::unavailable("request timed out")),
    }
}

#[cfg(test)]
mod tests {
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tonic::body::Body;

    use super::*;
    use crate::raft::tests::TIMING;

    fn identity(member: u64) -> Arc<Identity> {
        Arc::new(Identity::new(member, 1, Box::new(|_| Ok(()))))
    }

    fn peers() -> Peers {
        Peers::new(identity(1), TIMING, None, Arc::default(), Arc::default())
    }

    #[test]
    async fn connection_to_another_member_is_closed() {
        let peers = peers();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let refusal = identity(3).check(Some(peers.target(2))).unwrap_err();
        tokio::spawn(async move {
            let respond = |_| std::future::ready(Ok::<_, Status>(refusal.clone().into_http::<Body>()));
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(stream, service_fn(respond)).await
        });
        let channel = peers.channel_at(&url, ChannelKind::Forward).unwrap();
        let error = peers.ping(2, channel.clone(), 0).await.unwrap_err();
        assert_eq!(error.message(), "request for member 2 reached member 3");
        assert!(!channel.is_open());
    }

    #[test]
    async fn misdirected_request_spares_the_requests_to_the_member_at_that_url() {
        let peers = peers();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = Node {
            peer_urls: vec![format!("http://{}", listener.local_addr().unwrap())].into(),
            ..Node::default()
        };
        let refusal = identity(3).check(Some(peers.target(2))).unwrap_err();
        let (may_vote, gate) = watch::channel(false);
        let respond = service_fn(move |request: http::Request<_>| {
            let (mut gate, mut status) = (gate.clone(), refusal.clone());
            async move {
                if request.uri().path().ends_with("/Vote") {
                    gate.wait_for(|may_vote| *may_vote).await.unwrap();
                    status = Status::unknown("the vote");
                }
                Ok::<_, Status>(status.into_http::<Body>())
            }
        });
        tokio::spawn(async move {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.serve_connection(TokioIo::new(stream), respond.clone()));
            }
        });
        let [mut absent, mut present] =
            [2, 3].map(|id| peers.client(id, &node, ChannelKind::Control).unwrap());
        let (vote, _) = tokio::join!(present.vote(peer::VoteRequest::default()), async {
            let request = peer::ConfirmVoteRequest::default();
            absent.confirm_vote(request).await.unwrap_err();
            may_vote.send_replace(true)
        });
        assert_eq!(vote.unwrap_err().message(), "the vote");
    }

    #[test]
    async fn latest_urls_are_used_in_rotation() {
        let peers = peers();
        let node = Node {
            peer_urls: vec!["http://added:1".to_string()].into(),
            ..Node::default()
        };
        assert_eq!(peers.url(2, &node), "http://added:1");
        let two = ["http://a:1".to_string(), "http://b:1".to_string()];
        peers.set_addresses(2, &two);
        for expected in ["http://a:1", "http://b:1", "http://a:1"] {
            assert_eq!(peers.url(2, &node), expected);
            peers.rotate_url(2);
        }
        // Setting the same URLs again changes nothing.
        peers.set_addresses(2, &two);
        assert_eq!(peers.url(2, &node), "http://b:1");
        assert!(peers.client_at("http://b:1", ChannelKind::Control).is_ok());
        assert_eq!(peers.channels.lock().len(), 1);
        assert!(peers.client_at("http://d:1", ChannelKind::Control).is_ok());
        peers.set_addresses(2, &["http://c:1".to_string()]);
        assert_eq!(peers.url(2, &node), "http://c:1");
        let open: Vec<_> = peers.channels.lock().keys().map(|key| key.url.clone()).collect();
        assert_eq!(open, ["http://d:1"], "only the old connection is closed");
        peers.set_addresses(2, &[]);
        assert_eq!(peers.url(2, &node), "http://c:1");
    }
}
