//! Event texts: a one-line description, and an explanation for readers who are new to Raft.

use std::collections::BTreeMap;
use std::time::Duration;

use super::event::{
    Event, Id, LeaderLossReason, PreviousExit, Problem, ProblemKind, Role, SyncTarget, TransferReason,
    VoteOutcome, VoteRefusal,
};

type Names = BTreeMap<u64, String>;

/// For the values that stand for those of later versions. This member never records them.
const UNKNOWN: &str = "unknown";

fn name(id: Id, names: &Names) -> String {
    names.get(&id.0).cloned().unwrap_or_else(|| format!("{id:?}"))
}

fn join_names(ids: &[Id], names: &Names) -> String {
    let each: Vec<String> = ids.iter().map(|id| name(*id, names)).collect();
    if each.is_empty() {
        "none".to_string()
    } else {
        each.join(", ")
    }
}

/// A duration in a readable unit.
fn format_ms(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..60_000 => format!("{:.1} s", ms as f64 / 1000.0),
        _ => pontoon_proto::duration::format(Duration::from_secs(ms / 1000)),
    }
}

fn format_bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
        Role::Unknown => UNKNOWN,
    }
}

fn refusal_reason(refusal: Option<VoteRefusal>, names: &Names) -> String {
    match refusal {
        None => String::new(),
        Some(VoteRefusal::LaterTerm { voter_term }) => format!(": it is already in term {voter_term}"),
        Some(VoteRefusal::Voted { voted_for }) => {
            format!(": it has voted for {} in this term", name(voted_for, names))
        }
        Some(VoteRefusal::LongerLog {
            voter_last,
            candidate_last,
        }) => format!(": it has entries up to {voter_last}, the candidate up to {candidate_last}"),
        Some(VoteRefusal::HasLeader) => ": it has not reached its election timeout".to_string(),
    }
}

