//! The state of the link to one peer, from all responses and from the probes in both directions.

use std::collections::VecDeque;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{HealthReport, LinkReport};
use tokio::time::Instant;

use super::Action;
use super::progress::Progress;
use crate::raft::Timing;

/// The number of recent probes from which packet loss is estimated.
const LOSS_WINDOW: usize = 32;
/// A reply that is this much later than the fastest was probably retransmitted. A stall of a member this long
/// also makes its polls late, and such replies are not counted.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(80);

/// Something that happened on a link.
#[derive(Debug)]
pub enum LinkEvent {
    /// The peer responded to a request, on any connection.
    Response,
    /// The peer replied to a probe: the round-trip time, the peer's run, and its report.
    ProbeReply(Duration, Option<u64>, HealthReport),
    /// The outbound probe stream ended, or could not be opened.
    ProbesFailed {
        why: String,
        is_connect_error: bool,
        is_closed: bool,
    },
    /// The result of opening the connections for replication and forwarding.
    Connected {
        error: Option<String>,
        can_forward: bool,
    },
    /// A probe arrived on the inbound stream with this number. Newer streams have higher numbers.
    Probe(u64, HealthReport),
    /// The inbound stream with this number ended.
    InboundClosed(u64),
}

/// A wait for the leader, and when it began.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wait {
    /// For any of its messages.
    Silence(Instant),
    /// For its response or its disk, while its messages arrive.
    Work(Instant),
}

/// The link to one peer.
pub struct Link {
    timing: Timing,
    created_at: Instant,
    /// Whether the peer responds, and since when, as of the last poll.
    pub status: Option<(bool, Instant)>,
    /// The run that responds on the outbound stream, while that stream is open.
    pub run: Option<u64>,
    /// The newest inbound stream. An older one may linger after a partition.
    pub inbound_stream: u64,
    responded_at: Option<Instant>,
    /// When the outbound stream ended, unless it has been reopened.
    outbound_closed_at: Option<Instant>,
    /// Failed attempts to reopen it.
    failed_dials: u32,
    /// The last error of the outbound stream, and that of the other connections.
    probe_error: Option<String>,
    connect_error: Option<String>,
    /// Whether the peer caused `probe_error` by refusing or closing the connection.
    is_closed: bool,
    can_forward: bool,
    /// When the peer's last probe arrived.
    probed_at: Option<Instant>,
    inbound_closed_at: Option<Instant>,
    /// When the peer's last request or probe arrived, if it sent that as the leader.
    leader_seen_at: Option<Instant>,
    /// When the first probe since its last response was sent, if it was the leader then.
    unanswered_since: Option<Instant>,
    /// When a stream in either direction last ended.
    reset_at: Option<Instant>,
    /// When either direction was last seen down.
    down_at: Instant,
    round_trips: VecDeque<Duration>,
    /// The peer's last report, and when it arrived.
    report: Option<(Instant, HealthReport)>,
    /// Of this member's large message to the peer.
    progress: Progress,
}

impl Link {
    pub(super) fn new(timing: Timing, now: Instant) -> Link {
        Link {
            timing,
            created_at: now,
            status: None,
            run: None,
            inbound_stream: 0,
            responded_at: None,
            outbound_closed_at: None,
            failed_dials: 0,
            probe_error: None,
            connect_error: None,
            is_closed: false,
            can_forward: true,
            probed_at: None,
            inbound_closed_at: None,
            leader_seen_at: None,
            unanswered_since: None,
            reset_at: None,
            down_at: now,
            round_trips: VecDeque::with_capacity(LOSS_WINDOW),
            report: None,
            progress: Progress::default(),
        }
    }

    /// Records an event, and returns whether it may change a decision at once. `is_busy` is set if this
    /// member is short of CPU time.
    pub(super) fn handle(&mut self, now: Instant, event: LinkEvent, is_busy: bool) -> bool {
        match event {
            LinkEvent::Response => self.responded_at = Some(now),
            LinkEvent::ProbeReply(round_trip, run, report) => {
                let is_overdue = report.links.iter().any(|link| link.is_overdue);
                self.record_round_trip((!is_busy && !report.is_busy).then_some(round_trip));
                self.responded_at = Some(now);
                self.run = run;
                self.report = Some((now, report));
                self.outbound_closed_at = None;
                self.failed_dials = 0;
                self.probe_error = None;
                if is_overdue {
                    return true;
                }
            }
            LinkEvent::ProbesFailed {
                why,
                is_connect_error,
                is_closed,
            } => {
                self.run = None;
                self.probe_error = Some(why);
                self.is_closed = is_closed;
                if self.outbound_closed_at.is_none() {
                    self.outbound_closed_at = Some(now);
                    self.reset_at = Some(now);
                } else {
                    // Any other error may come from the old connection, so it takes two of them.
                    self.failed_dials = self.failed_dials.saturating_add(1 + u32::from(is_connect_error));
                }
                return true;
            }
            LinkEvent::Connected { error, can_forward } => {
                self.connect_error = error;
                self.can_forward = can_forward;
            }
            LinkEvent::Probe(stream, report) => {
                self.probed_at = Some(now);
                self.report = Some((now, report));
                if stream > self.inbound_stream {
                    self.inbound_stream = stream;
                    self.inbound_closed_at = None;
                    return true;
                }
            }
            LinkEvent::InboundClosed(stream) if stream == self.inbound_stream => {
                self.inbound_closed_at = Some(now);
                self.reset_at = Some(now);
                return true;
            }
            // The end of an older stream is no sign of a crash, as the peer has opened another one since.
            LinkEvent::InboundClosed(_) => {}
        }
        self.responds(now) && !matches!(self.status, Some((true, _)))
    }

