//! Elections, leader placement and availability, as one state machine without I/O and without a clock.
//!
//! Members probe each other several times a second. A probe and its reply both carry the sender's health
//! report: the peers that it reaches in each direction, and how long its log, its apply loop and its commits
//! wait. Every member draws the same conclusions from the same reports.
//!
//! ```text
//!   Raft's state ──┐                              ┌─► Action: pre-vote, campaign, transfer leadership
//!   every response ├─► Machine::handle ─► poll ───┤
//!   probes ────────┘                              └─► State: is there a leader, can this member serve
//! ```
//!
//! | file | |
//! |---|---|
//! | `link` | the state of the link to one peer |
//! | `progress` | whether a large message to that peer is moving |
//! | `lag` | how long the log, the apply loop and commits wait |
//! | `cluster` | compares the reports: problems, and a better-placed voter |
//! | `support` | when this member stops supporting its leader |
//! | `timeout` | how long it waits for a leader that may only be stalled |
//! | `election` | the pre-vote, and the choice of the candidate |
//! | `placement` | when leadership moves, and the backoff between moves |
//! | `pace` | how often to poll and to probe |
//! | `availability` | the published [`State`] |
//! | `invariants` | the conditions that hold after every poll |
//! | `testscripts/` | one script for each behavior in `docs/operating/failover.md` |
//!
//! [`Health`](super::health::Health) shares the machine, and `replica/supervisor.rs` executes its actions.
//! Raft's safety depends on none of this: a wrong conclusion costs one unnecessary election.

mod availability;
mod cluster;
mod election;
mod invariants;
mod lag;
mod link;
mod pace;
mod placement;
mod progress;
#[cfg(test)]
mod scripts;
mod support;
mod timeout;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::raft::VoteResponse;
use pontoon_proto::pb::pontoon::peer::{DiskReport, HealthReport, LinkReport};
use tokio::time::Instant;

pub use self::availability::{Leader, State};
use self::cluster::Cluster;
use self::election::PreVote;
use self::lag::Lags;
pub use self::link::{Link, LinkEvent};
use self::pace::MAX_TICK;
pub use self::pace::Pace;
use self::placement::Placement;
pub use self::support::TransferStage;
use self::timeout::Stall;
pub use self::timeout::{Basis, Timeout};
use super::entry::LeaderId;
use super::log::log_store::VoteWrite;
use super::{LogId, Timing, Types};
use crate::journal::Id;
use crate::journal::event::{ProblemKind, TransferReason};

/// A poll that is later than this shows that the member is short of CPU time.
const LATE_POLL: Duration = Duration::from_millis(25);

/// The state of Raft and of the disk on this member.
#[derive(Debug, Clone, Default)]
pub struct Local {
    /// The leader according to the vote, even if that leader is long gone.
    pub leader: Option<LeaderId>,
    /// The member that the vote is for.
    pub voted_for: Option<LeaderId>,
    /// The latest vote, if this run has saved one.
    pub vote_write: Option<VoteWrite>,
    /// One set, or two during a membership change.
    pub voters: Vec<BTreeSet<u64>>,
    pub members: BTreeSet<u64>,
    pub may_campaign: bool,
    pub last_log_id: Option<LogId>,
    pub committed: u64,
    pub applied: u64,
    /// On the leader: the highest index that a quorum has.
    pub replicated: Option<u64>,
    /// On the leader: when it sent the last request that a quorum has acknowledged.
    pub quorum_ack: Option<Instant>,
    /// On the leader: the voters whose log ends at that index, so that the next commit waits for them.
    pub awaited: Vec<u64>,
    /// The bytes that have arrived of an incomplete message, for each peer that is sending one.
    pub arriving_bytes: BTreeMap<u64, u64>,
    /// How long the oldest write to the log has waited.
    pub log_lag: Duration,
    /// Since when new entries have waited for room in the log's backlog, without progress.
    pub log_blocked_since: Option<Instant>,
    pub disk_is_low: bool,
    pub disk: DiskReport,
    pub priority: i32,
}

impl Local {
    fn is_voter(&self, id: u64) -> bool {
        self.voters.iter().any(|set| set.contains(&id))
    }
}

/// An input of the [`Machine`].
#[derive(Debug)]
pub enum Event {
    /// Raft has started.
    Started,
    /// The current state of this member.
    Observed(Box<Local>),
    /// A leader sent entries or a heartbeat.
    LeaderRequest(LeaderId),
    /// The target of a leadership transfer is this candidate.
    Transfer(LeaderId, TransferStage),
    /// This member granted a pre-vote to this candidate, whose log ends with this entry.
    PreVoteGranted(LeaderId, Option<LogId>),
    /// The result of [`Action::RequestPreVote`]; `None` if the request failed.
    PreVoteResponse(u64, Option<VoteResponse<Types>>),
    /// Something happened on the link to this peer.
    Link(u64, LinkEvent),
}

