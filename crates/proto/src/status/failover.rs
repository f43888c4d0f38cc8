//! Derives the changes of leader and their causes from the members' journals: "node1 crashed; node2 was
//! elected after 24 ms".
//!
//! The server calls [`analyze`] and publishes the result, which the web page and the tools show. The tools
//! call it themselves only for members and saved files of earlier versions, and to correct for clock offsets.
//!
//! A `leader-lost` record shows only that one member lost contact, and that member may be the partitioned
//! one. A term has ended if a later term exists, or if a majority of the voters or the leader itself recorded
//! the loss.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Election, Failover, Leadership, MemberSnapshot};
use super::event::{Event, Id, LeaderLossReason, PreviousExit, ProblemKind, Record, TransferReason};
use super::time_of_day;

/// The clocks of members may differ this much before their events are no longer related to each other.
const CLOCK_SLACK_MS: u64 = 2000;
/// A problem may be recorded this long after the failover that it caused. It takes a second and a half to confirm
/// a broken link, and followers may give up after a quarter of a second.
const PROBLEM_DELAY_MS: u64 = 2000;
/// The number of failovers that are reported.
const MAX_FAILOVERS: usize = 16;

/// Each record comes with the member that recorded it. Without `members`, the records provide the voters.
pub fn analyze<'a>(
    records: impl IntoIterator<Item = (Id, &'a Record)>,
    members: &'a [MemberSnapshot],
) -> Leadership {
    let history = History::new(records.into_iter().collect(), members);
    let lost_leaders: BTreeMap<u64, Id> = history
        .records
        .iter()
        .filter_map(|(_, record)| match record.event {
            Event::LeaderLost { leader, term, .. } => Some((term, leader)),
            _ => None,
        })
        .collect();
    let newest_first = lost_leaders.into_iter().rev();
    let failovers = newest_first.filter_map(|(term, leader)| history.failover(leader, term));
    let mut failovers: Vec<Failover> = failovers.take(MAX_FAILOVERS).collect();
    failovers.reverse();
    Leadership {
        headline: history.headline(failovers.last()),
        failovers,
    }
}

struct History<'a> {
    /// Sorted by time.
    records: Vec<(Id, &'a Record)>,
    /// The first record of each term's leader.
    elections: BTreeMap<u64, Election>,
    voters: BTreeSet<Id>,
    names: BTreeMap<Id, &'a str>,
}

/// A `leader-lost` record.
struct Loss {
    member: Id,
    at: u64,
    why: LeaderLossReason,
    last_message_at: u64,
}

impl<'a> History<'a> {
    fn new(mut records: Vec<(Id, &'a Record)>, members: &'a [MemberSnapshot]) -> History<'a> {
        records.sort_by_key(|(_, record)| (record.at, record.seq));
        let mut elections = BTreeMap::new();
        let mut names = BTreeMap::new();
        let listed = members.iter().filter(|member| member.voter);
        let mut voters: BTreeSet<Id> = listed.map(|member| member.id).collect();
        for &(member, record) in &records {
            match &record.event {
                &Event::LeaderElected { leader, term } => {
                    let at = record.at;
                    elections.entry(term).or_insert(Election { leader, term, at });
                }
                // A removed member is in no member list.
                Event::Started { name, .. } => names.extend([(member, name.as_str())]),
                Event::Membership { voters: ids, .. } if members.is_empty() => {
                    voters = ids.iter().copied().collect();
                }
                _ => {}
            }
        }
        let named = members.iter().filter(|member| !member.name.is_empty());
        names.extend(named.map(|member| (member.id, member.name.as_str())));
        History {
            records,
            elections,
            voters,
            names,
        }
    }