    /// If the event ends a wait for the peer as the leader, returns that wait. A wait for a response
    /// counts only while the peer's probes arrive, as it is otherwise part of a silence.
    pub(super) fn end_wait(&mut self, now: Instant, event: &LinkEvent) -> Option<Wait> {
        if !self.is_sending(now) {
            self.unanswered_since = None;
        }
        match event {
            LinkEvent::Probe(_, report) => self.end_silence(now, report.is_leader),
            LinkEvent::Response | LinkEvent::ProbeReply(..) => self.unanswered_since.take().map(Wait::Work),
            _ => None,
        }
    }

    fn is_sending(&self, now: Instant) -> bool {
        self.was_probed_within(now, 2 * self.timing.heartbeat)
    }

    /// Records a request or a probe of the peer. That ends a wait if it sent the last one as the leader.
    pub(super) fn end_silence(&mut self, now: Instant, is_leader: bool) -> Option<Wait> {
        std::mem::replace(&mut self.leader_seen_at, is_leader.then_some(now)).map(Wait::Silence)
    }

    /// Records that more of the leader's large message has arrived. Its heartbeats and responses may wait behind
    /// that message in a router's queue, so the adaptive timeout starts over.
    pub(super) fn record_arrival(&mut self, now: Instant) {
        self.leader_seen_at = Some(now);
        self.unanswered_since = None;
    }

    /// Records that a probe is sent. A leader that has just started may not be reachable yet, so the wait
    /// counts only if it has responded before.
    pub(super) fn begin_wait(&mut self, now: Instant) {
        if self.leader_seen_at.is_some() && self.is_recent(self.responded_at, now) {
            self.unanswered_since.get_or_insert(now);
        }
    }

    pub(super) fn leader_seen_at(&self) -> Option<Instant> {
        self.leader_seen_at
    }

    /// Since when the peer has not responded, although it sends as the leader.
    pub(super) fn unanswered_since(&self, now: Instant) -> Option<Instant> {
        (self.unanswered_since).filter(|_| self.leader_seen_at.is_some() && self.is_sending(now))
    }

    /// Records the progress that the peer's last report shows for member `me`.
    pub(super) fn update_progress(&mut self, me: u64) {
        if let Some((at, report)) = &self.report
            && let Some(link) = report.links.iter().find(|link| link.peer == me)
        {
            self.progress.record(*at, report.last_index, link.arriving_bytes);
        }
    }

    /// When the peer last reported that more of a large message had arrived.
    pub fn progress_at(&self) -> Option<Instant> {
        self.progress.moved_at
    }

    /// Like `progress_at`, but ignores bytes that were sent again.
    pub(super) fn advanced_at(&self) -> Option<Instant> {
        self.progress.advanced_at
    }

    /// Whether a large message has recently taken all the bandwidth to the peer.
    pub(super) fn is_saturated(&self, now: Instant) -> bool {
        (self.progress.slow_at).is_some_and(|at| now < at + self.timing.patience())
    }

    /// The peer's heartbeat interval and election timeout, if it has reported them.
    pub(super) fn peer_timers(&self) -> Option<(Duration, Duration)> {
        let (_, report) = self
            .report
            .as_ref()
            .filter(|(_, report)| report.heartbeat_micros > 0)?;
        Some((
            Duration::from_micros(report.heartbeat_micros),
            Duration::from_micros(report.election_micros),
        ))
    }