/// An output of the [`Machine`].
#[derive(Debug, PartialEq)]
pub enum Action {
    StartProbes(u64),
    StopProbes(u64),
    /// Send a probe to every peer.
    Probe,
    /// Send a heartbeat to every follower that needs one.
    Heartbeat,
    /// Start or stop openraft's own timer for heartbeats.
    SetHeartbeatTimer(bool),
    /// The peer responds again, so replication need not wait for its backoff.
    LinkUp(u64),
    /// The peer stopped responding: the error, and whether the peer refused or closed the connection.
    LinkDown(u64, String, bool),
    RequestPreVote(u64),
    /// Drop the pre-vote requests that are in flight.
    CancelPreVotes,
    /// Save a vote for this candidate.
    AdoptVote(LeaderId),
    /// Increase the term, and request votes.
    Campaign,
    Transfer(u64, TransferReason),
}

/// The state machine of one member.
pub struct Machine {
    me: u64,
    timing: Timing,
    /// The shortest timers of this member and its peers, which set the [`Pace`].
    fastest: Timing,
    local: Local,
    links: BTreeMap<u64, Link>,
    /// The latest contact with a leader, or with a quorum if this member was the leader.
    contact: Option<(LeaderId, Instant)>,
    /// The last candidate that was the target of a transfer.
    successor: Option<(LeaderId, TransferStage)>,
    /// The last term for which this member granted a pre-vote.
    pre_voted_term: Option<u64>,
    /// The voters to which it has granted a pre-vote: when it last did, and the end of their logs.
    rivals: BTreeMap<u64, (Instant, Option<LogId>)>,
    started_at: Instant,
    polled_at: Instant,
    probed_at: Instant,
    /// When a poll last was late, and when it last was so late that the process was probably paused.
    delayed_at: Option<Instant>,
    resumed_at: Option<Instant>,
    /// When a poll last was late while this member was waiting for its leader.
    woke_at: Option<Instant>,
    /// The recent stall that calls for the longest timeout.
    stall: Option<Stall>,
    /// [`Lags::blocked_since`], if this member has been the leader since then.
    blocked_since: Option<Instant>,
    lags: Lags,
    /// This member's report, as of the last poll.
    report: HealthReport,
    pre_vote: Option<PreVote>,
    placement: Placement,
    /// When the leader last was not absent.
    led_at: Instant,
    /// When this member last was connected to a leader, or to a majority that needs one.
    connected_at: Instant,
    problems_since: BTreeMap<(Id, ProblemKind), Instant>,
    /// The pace and the conclusions, as of the last poll.
    pub pace: Pace,
    pub state: State,
}

impl Machine {
    pub fn new(me: u64, timing: Timing, now: Instant) -> Machine {
        Machine {
            me,
            timing,
            fastest: timing,
            local: Local::default(),
            links: BTreeMap::new(),
            contact: None,
            successor: None,
            pre_voted_term: None,
            rivals: BTreeMap::new(),
            started_at: now,
            polled_at: now,
            probed_at: now,
            delayed_at: None,
            resumed_at: None,
            woke_at: None,
            stall: None,
            blocked_since: None,
            lags: Lags::default(),
            report: HealthReport::default(),
            pre_vote: None,
            placement: Placement::default(),
            led_at: now,
            connected_at: now,
            problems_since: BTreeMap::new(),
            pace: Pace::default(),
            state: State::default(),
        }
    }

    /// Records an event. Returns whether the machine should be polled before [`Machine::next_poll`].
    pub fn handle(&mut self, now: Instant, event: Event) -> bool {
        match event {
            Event::Started => *self = Machine::new(self.me, self.timing, now),
            Event::Observed(local) => {
                if let Some((leader, at)) = local.leader.zip(local.quorum_ack) {
                    self.record_contact(leader, at);
                }
                if let Some(leader) = local.leader.map(|leader| leader.node_id)
                    && local.arriving_bytes.get(&leader) > self.local.arriving_bytes.get(&leader)
                    && let Some(link) = self.links.get_mut(&leader)
                {
                    link.record_arrival(now);
                }
                self.local = *local;
            }
            Event::LeaderRequest(leader) => {
                self.record_contact(leader, now);
                let link = self.links.get_mut(&leader.node_id);
                let wait = link.and_then(|link| link.end_silence(now, true));
                self.end_wait(now, wait);
                return self.state.leader != Leader::Established(leader);
            }
            Event::Transfer(candidate, stage) => self.successor = Some((candidate, stage)),
            Event::PreVoteGranted(candidate, last_log_id) => {
                self.pre_voted_term = Some(candidate.term);
                self.rivals.insert(candidate.node_id, (now, last_log_id));
                self.rivals.retain(|id, _| self.local.is_voter(*id));
            }
            Event::PreVoteResponse(voter, response) => {
                if let Some(pre_vote) = &mut self.pre_vote {
                    pre_vote.record(now, self.timing, voter, response);
                }
            }
            Event::Link(peer, event) => {
                let is_busy = self.is_busy(now);
                // A quiet follower has no timer of its own, so the leader's probe triggers its poll.
                let is_tick = matches!(event, LinkEvent::Probe(..)) && self.pace == Pace::QuietFollower(peer);
                let Some(link) = self.links.get_mut(&peer) else {
                    return is_tick;
                };
                let wait = link.end_wait(now, &event);
                let is_urgent = link.handle(now, event, is_busy);
                self.end_wait(now, wait);
                return is_urgent || is_tick;
            }
        }
        false
    }

