//! Gathers the evidence of a second cluster, and applies [`resolve`] to it, for as long as a member runs.
//!
//! The evidence travels in both directions, because either side may lack the other's address:
//!
//! * A member *announces* its cluster at the URL of each peer that it cannot reach. If that peer lost its disk
//!   and bootstrapped again, this is the only trace of its former peers.
//! * A member without peers *queries* those in its settings, and after a recovery also its former ones.
//!
//! A cluster whose members are all connected sends neither.
//!
//! A read replica joins whichever cluster runs at its `--join`, so it does not keep a lone voter from yielding. It
//! queries that voter instead, and yields with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use pontoon_proto::pb::pontoon::peer::{IdentifyReply, IdentifyRequest, Listing};
use tokio::time::{Instant, sleep};

use super::bootstrap::{BootstrapConfig, StartupReporter};
use super::data_dir::DataDir;
use super::decision::conflict::{Outsider, Overlap, Resolution, Standing, resolve};
use crate::raft::Role;
use crate::raft::recovery::other_clusters::{Conflict, EVIDENCE_TTL};
use crate::raft::replica::Replica;
use crate::server::members::addresses::fetch_peer_urls;
use crate::tasks::log_limit::LogLimit;
use crate::tasks::tick;

/// The time between requests to one URL.
const INTERVAL: Duration = Duration::from_millis(250);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a lone member waits for an announcement at each start, unless `--founding-wait` is shorter. Without it,
/// a restart would let a member that has to yield serve its store for a moment.
const RESTART_WAIT: Duration = INTERVAL.saturating_mul(2);
/// The time between warnings about the same conflict.
const WARNING_SECONDS: u64 = 30;

/// Why this member sends a request to a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    /// A member of this cluster, with this name, that is not connected.
    Member(String),
    /// A URL in `--initial-cluster` or `--join`. The cluster that this one was recovered from may run there.
    Configured { recovered_from: Option<u64> },
    /// A member of the cluster that this one was recovered from.
    Former,
    /// The voter of this read replica.
    LoneVoter,
}

/// The evidence in a response.
enum Finding {
    Outsider(Outsider),
    /// A member of this cluster yields, for this reason.
    Yielding(String),
}

/// A URL, and the outcome of a request to it: `None` without a response.
type Response = (String, Option<Option<Finding>>);

/// Checks one member for conflicts with other clusters.
pub(super) struct ConflictMonitor {
    replica: Replica,
    config: BootstrapConfig,
    configured_peers: Vec<String>,
    recovered_from: Option<u64>,
    /// `Some` from a recovery until the member first serves.
    former_peers: Option<Vec<String>>,
    started_at: Instant,
    /// At most one for each URL, so that a silent URL delays no other.
    requests: FuturesUnordered<BoxFuture<'static, Response>>,
    pending_urls: BTreeSet<String>,
    /// By URL.
    found: BTreeMap<String, (Finding, Instant)>,
    warnings: LogLimit<WARNING_SECONDS>,
    is_yielding: bool,
}

impl ConflictMonitor {
    /// Returns `None` for a pod, which has its own [monitor](super::kubernetes::monitor). Call this before the peer
    /// port opens: a member that has to yield must not admit another one first.
    ///
    /// `initial_cluster` is the setting as it was given, which a restore overrides in `config`.
    pub fn new(
        replica: &Replica,
        config: &BootstrapConfig,
        initial_cluster: BTreeMap<String, Vec<String>>,
        data_dir: &DataDir,
    ) -> Option<ConflictMonitor> {
        if config.pod.is_some() {
            return None;
        }
        let given = BootstrapConfig {
            members: initial_cluster,
            ..config.clone()
        };
        let monitor = ConflictMonitor {
            configured_peers: [config.known_peer_urls(), given.known_peer_urls()].concat(),
            recovered_from: data_dir.recovered_from(),
            replica: replica.clone(),
            config: config.clone(),
            former_peers: data_dir.former_peers(),
            started_at: Instant::now(),
            requests: FuturesUnordered::new(),
            pending_urls: BTreeSet::new(),
            found: BTreeMap::new(),
            warnings: LogLimit::default(),
            is_yielding: false,
        };
        if monitor.may_yield() {
            replica
                .identity()
                .other_clusters()
                .publish(Conflict::Unchecked, true);
        }
        Some(monitor)
    }