    fn headline(&self, last: Option<&Failover>) -> Option<String> {
        let name = |id: Id| {
            self.names
                .get(&id)
                .map_or(format!("{id:?}"), |name| name.to_string())
        };
        let (_, newest) = self.elections.last_key_value()?;
        let new = name(newest.leader);
        let Some(failover) = last.filter(|last| last.elected.is_none_or(|elected| elected == *newest)) else {
            let since = time_of_day(newest.at);
            // The leader may be down, if too few voters are left to confirm that.
            return Some(match self.losses(newest.term).first() {
                None => format!("{new} has been the leader since {since}"),
                Some(loss) => format!(
                    "{new} was elected at {since}; {} lost contact with it at {}",
                    name(loss.member),
                    time_of_day(loss.at)
                ),
            });
        };
        let outcome = match failover
            .elected
            .map(|elected| elected.at.saturating_sub(failover.at))
        {
            None => format!("there has been no leader since {}", time_of_day(failover.at)),
            Some(ms @ 0..1000) => format!("{new} was elected after {ms} ms"),
            Some(ms) => format!("{new} was elected after {:.1} s", ms as f64 / 1000.0),
        };
        Some(format!("{} {}; {outcome}", name(failover.leader), failover.cause))
    }

    /// The voters that lost the leader of this term and did not find it again.
    fn losses(&self, of_term: u64) -> Vec<Loss> {
        let mut losses: Vec<Loss> = Vec::new();
        for &(member, record) in &self.records {
            match record.event {
                Event::LeaderLost {
                    leader,
                    term,
                    why,
                    silent_ms,
                } if term == of_term && (member == leader || self.voters.contains(&member)) => {
                    losses.push(Loss {
                        member,
                        at: record.at,
                        why,
                        last_message_at: record.at.saturating_sub(silent_ms),
                    });
                }
                // A member that restarted records an election instead of a return.
                Event::LeaderBack { term, .. } | Event::LeaderElected { term, .. } if term == of_term => {
                    losses.retain(|loss| loss.member != member);
                }
                _ => {}
            }
        }
        losses
    }

    /// The losses that ended the term; `None` if it has not ended.
    fn final_losses(&self, leader: Id, term: u64) -> Option<Vec<Loss>> {
        let mut losses = self.losses(term);
        let later_term = self.records.iter().find(|(_, record)| match record.event {
            Event::Term { to: later, .. } | Event::LeaderElected { term: later, .. } => later > term,
            _ => false,
        });
        let majority = losses.get(self.voters.len() / 2);
        let own = losses.iter().find(|loss| loss.member == leader);
        let confirmations = majority.into_iter().chain(own).map(|loss| loss.at);
        let ended_at = confirmations
            .chain(later_term.map(|(_, record)| record.at))
            .min()?;
        // A voter that was partitioned long before, or paused until long after, did not witness the end.
        let last = losses.iter().rfind(|loss| loss.at <= ended_at);
        let last_at = last.or(losses.first())?.at;
        losses.retain(|loss| loss.at.abs_diff(last_at) < CLOCK_SLACK_MS);
        Some(losses)
    }

