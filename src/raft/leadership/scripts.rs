//! Runs the scripts in `testscripts/` on one machine for each member.
//!
//! Raft and the network are stand-ins: messages arrive at once or never, and votes are on disk at once,
//! except that a candidate needs `vote_sync`. The simulator covers the real ones. Members are numbered from
//! 1, and times are in milliseconds.
//!
//! | command | |
//! |---|---|
//! | `cluster [voters=3] [replicas=0] [election=MS] [heartbeat=100]` | starts a cluster that m1 leads |
//! | `run MS` | prints what happens during this time |
//! | `count MS` | like `run`, and prints how often each member polls and probes |
//! | `status M` | prints a member's state |
//! | `timeouts` | prints each member's election timeout |
//! | `stall M MS [times=1] [every=5000]` | pauses a member repeatedly; `leader` is the current one |
//! | `crash M [silently]` | its connections close; new ones are refused, or get no response |
//! | `pause M`, `resume M` | `resume` also restarts a member that has crashed |
//! | `restart M` | starts a member that has crashed, with nothing but its vote and its log |
//! | `tune M [election=MS] [heartbeat=100]` | changes a member's settings, without a restart |
//! | `block A B`, `partition A B`, `heal` | drops the connections that A dials to B, or both directions |
//! | `reject A B` | like `block`, but A's connections are reset, and new ones are refused |
//! | `reset A B` | closes the connections between two members, which reconnect after `for=` |
//! | `set M …` | `log_lag=`, `blocked=`, `priority=`, `last=` (log index), `vote_sync=`, `lossy`, … |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::raft::VoteResponse;
use pontoon_test::script::{Args, outline, run_all};
use tokio::time::Instant;

use super::{Action, Basis, Event, Leader, LinkEvent, Local, Machine};
use crate::raft::entry::{LeaderId, leader_id, new_log_id};
use crate::raft::log::log_store::VoteWrite;
use crate::raft::quorum::is_quorum;
use crate::raft::{Timing, Vote};

const MS: Duration = Duration::from_millis(1);

#[test]
fn scripts() {
    run_all("src/raft/leadership/testscripts", World::default, World::execute);
}

fn timing(args: &mut Args) -> Timing {
    let election_ms = args.option::<u32>("election");
    Timing {
        election: election_ms.unwrap_or(1000) * MS,
        is_adaptive: election_ms.is_none(),
        heartbeat: args.option("heartbeat").unwrap_or(100) * MS,
    }
}

struct Member {
    machine: Machine,
    local: Local,
    next_poll: Option<Instant>,
    polls: u32,
    probes: u32,
    has_heartbeat_timer: bool,
    is_running: bool,
    is_applying: bool,
    is_lossy: bool,
    /// While it is the leader, its last entry reaches no follower.
    has_small_mtu: bool,
    cannot_connect: bool,
    /// Only probes reach it.
    is_unreachable: bool,
    /// Parts of a large entry keep arriving, and it starts over after this many.
    receives_parts: Option<u64>,
    /// The next transfer to it fails.
    misses_transfer: bool,
    /// How long it needs to save its own vote, before it requests those of the others.
    vote_sync_ms: u32,
    /// When that vote is on disk.
    vote_synced_at_ms: Option<u32>,
}

#[derive(Default)]
struct World {
    /// The time at which `elapsed_ms` was 0.
    start: Option<Instant>,
    elapsed_ms: u32,
    members: BTreeMap<u64, Member>,
    /// Until when the connections from one member to another do not work.
    blocked: BTreeMap<(u64, u64), u32>,
    /// Numbers the inbound probe streams.
    stream: u64,
    output: Vec<String>,
}

