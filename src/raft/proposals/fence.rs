//! Fences forwarding streams that broke, so that the outcome of their commands can be determined.
//!
//! After a connection reset, a follower cannot determine which commands reached the leader. Some may still
//! be in the leader's socket buffer, or wait for room in its log. Sending them again could apply them twice.
//!
//! A follower therefore numbers its streams. When one breaks, it requests a fence, and the leader
//!
//! 1. refuses all further commands of that stream and of earlier ones, and
//! 2. returns the last entry of its log.
//!
//! Every command of the stream is then at or before that entry, or will never be in the log. Once the
//! follower has applied the entry, the missing commands are safe to send again ([`super::forwarded`]). Both
//! steps run in the task that appends ([`super::batcher`]), so no command is between the check and the log.
//!
//! Fences are not stored, because they matter for one term only: a command is appended in the term that it
//! names or not at all, and a leader that restarts never resumes its term. A follower that restarts has no
//! requests left to resolve, and numbers its streams under a new random id.

use std::collections::BTreeMap;

use pontoon_proto::pb::pontoon::peer::ForwardStreamId;

use crate::raft::entry::LeaderId;

/// The maximum number of forwarders with a fence in one term. Forgetting a fence would be unsafe, so further
/// ones are refused, and the outcomes of their commands stay unknown.
const MAX_FORWARDERS: usize = 4096;

/// The streams whose commands this leader refuses.
#[derive(Default)]
pub(super) struct Fences {
    /// The leader and term that the fences belong to.
    leader: Option<LeaderId>,
    /// The last fenced stream of each forwarder.
    last_fenced: BTreeMap<u64, u64>,
}

impl Fences {
    /// Fences a stream and the earlier ones of its forwarder. This member must currently be `leader`. Returns
    /// false if there is no room.
    pub fn add(&mut self, leader: LeaderId, stream: ForwardStreamId) -> bool {
        // Commands for an earlier term are refused anyway, so its fences are obsolete.
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            self.last_fenced.clear();
        }
        assert!(
            self.last_fenced.len() <= MAX_FORWARDERS,
            "the number of fences is bounded"
        );
        if self.last_fenced.len() == MAX_FORWARDERS && !self.last_fenced.contains_key(&stream.forwarder) {
            return false;
        }
        let last = self.last_fenced.entry(stream.forwarder).or_default();
        // A delayed request for an earlier stream must not lift a later fence.
        *last = stream.number.max(*last);
        true
    }

    /// Whether the commands of a stream must be refused.
    pub fn contains(&self, stream: ForwardStreamId) -> bool {
        let last = self.last_fenced.get(&stream.forwarder);
        last.is_some_and(|last| stream.number <= *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::entry::leader_id;

    fn stream(forwarder: u64, number: u64) -> ForwardStreamId {
        ForwardStreamId { forwarder, number }
    }

    #[test]
    fn fence_covers_earlier_streams_of_one_forwarder() {
        let mut fences = Fences::default();
        assert!(fences.add(leader_id(3, 1), stream(7, 5)));
        assert!(fences.add(leader_id(3, 1), stream(7, 2)), "a delayed request");
        let streams = [stream(7, 4), stream(7, 5), stream(7, 6), stream(8, 1)];
        assert_eq!(streams.map(|id| fences.contains(id)), [true, true, false, false]);
    }

    #[test]
    fn full_table_refuses_new_forwarders_until_the_next_term() {
        let mut fences = Fences::default();
        let leader = leader_id(3, 1);
        let max = MAX_FORWARDERS as u64;
        assert!((0..max).all(|forwarder| fences.add(leader, stream(forwarder, 1))));
        assert!(!fences.add(leader, stream(max, 1)));
        assert!(fences.contains(stream(0, 1)) && fences.add(leader, stream(0, 2)));
        assert!(fences.add(leader_id(4, 1), stream(max, 1)));
    }
}