/// Describes an event in one line. Members appear with their names, if known.
pub fn describe(event: &Event, names: &Names) -> String {
    let name = |id: &Id| name(*id, names);
    match event {
        Event::Started { name, version, left } => {
            let after = match left {
                PreviousExit::First => "for the first time",
                PreviousExit::Clean => "after a graceful shutdown",
                PreviousExit::Killed => "after it was killed",
                PreviousExit::PowerCut => "after the machine stopped",
                PreviousExit::Unknown => UNKNOWN,
            };
            format!("{name} started {after}, version {version}")
        }
        Event::Serving {} => "started serving clients".to_string(),
        Event::Stopping {} => "started a graceful shutdown".to_string(),
        Event::Failed { why } => format!("stopping after a fatal error: {why}"),
        Event::Damaged { what } => format!("found damaged data: {what}"),
        Event::Mismatch { what } => format!("found that {what}"),
        Event::Space { what } => what.clone(),
        Event::Repaired { source, took_ms, .. } => {
            format!("repaired damaged data from {source} in {}", format_ms(*took_ms))
        }
        // `LeaderElected` follows once the leader is established.
        Event::Role {
            to: Role::Leader,
            term,
            ..
        } => format!("won the election for term {term}"),
        // Every member starts as a learner in Raft.
        Event::Role {
            from: Role::Learner,
            to,
            term: 0 | 1,
        } => format!("became {} in term 1", role(*to)),
        Event::Role { from, to, term } => {
            format!("became {} in term {term}, was {}", role(*to), role(*from))
        }
        // The journal of each run starts at term 0, whichever term the member has stored.
        Event::Term { from: 0, to } => format!("started in term {to}"),
        Event::Term { from, to } => format!("entered term {to}, was in {from}"),
        Event::Campaign { term, pre: true } => format!("started pre-vote for term {term}"),
        Event::Campaign { term, pre: false } => format!("started election for term {term}"),
        Event::Vote { .. } => vote(event, names),
        Event::Asked {
            candidate,
            term,
            pre,
            granted,
            refusal,
        } => {
            let request = match pre {
                true => format!("{} requested a pre-vote for term {term}", name(candidate)),
                false => format!("{} requested a vote in term {term}", name(candidate)),
            };
            match granted {
                true => format!("{request}: granted"),
                false => format!(
                    "{request}: refused{}",
                    refusal_reason(*refusal, names).replacen(": it", ", this member", 1)
                ),
            }
        }
        Event::LeaderElected { leader, term } => format!("{} became leader in term {term}", name(leader)),
        Event::FirstCommit { term, index } => {
            format!("made the first commit of term {term}, up to entry {index}")
        }
        Event::LeaderBack { leader, term } => {
            format!("{}, leader of term {term}, is responding again", name(leader))
        }
        Event::LeaderLost {
            leader,
            term,
            why,
            silent_ms,
        } => {
            let what = match why {
                LeaderLossReason::Silent => format!("has been silent for {}", format_ms(*silent_ms)),
                LeaderLossReason::Crashed => "is unreachable: its connections closed".to_string(),
                LeaderLossReason::Unfit => "is unhealthy and did not transfer leadership".to_string(),
                LeaderLossReason::Superseded => format!(
                    "is superseded by a later term, {} after its last message",
                    format_ms(*silent_ms)
                ),
                LeaderLossReason::CannotCommit => "cannot commit: its entries reach no majority".to_string(),
                LeaderLossReason::NoMajority => "has lost contact with the majority".to_string(),
                LeaderLossReason::SteppedDown => "has stepped down".to_string(),
                LeaderLossReason::Unknown => UNKNOWN.to_string(),
            };
            format!("{}, leader of term {term}, {what}", name(leader))
        }
        Event::HandingOver { to, why } => {
            format!(
                "started leadership transfer to {}: {}",
                name(to),
                transfer_reason(*why)
            )
        }
        Event::Problem(problem) => describe_problem(problem, names),
        Event::ProblemCleared(problem) => format!("resolved: {}", describe_problem(problem, names)),
        Event::Unavailable { why } => format!("cannot serve requests: {why}"),
        Event::Available {} => "can serve requests again".to_string(),
        Event::Membership { voters, learners } => {
            if learners.is_empty() {
                format!("voters: {}", join_names(voters, names))
            } else {
                format!(
                    "voters: {}; learners: {}",
                    join_names(voters, names),
                    join_names(learners, names)
                )
            }
        }
        Event::SnapshotTaken { upto, bytes, took_ms } => {
            format!(
                "took a snapshot up to entry {upto}, {} in {}",
                format_bytes(*bytes),
                format_ms(*took_ms)
            )
        }
        Event::SnapshotSent {
            to,
            upto,
            bytes,
            took_ms,
            why,
        } => match why {
            None => format!(
                "sent {} a snapshot up to entry {upto}, {} in {}",
                name(to),
                format_bytes(*bytes),
                format_ms(*took_ms)
            ),
            Some(why) => format!(
                "could not send a snapshot up to entry {upto} to {}: {why}",
                name(to)
            ),
        },
        Event::SnapshotReceived {
            from,
            upto,
            bytes,
            took_ms,
            why,
        } => match why {
            None => format!(
                "received a snapshot from {} up to entry {upto}, {} in {}",
                name(from),
                format_bytes(*bytes),
                format_ms(*took_ms)
            ),
            Some(why) => format!(
                "a snapshot from {} up to entry {upto} was interrupted: {why}",
                name(from)
            ),
        },
        Event::Unknown => UNKNOWN.to_string(),
        Event::LinkUp { peer } => format!("{} is reachable", name(peer)),
        Event::LinkDown { peer, why, .. } => format!("{} is unreachable: {why}", name(peer)),
        Event::SlowSync { of, took_ms, more } => {
            let what = match of {
                SyncTarget::Log => "the log",
                SyncTarget::Snapshot => "a snapshot",
            };
            let before = match more {
                0 => String::new(),
                more => format!("; {more} earlier syncs were also slow"),
            };
            format!(
                "the disk was slow: it took {} to sync {what}{before}",
                format_ms(*took_ms)
            )
        }
    }
}

fn transfer_reason(reason: TransferReason) -> &'static str {
    match reason {
        TransferReason::Shutdown => "this member is shutting down",
        TransferReason::Requested => "a client requested it",
        TransferReason::LowDisk => "this member's disk is nearly full",
        TransferReason::Stalled => "this member's log or apply loop is stalled",
        TransferReason::CannotCommit => "this member's entries reach no majority",
        TransferReason::Connectivity => "the successor is connected to more voters",
        TransferReason::Slow => "this member is much slower than the others",
        TransferReason::PacketLoss => "this member loses packets",
        TransferReason::Priority => "the successor has a higher --leader-priority",
        TransferReason::Unknown => UNKNOWN,
    }
}

/// Describes a problem in one sentence.
pub fn describe_problem(problem: &Problem, names: &Names) -> String {
    let member = name(problem.member, names);
    let peers = join_names(&problem.peers, names);
    let lag = format_ms(problem.lag_ms.unwrap_or(0));
    match problem.problem {
        ProblemKind::InboundBlocked => format!("{member} receives no connections from {peers} (inbound)"),
        ProblemKind::OutboundBlocked => {
            let why = problem.why.as_ref().map(|why| format!(": {why}"));
            format!(
                "{member} cannot connect to {peers} (outbound){}",
                why.unwrap_or_default()
            )
        }
        ProblemKind::CannotCommit => format!("{member} is the leader, but has committed nothing for {lag}"),
        ProblemKind::Partitioned => format!("{member} is partitioned from {peers} (both directions)"),
        ProblemKind::PacketLoss => format!("{member} loses packets on its links to {peers}"),
        ProblemKind::SlowLog => format!("{member} has a slow or hung disk: writes to its log wait for {lag}"),
        ProblemKind::SlowApply => format!("{member} applies committed entries {lag} late"),
        ProblemKind::Unknown => UNKNOWN.to_string(),
    }
}

