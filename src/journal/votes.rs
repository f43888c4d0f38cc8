//! Journals elections without repetitions. A partitioned member repeats its pre-vote at every heartbeat, in
//! the same term and with the same result. The loss of a leader starts a new election, which is journaled in
//! full, even if an earlier pre-vote was for the same term.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};

use parking_lot::Mutex;

use super::event::{VoteOutcome, VoteRefusal};
use super::{Event, Id, Journal};

/// The term, whether it is a pre-vote, and the response without its details: log indexes change with every
/// request.
type Summary = (u64, bool, Option<VoteOutcome>, Option<Discriminant<VoteRefusal>>);

/// The kind of an event, and the peer.
type Subject = (&'static str, Option<Id>);

/// The last event of each subject, with the number of leaders that had been lost before it.
#[derive(Default)]
pub struct VoteEvents(Mutex<BTreeMap<Subject, (u64, Summary)>>);

impl VoteEvents {
    /// Records `event`, unless it repeats the last campaign, or the last vote exchanged with that peer.
    pub fn record(&self, journal: &Journal, event: Event) {
        let kind = |refusal: Option<VoteRefusal>| refusal.as_ref().map(discriminant);
        let (peer, summary) = match event {
            Event::Campaign { term, pre } => (None, (term, pre, None, None)),
            Event::Vote {
                voter,
                term,
                pre,
                answer,
                refusal,
                ..
            } => (Some(voter), (term, pre, Some(answer), kind(refusal))),
            Event::Asked {
                candidate,
                term,
                pre,
                refusal,
                ..
            } => (Some(candidate), (term, pre, None, kind(refusal))),
            _ => return journal.record(event),
        };
        let summary = (journal.lock().leader_losses, summary);
        let mut last = self.0.lock();
        if last.insert((event.kind(), peer), summary) != Some(summary) {
            journal.record(event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_campaigns_with_the_same_result_are_journaled_once() {
        let (events, journal) = (VoteEvents::default(), Journal::default());
        let refused = |voter_last| Event::Asked {
            candidate: Id(3),
            term: 7,
            pre: true,
            granted: false,
            refusal: Some(VoteRefusal::LongerLog {
                voter_last,
                candidate_last: 9,
            }),
        };
        for voter_last in 10..13 {
            events.record(&journal, Event::Campaign { term: 7, pre: true });
            events.record(&journal, refused(voter_last));
        }
        events.record(&journal, Event::Campaign { term: 7, pre: false });
        let records = journal.records_after(0, 99);
        let kinds: Vec<_> = records.iter().map(|record| record.event.kind()).collect();
        assert_eq!(kinds, ["campaign", "asked", "campaign"]);
    }

    #[test]
    fn campaign_is_journaled_again_after_the_loss_of_a_leader() {
        let (events, journal) = (VoteEvents::default(), Journal::default());
        events.record(&journal, Event::Campaign { term: 7, pre: true });
        journal.record(Event::LeaderLost {
            leader: Id(3),
            term: 6,
            why: crate::journal::event::LeaderLossReason::Crashed,
            silent_ms: 0,
        });
        events.record(&journal, Event::Campaign { term: 7, pre: true });
        let records = journal.records_after(0, 99);
        let kinds: Vec<_> = records.iter().map(|record| record.event.kind()).collect();
        assert_eq!(kinds, ["campaign", "leader-lost", "campaign"]);
    }
}
