//! The lease clock: when each lease expires, as one leader sees it in one term. The caller passes the time
//! in.
//!
//! **No lease expires early.** Leases are in the log, but their renewals are not. So a new leader restarts
//! the full TTL of each lease. It adds one election timeout, for renewals that its predecessor may have
//! granted just before it was deposed (see [`super::primary`]).
//!
//! **Elections don't prolong a lease forever.** Once per checkpoint interval, the leader logs the remaining
//! TTL of each long lease that was not renewed meanwhile, and a new leader starts from there. A renewal
//! invalidates the checkpoint, so the checkpoint is removed, through the log, *before* the renewal is
//! granted.
//!
//! ```text
//! TTL 600 s, interval 60 s    0 ───── 60 ───── 120 ── 150 new leader ───────────────────────────► expires
//! TTL in the log              (600)   540      480    480 + one election timeout, from 150 on
//! ```
//!
//! So an election prolongs a long lease by at most one interval. Leases of up to
//! [`MAX_UNCHECKPOINTED_INTERVALS`] intervals are not checkpointed, as an election prolongs them by little
//! more than that. Clients renew a lease after a third of its TTL, so most leases are never checkpointed. A
//! long lease costs one log entry, shared with other leases, for each interval without a renewal, and one for
//! the next renewal.
//!
//! **Memory:** each lease has one entry in a map and one in an ordered set. A renewal updates only the map.
//! The entry in the set is then due too early, so the lease is checked once unnecessarily, and reinserted
//! with its new deadline.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use pontoon_proto::pb::pontoon::command::{LeaseExpire, LeaseRemaining};
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use pontoon_store::state::{Lease, LeaseChange};
use tokio::time::Instant;

/// A lease whose TTL is at most this many checkpoint intervals is not checkpointed.
const MAX_UNCHECKPOINTED_INTERVALS: u32 = 3;
/// How long to wait before proposing a revocation again, if the lease still exists.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Settings of a lease clock.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// What a new leader adds to each lease: one election timeout.
    pub extension: Duration,
    /// How often the remaining TTL of a lease is logged.
    pub checkpoint_interval: Duration,
}

/// The leases, with their deadlines in one leader's term.
pub struct Clock {
    term: u64,
    settings: Settings,
    leases: HashMap<i64, TimedLease>,
    /// When to check each lease: never later than needed, perhaps earlier. One entry per lease.
    due: BTreeSet<(Instant, i64)>,
    /// The leases whose renewal waits for the removal of their checkpoint.
    outdated: BTreeSet<i64>,
}

struct TimedLease {
    /// `remaining` is the checkpoint in the log, or the one that is being proposed.
    lease: Lease,
    deadline: Instant,
    /// When it was last granted, renewed or checkpointed.
    last_change: Instant,
    /// Its entry in `Clock::due`.
    due: Instant,
    /// Its revocation has been proposed, so it can no longer be renewed.
    revoking: bool,
}

/// The outcome of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for this TTL, in seconds.
    Renewed(i64),
    /// There is no such lease.
    Unknown,
    /// The lease has expired, and is about to be revoked.
    Ending,
    /// The log has a checkpoint of the lease, which must be removed first.
    Checkpointed,
}

/// The revocations and checkpoints that the leader must propose now.
#[derive(Debug, Default, PartialEq)]
pub struct DueLeases {
    /// Leases that have expired.
    pub expired: Vec<LeaseExpire>,
    /// Leases to checkpoint.
    pub checkpoints: Vec<LeaseRemaining>,
}

impl Clock {
    /// The clock of a leader whose `term` begins now.
    pub fn new(term: u64, settings: Settings, leases: Vec<Lease>, now: Instant) -> Clock {
        let mut clock = Clock {
            term,
            settings,
            leases: HashMap::with_capacity(leases.len()),
            due: BTreeSet::new(),
            outdated: BTreeSet::new(),
        };
        for lease in leases {
            let remaining = if is_injected(InjectedBug::LeaseCutShort) {
                0
            } else {
                lease.remaining.unwrap_or(lease.ttl)
            };
            if is_injected(InjectedBug::LeaseForgotten) {
                continue;
            }
            clock.insert(lease, now, now + seconds(remaining) + settings.extension);
        }
        clock
    }

    /// The leader's term.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Applies a change from the log. A duplicate change, or one for an earlier grant of the same id, is
    /// ignored.
    pub fn apply(&mut self, change: &LeaseChange, now: Instant) {
        match *change {
            LeaseChange::Granted(lease) => {
                if self.get(lease.id, lease.granted_at).is_none() {
                    self.remove(lease.id);
                    self.insert(lease, now, now + seconds(lease.ttl));
                }
            }
            LeaseChange::Revoked { id, granted_at } => {
                if self.get(id, granted_at).is_some() {
                    self.remove(id);
                }
            }
            LeaseChange::Checkpointed(lease) => {
                if let Some(timed) = self.get(lease.id, lease.granted_at) {
                    timed.lease.remaining = lease.remaining;
                }
            }
        }
    }

    fn get(&mut self, id: i64, granted_at: u64) -> Option<&mut TimedLease> {
        let timed = self.leases.get_mut(&id)?;
        (timed.lease.granted_at == granted_at).then_some(timed)
    }

    fn insert(&mut self, lease: Lease, now: Instant, deadline: Instant) {
        let mut timed = TimedLease {
            lease,
            deadline,
            last_change: now,
            due: deadline,
            revoking: false,
        };
        timed.due = timed.next(&self.settings);
        self.due.insert((timed.due, lease.id));
        self.leases.insert(lease.id, timed);
    }

