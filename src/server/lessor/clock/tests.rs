//! Expiry, renewal and checkpoints, with the time under the test's control.

use super::*;

const SETTINGS: Settings = Settings {
    extension: Duration::from_secs(1),
    checkpoint_interval: Duration::from_secs(60),
};

const NONE: [i64; 0] = [];

fn lease(id: i64, ttl: i64) -> Lease {
    Lease {
        id,
        ttl,
        remaining: None,
        granted_at: 100 + id as u64,
    }
}

fn granted(leases: &[Lease], now: Instant) -> Clock {
    let mut clock = Clock::new(3, SETTINGS, Vec::new(), now);
    for lease in leases {
        clock.apply(&LeaseChange::Granted(*lease), now);
    }
    clock
}

/// The ids that have expired.
fn expired(clock: &mut Clock, now: Instant) -> Vec<i64> {
    let due = clock.take_due(now, 10, 10);
    due.expired.iter().map(|expire| expire.id).collect()
}

/// The id and the remaining TTL of each checkpoint.
fn ttls(checkpoints: &[LeaseRemaining]) -> Vec<(i64, i64)> {
    checkpoints.iter().map(|it| (it.id, it.seconds)).collect()
}

fn after(now: Instant, millis: u64) -> Instant {
    now + Duration::from_millis(millis)
}

fn revoked(lease: Lease) -> LeaseChange {
    LeaseChange::Revoked {
        id: lease.id,
        granted_at: lease.granted_at,
    }
}

#[test]
fn lease_expires_exactly_at_its_ttl() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 5), lease(2, 9)], now);
    assert_eq!(clock.times(1, after(now, 1500)), Some((3, 5)));
    assert!(!clock.is_due(after(now, 4999)));
    assert_eq!(expired(&mut clock, after(now, 4999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 5000)), [1]);
    assert_eq!(clock.renew(1, after(now, 5000)), Renewal::Ending);
    assert_eq!(clock.times(1, after(now, 5000)), Some((0, 5)));
    assert_eq!(
        expired(&mut clock, after(now, 5500)),
        NONE,
        "reported once while its revocation is in flight"
    );
    assert_eq!(
        expired(&mut clock, after(now, 6000)),
        [1],
        "reported again, as the lease still exists"
    );
    clock.apply(&revoked(lease(1, 5)), now);
    assert_eq!(clock.renew(1, after(now, 6000)), Renewal::Unknown);
    assert_eq!(expired(&mut clock, after(now, 9000)), [2]);
}

#[test]
fn renewal_restarts_the_ttl() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 5)], now);
    assert_eq!(clock.renew(1, after(now, 4000)), Renewal::Renewed(5));
    assert_eq!(expired(&mut clock, after(now, 8999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 9000)), [1]);
}

#[test]
fn renewal_after_the_deadline_fails() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 5)], now);
    assert_eq!(clock.renew(1, after(now, 5000)), Renewal::Ending);
}

#[test]
fn new_leader_extends_every_lease() {
    let now = Instant::now();
    let mut checkpointed = lease(2, 1000);
    checkpointed.remaining = Some(30);
    let mut clock = Clock::new(4, SETTINGS, vec![lease(1, 5), checkpointed], now);
    assert_eq!(
        clock.times(1, now),
        Some((5, 5)),
        "the remaining TTL never exceeds the granted TTL"
    );
    assert_eq!(expired(&mut clock, after(now, 5999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 6000)), [1]);
    clock.apply(&revoked(lease(1, 5)), after(now, 6100));
    assert_eq!(expired(&mut clock, after(now, 30_999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 31_000)), [2]);
}

#[test]
fn renewal_does_not_shorten_an_extended_lease() {
    let now = Instant::now();
    let mut clock = Clock::new(4, SETTINGS, vec![lease(1, 5)], now);
    assert_eq!(clock.renew(1, after(now, 100)), Renewal::Renewed(5));
    assert_eq!(expired(&mut clock, after(now, 5999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 6000)), [1]);
}

#[test]
fn long_lease_is_checkpointed_once_per_interval() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 600), lease(2, 180)], now);
    assert_eq!(clock.take_due(after(now, 59_000), 10, 10), DueLeases::default());
    let due = clock.take_due(after(now, 60_500), 10, 10);
    let expected = LeaseRemaining {
        id: 1,
        granted_at: 101,
        seconds: 540,
    };
    assert_eq!((due.expired, due.checkpoints), (vec![], vec![expected]));
    assert_eq!(clock.take_due(after(now, 120_000), 10, 10), DueLeases::default());
    assert_eq!(clock.take_due(after(now, 120_500), 10, 10).checkpoints.len(), 1);
}

#[test]
fn transfer_checkpoints_the_leases_that_have_aged() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 15), lease(2, 15), lease(3, 5)], now);
    let later = after(now, 6500);
    assert_eq!(clock.renew(2, later), Renewal::Renewed(15));
    assert_eq!(ttls(&clock.checkpoint_all(later)), [(1, 9), (3, 1)]);
    assert_eq!(clock.checkpoint_all(later), []);
    assert_eq!(clock.renew(1, later), Renewal::Checkpointed);
}

