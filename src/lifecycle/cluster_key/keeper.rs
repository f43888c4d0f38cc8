//! The task that keeps this member's cluster key current, by the rules in [`policy`](super::policy).
//!
//! It queries the other members only while something may be wrong: a key is due or unsettled, a peer has requested
//! a check, or a link is down. Those queries need no key, so they also show a member of another cluster at a stored
//! URL that this cluster exists.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{self, IdentifyReply, Node};
use pontoon_store::state::feature_level::PEER_AUTH_LEVEL;
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::ClusterKey;
use tokio::time::{Instant, sleep, timeout};

use super::policy::{GRACE, Others, Own};
use super::stored_members;
use crate::lifecycle::bootstrap::BootstrapConfig;
use crate::raft::network::cluster_keys::{ClusterKeys, KeyVersion, removals};
use crate::raft::quorum::is_quorum;
use crate::raft::replica::Replica;
use crate::server::Server;
use crate::server::read_barrier::ReadBarrier;
use crate::tasks::log_limit::LogLimit;
use crate::tasks::{erased, tick};

/// The interval between rounds while nothing changes.
const INTERVAL: Duration = Duration::from_millis(500);
/// The shortest pause between rounds. Anyone can request one.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// After this time, a change counts as stuck: it is reported, and retried at the normal interval.
const STUCK: Duration = GRACE.saturating_mul(2);
const WARNING_SECONDS: u64 = 30;

/// Runs until it is aborted.
pub async fn run(server: Server, config: BootstrapConfig) {
    let replica = server.replica().clone();
    let Some(keys) = replica.identity().cluster_keys().cloned() else {
        return;
    };
    let mut members_changed = replica.members_changed();
    let mut keeper = Keeper {
        replica,
        barrier: server.barrier().clone(),
        keys: keys.clone(),
        config,
        due: Stopwatch::default(),
        unsettled: Stopwatch::default(),
        fetch_failing: Stopwatch::default(),
        fetch_warning: LogLimit::default(),
    };
    loop {
        if keeper.replica.identity().cluster_id() != 0 {
            keeper.round().await;
        }
        if !keeper.due.is_recent() && !keeper.unsettled.is_recent() {
            tokio::select! {
                biased;
                () = keys.check_requested() => {}
                Ok(()) = members_changed.changed() => {}
                () = tick::wait(INTERVAL) => continue,
            }
        }
        sleep(MIN_PAUSE).await;
    }
}

struct Keeper {
    replica: Replica,
    barrier: ReadBarrier,
    keys: Arc<ClusterKeys>,
    config: BootstrapConfig,
    due: Stopwatch,
    unsettled: Stopwatch,
    fetch_failing: Stopwatch,
    fetch_warning: LogLimit<WARNING_SECONDS>,
}

/// The response of a member of this cluster.
struct Response {
    url: String,
    reply: IdentifyReply,
}

impl Keeper {
    async fn round(&mut self) {
        self.keys.retry_save().await;
        let is_requested = self.keys.take_check_request();
        let mut own = self.own();
        if own.is_leader {
            // The queries below then announce the key.
            own = self.create_if_due().await;
        }
        let is_changing = own.is_key_due() || own.is_unsettled(&Others::default());
        let is_open = own.needs_key && !own.keys.is_closed;
        if is_changing
            || is_open
            || is_requested
            || !own.has_leader
            || own.keys.is_closed && self.has_down_link()
        {
            let responses = self.query(&own, is_changing).await;
            self.fetch_newer_key(&responses).await;
            own = self.create_if_due().await;
            let reason = self.settle_if_ready(&own, &responses).await;
            self.report_open_port(reason.filter(|_| is_open));
        } else {
            self.due.update(false);
            self.unsettled.update(false);
            self.report_open_port(None);
        }
        if own.reopens() && self.is_current().await && self.own().reopens() {
            self.keys.reopen().await;
            tracing::info!("opened the peer port, because clients need no credentials");
        }
    }

