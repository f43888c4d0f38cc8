//! Serves a batch of queries from the lease clock.

use pontoon_proto::pb::pontoon::peer::{LeaseClockReply, LeaseClockRequest, LeaseTimes};
use tokio::time::Instant;

use super::clock::{Clock, Renewal};
use super::unapplied::LastEntries;

/// Sent instead of a TTL: the outcome depends on an entry that is not applied yet, such as the lease's
/// revocation. The sender retries.
pub const UNDECIDED: i64 = -1;

/// Handles a batch. `entries` has one element for each renewal, and the clock reflects the log at least up to
/// `applied`.
pub fn reply(
    clock: &mut Clock,
    request: &LeaseClockRequest,
    entries: &[LastEntries],
    applied: u64,
    now: Instant,
) -> LeaseClockReply {
    let renewals = request.renew.iter().zip(entries);
    let renewed = renewals
        .map(|(id, last)| ttl(clock.renew(*id, now), *last, applied))
        .collect();
    let look_up = |id: &i64| {
        let (remaining, granted) = clock.times(*id, now).unwrap_or_default();
        LeaseTimes { granted, remaining }
    };
    LeaseClockReply {
        renewed,
        looked_up: request.look_up.iter().map(look_up).collect(),
        listed: if request.list {
            clock.by_expiry()
        } else {
            Vec::new()
        },
        ..LeaseClockReply::default()
    }
}

/// Only a revocation can affect a lease that exists, and only a grant one that does not.
fn ttl(renewal: Renewal, last: LastEntries, applied: u64) -> i64 {
    match renewal {
        Renewal::Renewed(ttl) if last.revocation <= applied => ttl,
        Renewal::Unknown if last.grant <= applied => 0,
        _ => UNDECIDED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_waits_only_for_entries_that_can_change_its_outcome() {
        let outcomes = |renewal| {
            [(10, 10), (11, 0), (0, 11)]
                .map(|(grant, revocation)| ttl(renewal, LastEntries { grant, revocation }, 10))
        };
        assert_eq!(outcomes(Renewal::Renewed(5)), [5, 5, UNDECIDED]);
        assert_eq!(outcomes(Renewal::Unknown), [0, UNDECIDED, 0]);
        assert_eq!(outcomes(Renewal::Ending), [UNDECIDED; 3]);
        assert_eq!(outcomes(Renewal::Checkpointed), [UNDECIDED; 3]);
    }
}
