//! The adaptive election timeout, which applies unless `--election-timeout` is set.
//!
//! A needless election fails no request, so members wait only a quarter of a second for their leader:
//!
//! | who waits | for what | after the timeout |
//! |---|---|---|
//! | a follower | any request or probe of the leader | its [support](super::support) ends |
//! | a follower | a response of a leader that still sends | it reports the link as overdue |
//! | the leader | its own disk, while that blocks writes | it reports that it is blocked |
//!
//! The reports make the leader [transfer leadership](super::placement). Every case needs a majority.
//!
//! **A wait that ends was a stall, not a failure.** The member then waits half as long again as that stall,
//! whether or not the leader was replaced meanwhile. So a leader that stalls for 400 ms every few seconds
//! causes one election. Its cause does not matter: a firewall that resets connections counts too, and so
//! does a quick restart. A wait that even the fixed rules would not have tolerated changes nothing.
//!
//! **A member that was stalled itself draws no conclusion,** because the message may be in its socket.
//!
//! The fixed timeout remains the upper limit, and everything else derives from it: leases, request timeouts,
//! and the time after which a leader without a quorum refuses requests.

use std::time::Duration;

use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::time::Instant;

use super::link::Wait;
use super::{Link, Machine};
use crate::raft::Timing;

const MIN_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a stall that exceeded the shortest timeout counts in full.
const MEMORY: Duration = Duration::from_secs(600);
/// After that, the timeout falls by a millisecond per second.
const RELAX_DIVISOR: u32 = 1000;

/// A wait for the leader, or for its disk, that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    pub length: Duration,
    pub ended_at: Instant,
}

impl Stall {
    /// The timeout that this stall calls for.
    fn timeout(&self, now: Instant, timing: Timing) -> Duration {
        // A shorter stall could not have caused an election.
        let memory = if self.length < shortest(timing) {
            Duration::ZERO
        } else {
            MEMORY
        };
        let relaxed = (now - self.ended_at).saturating_sub(memory) / RELAX_DIVISOR;
        (self.length * 3 / 2).min(timing.election).saturating_sub(relaxed)
    }
}

/// The current election timeout of a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Timeout {
    pub length: Duration,
    pub basis: Basis,
}

/// What determines a [`Timeout`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Basis {
    /// `--election-timeout`.
    #[default]
    Setting,
    /// Nothing has raised it.
    Shortest,
    RoundTrip(Duration),
    Stall(Stall),
}

impl Timeout {
    fn new(now: Instant, timing: Timing, round_trip: Duration, stall: Option<Stall>) -> Timeout {
        // A lost packet delays the next messages by a few round trips. The shortest timeout has room for
        // those of a local network.
        let for_distance = 2 * timing.heartbeat + 4 * round_trip;
        let stall = stall.map(|stall| (stall.timeout(now, timing), Basis::Stall(stall)));
        let needs = [(for_distance, Basis::RoundTrip(round_trip))]
            .into_iter()
            .chain(stall);
        let needs = needs.chain([(shortest(timing), Basis::Shortest)]);
        let (length, basis) = match needs.max_by_key(|(length, _)| *length) {
            Some(longest) if timing.is_adaptive => longest,
            _ => (timing.election, Basis::Setting),
        };
        Timeout {
            length: length.min(timing.election),
            basis,
        }
    }
}

/// Allows for one lost heartbeat.
fn shortest(timing: Timing) -> Duration {
    MIN_TIMEOUT.max(timing.heartbeat * 5 / 2)
}

impl Machine {
    pub(super) fn timeout(&self, now: Instant, round_trip: Duration) -> Timeout {
        Timeout::new(now, self.timing, round_trip, self.stall)
    }

    pub(super) fn end_wait(&mut self, now: Instant, wait: Option<Wait>) {
        // How long the fixed rules would have waited.
        let (since, limit) = match wait {
            Some(Wait::Silence(since)) => (since, self.timing.election),
            Some(Wait::Work(since)) => (since, 2 * self.timing.election),
            None => return,
        };
        let stall = Stall {
            length: now - since,
            ended_at: now,
        };
        let timeout = |stall: Stall| stall.timeout(now, self.timing);
        if stall.length <= limit
            && timeout(stall) >= self.stall.map_or(Duration::ZERO, timeout)
            && !self.has_just_woken(now)
            && !is_injected(InjectedBug::StallForgotten)
        {
            self.stall = Some(stall);
        }
    }