    fn own(&self) -> Own {
        let (replica, reader) = (&self.replica, self.replica.reader());
        let me = replica.identity().member_id();
        Own {
            keys: self.keys.status(),
            needs_key: self.keys.are_needed(reader),
            has_level: reader.feature_level() >= PEER_AUTH_LEVEL,
            removals: removals(reader),
            is_listed: reader.members().iter().any(|member| member.id == me),
            is_leader: replica.is_leader(),
            has_leader: replica.health().has_leader(),
        }
    }

    fn peers(&self) -> Vec<Node> {
        let mut members = stored_members(&self.replica, self.keys.newest().as_deref());
        members.retain(|member| member.id != self.replica.identity().member_id());
        members
    }

    fn has_down_link(&self) -> bool {
        let status = |id| self.replica.health().link(id, |link| link.status).flatten();
        self.peers()
            .iter()
            .any(|peer| !matches!(status(peer.id), Some((true, _))))
    }

    async fn is_current(&self) -> bool {
        let barrier = timeout(self.replica.timing().patience(), self.barrier.wait_linearizable());
        matches!(barrier.await, Ok(Ok(_)))
    }

    /// Returns the facts afterwards.
    async fn create_if_due(&mut self) -> Own {
        let own = self.own();
        if !own.creates_key(self.due.update(own.is_key_due())) {
            return own;
        }
        let record = peer::ClusterKey {
            cluster_id: self.replica.identity().cluster_id(),
            removals: own.removals,
            term: if own.is_leader { self.replica.term() } else { 0 },
            members: stored_members(&self.replica, None),
            ..Default::default()
        };
        match ClusterKey::generate(record) {
            Ok(key) => {
                self.keys.add(key).await;
                tracing::info!("created a cluster key");
            }
            Err(error) => tracing::warn!(%error, "cannot create a cluster key"),
        }
        self.own()
    }

    /// Queries the stored URLs. The URLs in the settings may have passed to anyone, so only a member that trusts
    /// everyone anyway, or that knows no other URLs, accepts a key from there.
    async fn query(&self, own: &Own, is_changing_key: bool) -> Vec<Response> {
        let peers = self.replica.peers();
        let mut urls = BTreeSet::from_iter(self.peers().into_iter().flat_map(|peer| peer.peer_urls));
        if own.keys.id == 0 && !own.is_listed {
            urls.extend(self.config.cluster_urls(peers).await);
        } else if own.keys.id == 0 && !own.keys.is_closed && !own.has_leader {
            urls.extend(self.config.known_peer_urls());
        }
        let request = &peer::IdentifyRequest {
            is_changing_key,
            ..self.config.peer_info.announcement(&self.replica)
        };
        let limit = self.replica.timing().link_timeout() + 2 * self.replica.health().round_trip();
        let query = |url: String| async move {
            let reply = peers.identify_publicly(&url, request.clone(), limit).await.ok()?;
            if !reply.peer_urls.contains(&url) {
                // The connection may have been opened with an outdated IP address.
                peers.redial_publicly(&url);
            }
            let is_peer = reply.cluster_id == request.cluster_id && reply.member_id != request.member_id;
            is_peer.then_some(Response { url, reply })
        };
        let responses = erased::join_all(urls.into_iter().map(query)).await;
        responses.into_iter().flatten().collect()
    }

    async fn fetch_newer_key(&mut self, responses: &[Response]) {
        let identity = self.replica.identity();
        let mut problem = None;
        for Response { url, reply } in responses {
            if reply.key.as_ref().and_then(KeyVersion::reported) <= KeyVersion::reported(&self.keys.status())
            {
                continue;
            }
            let request = peer::KeyRequest {
                cluster_id: identity.cluster_id(),
                member_id: identity.member_id(),
                ..self.config.key_request()
            };
            problem = self
                .replica
                .peers()
                .fetch_key(&self.keys, url, request)
                .await
                .err();
            if problem.is_none() {
                tracing::info!(from = reply.name, "received the cluster key");
            }
        }
        if self.fetch_failing.update(problem.is_some()) >= GRACE
            && let Some(problem) = problem
            && self.fetch_warning.allow()
        {
            tracing::warn!(problem = root_cause(&problem), "cannot get the cluster key");
        }
    }

