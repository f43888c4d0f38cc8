//! What the probes in both directions show about one peer. The caller passes the time in.

use std::collections::VecDeque;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{HealthReport, LinkReport};
use tokio::time::Instant;

use crate::raft::Timing;

/// The number of recent probes from which packet loss is estimated.
const LOSS_WINDOW: usize = 32;

/// The link to one peer.
pub struct Link {
    timing: Timing,
    created_at: Instant,
    /// When the peer last responded to a probe.
    responded_at: Option<Instant>,
    /// The run that responds on the outbound stream, while that stream is open.
    run: Option<u64>,
    /// When the outbound stream ended, unless the peer has responded since.
    outbound_closed_at: Option<Instant>,
    /// Failed attempts to reopen the outbound stream.
    failed_dials: u32,
    /// When the peer's last probe arrived.
    probed_at: Option<Instant>,
    /// The number of the newest inbound stream. An older one may linger after a partition.
    inbound_stream: u64,
    /// When that stream ended.
    inbound_closed_at: Option<Instant>,
    /// When a stream in either direction last ended.
    reset_at: Option<Instant>,
    /// When the link was last seen down.
    down_at: Instant,
    round_trips: VecDeque<Duration>,
    /// The peer's last report, and when it arrived.
    report: Option<(Instant, HealthReport)>,
}

impl Link {
    pub fn new(timing: Timing, now: Instant) -> Link {
        Link {
            timing,
            created_at: now,
            responded_at: None,
            run: None,
            outbound_closed_at: None,
            failed_dials: 0,
            probed_at: None,
            inbound_stream: 0,
            inbound_closed_at: None,
            reset_at: None,
            down_at: now,
            round_trips: VecDeque::with_capacity(LOSS_WINDOW),
            report: None,
        }
    }