    /// When the leader at the end of `link` counts as silent, if that is before the fixed timeout.
    pub(super) fn silent_early_at(&self, now: Instant, link: &Link) -> Option<Instant> {
        if !self.timing.is_adaptive || !self.local.is_voter(self.me) {
            return None;
        }
        let due = link.leader_seen_at()? + self.timeout(now, link.round_trip()).length;
        let woke_at = self.interrupts_wait(now).then_some(now).or(self.woke_at);
        Some(woke_at.map_or(due, |at| due.max(at + self.timing.heartbeat)))
    }

    /// Whether this member is late for a poll, and had not given up on its leader before.
    pub(super) fn interrupts_wait(&self, now: Instant) -> bool {
        self.is_late(now) && self.pre_vote.is_none()
    }

    /// Whether the peer sends as the leader, but does not respond.
    pub(super) fn is_overdue(&self, now: Instant, link: &Link) -> bool {
        self.has_timed_out(now, link.unanswered_since(now), link.round_trip())
    }

    /// Tracks how long this leader's disk has blocked writes. Returns whether that has timed out.
    pub(super) fn track_blocked_writes(&mut self, now: Instant) -> bool {
        let since = self.lags.blocked_since;
        let ended = self.blocked_since.take_if(|known| Some(*known) != since);
        self.end_wait(now, ended.map(Wait::Work));
        if self.is_leader() {
            self.blocked_since = since;
        }
        self.is_leader() && self.has_timed_out(now, since, self.state.round_trip)
    }

    /// After the fixed timeout, the [other rules](super::cluster) decide.
    fn has_timed_out(&self, now: Instant, since: Option<Instant>, round_trip: Duration) -> bool {
        let early = self.timeout(now, round_trip).length..self.timing.election;
        since.is_some_and(|since| early.contains(&(now - since))) && !self.has_just_woken(now)
    }

    /// Whether messages that arrived during a stall of this member may still be unread.
    fn has_just_woken(&self, now: Instant) -> bool {
        self.is_late(now) || self.delayed_at.is_some_and(|at| now < at + self.timing.heartbeat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const DEFAULT: Timing = Timing {
        heartbeat: Duration::from_millis(100),
        election: Duration::from_secs(1),
        is_adaptive: true,
    };

    fn timeout_ms(timing: Timing, round_trip_ms: u32, stall_ms: u32, age_s: u64) -> u128 {
        let stall = Stall {
            length: stall_ms * MS,
            ended_at: Instant::now(),
        };
        let now = stall.ended_at + Duration::from_secs(age_s);
        let timeout = Timeout::new(now, timing, round_trip_ms * MS, Some(stall));
        timeout.length.as_millis()
    }

    #[test]
    fn timeout_grows_with_round_trips_and_stalls_and_relaxes_slowly() {
        for (round_trip_ms, stall_ms, age_s, expected_ms) in [
            (1, 110, 0, 250),
            (100, 110, 0, 600),
            (300, 110, 0, 1000),
            (1, 200, 0, 300),
            (1, 200, 50, 250),
            (1, 400, 600, 600),
            (1, 400, 700, 500),
            (1, 900, 0, 1000),
            (1, 900, 1350, 250),
        ] {
            let case = format!("{round_trip_ms} ms round trips, {age_s} s after a stall of {stall_ms} ms");
            let actual_ms = timeout_ms(DEFAULT, round_trip_ms, stall_ms, age_s);
            assert_eq!(actual_ms, expected_ms, "{case}");
        }
    }

    #[test]
    fn timeout_allows_for_a_lost_heartbeat() {
        for (heartbeat_ms, expected_ms) in [(10, 250), (100, 250), (200, 500)] {
            let heartbeat = heartbeat_ms * MS;
            assert_eq!(timeout_ms(Timing { heartbeat, ..DEFAULT }, 1, 0, 0), expected_ms);
        }
    }

    #[test]
    fn setting_is_exact() {
        for election_ms in [100, 1000, 5000] {
            let timing = Timing {
                heartbeat: 20 * MS,
                election: election_ms * MS,
                is_adaptive: false,
            };
            assert_eq!(timeout_ms(timing, 0, 0, 0), election_ms.into());
            assert_eq!(timeout_ms(timing, 500, 900, 0), election_ms.into());
        }
    }
}