    /// Updates the status, and returns its change.
    pub(super) fn poll(&mut self, peer: u64, now: Instant) -> Option<Action> {
        let is_up = self.responds(now);
        if !(is_up && self.is_recent(self.probed_at, now)) {
            self.down_at = now;
        }
        // A new link gets time to connect before it is reported as down.
        let is_unknown = self.failed_dials < 2 && self.is_recent(Some(self.created_at), now);
        if self.status.map(|(was_up, _)| was_up) == Some(is_up) || (!is_up && is_unknown) {
            return None;
        }
        self.status = Some((is_up, self.responded_at.unwrap_or(self.created_at)));
        let why = self.probe_error.as_deref().unwrap_or("request timed out");
        Some(if is_up {
            Action::LinkUp(peer)
        } else {
            Action::LinkDown(
                peer,
                why.to_string(),
                self.is_closed && self.probe_error.is_some(),
            )
        })
    }

    /// Whether the peer was found unreachable at the last poll.
    pub fn is_down(&self) -> bool {
        matches!(self.status, Some((false, _)))
    }

    /// The commit index in the peer's last report. Its log has all entries up to that one.
    pub fn peer_committed(&self) -> Option<u64> {
        self.report.as_ref().map(|(_, report)| report.committed)
    }

    /// Whether requests can be forwarded to the peer. Refused probes count only after a link timeout.
    pub(super) fn can_forward(&self, now: Instant) -> bool {
        self.is_recent(self.responded_at, now) && self.can_forward
    }

    /// Whether the peer has responded recently, and has not refused a connection since.
    pub(super) fn responds(&self, now: Instant) -> bool {
        self.is_recent(self.responded_at, now) && self.failed_dials < 2
    }

    pub(super) fn was_probed_within(&self, now: Instant, limit: Duration) -> bool {
        self.probed_at.is_some_and(|at| now < at + limit)
    }

    pub(super) fn has_responded_within(&self, now: Instant, limit: Duration) -> bool {
        self.responded_at.is_some_and(|at| now < at + limit)
    }

    /// Why connections to the peer fail although it is running.
    pub(super) fn connect_error(&self, now: Instant) -> Option<&str> {
        let error = self.probe_error.as_deref().or(self.connect_error.as_deref());
        error.filter(|_| self.is_recent(self.probed_at, now))
    }

    /// From when the peer counts as crashed, unless it responds before then.
    ///
    /// A process that dies closes its connections in both directions. A new connection is then refused, or it
    /// hangs, if the address belonged to a container and has disappeared.
    pub(super) fn crashed_at(&self) -> Option<Instant> {
        let closed_at = self.outbound_closed_at?.max(self.inbound_closed_at?);
        // Keep-alive pings also close the connections to a silent peer.
        if closed_at > self.responded_at? + self.timing.link_timeout() {
            return None;
        }
        if self.failed_dials >= 2 {
            return Some(closed_at);
        }
        // TCP, TLS and the probe take a round trip each.
        Some(closed_at + self.timing.heartbeat / 2 + 4 * self.round_trip())
    }

    /// Whether a connection was reset at about this time, or later.
    pub(super) fn was_reset_since(&self, time: Instant) -> bool {
        self.reset_at
            .is_some_and(|at| at + 2 * self.timing.heartbeat > time)
    }

    /// The peer's report and the time of its arrival, unless it is stale.
    pub(super) fn peer_report(&self, now: Instant) -> Option<(Instant, &HealthReport)> {
        let (at, report) = self.report.as_ref()?;
        self.is_recent(Some(*at), now).then_some((*at, report))
    }

    /// This member's report on the link.
    pub fn report(&self, peer: u64, now: Instant) -> LinkReport {
        LinkReport {
            peer,
            outbound: self.responds(now),
            inbound: self.is_recent(self.probed_at, now),
            is_stable: now >= self.down_at + 3 * self.timing.patience(),
            loss_percent: self.loss_percent(),
            cannot_connect: self.connect_error.is_some(),
            is_overdue: false,
            arriving_bytes: 0,
        }
    }

    /// Why the last probe failed.
    pub fn probe_error(&self) -> Option<&str> {
        self.probe_error.as_deref()
    }

    fn is_recent(&self, at: Option<Instant>, now: Instant) -> bool {
        at.is_some_and(|at| now < at + self.timing.link_timeout())
    }

    /// The shortest recent round-trip time; zero if it is unknown.
    pub fn round_trip(&self) -> Duration {
        self.round_trips.iter().copied().min().unwrap_or_default()
    }

    /// `round_trip` is `None` if either member is short of CPU time.
    fn record_round_trip(&mut self, round_trip: Option<Duration>) {
        if round_trip.is_none() {
            // The other late replies probably had the same cause, unnoticed. Keep only the baseline.
            self.round_trips = self.round_trips.iter().copied().min().into_iter().collect();
        } else if self.round_trips.len() == LOSS_WINDOW {
            self.round_trips.pop_front();
        }
        self.round_trips.extend(round_trip);
    }