impl World {
    fn execute(&mut self, args: &mut Args) -> String {
        let command = args.word();
        match command.as_str() {
            "cluster" => self.start(args),
            "run" => {
                (0..args.number::<u32>()).for_each(|_| self.step());
                return outline(format!("at {} ms", self.elapsed_ms), self.output.drain(..));
            }
            "count" => return self.count(args.number()),
            "status" => return self.status(args.number()),
            "timeouts" => return self.timeouts(),
            "stall" => return self.stall(args),
            "crash" => {
                let (id, is_silent) = (args.number(), args.flag("silently"));
                self.member(id).is_running = false;
                self.others(id)
                    .for_each(|other| self.close(other, id, !is_silent));
            }
            "pause" | "resume" => self.member(args.number()).is_running = command == "resume",
            "restart" => self.restart(args.number()),
            "tune" => self.tune(args),
            "block" => drop(self.blocked.insert((args.number(), args.number()), u32::MAX)),
            "partition" | "reset" => {
                let (one, other) = (args.number(), args.number());
                let until = args
                    .option("for")
                    .map_or(u32::MAX, |ms: u32| self.elapsed_ms + ms);
                for (from, to) in [(one, other), (other, one)] {
                    self.blocked.insert((from, to), until);
                    if command == "reset" {
                        self.close(from, to, true);
                    }
                }
            }
            "reject" => {
                let (from, to) = (args.number(), args.number());
                self.blocked.insert((from, to), u32::MAX);
                self.fail_probes(from, to, true);
            }
            "heal" => self.blocked.clear(),
            "set" => self.set(args),
            other => panic!("unknown command {other}"),
        }
        "ok".to_string()
    }

    fn start(&mut self, args: &mut Args) {
        let voters: u64 = args.option("voters").unwrap_or(3);
        let count = voters + args.option("replicas").unwrap_or(0);
        let timing = timing(args);
        let start = Instant::now();
        *self = World {
            start: Some(start),
            stream: 1,
            ..World::default()
        };
        for id in 1..=count {
            let member = Member {
                machine: Machine::new(id, timing, start),
                local: Local {
                    voters: vec![(1..=voters).collect()],
                    members: (1..=count).collect(),
                    last_log_id: Some(new_log_id(1, 1, 10)),
                    ..Local::default()
                },
                next_poll: None,
                polls: 0,
                probes: 0,
                has_heartbeat_timer: true,
                is_running: true,
                is_applying: true,
                is_lossy: false,
                has_small_mtu: false,
                cannot_connect: false,
                is_unreachable: false,
                receives_parts: None,
                misses_transfer: false,
                vote_sync_ms: 0,
                vote_synced_at_ms: None,
            };
            self.members.insert(id, member);
            self.vote(id, leader_id(1, 1), true);
        }
        // The links become stable.
        (0..4000).for_each(|_| self.step());
        (self.start, self.elapsed_ms) = (Some(self.now()), 0);
        self.output.clear();
    }

    fn set(&mut self, args: &mut Args) {
        let now = self.now();
        let member = self.member(args.number());
        let local = &mut member.local;
        let is_blocked = args.option::<bool>("blocked");
        local.log_blocked_since = is_blocked.map_or(local.log_blocked_since, |it| it.then_some(now));
        local.log_lag = args.option("log_lag").map_or(local.log_lag, |ms: u32| ms * MS);
        local.committed = args.option("committed").unwrap_or(local.committed);
        local.priority = args.option("priority").unwrap_or(local.priority);
        local.last_log_id = (args.option("last").map(|index| new_log_id(1, 1, index))).or(local.last_log_id);
        member.is_applying &= !args.flag("stalled");
        member.vote_sync_ms = args.option("vote_sync").unwrap_or(member.vote_sync_ms);
        member.is_lossy |= args.flag("lossy");
        member.has_small_mtu |= args.flag("small_mtu");
        member.cannot_connect |= args.flag("cannot_connect");
        member.is_unreachable |= args.flag("unreachable");
        member.receives_parts = args.option("receiving").or(member.receives_parts);
        member.misses_transfer |= args.flag("misses_transfer");
    }

    fn tune(&mut self, args: &mut Args) {
        let machine = &mut self.member(args.number()).machine;
        machine.timing = timing(args);
    }

    fn restart(&mut self, id: u64) {
        let now = self.now();
        let member = self.member(id);
        member.machine.handle(now, Event::Started);
        (member.is_running, member.next_poll) = (true, None);
        let local = &mut member.local;
        local.leader.take_if(|leader| leader.node_id == id);
        (local.vote_write, local.quorum_ack, local.may_campaign) = (None, None, local.is_voter(id));
    }