    /// If this member does not settle, returns the lasting reason, if there is one.
    async fn settle_if_ready(&mut self, own: &Own, responses: &[Response]) -> Option<String> {
        let peers = self.peers();
        let is_enforcing = |response: &Response| {
            let status = response.reply.key.unwrap_or_default();
            status.id == own.keys.id && status.is_closed && !status.has_earlier_keys
        };
        let mut others = Others {
            is_enforced: responses.iter().any(is_enforcing),
            ..Others::default()
        };
        let waited = self.unsettled.update(own.is_unsettled(&others));
        if !own.is_unsettled(&others) {
            let lacks_level = own.keys.id == 0 && !own.has_level;
            return self.missing_level(&peers, responses).filter(|_| lacks_level);
        }
        let identify = |response| self.identify_by_key(response);
        let replies = erased::join_all(responses.iter().map(identify)).await;
        let mut holders = BTreeSet::from_iter(replies.iter().flatten().copied());
        holders.insert(self.replica.identity().member_id());
        let lacking = Vec::from_iter(peers.iter().filter(|peer| !holders.contains(&peer.id)).map(label));
        let voter_sets = self.replica.membership_status().voter_sets;
        others.has_quorum = lacking.is_empty() || !voter_sets.is_empty() && is_quorum(&voter_sets, &holders);
        others.is_complete = replies.iter().all(Option::is_some);
        if own.settles(&others, waited) {
            self.keys.settle(own.should_close(&others)).await;
            self.unsettled.update(false);
            if self.keys.status().is_closed {
                tracing::info!("closed the peer port to everyone without the current cluster key");
            }
            return None;
        }
        let lacking = lacking.join(", ");
        (waited >= STUCK).then(|| {
            format!(
                "no quorum has the cluster key: {lacking} must run, and accept TLS at the stored peer URLs"
            )
        })
    }

    /// The id of the responder, if it works with the newest key.
    async fn identify_by_key(&self, response: &Response) -> Option<u64> {
        let reply = self
            .replica
            .peers()
            .identify_by_key(&self.keys, &response.url)
            .await;
        reply.ok().map(|reply| reply.member_id)
    }

    /// Names the members that keep the cluster below the feature level for keys.
    fn missing_level(&self, peers: &[Node], responses: &[Response]) -> Option<String> {
        let own = &self.config.peer_info;
        let levels = peers.iter().map(|peer| {
            let response = responses
                .iter()
                .find(|response| response.reply.member_id == peer.id);
            (label(peer), response.map(|response| response.reply.feature_level))
        });
        let levels = levels.chain([(own.name.clone(), Some(own.feature_level))]);
        let mut missing = Vec::from_iter(levels.filter_map(|(name, level)| match level {
            None => Some(format!("{name} does not respond")),
            Some(level @ ..PEER_AUTH_LEVEL) => Some(format!("{name} allows only level {level}")),
            Some(_) => None,
        }));
        missing.sort();
        let missing = missing.join(", ");
        (!missing.is_empty()).then(|| {
            format!("members authenticate each other from feature level {PEER_AUTH_LEVEL}, and {missing}")
        })
    }

    fn report_open_port(&self, reason: Option<String>) {
        if self.keys.set_open_port(reason.clone())
            && let Some(reason) = reason
        {
            tracing::warn!(reason, "clients need credentials, but the peer port is open");
        }
    }
}

fn label(member: &Node) -> String {
    match member.name.as_str() {
        "" => format!("member {:x}", member.id),
        name => name.to_string(),
    }
}

/// Measures for how long a condition has held.
#[derive(Default)]
struct Stopwatch(Option<Instant>);

impl Stopwatch {
    fn update(&mut self, holds: bool) -> Duration {
        self.0 = holds.then(|| self.0.unwrap_or_else(Instant::now));
        self.0.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn is_recent(&self) -> bool {
        self.0.is_some_and(|since| since.elapsed() < STUCK + GRACE)
    }
}