    /// Updates the report and the [`State`], and returns the actions that are due.
    pub fn poll(&mut self, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        let elapsed = now - self.polled_at;
        if self.is_late(now) {
            self.delayed_at = Some(now);
        }
        if self.interrupts_wait(now) {
            self.woke_at = Some(now);
        }
        if self.is_resuming(now) {
            // All links look dead until the peers' messages are read, but there may have been a leader all
            // along.
            self.resumed_at = Some(now);
            self.led_at += elapsed;
            self.connected_at += elapsed;
            self.placement.pending = None;
        } else {
            self.update_links(now, &mut actions);
        }
        self.polled_at = now;
        self.update_report(now);
        self.place_leader(now, &mut actions);
        self.update_state(now);
        self.elect(now, &mut actions);
        self.update_pace(now, &mut actions);
        if cfg!(debug_assertions) {
            self.assert_invariants(now, &actions);
        }
        actions
    }

    /// When to poll again if no event requires it earlier.
    pub fn next_poll(&self) -> Instant {
        let now = self.polled_at;
        let deadlines = self.pre_vote.iter().flat_map(PreVote::deadlines);
        let deadlines = deadlines.chain([self.support(now).until]);
        deadlines
            .filter(|at| *at > now)
            .fold(now + self.tick(), Instant::min)
    }

    /// The report to send to the peers.
    pub fn report(&self, now: Instant) -> HealthReport {
        HealthReport {
            is_busy: self.is_busy(now),
            ..self.report.clone()
        }
    }

    /// The link to `peer`, if this member probes it.
    pub fn link(&self, peer: u64) -> Option<&Link> {
        self.links.get(&peer)
    }

    /// See [`State::round_trip`].
    fn round_trip(&self) -> Duration {
        let to = |id: &u64| match self.links.get(id) {
            Some(link) => (!link.is_down()).then(|| link.round_trip()),
            None => (*id == self.me).then_some(Duration::ZERO),
        };
        let to_majority = |voters: &BTreeSet<u64>| {
            let mut times: Vec<Duration> = voters.iter().filter_map(to).collect();
            times.sort_unstable();
            times.get(voters.len() / 2).copied()
        };
        let round_trip = match self.local.leader {
            Some(leader) if leader.node_id != self.me => to(&leader.node_id),
            _ => self.local.voters.iter().filter_map(to_majority).max(),
        };
        round_trip.unwrap_or_default()
    }

    /// The best-placed other voter. `matched` is the last index in the log of each.
    pub fn best_successor(&self, now: Instant, matched: &BTreeMap<u64, u64>) -> Option<u64> {
        let cluster = self.cluster(now);
        let voters = matched.iter().filter(|(id, _)| self.local.is_voter(**id));
        let ranked = voters.filter_map(|(id, matched)| {
            let link = self.links.get(id)?;
            let is_reachable = link.responds(now) && link.crashed_at().is_none();
            Some((is_reachable, cluster.rank(*id), *matched, *id))
        });
        ranked.max().map(|(.., id)| id)
    }

    /// Whether `peer` responds, and would not keep writes waiting while it applies a backlog.
    pub fn can_take_over(&self, now: Instant, peer: u64) -> bool {
        let max_lag_ms = self.report.apply_lag_ms + self.timing.patience().as_millis() as u64 / 2;
        self.link(peer).is_some_and(|link| link.responds(now))
            && self
                .peer_report(now, peer)
                .is_none_or(|report| report.apply_lag_ms <= max_lag_ms)
    }

    /// Whether this member has a higher priority than its leader.
    pub fn outranks_leader(&self) -> bool {
        let leader = (self.local.leader).and_then(|it| self.peer_report(self.polled_at, it.node_id));
        leader.is_some_and(|leader| self.local.priority > leader.priority)
    }

