//! Records elections in the journal: campaigns, vote responses, and the reasons for rejections.
//!
//! A partitioned member campaigns at every election timeout, in the same term and with the same result. Each
//! result is journaled once.
//!
//! A vote response does not include the reason for a rejection. The reason is derived from the voter's vote
//! and log, in the order of openraft's checks: a later term or another vote; a longer log; recent contact
//! with a leader.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use pontoon_transport::root_cause::root_cause;
use tonic::Status;

use crate::journal::event::{VoteOutcome, VoteRefusal};
use crate::journal::{Event, Id, Journal};
use crate::raft::Types;

/// Remembers the last event of each kind and peer, to journal only changes.
#[derive(Default)]
pub struct VoteEventRecorder {
    last: Mutex<LastEvents>,
}

/// A term, and whether it was a pre-vote.
type Round = (u64, bool);
/// A refusal without its details: log indexes change with every request.
type RefusalKind = Option<Discriminant<VoteRefusal>>;

#[derive(Default)]
struct LastEvents {
    /// This member's last campaign.
    campaign: Option<Round>,
    /// The voters' responses to this member.
    responses: BTreeMap<u64, (Round, VoteOutcome, RefusalKind)>,
    /// This member's responses to other candidates.
    requests: BTreeMap<u64, (Round, bool, RefusalKind)>,
}

impl VoteEventRecorder {
    fn last<T>(&self, change: impl FnOnce(&mut LastEvents) -> T) -> T {
        change(&mut self.last.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records that this member started a campaign.
    pub fn record_campaign(&self, journal: &Journal, request: &VoteRequest<Types>, pre: bool) {
        let term = request.vote.leader_id.term;
        let round = (term, pre);
        if self.last(|last| last.campaign.replace(round)) != Some(round) {
            journal.record(Event::Campaign { term, pre });
        }
    }

    /// Records a voter's response, or its failure to respond.
    pub fn record_response(
        &self,
        journal: &Journal,
        voter: u64,
        request: &VoteRequest<Types>,
        pre: bool,
        answer: Result<&VoteResponse<Types>, &Status>,
        took: Duration,
    ) {
        let term = request.vote.leader_id.term;
        let (answer, refusal, why) = match answer {
            Ok(response) if response.vote_granted => (VoteOutcome::Granted, None, None),
            Ok(response) => (VoteOutcome::Refused, Some(refusal(request, response)), None),
            Err(status) => (VoteOutcome::None, None, Some(root_cause(status))),
        };
        let event = ((term, pre), answer, refusal.as_ref().map(discriminant));
        if self.last(|last| last.responses.insert(voter, event)) != Some(event) {
            journal.record(Event::Vote {
                voter: Id(voter),
                term,
                pre,
                answer,
                refusal,
                why,
                took_ms: took.as_millis() as u64,
            });
        }
    }

    /// Records this member's response to another candidate.
    pub fn record_request(
        &self,
        journal: &Journal,
        request: &VoteRequest<Types>,
        pre: bool,
        response: &VoteResponse<Types>,
    ) {
        let candidate = request.vote.leader_id.node_id;
        let term = request.vote.leader_id.term;
        let granted = response.vote_granted;
        let refusal = (!granted).then(|| refusal(request, response));
        let event = ((term, pre), granted, refusal.as_ref().map(discriminant));
        if self.last(|last| last.requests.insert(candidate, event)) != Some(event) {
            journal.record(Event::Asked {
                candidate: Id(candidate),
                term,
                pre,
                granted,
                refusal,
            });
        }
    }
}

/// Derives the reason for a rejected vote.
fn refusal(request: &VoteRequest<Types>, response: &VoteResponse<Types>) -> VoteRefusal {
    let requested = &request.vote.leader_id;
    let held = &response.vote.leader_id;
    if held.term > requested.term {
        return VoteRefusal::LaterTerm {
            voter_term: held.term,
        };
    }
    if held.term == requested.term && held.node_id != requested.node_id {
        return VoteRefusal::Voted {
            voted_for: Id(held.node_id),
        };
    }
    if response.last_log_id > request.last_log_id {
        let index = |last: &Option<crate::raft::LogId>| last.as_ref().map_or(0, |last| last.index);
        return VoteRefusal::LongerLog {
            voter_last: index(&response.last_log_id),
            candidate_last: index(&request.last_log_id),
        };
    }
    VoteRefusal::HasLeader
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;
    use crate::raft::entry::new_log_id;

    fn request(term: u64, by: u64, last: u64) -> VoteRequest<Types> {
        VoteRequest::new(Vote::new(term, by), Some(new_log_id(1, 1, last)))
    }

    fn refused(term: u64, held: u64, last: u64) -> VoteResponse<Types> {
        VoteResponse::new(Vote::new(term, held), Some(new_log_id(1, 1, last)), false)
    }

    #[test]
    fn refusal_reason_is_derived_from_the_response() {
        let requested = request(7, 2, 9);
        let why = |response| refusal(&requested, &response);
        assert_eq!(why(refused(8, 3, 9)), VoteRefusal::LaterTerm { voter_term: 8 });
        assert_eq!(why(refused(7, 3, 9)), VoteRefusal::Voted { voted_for: Id(3) });
        assert_eq!(
            why(refused(6, 1, 12)),
            VoteRefusal::LongerLog {
                voter_last: 12,
                candidate_last: 9
            }
        );
        assert_eq!(why(refused(6, 1, 9)), VoteRefusal::HasLeader);
    }

    #[test]
    fn repeated_campaigns_with_the_same_result_are_journaled_once() {
        let recorder = VoteEventRecorder::default();
        let journal = Journal::default();
        let timeout = Status::unavailable("request timed out");
        for last in 10..13 {
            let requested = request(7, 2, 9);
            recorder.record_campaign(&journal, &requested, true);
            recorder.record_response(&journal, 3, &requested, true, Err(&timeout), Duration::ZERO);
            recorder.record_request(&journal, &request(7, 3, 9), true, &refused(6, 1, last));
        }
        let kinds = || -> Vec<&str> {
            let records = journal.records_after(0, 99);
            records.iter().map(|record| record.event.kind()).collect()
        };
        assert_eq!(kinds(), ["campaign", "vote", "asked"]);
        let requested = request(7, 2, 9);
        recorder.record_response(
            &journal,
            3,
            &requested,
            true,
            Ok(&refused(6, 1, 9)),
            Duration::ZERO,
        );
        recorder.record_campaign(&journal, &requested, false);
        assert_eq!(kinds()[3..], ["vote", "campaign"]);
    }
}