    /// Waits until this member may begin to serve.
    pub async fn wait_until_clear(&mut self) {
        let mut reporter = StartupReporter::new(&self.config.status);
        let end = match self.former_peers {
            // It cannot yield later, so one failed request must not decide.
            Some(_) => Instant::now() + self.config.founding_wait.max(RESTART_WAIT),
            None => self.started_at + self.config.founding_wait.min(RESTART_WAIT),
        };
        while self.may_yield() {
            self.send_requests();
            while let Some(response) = self.requests.next().await {
                self.record(response);
            }
            let remaining = end.saturating_duration_since(Instant::now());
            match self.conclude() {
                Conflict::Yield(problem) => {
                    reporter.report(&problem);
                    self.publish(Conflict::Yield(problem));
                    sleep(INTERVAL).await;
                }
                _ if remaining.is_zero() => break,
                _ => sleep(remaining.min(INTERVAL)).await,
            }
        }
        self.former_peers = None;
        self.publish(self.conclude());
    }

    /// Repeats the check while the member serves. Runs until it is aborted.
    pub async fn run(mut self) {
        let mut due = Instant::now();
        loop {
            tokio::select! {
                Some(response) = self.requests.next() => self.record(response),
                () = tokio::time::sleep_until(due) => {
                    self.publish(self.conclude());
                    self.send_requests();
                    due = tick::next(INTERVAL);
                }
            }
        }
    }

    /// The members that are not read replicas.
    fn full_members(&self) -> Vec<u64> {
        let nodes = self.replica.membership_status().nodes.into_iter();
        let full = nodes.filter(|(_, node)| node.role != Role::ReadReplica);
        full.map(|(id, _)| id).collect()
    }

    /// The voter, if the cluster never had another member than it and the current read replicas.
    fn lone_voter(&self) -> Option<u64> {
        let [voter] = self.full_members()[..] else {
            return None;
        };
        let nodes = self.replica.membership_status().nodes;
        let reader = self.replica.reader();
        // In this order, because a member's record becomes a removal. The log may be ahead of both.
        let is_alone = reader
            .members()
            .iter()
            .all(|record| nodes.contains_key(&record.id))
            && !reader.has_removed_members();
        is_alone.then_some(voter)
    }

    /// The lone voter, if this member is its read replica.
    fn voter_to_follow(&self) -> Option<u64> {
        self.lone_voter().filter(|_| self.replica.is_read_replica())
    }

    fn may_yield(&self) -> bool {
        self.standing().may_yield() || self.voter_to_follow().is_some()
    }

    fn standing(&self) -> Standing {
        Standing {
            is_alone: self.lone_voter() == Some(self.replica.identity().member_id()),
            is_newly_recovered: self.former_peers.is_some(),
            is_yielding: self.is_yielding,
        }
    }

    fn targets(&self) -> BTreeMap<String, Target> {
        let mut targets = BTreeMap::new();
        let members = self.replica.membership_status().nodes;
        if self.full_members() == [self.replica.identity().member_id()] {
            let former = self.former_peers.iter().flatten();
            targets.extend(former.map(|url| (url.clone(), Target::Former)));
            let recovered_from = self.recovered_from;
            let configured = self.configured_peers.iter();
            targets.extend(configured.map(|url| (url.clone(), Target::Configured { recovered_from })));
        }
        if let Some(voter) = self.voter_to_follow() {
            let records = self.replica.reader().members().into_iter();
            let urls = records
                .filter(|record| record.id == voter)
                .flat_map(|record| record.peer_urls);
            targets.extend(urls.map(|url| (url, Target::LoneVoter)));
        }
        let health = self.replica.health();
        for id in members.into_keys() {
            // A member that is not a voter has no links.
            let is_connected = health.link(id, |link| link.run.is_some());
            if id == self.replica.identity().member_id()
                || is_connected.unwrap_or_else(|| health.has_leader())
            {
                continue;
            }
            let mut records = self.replica.reader().members().into_iter();
            if let Some(record) = records.find(|record| record.id == id) {
                let urls = record.peer_urls.into_iter();
                targets.extend(urls.map(|url| (url, Target::Member(record.name.clone()))));
            }
        }
        targets
    }