    /// TCP turns a lost packet into a delay, so this counts late replies. One delay holds up all probes after
    /// it, so consecutive late replies count once.
    fn loss_percent(&self) -> u32 {
        let limit = self.round_trip() + RETRANSMISSION_DELAY;
        let pairs = self.round_trips.iter().zip(self.round_trips.iter().skip(1));
        let delays = pairs.filter(|(before, this)| **before <= limit && **this > limit);
        (100 * delays.count() / LOSS_WINDOW) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::TIMING;

    const MS: Duration = Duration::from_millis(1);

    fn reply(link: &mut Link, now: Instant, round_trip_ms: u32, is_busy: bool) {
        let event = LinkEvent::ProbeReply(round_trip_ms * MS, None, HealthReport::default());
        link.handle(now, event, is_busy);
    }

    fn fail(link: &mut Link, now: Instant, is_connect_error: bool) {
        let why = "refused".to_string();
        link.handle(
            now,
            LinkEvent::ProbesFailed {
                is_closed: true,
                why,
                is_connect_error,
            },
            false,
        );
    }

    /// A link that works in both directions. Its inbound stream has number 1.
    fn connected(now: Instant) -> Link {
        let mut link = Link::new(TIMING, now);
        reply(&mut link, now, 1, false);
        link.handle(now, LinkEvent::Probe(1, HealthReport::default()), false);
        link
    }

    #[test]
    fn crash_needs_both_directions_closed_and_a_failed_dial() {
        let now = Instant::now();
        let mut link = connected(now);
        fail(&mut link, now, false);
        fail(&mut link, now, true);
        assert_eq!(link.crashed_at(), None, "the peer's own connection is open");
        link.handle(now, LinkEvent::InboundClosed(1), false);
        link.handle(now, LinkEvent::Response, false);
        assert_eq!(link.crashed_at(), Some(now), "that response was buffered");
        reply(&mut link, now, 1, false);
        assert_eq!(link.crashed_at(), None);
    }

    #[test]
    fn dial_that_hangs_counts_as_a_crash_after_a_grace_period() {
        let now = Instant::now();
        let mut link = connected(now);
        link.handle(now, LinkEvent::InboundClosed(1), false);
        fail(&mut link, now, false);
        assert_eq!(link.crashed_at(), Some(now + 54 * MS));
    }

    #[test]
    fn connections_closed_after_a_silence_are_not_a_crash() {
        let now = Instant::now();
        let mut link = connected(now);
        let later = now + 4000 * MS;
        link.handle(later, LinkEvent::InboundClosed(1), false);
        fail(&mut link, later, false);
        fail(&mut link, later, true);
        assert_eq!(link.crashed_at(), None);
    }

    #[test]
    fn end_of_a_replaced_inbound_stream_is_ignored() {
        let now = Instant::now();
        let mut link = connected(now);
        link.handle(now, LinkEvent::Probe(2, HealthReport::default()), false);
        link.handle(now, LinkEvent::InboundClosed(1), false);
        assert!(!link.was_reset_since(now));
    }

    #[test]
    fn any_response_keeps_the_link_up_and_changes_are_reported_once() {
        let now = Instant::now();
        let mut link = connected(now);
        assert_eq!(link.poll(2, now), Some(Action::LinkUp(2)));
        link.handle(now + 400 * MS, LinkEvent::Response, false);
        assert_eq!(link.poll(2, now + 800 * MS), None);
        let down = Action::LinkDown(2, "request timed out".to_string(), false);
        assert_eq!(link.poll(2, now + 900 * MS), Some(down));
        assert_eq!(link.poll(2, now + 950 * MS), None);
    }

    #[test]
    fn delays_of_a_busy_member_do_not_count_as_loss() {
        let now = Instant::now();
        let mut link = connected(now);
        for round_trip_ms in [200, 1, 200, 1, 200] {
            reply(&mut link, now, round_trip_ms, false);
        }
        assert_eq!(link.loss_percent(), 9);
        reply(&mut link, now, 200, true);
        assert_eq!((link.loss_percent(), link.round_trip()), (0, MS));
    }

    #[test]
    fn repeated_delays_count_as_loss_but_distance_and_one_stall_do_not() {
        let loss = |round_trip_ms: &dyn Fn(u32) -> u32| {
            let now = Instant::now();
            let mut link = Link::new(TIMING, now);
            (0..64).for_each(|probe| reply(&mut link, now, round_trip_ms(probe), false));
            link.loss_percent()
        };
        assert_eq!(loss(&|_| 300), 0);
        assert_eq!(loss(&|probe| if (40..50).contains(&probe) { 900 } else { 1 }), 3);
        assert_eq!(loss(&|probe| if probe % 4 == 1 { 200 } else { 1 }), 25);
    }
}