    fn record_contact(&mut self, leader: LeaderId, at: Instant) {
        // The leader id is compared first, so a late message from a deposed leader changes nothing.
        self.contact = self.contact.max(Some((leader, at)));
    }

    fn is_leader(&self) -> bool {
        self.local.leader.is_some_and(|leader| leader.node_id == self.me)
    }

    /// Whether this member's own tasks ran late recently, or its own traffic fills a link. A late probe then does
    /// not indicate packet loss.
    fn is_busy(&self, now: Instant) -> bool {
        self.is_late(now)
            || self.delayed_at.is_some_and(|at| now < at + 6 * MAX_TICK)
            || self.links.values().any(|link| link.is_saturated(now))
    }

    /// Whether the next poll is overdue.
    fn is_late(&self, now: Instant) -> bool {
        now > self.polled_at + self.tick() + LATE_POLL
    }

    /// Whether the process was paused, and has not been polled since.
    fn is_resuming(&self, now: Instant) -> bool {
        now > self.polled_at + self.timing.election / 2
    }

    /// Voters have a link to every member. Other members have links only to the voters.
    fn update_links(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let (me, local) = (self.me, &self.local);
        let is_peer = |id: &u64| *id != me && (local.is_voter(me) || local.is_voter(*id));
        self.links.retain(|id, _| {
            let is_kept = local.members.contains(id) && is_peer(id);
            if !is_kept {
                actions.push(Action::StopProbes(*id));
            }
            is_kept
        });
        for id in local.members.iter().copied().filter(is_peer) {
            let link = self.links.entry(id).or_insert_with(|| {
                actions.push(Action::StartProbes(id));
                Link::new(self.timing, now)
            });
            link.update_progress(me);
            actions.extend(link.poll(id, now));
        }
    }

    fn update_report(&mut self, now: Instant) {
        let reports = self.links.values().filter_map(|link| link.peer_report(now));
        let committed = reports.map(|(_, report)| report.committed);
        let committed = committed.fold(self.local.committed, u64::max);
        let awaited = self.local.awaited.iter();
        let advanced_at = awaited.filter_map(|id| self.link(*id)?.advanced_at()).max();
        let (moves, since_move) = self.placement.backoff(now);
        let allowance = progress::allowance(self.timing, moves);
        self.lags
            .update(now, self.timing, &self.local, committed, advanced_at, allowance);
        let is_leader = self.is_leader();
        let is_blocked = self.track_blocked_writes(now);
        let error = self.links.values().find_map(|link| link.connect_error(now));
        let link_report = |(id, link): (&u64, &Link)| LinkReport {
            is_overdue: self.is_overdue(now, link),
            arriving_bytes: self.arriving_bytes(*id),
            ..link.report(*id, now)
        };
        self.report = HealthReport {
            links: self.links.iter().map(link_report).collect(),
            connect_error: error.unwrap_or_default().to_string(),
            log_lag_ms: self.lags.log_peak.millis(),
            apply_lag_ms: self.lags.apply_peak.millis(),
            commit_wait_ms: self.lags.commit.as_millis() as u64,
            committed: self.local.committed,
            disk_is_low: self.local.disk_is_low,
            disk: Some(self.local.disk),
            is_busy: false,
            last_index: self.local.last_log_id.map_or(0, |log_id| log_id.index),
            heartbeat_micros: self.timing.heartbeat.as_micros() as u64,
            election_micros: self.timing.election.as_micros() as u64,
            is_leader,
            is_blocked,
            has_leader: self.has_contact(now),
            has_lost_quorum: is_leader && self.support(now).until <= now,
            priority: self.local.priority,
            moves,
            since_move_ms: since_move.as_millis() as u64,
        };
    }

    /// Bytes are no progress while an earlier message waits for this member's disk.
    fn arriving_bytes(&self, peer: u64) -> u64 {
        let bytes = self.local.arriving_bytes.get(&peer);
        *bytes
            .filter(|_| self.local.log_lag <= self.timing.heartbeat)
            .unwrap_or(&0)
    }

    /// The current report of `peer`.
    pub fn peer_report(&self, now: Instant, peer: u64) -> Option<&HealthReport> {
        Some(self.links.get(&peer)?.peer_report(now)?.1)
    }

    fn cluster(&self, now: Instant) -> Cluster<'_> {
        let others = self.links.keys();
        let others = others.filter_map(|id| Some((*id, self.peer_report(now, *id)?)));
        Cluster {
            timing: self.timing,
            voters: &self.local.voters,
            reports: others.chain([(self.me, &self.report)]).collect(),
        }
    }
}