    fn stall(&mut self, args: &mut Args) -> String {
        let (target, length_ms) = (args.word(), args.number::<u32>());
        let period_ms = args.option("every").unwrap_or(5000);
        for _ in 0..args.option("times").unwrap_or(1) {
            let leader = self.members.values().filter_map(|it| it.local.leader).max();
            let id = target.parse().unwrap_or_else(|_| leader.unwrap().node_id);
            for ms in 0..period_ms {
                self.member(id).is_running = ms >= length_ms;
                self.step();
            }
        }
        outline(format!("at {} ms", self.elapsed_ms), self.output.drain(..))
    }

    fn timeouts(&self) -> String {
        let lines = self.members.iter().map(|(id, member)| {
            let timeout = member.machine.state.election_timeout;
            let basis = match timeout.basis {
                Basis::Stall(stall) => format!("Stall({:?})", stall.length),
                other => format!("{other:?}"),
            };
            format!("m{id} {} ms {basis}", timeout.length.as_millis())
        });
        outline("timeouts".to_string(), lines)
    }

    fn count(&mut self, millis: u32) -> String {
        let counts = |world: &World| Vec::from_iter(world.members.values().map(|it| (it.polls, it.probes)));
        let before = counts(self);
        (0..millis).for_each(|_| self.step());
        for (id, (before, after)) in (1..).zip(before.into_iter().zip(counts(self))) {
            let (polls, probes) = (after.0 - before.0, after.1 - before.1);
            self.print(id, &format!("polled {polls} times, and probed {probes} times"));
        }
        outline(format!("at {} ms", self.elapsed_ms), self.output.drain(..))
    }

    fn status(&self, id: u64) -> String {
        let machine = &self.members[&id].machine;
        let state = &machine.state;
        let leader = match state.leader {
            Leader::Established(leader) => format!("m{}", leader.node_id),
            other => format!("{other:?}"),
        };
        let peers: Vec<_> = machine.links.keys().collect();
        let problems = state.problems.iter().map(|problem| {
            let why = problem.why.as_ref().map(|why| format!(": {why}"));
            format!(
                "m{:?} {:?} {:?}{}",
                problem.member,
                problem.problem,
                problem.peers,
                why.unwrap_or_default()
            )
        });
        let available = state.unavailable.is_none();
        outline(
            format!("m{id} leader={leader} available={available} probes={peers:?}"),
            problems,
        )
    }

    fn now(&self) -> Instant {
        self.start.unwrap() + self.elapsed_ms * MS
    }

    fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    fn others(&self, id: u64) -> impl Iterator<Item = u64> + use<> {
        (1..=self.members.len() as u64).filter(move |other| *other != id)
    }

    fn can_dial(&self, from: u64, to: u64) -> bool {
        let is_open = (self.blocked.get(&(from, to))).is_none_or(|until| *until <= self.elapsed_ms);
        is_open && self.members[&from].is_running && self.members[&to].is_running
    }

    fn print(&mut self, id: u64, what: &str) {
        self.output.push(format!("{:>6} m{id} {what}", self.elapsed_ms));
    }

    fn deliver(&mut self, id: u64, event: Event) {
        let now = self.now();
        let member = self.member(id);
        let is_response = matches!(event, Event::PreVoteResponse(..));
        if member.machine.handle(now, event) || is_response {
            member.next_poll = None;
        }
    }

    /// Closes both probe streams of member `id` with `peer`.
    fn close(&mut self, id: u64, peer: u64, refuses: bool) {
        let stream = self.members[&id]
            .machine
            .links
            .get(&peer)
            .map(|link| link.inbound_stream);
        self.deliver(
            id,
            Event::Link(peer, LinkEvent::InboundClosed(stream.unwrap_or(0))),
        );
        self.stream += 1;
        self.fail_probes(id, peer, refuses);
    }

    fn fail_probes(&mut self, id: u64, peer: u64, refuses: bool) {
        for is_connect_error in [false, true].into_iter().take(1 + usize::from(refuses)) {
            let why = "connection refused".to_string();
            self.deliver(
                id,
                Event::Link(
                    peer,
                    LinkEvent::ProbesFailed {
                        why,
                        is_connect_error,
                        is_closed: true,
                    },
                ),
            );
        }
    }