    fn failover(&self, leader: Id, term: u64) -> Option<Failover> {
        let losses = self.final_losses(leader, term)?;
        let noticed_at = losses.first()?.at;
        let elected_at = self.elections.get(&term).map_or(0, |election| election.at);
        let own = self.records.iter().filter(|(member, record)| {
            *member == leader && record.at >= elected_at && record.at.abs_diff(noticed_at) < CLOCK_SLACK_MS
        });
        let has_recorded = |is_wanted: fn(&Event) -> bool| own.clone().any(|(_, own)| is_wanted(&own.event));
        let transfer = own.clone().rev().find_map(|(_, record)| match record.event {
            Event::HandingOver { why, .. } => Some((why, record.at)),
            _ => None,
        });
        // A partitioned leader notices the loss later than the others.
        let followers = || losses.iter().filter(|loss| loss.member != leader);
        let any = |why| followers().any(|loss| loss.why == why);
        let at = match transfer {
            Some((_, at)) => at.min(noticed_at),
            // The last message may be a whole heartbeat interval older than the failover.
            None if [
                LeaderLossReason::Crashed,
                LeaderLossReason::Unfit,
                LeaderLossReason::CannotCommit,
            ]
            .into_iter()
            .any(any) =>
            {
                noticed_at
            }
            None => followers()
                .map(|loss| loss.last_message_at)
                .max()
                .unwrap_or(noticed_at),
        };
        // The journal of a leader that cannot be reached is missing, and its transfer with it. But only a
        // transfer starts a new term while all followers are in contact with the leader.
        let was_superseded = any(LeaderLossReason::Superseded)
            && followers().all(|loss| loss.why == LeaderLossReason::Superseded);

        // A leader that cannot commit is the symptom of another fault, and its description explains nothing.
        let (symptoms, causes): (Vec<_>, Vec<_>) = self
            .problems(leader, at, noticed_at)
            .into_iter()
            .partition(|(kind, _)| *kind == ProblemKind::CannotCommit);
        let problem = causes.last().map(|(_, description)| *description);
        let could_commit = symptoms.is_empty();
        let because =
            |what: &str, otherwise: &str| format!("{what} because {}", problem.unwrap_or(otherwise));
        let transferred = "transferred leadership";
        let cause = match transfer.map(|(why, _)| why) {
            Some(TransferReason::Shutdown) => "was shut down".to_string(),
            Some(TransferReason::Requested) => format!("{transferred} on request"),
            Some(TransferReason::Priority) => format!("{transferred} to a member with a higher priority"),
            Some(TransferReason::LowDisk) => format!("{transferred} because its disk was nearly full"),
            Some(TransferReason::Stalled) => because(transferred, "it was stalled"),
            Some(TransferReason::Connectivity) => because(transferred, "another member was better connected"),
            Some(TransferReason::Slow) => because(transferred, "it was slower than another member"),
            Some(TransferReason::PacketLoss) => because(transferred, "it was losing packets"),
            Some(TransferReason::CannotCommit | TransferReason::Unknown) => transferred.to_string(),
            None if has_recorded(|event| matches!(event, Event::Stopping {})) => "was shut down".to_string(),
            None if has_recorded(|event| matches!(event, Event::Failed { .. })) => "failed".to_string(),
            None if any(LeaderLossReason::Crashed) && self.has_survived(leader, term) => {
                "lost its connections".to_string()
            }
            None if any(LeaderLossReason::Crashed) => "crashed".to_string(),
            None if any(LeaderLossReason::CannotCommit) => {
                "was replaced because its entries reached no majority".to_string()
            }
            None if any(LeaderLossReason::Unfit) => because("was replaced", "it was unhealthy"),
            None if was_superseded && problem.is_none() && could_commit => transferred.to_string(),
            None if !was_superseded && self.has_died(leader, at) => "crashed".to_string(),
            None if problem.is_some() => because("lost leadership", ""),
            None if followers().next().is_none() => "lost contact with the majority".to_string(),
            None if !could_commit => because("lost leadership", "its entries reached no majority"),
            None => "stopped responding".to_string(),
        };
        Some(Failover {
            leader,
            term,
            at,
            noticed_at,
            cause,
            elected: self.elections.values().find(|next| next.term > term).copied(),
        })
    }

    /// The problems of the leader that were reported, and not cleared, by the time of the failover, oldest first.
    fn problems(&self, leader: Id, at: u64, noticed_at: u64) -> Vec<(ProblemKind, &'a str)> {
        let until = noticed_at.saturating_add(PROBLEM_DELAY_MS);
        let mut open = Vec::new();
        for (_, record) in self.records.iter().take_while(|(_, record)| record.at < until) {
            match &record.event {
                Event::Problem(problem) if problem.member == leader => {
                    open.push((problem.problem, record.description.as_str()));
                }
                Event::ProblemCleared(problem) if problem.member == leader && record.at < at => {
                    open.retain(|(kind, _)| *kind != problem.problem);
                }
                _ => {}
            }
        }
        open
    }

    /// Whether the leader's process recorded a later term, without a restart in between.
    fn has_survived(&self, leader: Id, term: u64) -> bool {
        let own = || self.records.iter().filter(|(member, _)| *member == leader);
        let elected = own().find(|(_, record)| record.event == Event::LeaderElected { leader, term });
        elected.is_some_and(|(_, elected)| {
            own().any(|(_, record)| {
                record.run == elected.run && matches!(record.event, Event::Term { to, .. } if to > term)
            })
        })
    }