/// Describes the response to a vote request.
fn vote(event: &Event, names: &Names) -> String {
    let Event::Vote {
        voter,
        term,
        pre,
        answer,
        refusal,
        why,
        ..
    } = event
    else {
        return String::new();
    };
    let voter = name(*voter, names);
    match (answer, pre) {
        (VoteOutcome::Granted, true) => format!("{voter} granted its pre-vote for term {term}"),
        (VoteOutcome::Granted, false) => format!("{voter} granted its vote in term {term}"),
        (VoteOutcome::Refused, true) => format!(
            "{voter} refused its pre-vote for term {term}{}",
            refusal_reason(*refusal, names)
        ),
        (VoteOutcome::Refused, false) => format!(
            "{voter} refused its vote in term {term}{}",
            refusal_reason(*refusal, names)
        ),
        (VoteOutcome::None, _) => {
            let why = why.as_deref().unwrap_or("no response");
            format!("no vote from {voter} in term {term}: {why}")
        }
    }
}

/// Explains what an event means, without assuming knowledge of Raft.
pub fn explain(event: &Event) -> &'static str {
    match event {
        Event::Started { left, .. } => match left {
            PreviousExit::First => {
                "A new member has an empty disk and receives all data from the other members."
            }
            PreviousExit::Clean => {
                "The member resumes from the data on its disk, and the leader sends the entries that it \
                 missed."
            }
            PreviousExit::Killed => {
                "No acknowledged write is lost: the member replays the log on its disk, and the leader \
                 sends the rest."
            }
            PreviousExit::PowerCut => {
                "Only data synced to disk survives a power failure, so the applied state is rebuilt from \
                 the snapshot and the log."
            }
            PreviousExit::Unknown => UNKNOWN,
        },
        Event::Serving {} => {
            "The member has joined its cluster and accepts requests. Writes are forwarded to the leader."
        }
        Event::Stopping {} => {
            "A leader that shuts down gracefully transfers leadership first, so the cluster does not wait \
             for an election timeout."
        }
        Event::Failed { .. } => {
            "A member that can't trust its disk or its state stops, rather than return wrong data."
        }
        Event::Damaged { .. } => {
            "A file does not hold what was written to it. The member replaces it with a healthy copy."
        }
        Event::Mismatch { .. } => {
            "A memory fault or a bug has changed a member's data. A member that differs from the majority \
             stops serving until it has the majority's data."
        }
        Event::Space { .. } => "A member reclaims unused space by itself, but never compacts history.",
        Event::Repaired { .. } => "The disk or the memory may be failing: check both.",
        Event::Role { to, .. } => match to {
            Role::Learner => "A learner receives all data but does not vote.",
            Role::Follower => "A follower replicates the leader's log and votes in elections.",
            Role::Candidate => {
                "A candidate has lost contact with the leader and requests votes from the other members."
            }
            Role::Leader => {
                "All writes go through the leader's log, so every member applies them in the same order."
            }
            Role::Stopped => "Raft is no longer running on this member.",
            Role::Unknown => UNKNOWN,
        },
        Event::Term { .. } => {
            "Each election starts a new term, which has at most one leader. A member that sees a later term \
             moves to that term."
        }
        Event::Campaign { pre: true, .. } => {
            "A pre-vote checks whether the member could win an election, so a partitioned member cannot \
             depose a healthy leader."
        }
        Event::Campaign { pre: false, .. } => {
            "The candidate starts a new term, votes for itself, and needs a majority to become leader."
        }
        Event::Vote { answer, .. } => match answer {
            VoteOutcome::Granted => {
                "A candidate becomes leader with the votes of more than half of the voters, including its \
                 own."
            }
            VoteOutcome::Refused => {
                "A member votes once per term, and only for a candidate whose log is at least as up to date \
                 as its own."
            }
            VoteOutcome::None => {
                "Without a response there is no vote: the candidate needs a majority from the other members."
            }
        },
        Event::Asked {
            granted: true,
            pre: true,
            ..
        } => "A pre-vote is not binding: the candidate must still request a real vote in a new term.",
        Event::Asked { granted: true, .. } => {
            "The member persists its vote before it responds, so it cannot vote twice in this term, even \
             after a crash."
        }
        Event::Asked { granted: false, .. } => {
            "A vote is refused if the candidate lacks entries that may be committed, or if there is a \
             healthy leader."
        }
        Event::LeaderElected { .. } => {
            "A majority voted for it. Their logs contain every acknowledged write, and so does the leader's."
        }
        Event::FirstCommit { .. } => {
            "A new leader appends an empty entry. Once a majority has stored it, all earlier entries are \
             committed too."
        }
        Event::LeaderBack { .. } => {
            "The leader was only slow or partitioned, and no other member was elected in the meantime."
        }
        Event::LeaderLost { why, .. } => match why {
            LeaderLossReason::Silent => {
                "A leader sends a heartbeat every heartbeat interval. After an election timeout without \
                 one, it is presumed dead."
            }
            LeaderLossReason::Crashed => {
                "A crash closes a process's connections, and so can a proxy or a firewall. The election starts \
                 without a timeout."
            }
            LeaderLossReason::Unfit => {
                "Another voter is better placed, so the followers stop supporting this leader and elect a \
                 new one."
            }
            LeaderLossReason::Superseded => {
                "Once a member has voted in a later term, it no longer follows the leader of an earlier \
                 term."
            }
            LeaderLossReason::CannotCommit => {
                "A network with a wrong MTU passes heartbeats but drops entries. The followers elect a leader \
                 that can replicate."
            }
            LeaderLossReason::NoMajority => {
                "A leader that cannot reach a majority cannot acknowledge requests: the other members may \
                 have elected a new leader."
            }
            LeaderLossReason::SteppedDown => {
                "A later term has started, which has or will soon have a new leader."
            }
            LeaderLossReason::Unknown => UNKNOWN,
        },
        Event::HandingOver { .. } => {
            "The successor starts an election at once, so writes pause for only milliseconds."
        }
        Event::Problem(_) => {
            "Members exchange health reports. If the leader has a problem, leadership moves to a \
             better-placed voter."
        }
        Event::ProblemCleared(_) => {
            "Leadership stays where it is, unless --leader-priority prefers another member."
        }
        Event::Unavailable { .. } => {
            "The member fails /readyz and rejects requests quickly, so that clients use another member."
        }
        Event::Available {} => "The member passes /readyz and serves requests again.",
        Event::Membership { .. } => "Only voters count toward the quorum; learners only replicate the data.",
        Event::SnapshotTaken { .. } => {
            "Once a snapshot is on disk, the log entries that it covers can be purged."
        }
        Event::SnapshotSent { why: None, .. } | Event::SnapshotReceived { why: None, .. } => {
            "A member that needs entries already purged from the log receives a snapshot, then the entries \
             after it."
        }
        Event::SnapshotSent { .. } | Event::SnapshotReceived { .. } => {
            "The snapshot is sent again from the beginning."
        }
        Event::Unknown => UNKNOWN,
        Event::LinkUp { .. } => "Requests to this member succeed.",
        Event::LinkDown { .. } => {
            "The peer may be down, paused or partitioned. This member cannot distinguish these cases."
        }
        Event::SlowSync { .. } => {
            "A write is acknowledged only once it is durable on a majority, so a slow disk slows down \
             writes."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_includes_names_reasons_and_durations() {
        let names = Names::from([(1, "node1".to_string()), (3, "node3".to_string())]);
        let asked = Event::Asked {
            candidate: Id(3),
            term: 7,
            pre: false,
            granted: false,
            refusal: Some(VoteRefusal::Voted { voted_for: Id(1) }),
        };
        assert_eq!(
            describe(&asked, &names),
            "node3 requested a vote in term 7: refused, this member has voted for node1 in this term"
        );
        let unanswered = Event::Vote {
            voter: Id(0xff),
            term: 7,
            pre: true,
            answer: VoteOutcome::None,
            refusal: None,
            why: Some("Connection refused".to_string()),
            took_ms: 1,
        };
        assert_eq!(
            describe(&unanswered, &names),
            "no vote from ff in term 7: Connection refused"
        );
        let lost = Event::LeaderLost {
            leader: Id(1),
            term: 6,
            why: LeaderLossReason::Silent,
            silent_ms: 1049,
        };
        assert_eq!(
            describe(&lost, &names),
            "node1, leader of term 6, has been silent for 1.0 s"
        );
        let longer = Event::Vote {
            voter: Id(3),
            term: 7,
            pre: false,
            answer: VoteOutcome::Refused,
            refusal: Some(VoteRefusal::LongerLog {
                voter_last: 12,
                candidate_last: 9,
            }),
            why: None,
            took_ms: 1,
        };
        assert_eq!(
            describe(&longer, &names),
            "node3 refused its vote in term 7: it has entries up to 12, the candidate up to 9"
        );
    }

    #[test]
    fn durations_have_a_readable_unit() {
        assert_eq!(format_ms(999), "999 ms");
        assert_eq!(format_ms(1250), "1.2 s");
        assert_eq!(format_ms(61_000), "1m 1s");
    }
}