    fn vote(&mut self, id: u64, voted_for: LeaderId, committed: bool) {
        let now = self.now();
        let member = self.member(id);
        let local = &mut member.local;
        local.voted_for = Some(voted_for);
        local.leader = committed.then_some(voted_for);
        local.vote_write = Some(VoteWrite {
            vote: Vote {
                leader_id: voted_for,
                committed,
            },
            synced: Some((now, Duration::ZERO)),
            elections: u32::from(!committed),
        });
        let is_leader = committed && voted_for.node_id == id;
        local.may_campaign = local.is_voter(id) && !is_leader;
        local.quorum_ack = None;
        member.vote_synced_at_ms = None;
        member.next_poll = None;
    }

    fn step(&mut self) {
        self.elapsed_ms += 1;
        let ids = 1..=self.members.len() as u64;
        for id in ids.clone() {
            let member = &self.members[&id];
            let heartbeat_ms = member.machine.timing.heartbeat.as_millis() as u32;
            if member.has_heartbeat_timer && self.elapsed_ms.is_multiple_of(heartbeat_ms) {
                self.send_heartbeats(id);
            }
        }
        let now = self.now();
        for id in ids {
            let member = &self.members[&id];
            if member.vote_synced_at_ms == Some(self.elapsed_ms) {
                self.request_votes(member.local.voted_for.unwrap(), false);
            }
            while self.members[&id].is_running && self.members[&id].next_poll.is_none_or(|at| at <= now) {
                self.poll(id);
            }
        }
    }

    fn send_probes(&mut self, from: u64) {
        let now = self.now();
        self.member(from).probes += 1;
        let number = self.members[&from].probes;
        for to in self.others(from) {
            if !self.can_dial(from, to) || self.members[&from].machine.link(to).is_none() {
                continue;
            }
            let [sender, receiver] = [from, to].map(|id| &self.members[&id]);
            let is_late = (sender.is_lossy || receiver.is_lossy) && number.is_multiple_of(4);
            let round_trip = if is_late { 200 * MS } else { MS };
            let probe = LinkEvent::Probe(self.stream, sender.machine.report(now));
            let reply = LinkEvent::ProbeReply(round_trip, None, receiver.machine.report(now));
            let error = sender.cannot_connect.then(|| "certificate expired".to_string());
            let can_forward = !receiver.is_unreachable;
            let error = error.or((!can_forward).then(|| "request timed out".to_string()));
            self.deliver(to, Event::Link(from, probe));
            self.deliver(from, Event::Link(to, reply));
            self.deliver(from, Event::Link(to, LinkEvent::Connected { error, can_forward }));
        }
    }

    fn send_heartbeats(&mut self, id: u64) {
        let Some(leader) = self.members[&id].local.leader.filter(|it| it.node_id == id) else {
            return;
        };
        let mut acks = BTreeSet::from([id]);
        for follower in self.others(id) {
            let Local {
                voted_for,
                leader: known,
                ..
            } = self.members[&follower].local;
            if !self.can_dial(id, follower) {
                continue;
            }
            if let Some(later) = voted_for.filter(|vote| *vote > leader) {
                return self.vote(id, later, false);
            }
            if known != Some(leader) {
                self.vote(follower, leader, true);
            }
            self.deliver(follower, Event::LeaderRequest(leader));
            acks.insert(follower);
        }
        if is_quorum(&self.members[&id].local.voters, &acks) {
            self.member(id).local.quorum_ack = Some(self.now());
        }
    }