    /// Whether the leader's process was gone before it responded again. A paused one keeps its connections.
    fn has_died(&self, leader: Id, at: u64) -> bool {
        // Releases before 0.6.0 record only the text of the error.
        let is_closed = |why: &str| {
            ["refused", "reset", "closed"]
                .iter()
                .any(|word| why.contains(word))
        };
        let mut later = self.records.iter().filter(|(_, record)| record.at >= at);
        let has_died = later.find_map(|(member, record)| match &record.event {
            Event::Started { left, .. } if *member == leader => {
                Some(matches!(left, PreviousExit::Killed | PreviousExit::PowerCut))
            }
            Event::LinkDown { peer, why, closed }
                if *peer == leader && closed.unwrap_or_else(|| is_closed(why)) =>
            {
                Some(true)
            }
            Event::LinkUp { peer } if *peer == leader => Some(false),
            _ => None,
        });
        has_died.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::event::LeaderLossReason::{
        CannotCommit, Crashed, NoMajority, Silent, Superseded, Unfit,
    };
    use crate::status::event::Problem;

    /// The time, the member that records the event, and the event.
    type Step = (u64, u64, Event);

    const READ_REPLICA: u64 = 4;

    /// n1 is elected in term 4 before the steps. n1, n2 and n3 are voters.
    fn after(steps: &[Step]) -> Leadership {
        let member = |id| MemberSnapshot {
            id: Id(id),
            name: format!("n{id}"),
            voter: id != READ_REPLICA,
            ..MemberSnapshot::default()
        };
        let record = |(at, member, event): &Step| {
            let record = Record {
                run: 1,
                seq: 1,
                at: *at,
                event: event.clone(),
                description: "its log is slow".to_string(),
                explain: "".into(),
            };
            (Id(*member), record)
        };
        let first = [elected(200, 1, 4)];
        let records: Vec<(Id, Record)> = first.iter().chain(steps).map(record).collect();
        let records = records.iter().map(|(member, record)| (*member, record));
        analyze(records, &[1, 2, 3, READ_REPLICA].map(member))
    }

    fn headline(steps: &[Step]) -> String {
        after(steps).headline.unwrap()
    }

    fn elected(at: u64, leader: u64, term: u64) -> Step {
        let leader = Id(leader);
        (at, 3, Event::LeaderElected { leader, term })
    }

    fn lost(at: u64, member: u64, why: LeaderLossReason) -> Step {
        let event = Event::LeaderLost {
            leader: Id(1),
            term: 4,
            why,
            silent_ms: if why == Silent { 1000 } else { 90 },
        };
        (at, member, event)
    }

    fn refused(at: u64, closed: Option<bool>) -> Step {
        let (peer, why) = (Id(1), "Connection refused".to_string());
        (at, 2, Event::LinkDown { peer, why, closed })
    }

    fn transfer(why: TransferReason) -> Step {
        (9995, 1, Event::HandingOver { to: Id(2), why })
    }

    fn problem(at: u64, kind: fn(Problem) -> Event) -> Step {
        let problem = Problem {
            member: Id(1),
            problem: ProblemKind::SlowLog,
            peers: Vec::new(),
            lag_ms: None,
            why: None,
        };
        (at, 2, kind(problem))
    }

    #[test]
    fn leader_that_cannot_commit_is_not_its_own_cause() {
        let cannot_commit = |problem| {
            Event::Problem(Problem {
                problem: ProblemKind::CannotCommit,
                ..problem
            })
        };
        let alone = [problem(9000, cannot_commit), lost(10_000, 1, NoMajority)];
        assert!(headline(&alone).starts_with("n1 lost contact with the majority;"));
        let with_followers = [alone[0].clone(), lost(10_000, 2, Silent), lost(10_000, 3, Silent)];
        assert!(
            headline(&with_followers)
                .starts_with("n1 lost leadership because its entries reached no majority;")
        );
    }

    #[test]
    fn each_cause_is_named() {
        let slow = problem(9000, Event::Problem);
        let cleared = problem(9500, Event::ProblemCleared);
        let link_up = (20_000, 2, Event::LinkUp { peer: Id(1) });
        let failed = (9990, 1, Event::Failed { why: String::new() });
        let survived = vec![
            (
                200,
                1,
                Event::LeaderElected {
                    leader: Id(1),
                    term: 4,
                },
            ),
            (15_000, 1, Event::Term { from: 4, to: 5 }),
        ];
        let cases = [
            (Crashed, vec![], "crashed", 10_000),
            (Crashed, vec![failed], "failed", 10_000),
            (Crashed, survived, "lost its connections", 10_000),
            (
                Crashed,
                vec![(9990, 1, Event::Stopping {})],
                "was shut down",
                10_000,
            ),
            (
                CannotCommit,
                vec![],
                "was replaced because its entries reached no majority",
                10_000,
            ),
            (Silent, vec![], "stopped responding", 9000),
            (Silent, vec![refused(9000, None)], "crashed", 9000),
            (
                Silent,
                vec![refused(9000, Some(false))],
                "stopped responding",
                9000,
            ),
            (
                Silent,
                vec![link_up, refused(30_000, Some(true))],
                "stopped responding",
                9000,
            ),
            (
                Unfit,
                vec![slow.clone()],
                "was replaced because its log is slow",
                10_000,
            ),
            (
                Superseded,
                vec![refused(10_005, Some(true))],
                "transferred leadership",
                9910,
            ),
            (
                Superseded,
                vec![slow.clone(), transfer(TransferReason::Slow)],
                "transferred leadership because its log is slow",
                9995,
            ),
            (
                Superseded,
                vec![slow, cleared, transfer(TransferReason::Stalled)],
                "transferred leadership because it was stalled",
                9995,
            ),
        ];
        for (why, mut steps, cause, at) in cases {
            steps.extend([lost(10_000, 2, why), elected(10_010, 2, 5)]);
            let failover = &after(&steps).failovers[0];
            assert_eq!((failover.cause.as_str(), failover.at), (cause, at), "{steps:?}");
        }
    }

    #[test]
    fn partitioned_read_replica_ends_no_term() {
        let leadership = after(&[lost(5000, READ_REPLICA, Silent)]);
        assert_eq!(leadership.failovers, []);
        assert_eq!(
            leadership.headline.unwrap(),
            "n1 has been the leader since 00:00:00.200"
        );
    }

    #[test]
    fn loss_needs_a_majority_of_voters_or_the_leader_or_a_later_term() {
        let minority = [lost(5000, READ_REPLICA, Silent), lost(5000, 2, Silent)];
        assert_eq!(
            headline(&minority),
            "n1 was elected at 00:00:00.200; n2 lost contact with it at 00:00:05.000"
        );
        for confirmation in [
            lost(5000, 3, Silent),
            lost(5100, 1, NoMajority),
            (5100, 2, Event::Term { from: 4, to: 5 }),
        ] {
            assert_eq!(
                headline(&[&minority[..], &[confirmation]].concat()),
                "n1 stopped responding; there has been no leader since 00:00:04.000"
            );
        }
    }

    #[test]
    fn earlier_partition_does_not_move_the_start_of_a_failover() {
        for partitioned in [3, READ_REPLICA] {
            let steps = [
                lost(3000, partitioned, Silent),
                lost(10_000, 2, Crashed),
                elected(10_024, 2, 5),
            ];
            assert_eq!(headline(&steps), "n1 crashed; n2 was elected after 24 ms");
        }
    }

    #[test]
    fn failover_without_a_quorum_counts_from_the_loss() {
        let steps = [lost(10_000, 2, Crashed), elected(70_000, 2, 5)];
        assert_eq!(headline(&steps), "n1 crashed; n2 was elected after 60.0 s");
    }

    #[test]
    fn leader_that_came_back_was_not_lost() {
        let leader = Id(1);
        let steps = [
            lost(5000, 2, Silent),
            lost(5000, 3, Silent),
            (6000, 2, Event::LeaderBack { leader, term: 4 }),
            elected(7000, 1, 4),
        ];
        assert_eq!(headline(&steps), "n1 has been the leader since 00:00:00.200");
    }
}