    fn remove(&mut self, id: i64) {
        if let Some(timed) = self.leases.remove(&id) {
            self.due.remove(&(timed.due, id));
        }
    }

    /// Restarts the full TTL of a lease at `now`.
    pub fn renew(&mut self, id: i64, now: Instant) -> Renewal {
        let Some(timed) = self.leases.get_mut(&id) else {
            return Renewal::Unknown;
        };
        if timed.revoking || timed.deadline <= now {
            return Renewal::Ending;
        }
        timed.last_change = now;
        // This also keeps a lease from expiring while its checkpoint is being removed.
        timed.deadline = timed.deadline.max(now + seconds(timed.lease.ttl));
        if timed.lease.remaining.is_some() {
            self.outdated.insert(id);
            return Renewal::Checkpointed;
        }
        Renewal::Renewed(timed.lease.ttl)
    }

    /// Returns up to `max` removals of the checkpoints that renewals are waiting for.
    pub fn take_removals(&mut self, max: usize) -> Vec<LeaseRemaining> {
        std::iter::from_fn(|| self.outdated.pop_first())
            .filter_map(|id| self.leases.get(&id))
            .filter(|timed| timed.lease.remaining.is_some())
            .map(|timed| timed.checkpoint(0))
            .take(max)
            .collect()
    }

    /// Returns a checkpoint of each lease that has less time left than the log shows. The leases that are
    /// most likely abandoned come first.
    pub fn checkpoint_all(&mut self, now: Instant) -> Vec<LeaseRemaining> {
        let is_outdated = |timed: &&mut TimedLease| {
            timed.seconds_left(now) < timed.lease.remaining.unwrap_or(timed.lease.ttl)
        };
        let mut outdated: Vec<_> = self.leases.values_mut().filter(is_outdated).collect();
        outdated.sort_unstable_by_key(|timed| (timed.seconds_left(now) - timed.lease.ttl, timed.lease.id));
        outdated
            .into_iter()
            .map(|timed| timed.take_checkpoint(now))
            .collect()
    }

    /// The remaining TTL in whole seconds, and the granted TTL.
    pub fn times(&self, id: i64, now: Instant) -> Option<(i64, i64)> {
        let timed = self.leases.get(&id)?;
        let remaining = timed.deadline.saturating_duration_since(now).as_secs() as i64;
        Some((remaining.min(timed.lease.ttl), timed.lease.ttl))
    }

    /// All lease ids, by expiry.
    pub fn by_expiry(&self) -> Vec<i64> {
        let mut leases: Vec<(Instant, i64)> = self
            .leases
            .iter()
            .map(|(id, timed)| (timed.deadline, *id))
            .collect();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether [`Clock::take_due`] has anything to check.
    pub fn is_due(&self, now: Instant) -> bool {
        self.due.first().is_some_and(|(due, _)| *due <= now)
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the revocations and checkpoints that are due, up to these limits; the next call returns the
    /// rest. The expired leases can no longer be renewed.
    pub fn take_due(&mut self, now: Instant, max_expired: usize, max_checkpoints: usize) -> DueLeases {
        let mut due_leases = DueLeases::default();
        while let Some((due, id)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            if due_leases.expired.len() == max_expired || due_leases.checkpoints.len() == max_checkpoints {
                break;
            }
            self.due.remove(&(due, id));
            let timed = self.leases.get_mut(&id).expect("every entry belongs to a lease");
            if timed.deadline <= now {
                timed.revoking = true;
                timed.due = now + REVOKE_RETRY_INTERVAL;
                due_leases.expired.push(LeaseExpire {
                    term: self.term,
                    id,
                    granted_at: timed.lease.granted_at,
                });
            } else {
                if timed.checkpoint_due(&self.settings).is_some_and(|at| at <= now) {
                    due_leases.checkpoints.push(timed.take_checkpoint(now));
                }
                timed.due = timed.next(&self.settings);
            }
            self.due.insert((timed.due, id));
        }
        due_leases
    }
}

impl TimedLease {
    /// When to check the lease next.
    fn next(&self, settings: &Settings) -> Instant {
        let checkpoint = self.checkpoint_due(settings);
        checkpoint.map_or(self.deadline, |at| at.min(self.deadline))
    }

    fn checkpoint_due(&self, settings: &Settings) -> Option<Instant> {
        let is_long = seconds(self.lease.ttl) > MAX_UNCHECKPOINTED_INTERVALS * settings.checkpoint_interval;
        is_long.then(|| self.last_change + settings.checkpoint_interval)
    }

    /// Rounded up, so that the lease never expires early. A checkpoint of 0 would be a removal.
    fn seconds_left(&self, now: Instant) -> i64 {
        let left = self.deadline.saturating_duration_since(now);
        (left.as_millis().div_ceil(1000) as i64)
            .min(self.lease.ttl)
            .max(1)
    }

    fn take_checkpoint(&mut self, now: Instant) -> LeaseRemaining {
        let seconds = self.seconds_left(now);
        self.lease.remaining = Some(seconds);
        self.last_change = now;
        self.checkpoint(seconds)
    }

    fn checkpoint(&self, seconds: i64) -> LeaseRemaining {
        LeaseRemaining {
            id: self.lease.id,
            granted_at: self.lease.granted_at,
            seconds,
        }
    }
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}