#[test]
fn checkpoint_is_removed_before_renewal() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 600)], now);
    clock.take_due(after(now, 60_000), 10, 10);
    // The checkpoint is proposed, but not applied yet.
    assert_eq!(clock.renew(1, after(now, 61_000)), Renewal::Checkpointed);
    let mut checkpointed_lease = lease(1, 600);
    checkpointed_lease.remaining = Some(540);
    clock.apply(&LeaseChange::Checkpointed(checkpointed_lease), after(now, 61_000));
    assert_eq!(ttls(&clock.take_removals(10)), [(1, 0)]);
    clock.apply(&LeaseChange::Checkpointed(lease(1, 600)), after(now, 62_000));
    assert_eq!(clock.renew(1, after(now, 62_000)), Renewal::Renewed(600));
    assert_eq!(clock.take_due(after(now, 121_999), 10, 10), DueLeases::default());
    assert_eq!(clock.take_due(after(now, 122_000), 10, 10).checkpoints.len(), 1);
}

#[test]
fn lease_does_not_expire_while_its_checkpoint_is_removed() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 5)], now);
    clock.checkpoint_all(after(now, 3000));
    assert_eq!(clock.renew(1, after(now, 4000)), Renewal::Checkpointed);
    assert_eq!(expired(&mut clock, after(now, 8999)), NONE);
}

#[test]
fn duplicate_and_stale_changes_are_ignored() {
    let now = Instant::now();
    let mut clock = Clock::new(4, SETTINGS, vec![lease(1, 5)], now);
    clock.renew(1, after(now, 3000));
    clock.apply(&LeaseChange::Granted(lease(1, 5)), after(now, 3000));
    let earlier = LeaseChange::Revoked { id: 1, granted_at: 7 };
    clock.apply(&earlier, after(now, 3000));
    assert_eq!(expired(&mut clock, after(now, 7999)), NONE);
    assert_eq!(expired(&mut clock, after(now, 8000)), [1]);
}

#[test]
fn leases_are_listed_by_expiry() {
    let now = Instant::now();
    let mut clock = granted(&[lease(1, 50), lease(2, 20), lease(3, 20)], now);
    clock.renew(2, after(now, 5000));
    assert_eq!(clock.by_expiry(), [3, 2, 1]);
}

#[test]
fn expirations_per_call_are_limited() {
    let now = Instant::now();
    let leases: Vec<Lease> = (1..=25).map(|id| lease(id, 5)).collect();
    let mut clock = granted(&leases, now);
    let late = after(now, 5000);
    let counts: Vec<usize> = (0..4).map(|_| expired(&mut clock, late).len()).collect();
    assert_eq!(counts, [10, 10, 5, 0]);
}

#[test]
fn maximum_ttl_does_not_overflow() {
    let now = Instant::now();
    let clock = granted(&[lease(1, 9_000_000_000)], now);
    assert_eq!(clock.times(1, now), Some((9_000_000_000, 9_000_000_000)));
}

/// A model test: leases are renewed at random while leaders change at random. No lease may expire before its
/// TTL has passed since the last renewal, and each must expire once it is no longer renewed.
#[test]
fn no_lease_expires_early_across_leader_changes() {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut now = Instant::now();
        let mut log: HashMap<i64, Lease> = (1..=8)
            .map(|id| (id, lease(id, rng.random_range(2..700))))
            .collect();
        let mut promised: HashMap<i64, Instant> = log
            .iter()
            .map(|(id, lease)| (*id, now + seconds(lease.ttl)))
            .collect();
        let mut clock = granted(&log.values().copied().collect::<Vec<_>>(), now);
        let mut term = 3;
        while !log.is_empty() {
            now += Duration::from_millis(rng.random_range(1..20_000));
            let due = clock.take_due(now, 2, 2);
            let mut changes = Vec::new();
            for checkpoint in due.checkpoints {
                let checkpointed_lease = log.get_mut(&checkpoint.id).unwrap();
                checkpointed_lease.remaining = Some(checkpoint.seconds);
                changes.push(LeaseChange::Checkpointed(*checkpointed_lease));
            }
            for expire in due.expired {
                assert!(
                    promised[&expire.id] <= now,
                    "seed {seed}: lease {} expired early",
                    expire.id
                );
                // Some of these proposals are lost.
                if rng.random_bool(0.7) {
                    changes.push(revoked(log.remove(&expire.id).unwrap()));
                }
            }
            changes.iter().for_each(|change| clock.apply(change, now));
            let id = rng.random_range(1..=8);
            if term < 40 && clock.renew(id, now) == Renewal::Checkpointed {
                let checkpointed_lease = log.get_mut(&id).unwrap();
                checkpointed_lease.remaining = None;
                clock.apply(&LeaseChange::Checkpointed(*checkpointed_lease), now);
            }
            if term < 40
                && let Renewal::Renewed(ttl) = clock.renew(id, now)
            {
                promised.insert(id, now + seconds(ttl));
            }
            if term < 60 && rng.random_bool(0.2) {
                term += 1;
                clock = Clock::new(term, SETTINGS, log.values().copied().collect(), now);
            }
        }
    }
}