    fn send_requests(&mut self) {
        for (url, target) in self.targets() {
            if self.pending_urls.insert(url.clone()) {
                let request = self.request(&url, &target);
                let is_client_url_possible = self.config.join.contains(&url);
                let replica = self.replica.clone();
                let response = async move {
                    let reply = identify(&replica, &url, &request, is_client_url_possible).await;
                    let found = reply.map(|reply| to_finding(&replica, &request, &url, &target, reply));
                    (url, found)
                };
                self.requests.push(response.boxed());
            }
        }
    }

    fn request(&self, url: &str, target: &Target) -> IdentifyRequest {
        let (identity, me) = (self.replica.identity(), &self.config.peer_info);
        // A query names no cluster, so that it does not count as contact at an empty member.
        let query = IdentifyRequest {
            token: me.token.clone(),
            name: me.name.clone(),
            peer_urls: me.advertised_urls(&self.replica),
            ..IdentifyRequest::default()
        };
        let name = match target {
            Target::Member(name) => name,
            Target::Configured { .. } | Target::Former => return query,
            // The cluster id stands in for the token, which a replica of an earlier release may lack.
            Target::LoneVoter => {
                return IdentifyRequest {
                    cluster_id: identity.cluster_id(),
                    ..query
                };
            }
        };
        IdentifyRequest {
            cluster_id: identity.cluster_id(),
            member_id: identity.member_id(),
            run: identity.run(),
            has_quorum: self.replica.health().has_leader(),
            expected: Some(Listing {
                name: name.clone(),
                peer_url: url.to_string(),
            }),
            ..query
        }
    }

    fn record(&mut self, (url, outcome): Response) {
        self.pending_urls.remove(&url);
        match outcome {
            Some(Some(finding)) => {
                self.found.insert(url, (finding, Instant::now()));
            }
            Some(None) => {
                self.found.remove(&url);
            }
            // Silence is no evidence, so the last response counts until it expires.
            None => {}
        }
        self.found.retain(|_, (_, at)| at.elapsed() < EVIDENCE_TTL);
    }

    fn outsiders(&self) -> Vec<Outsider> {
        let me = &self.config.peer_info;
        let mut outsiders = Vec::new();
        for announcement in self.replica.identity().other_clusters().announcements() {
            // A stale DNS record can lead an announcement to a member that it is not about. A member that has only
            // guessed its URL relies on its name instead.
            let Listing { name, peer_url } = &announcement.expected;
            let is_own_url = me.advertised_urls(&self.replica).contains(peer_url)
                || me.are_urls_guessed && *name == me.name;
            // This member may have joined the sender's cluster since.
            if is_own_url && announcement.cluster_id != self.replica.identity().cluster_id() {
                let overlap = if announcement.is_anonymous && !self.is_unused() {
                    Overlap::Unverified
                } else {
                    listed_as(&announcement.expected, &me.name)
                };
                outsiders.push(Outsider {
                    cluster: announcement.cluster_id,
                    name: announcement.name,
                    url: announcement.url,
                    has_quorum: announcement.has_quorum,
                    overlap,
                });
            }
        }
        outsiders.extend(self.findings().filter_map(|finding| match finding {
            Finding::Outsider(outsider) => Some(outsider.clone()),
            Finding::Yielding(_) => None,
        }));
        outsiders
    }

