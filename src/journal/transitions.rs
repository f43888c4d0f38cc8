//! Journals changes of the role, the term, the leader, the membership and the health of a member.
//!
//! The journal shows a leader only while it is established. So `leader-lost`, minus the silence that it
//! reports, marks the moment at which clients began to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::event::{LeaderLossReason, Problem};
use super::{Event, Id, Journal, Role};

/// The current state of a member.
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub struct Observation<'a> {
    pub role: Role,
    pub term: u64,
    /// The established leader and its term.
    pub leader: Option<(Id, u64)>,
    /// The term and the index of the last committed entry.
    pub committed: Option<(u64, u64)>,
    /// Why the last established leader was lost.
    pub loss_reason: Option<LeaderLossReason>,
    /// The time since the last contact with a leader.
    pub silence: Option<Duration>,
    pub voters: BTreeSet<u64>,
    /// The names of all members.
    pub names: BTreeMap<u64, &'a str>,
    pub problems: Vec<Problem>,
    pub unavailable: Option<&'static str>,
}

/// The state that the journal shows.
#[derive(Default)]
pub struct Transitions {
    role: Option<Role>,
    term: u64,
    leader: Option<(Id, u64)>,
    lost_leader: Option<(Id, u64)>,
    /// The term of the last `first-commit` record.
    committed_term: u64,
    /// Voters and learners.
    members: (Vec<Id>, Vec<Id>),
    problems: Vec<Problem>,
    unavailable: Option<&'static str>,
}

impl Transitions {
    /// Whether this member is the established leader, and the journal lacks the first commit of its term.
    pub fn awaits_first_commit(&self) -> bool {
        self.role == Some(Role::Leader) && self.leader.is_some() && self.committed_term < self.term
    }

    /// Records the differences from the previous observation.
    pub fn record(&mut self, journal: &Journal, now: Observation) {
        let ids = now.names.keys().copied().map(Id);
        let members: (Vec<Id>, Vec<Id>) = ids.partition(|id| now.voters.contains(&id.0));
        if self.members != members {
            journal.set_member_names(now.names.iter().map(|(id, name)| (*id, name.to_string())));
            self.members = members.clone();
            let (voters, learners) = members;
            journal.record(Event::Membership { voters, learners });
        }
        if let Some((leader, term)) = self.leader.take_if(|leader| Some(*leader) != now.leader) {
            self.lost_leader = Some((leader, term));
            journal.record(Event::LeaderLost {
                leader,
                term,
                why: now.loss_reason.unwrap_or(LeaderLossReason::Superseded),
                silent_ms: now.silence.unwrap_or_default().as_millis() as u64,
            });
        }
        let (from, term) = (std::mem::replace(&mut self.term, now.term), now.term);
        if from != term {
            journal.record(Event::Term { from, to: term });
        }
        if let Some(from) = self.role.replace(now.role).filter(|from| *from != now.role) {
            let to = now.role;
            journal.record(Event::Role { from, to, term });
        }
        if let Some((leader, term)) = now.leader.filter(|_| self.leader.is_none()) {
            self.leader = now.leader;
            journal.record(if self.lost_leader == now.leader {
                Event::LeaderBack { leader, term }
            } else {
                Event::LeaderElected { leader, term }
            });
        }
        if let Some((_, index)) = now
            .committed
            .filter(|(of, _)| *of == term && self.awaits_first_commit())
        {
            self.committed_term = term;
            journal.record(Event::FirstCommit { term, index });
        }

        let before = std::mem::replace(&mut self.problems, now.problems);
        only_in(&self.problems, &before).for_each(|problem| journal.record(Event::Problem(problem)));
        only_in(&before, &self.problems).for_each(|problem| journal.record(Event::ProblemCleared(problem)));
        if std::mem::replace(&mut self.unavailable, now.unavailable) != now.unavailable {
            journal.record(match now.unavailable {
                Some(why) => Event::Unavailable { why },
                None => Event::Available {},
            });
        }
    }
}

/// The problems in `these` that are not in `those`, regardless of their details.
fn only_in(these: &[Problem], those: &[Problem]) -> impl Iterator<Item = Problem> {
    let key = |problem: &Problem| (problem.member, problem.problem);
    let is_new = move |problem: &&Problem| those.iter().all(|other| key(other) != key(problem));
    these.iter().filter(is_new).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_journals_the_first_commit_of_its_term() {
        let (mut transitions, journal) = (Transitions::default(), Journal::default());
        for (role, term, committed) in [
            (Role::Follower, 1, (1, 7)),
            (Role::Leader, 2, (1, 7)),
            (Role::Leader, 2, (2, 8)),
            (Role::Leader, 2, (2, 9)),
        ] {
            let observation = Observation {
                role,
                term,
                leader: Some((Id(term), term)),
                committed: Some(committed),
                loss_reason: None,
                silence: None,
                voters: BTreeSet::new(),
                names: BTreeMap::new(),
                problems: Vec::new(),
                unavailable: None,
            };
            transitions.record(&journal, observation);
        }
        let events = journal
            .records_after(0, 99)
            .into_iter()
            .map(|record| record.event);
        let commits: Vec<_> = events.filter(|event| event.kind() == "first-commit").collect();
        assert_eq!(commits, [Event::FirstCommit { term: 2, index: 8 }]);
    }
}