    /// Records a reply. `round_trip` is `None` if either member is short of CPU time.
    pub fn record_reply(&mut self, now: Instant, round_trip: Option<Duration>, report: HealthReport) {
        self.responded_at = Some(now);
        self.outbound_closed_at = None;
        self.failed_dials = 0;
        self.report = Some((now, report));
        let Some(round_trip) = round_trip else {
            // The other late replies probably had the same cause, unnoticed. Keep only the baseline.
            let baseline = self.round_trips.iter().copied().min();
            self.round_trips.clear();
            self.round_trips.extend(baseline);
            return;
        };
        if self.round_trips.len() == LOSS_WINDOW {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back(round_trip);
    }

    /// Records the run that sent a reply.
    pub fn record_run(&mut self, run: Option<u64>) {
        self.run = run;
    }

    pub fn run(&self) -> Option<u64> {
        self.run
    }

    /// Records that the outbound stream ended, or could not be opened.
    pub fn record_outbound_failure(&mut self, now: Instant, is_connect_error: bool) {
        self.run = None;
        if self.outbound_closed_at.is_some() {
            // Any other error may come from the old connection, so it takes two of them.
            self.failed_dials = self
                .failed_dials
                .saturating_add(if is_connect_error { 2 } else { 1 });
        } else {
            self.outbound_closed_at = Some(now);
            self.reset_at = Some(now);
        }
    }

    /// Records a new inbound stream, and returns its number.
    pub fn open_inbound(&mut self) -> u64 {
        self.inbound_closed_at = None;
        self.inbound_stream += 1;
        self.inbound_stream
    }

    pub fn record_probe(&mut self, now: Instant, report: HealthReport) {
        self.probed_at = Some(now);
        self.report = Some((now, report));
    }

    pub fn close_inbound(&mut self, now: Instant, stream: u64) {
        if stream == self.inbound_stream {
            self.inbound_closed_at = Some(now);
            self.reset_at = Some(now);
        }
    }

    /// From when the peer counts as crashed, unless it responds before then.
    ///
    /// A process that dies closes its connections in both directions. A new connection is then refused, or it
    /// hangs, if the address belonged to a container and has disappeared.
    pub fn crashed_at(&self) -> Option<Instant> {
        let closed_at = self.outbound_closed_at?.max(self.inbound_closed_at?);
        // Keep-alive pings also close the connections to a silent peer.
        if closed_at > self.responded_at? + self.timing.link_timeout() {
            return None;
        }
        if self.failed_dials >= 2 {
            return Some(closed_at);
        }
        // TCP, TLS and the probe take a round trip each.
        Some(closed_at + self.timing.heartbeat / 2 + 4 * self.min_round_trip())
    }

    /// Whether a connection was reset at about this time, or later.
    pub fn was_reset_since(&self, time: Instant) -> bool {
        self.reset_at
            .is_some_and(|at| at + 2 * self.timing.heartbeat > time)
    }

    pub fn inbound_stream(&self) -> u64 {
        self.inbound_stream
    }

    /// The time of the last reply, or of the first probe if there was none.
    pub fn silent_since(&self) -> Instant {
        self.responded_at.unwrap_or(self.created_at)
    }

    pub fn responded_at(&self) -> Option<Instant> {
        self.responded_at
    }

    /// The peer's report and the time of its arrival, unless it is stale.
    pub fn peer_report(&self, now: Instant) -> Option<&(Instant, HealthReport)> {
        self.report
            .as_ref()
            .filter(|(at, _)| self.is_recent(Some(*at), now))
    }

    /// This member's report on the link.
    pub fn assess(&mut self, peer: u64, now: Instant) -> LinkReport {
        let outbound = self.is_recent(self.responded_at, now);
        let inbound = self.is_recent(self.probed_at, now);
        if !(outbound && inbound) {
            self.down_at = now;
        }
        LinkReport {
            peer,
            outbound,
            inbound,
            is_stable: now >= self.down_at + 3 * self.timing.election,
            loss_percent: self.loss_percent(),
        }
    }

    fn is_recent(&self, at: Option<Instant>, now: Instant) -> bool {
        at.is_some_and(|at| now < at + self.timing.link_timeout())
    }

    pub fn min_round_trip(&self) -> Duration {
        self.round_trips.iter().copied().min().unwrap_or_default()
    }

    /// TCP turns a lost packet into a delay, so this counts late replies. One delay holds up all probes after
    /// it, so consecutive late replies count once.
    fn loss_percent(&self) -> u32 {
        // A retransmission comes with the next probe at the earliest. A stall of a member this long also
        // makes its monitor late, and such replies are not recorded.
        let limit = self.min_round_trip() + self.timing.heartbeat * 4 / 5;
        let pairs = self.round_trips.iter().zip(self.round_trips.iter().skip(1));
        let delays = pairs.filter(|(before, this)| **before <= limit && **this > limit);
        (100 * delays.count() / LOSS_WINDOW) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TIMING: Timing = Timing {
        heartbeat: Duration::from_millis(100),
        election: Duration::from_secs(1),
    };

    /// A link that works in both directions, and the number of its inbound stream.
    fn connected(now: Instant) -> (Link, u64) {
        let mut link = Link::new(TIMING, now);
        link.record_reply(now, Some(MS), HealthReport::default());
        let stream = link.open_inbound();
        link.record_probe(now, HealthReport::default());
        (link, stream)
    }

    #[test]
    fn crash_needs_both_directions_closed_and_a_failed_dial() {
        let now = Instant::now();
        let (mut link, stream) = connected(now);
        link.record_outbound_failure(now, false);
        link.record_outbound_failure(now, true);
        assert_eq!(link.crashed_at(), None, "the peer's own connection is open");
        link.close_inbound(now, stream);
        assert_eq!(link.crashed_at(), Some(now));
        link.record_reply(now, None, HealthReport::default());
        assert_eq!(link.crashed_at(), None);
    }

    #[test]
    fn dial_that_hangs_counts_as_a_crash_after_a_grace_period() {
        let now = Instant::now();
        let (mut link, stream) = connected(now);
        link.close_inbound(now, stream);
        link.record_outbound_failure(now, false);
        assert_eq!(link.crashed_at(), Some(now + 54 * MS));
    }

    #[test]
    fn connections_closed_after_a_silence_are_not_a_crash() {
        let now = Instant::now();
        let (mut link, stream) = connected(now);
        let later = now + 4000 * MS;
        link.close_inbound(later, stream);
        link.record_outbound_failure(later, false);
        link.record_outbound_failure(later, true);
        assert_eq!(link.crashed_at(), None);
    }

    #[test]
    fn end_of_a_replaced_inbound_stream_is_ignored() {
        let now = Instant::now();
        let (mut link, old) = connected(now);
        link.open_inbound();
        link.close_inbound(now, old);
        assert!(!link.was_reset_since(now));
    }

    #[test]
    fn delays_of_a_busy_member_do_not_count_as_loss() {
        let now = Instant::now();
        let (mut link, _) = connected(now);
        for round_trip in [200, 1, 200, 1, 200].map(|ms| Some(ms * MS)) {
            link.record_reply(now, round_trip, HealthReport::default());
        }
        assert_eq!(link.assess(2, now).loss_percent, 9);
        link.record_reply(now, None, HealthReport::default());
        assert_eq!(link.assess(2, now).loss_percent, 0);
        assert_eq!(link.min_round_trip(), MS);
    }

    #[test]
    fn repeated_delays_count_as_loss_but_distance_and_one_stall_do_not() {
        let loss = |round_trip_ms: &dyn Fn(u32) -> u32| {
            let now = Instant::now();
            let mut link = Link::new(TIMING, now);
            for probe in 0..64 {
                link.record_reply(now, Some(round_trip_ms(probe) * MS), HealthReport::default());
            }
            link.assess(2, now).loss_percent
        };
        assert_eq!(loss(&|_| 300), 0);
        assert_eq!(loss(&|probe| if (40..50).contains(&probe) { 900 } else { 1 }), 3);
        assert_eq!(loss(&|probe| if probe % 4 == 1 { 200 } else { 1 }), 25);
    }
}