    fn poll(&mut self, id: u64) {
        let now = self.now();
        let Member {
            machine,
            local,
            next_poll,
            polls,
            has_small_mtu,
            receives_parts,
            is_applying,
            ..
        } = self.member(id);
        let is_leader = local.leader.is_some_and(|leader| leader.node_id == id);
        local.replicated = (is_leader && *has_small_mtu).then_some(0);
        local.applied = if *is_applying { u64::MAX } else { 0 };
        local.awaited = Vec::from_iter(local.voters[0].iter().copied().filter(|_| is_leader));
        if let Some((parts, leader)) = receives_parts.zip(local.leader) {
            let arrived = local.arriving_bytes.entry(leader.node_id).or_default();
            *arrived = (*arrived + 1) % parts;
        }
        let before = machine.state.clone();
        machine.handle(now, Event::Observed(Box::new(local.clone())));
        let actions = machine.poll(now);
        *polls += 1;
        *next_poll = Some(machine.next_poll());
        let state = machine.state.clone();
        match (before.leader, state.leader) {
            (before, after) if before == after => {}
            (Leader::Established(lost), _) => {
                self.print(
                    id,
                    &format!("lost m{}: {:?}", lost.node_id, state.loss_reason.unwrap()),
                );
            }
            (_, Leader::Lost) => self.print(id, "ends the streams that require a leader"),
            _ => {}
        }
        if before.unavailable != state.unavailable {
            let what = state.unavailable.map(|why| format!("is unavailable: {why}"));
            self.print(id, what.as_deref().unwrap_or("is available"));
        }
        for action in actions {
            match action {
                Action::RequestPreVote(voter) => {
                    let response = self.can_dial(id, voter).then(|| self.pre_vote(voter, id));
                    self.deliver(id, Event::PreVoteResponse(voter, response));
                }
                Action::Probe => self.send_probes(id),
                Action::Heartbeat => self.send_heartbeats(id),
                Action::SetHeartbeatTimer(is_on) => self.member(id).has_heartbeat_timer = is_on,
                Action::AdoptVote(candidate) => self.vote(id, candidate, false),
                Action::Campaign => self.campaign(id, false),
                Action::Transfer(to, reason) => {
                    self.print(id, &format!("transfers leadership to m{to}: {reason:?}"));
                    let is_missed = std::mem::take(&mut self.members.get_mut(&to).unwrap().misses_transfer);
                    if self.can_dial(id, to) && !is_missed {
                        self.campaign(to, true);
                    }
                }
                _ => {}
            }
        }
    }

    fn pre_vote(&mut self, voter: u64, candidate: u64) -> VoteResponse<crate::raft::Types> {
        let (Member { machine, local, .. }, now) = (&self.members[&voter], self.now());
        let (id, candidate) = (candidate, &self.members[&candidate].local);
        let is_granted = machine.support(now).until <= now && candidate.last_log_id >= local.last_log_id;
        let vote = Vote {
            leader_id: local.voted_for.unwrap(),
            committed: local.leader.is_some(),
        };
        let response = VoteResponse::new(vote, local.last_log_id, is_granted);
        if is_granted {
            let vote = leader_id(candidate.voted_for.unwrap().term + 1, id);
            self.deliver(voter, Event::PreVoteGranted(vote, candidate.last_log_id));
        }
        response
    }

    fn campaign(&mut self, id: u64, is_transfer: bool) {
        let member = &self.members[&id];
        let candidate = leader_id(member.local.voted_for.unwrap().term + 1, id);
        if is_transfer || member.vote_sync_ms == 0 {
            return self.request_votes(candidate, is_transfer);
        }
        let synced_at_ms = self.elapsed_ms + member.vote_sync_ms;
        self.vote(id, candidate, false);
        let member = self.member(id);
        member.local.vote_write.as_mut().unwrap().synced = None;
        member.vote_synced_at_ms = Some(synced_at_ms);
    }

    fn request_votes(&mut self, candidate: LeaderId, is_transfer: bool) {
        let id = candidate.node_id;
        let local = self.members[&id].local.clone();
        let grants = |voter: &u64| {
            let member = &self.members[voter];
            self.can_dial(id, *voter)
                && (is_transfer || !member.machine.refuses_vote(self.now(), candidate.term))
                && local.last_log_id >= member.local.last_log_id
        };
        let voters: BTreeSet<u64> = self.others(id).filter(grants).chain([id]).collect();
        let has_won = is_quorum(&local.voters, &voters);
        for voter in voters.into_iter().filter(|voter| local.is_voter(*voter)) {
            self.vote(voter, candidate, has_won && voter == id);
        }
        let result = if has_won { "wins" } else { "loses" };
        self.print(id, &format!("{result} the election of term {}", candidate.term));
        self.send_heartbeats(id);
    }
}
