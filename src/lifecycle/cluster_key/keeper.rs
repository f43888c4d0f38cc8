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
use super::{COPY_KEY, REPAIRING, stored_members};
use crate::lifecycle::bootstrap::BootstrapConfig;
use crate::raft::network::cluster_keys::{ClusterKeys, KeyVersion, UrlOrigin, removals};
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
/// How long no peer may respond before that is reported, so that an ordinary restart of the cluster is not.
const ISOLATION_DELAY: Duration = Duration::from_secs(10);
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
        isolated: Stopwatch::default(),
        leaderless: Stopwatch::default(),
        is_peer_behind: false,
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
    isolated: Stopwatch,
    leaderless: Stopwatch,
    /// Whether a peer had an older key, or none, in the last round that queried the peers.
    is_peer_behind: bool,
}

/// The response of a member of this cluster.
struct Response {
    url: String,
    reply: IdentifyReply,
}

impl Response {
    fn key_version(&self) -> Option<KeyVersion> {
        self.reply.key.as_ref().and_then(KeyVersion::reported)
    }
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
            // A member that started closed and without a key is settled as soon as it has created one. Its peers
            // may need no key themselves, so they query it only at its request.
            let (responses, repairing) = self.query(&own, is_changing || self.is_peer_behind).await;
            self.is_peer_behind = responses
                .iter()
                .any(|response| response.key_version() < KeyVersion::reported(&own.keys));
            let is_alone = responses.is_empty() && repairing.is_empty();
            self.report_isolation(own.keys.is_closed && !own.has_leader && is_alone);
            for url in repairing.iter().filter(|_| !own.has_leader) {
                // It may have no key, or an older one, which changes nothing.
                let _ = self.fetch_key(url).await;
            }
            self.fetch_newer_key(&responses).await;
            self.fetch_from_unknown_peer(&own).await;
            own = self.create_if_due().await;
            let reason = self.settle_if_ready(&own, &responses).await;
            self.report_open_port(reason.filter(|_| is_open));
        } else {
            self.due.update(false);
            self.unsettled.update(false);
            self.isolated.update(false);
            self.leaderless.update(false);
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
            removals: self.removals(),
            is_listed: reader.members().iter().any(|member| member.id == me),
            is_leader: replica.is_leader(),
            has_leader: replica.health().has_leader(),
        }
    }

    /// After a rollback of the voters, the key can have counted more removals than the state has. It must still be
    /// replaced when one of its members is removed.
    fn removals(&self) -> u64 {
        let reader = self.replica.reader();
        let lists_removed =
            |key: &Arc<ClusterKey>| key.record().members.iter().any(|it| reader.is_removed(it.id));
        let obsolete = self.keys.newest().filter(lists_removed);
        removals(reader).max(obsolete.map_or(0, |key| key.record().removals + 1))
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
            lineage: self.keys.lineage_of_successor(),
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
    ///
    /// Returns the responses, and the URLs of the members that are repairing themselves.
    async fn query(&self, own: &Own, is_changing_key: bool) -> (Vec<Response>, Vec<String>) {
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
            let reply = match peers.identify_publicly(&url, request.clone(), limit).await {
                Ok(reply) => reply,
                Err(error) => return (error.message() == REPAIRING).then_some(Err(url)),
            };
            if !reply.peer_urls.contains(&url) {
                // The connection may have been opened with an outdated IP address.
                peers.redial_publicly(&url);
            }
            let is_peer = reply.cluster_id == request.cluster_id && reply.member_id != request.member_id;
            is_peer.then_some(Ok(Response { url, reply }))
        };
        let (mut responses, mut repairing) = (Vec::new(), Vec::new());
        for outcome in erased::join_all(urls.into_iter().map(query))
            .await
            .into_iter()
            .flatten()
        {
            match outcome {
                Ok(response) => responses.push(response),
                Err(url) => repairing.push(url),
            }
        }
        (responses, repairing)
    }

    fn key_request(&self) -> peer::KeyRequest {
        let identity = self.replica.identity();
        peer::KeyRequest {
            cluster_id: identity.cluster_id(),
            member_id: identity.member_id(),
            // An unknown peer must not receive it.
            join_token: String::new(),
            ..self.config.key_request()
        }
    }

    async fn fetch_key(&self, url: &str) -> Result<(), tonic::Status> {
        let request = peer::KeyRequest {
            join_token: self.config.key_request().join_token,
            ..self.key_request()
        };
        self.replica
            .peers()
            .fetch_key(&self.keys, url, UrlOrigin::Trusted, request)
            .await
    }

    /// The last resort of a member that has no leader, and found no newer key at a stored URL.
    async fn fetch_from_unknown_peer(&mut self, own: &Own) {
        let is_stranded = self.leaderless.update(!own.has_leader) >= GRACE && self.keys.status() == own.keys;
        let Some(url) = self.keys.take_unknown_peer().filter(|_| is_stranded) else {
            return;
        };
        let fetched =
            self.replica
                .peers()
                .fetch_key(&self.keys, &url, UrlOrigin::Announced, self.key_request());
        match fetched.await {
            Ok(()) => tracing::info!(from = url, "received the cluster key"),
            Err(error) => tracing::debug!(%error, url, "cannot get the cluster key from an unknown peer"),
        }
    }

    async fn fetch_newer_key(&mut self, responses: &[Response]) {
        let mut problem = None;
        for response in responses {
            if response.key_version() <= KeyVersion::reported(&self.keys.status()) {
                continue;
            }
            problem = self.fetch_key(&response.url).await.err();
            if problem.is_none() {
                tracing::info!(from = response.reply.name, "received the cluster key");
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

    /// If this member has moved too, or has lost its key, only the operator can give it the current one.
    fn report_isolation(&mut self, is_isolated: bool) {
        if self.isolated.update(is_isolated) >= ISOLATION_DELAY && self.fetch_warning.allow() {
            tracing::warn!(
                "no member responds at its stored URL: if the others are running without this member, it lacks \
                 their cluster key. In that case, {COPY_KEY}"
            );
        }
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