    fn findings(&self) -> impl Iterator<Item = &Finding> {
        let recent = self.found.values().filter(|(_, at)| at.elapsed() < EVIDENCE_TTL);
        recent.map(|(finding, _)| finding)
    }

    /// Whether only the settings have closed the peer port, and no key was ever written. That is the state after a
    /// lost disk, and the former peers have no credentials for it. A false announcement denies no data to anybody.
    fn is_unused(&self) -> bool {
        let keys = self.replica.identity().cluster_keys();
        keys.is_some_and(|keys| keys.are_required()) && self.replica.reader().revision() <= 1
    }

    fn conclude(&self) -> Conflict {
        for finding in self.findings() {
            if let Finding::Yielding(reason) = finding
                && self.voter_to_follow().is_some()
            {
                return Conflict::Yield(format!("the voter of this read replica reports: {reason}"));
            }
        }
        let (standing, outsiders) = (self.standing(), self.outsiders());
        match resolve(standing, &outsiders) {
            Resolution::Serve => Conflict::None,
            Resolution::Alert(other) => Conflict::Alert(other.describe_alert()),
            Resolution::Yield(other) => Conflict::Yield(other.describe_yield(standing)),
        }
    }

    fn publish(&mut self, conflict: Conflict) {
        let was_yielding = std::mem::replace(&mut self.is_yielding, matches!(conflict, Conflict::Yield(_)));
        if was_yielding != self.is_yielding {
            self.warnings = LogLimit::default();
        }
        match &conflict {
            Conflict::Yield(problem) if self.warnings.allow() => {
                tracing::error!(%problem, "refusing clients because of another cluster");
            }
            Conflict::Alert(problem) if self.warnings.allow() => {
                tracing::warn!(%problem, "found another cluster");
            }
            _ => {}
        }
        if was_yielding && !self.is_yielding {
            tracing::info!("stopped refusing clients, because no other cluster conflicts with this one");
        }
        let may_yield = self.may_yield();
        self.replica
            .identity()
            .other_clusters()
            .publish(conflict, may_yield);
    }
}

/// Sends `request` to the member at `url`.
async fn identify(
    replica: &Replica,
    url: &str,
    request: &IdentifyRequest,
    is_client_url_possible: bool,
) -> Option<IdentifyReply> {
    let peers = replica.peers();
    let send = async |url: &str| {
        let reply = peers
            .identify_publicly(url, request.clone(), RESPONSE_TIMEOUT)
            .await;
        reply.ok()
    };
    match send(url).await {
        None if is_client_url_possible => send(fetch_peer_urls(peers, url).await.first()?).await,
        reply => reply,
    }
}

/// Classifies the sender of `reply`. Returns `None` unless it yields, or its cluster overlaps with this one.
fn to_finding(
    replica: &Replica,
    request: &IdentifyRequest,
    url: &str,
    target: &Target,
    reply: IdentifyReply,
) -> Option<Finding> {
    if reply.cluster_id == 0 {
        return None;
    }
    if reply.cluster_id == replica.identity().cluster_id() {
        return (!reply.yield_reason.is_empty()).then_some(Finding::Yielding(reply.yield_reason));
    }
    let listed = reply.sender.map(|listing| listed_as(&listing, &request.name));
    let overlap = match target {
        Target::Member(_) | Target::LoneVoter => Overlap::AtMemberUrl,
        Target::Configured { recovered_from } if *recovered_from == Some(reply.cluster_id) => listed?,
        Target::Configured { .. } => listed.unwrap_or(Overlap::ConfiguredPeer),
        Target::Former => listed?,
    };
    Some(Finding::Outsider(Outsider {
        cluster: reply.cluster_id,
        name: reply.name,
        url: url.to_string(),
        has_quorum: !reply.lacks_quorum,
        overlap,
    }))
}

fn listed_as(listing: &Listing, own_name: &str) -> Overlap {
    if listing.name == own_name {
        Overlap::ListsThisMember
    } else {
        Overlap::ListsThisUrl
    }
}
