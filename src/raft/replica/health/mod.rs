//! Health reports: the evidence for elections, leadership transfers and diagnosis.
//!
//! Every member probes every other one at the heartbeat interval, on the connection that also carries votes
//! and heartbeats. Both a probe and its reply carry the sender's report: the peers that it reaches in each
//! direction, their packet loss, and how far its log and its apply loop lag. So a report arrives as long as
//! either direction works.
//!
//! ```text
//!   probes ──► links ──► own report ─┬─► problems: journal, status
//!                 └─► peers' reports ┴─► a better-placed voter: transfer, or election
//!                 └─► closed connections: the leader crashed
//! ```
//!
//! | file | |
//! |---|---|
//! | `probe` | the probe streams |
//! | `link` | the state of the link to one peer |
//! | `lag` | how far the log and the apply loop lag |
//! | `cluster` | compares the reports |
//! | `monitor` | the task that updates the report, and acts on the comparison |
//!
//! Raft's safety depends on none of this. A wrong conclusion costs one unnecessary election.

mod cluster;
mod lag;
mod link;
pub(super) mod monitor;
mod probe;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::{HealthReport, LinkReport};
use tokio::sync::watch;
use tokio::time::Instant;

pub(super) use self::cluster::ClusterHealth;
use self::link::Link;
pub(in crate::raft) use self::probe::InboundProbes;
use crate::journal::event::Problem;
use crate::raft::Timing;

/// This member's view of its own health and of the others'.
pub struct Health {
    timing: Timing,
    state: Mutex<State>,
    /// Notified when a probe stream opens or ends.
    links_changed: watch::Sender<()>,
    /// Why this member cannot serve requests.
    unavailable: watch::Sender<Option<&'static str>>,
}

struct State {
    /// One for each other member.
    links: BTreeMap<u64, Link>,
    /// This member's report, as of the monitor's last tick.
    report: HealthReport,
    ticked_at: Instant,
    /// When the monitor last ran late, and when it last ran so late that the process was probably paused.
    delayed_at: Option<Instant>,
    resumed_at: Option<Instant>,
    problems: Vec<Problem>,
}

impl Health {
    pub(super) fn new(timing: Timing, priority: i32) -> Health {
        let state = State {
            links: BTreeMap::new(),
            report: HealthReport {
                priority,
                ..HealthReport::default()
            },
            ticked_at: Instant::now(),
            delayed_at: None,
            resumed_at: None,
            problems: Vec::new(),
        };
        Health {
            timing,
            state: Mutex::new(state),
            links_changed: watch::Sender::new(()),
            unavailable: watch::Sender::new(None),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if `peer` is not a member.
    fn with_link<T>(&self, peer: u64, access: impl FnOnce(&mut Link) -> T) -> Option<T> {
        self.lock().links.get_mut(&peer).map(access)
    }

    /// The report to send.
    fn report(&self) -> HealthReport {
        let is_busy = self.is_busy();
        HealthReport {
            is_busy,
            ..self.lock().report.clone()
        }
    }

    /// Whether this member's own tasks ran late recently. A late probe then does not indicate a network
    /// problem.
    fn is_busy(&self) -> bool {
        let state = self.lock();
        let heartbeat = self.timing.heartbeat;
        state.ticked_at.elapsed() > monitor::late_tick(self.timing)
            || state.delayed_at.is_some_and(|at| at.elapsed() < 3 * heartbeat)
    }

    /// When the process last resumed from a pause. It has not read its peers' messages by then.
    pub(super) fn resumed_at(&self) -> Option<Instant> {
        let state = self.lock();
        if state.ticked_at.elapsed() > self.timing.link_timeout() {
            return Some(Instant::now());
        }
        state.resumed_at
    }

    /// From when `peer` counts as crashed, unless it responds before then.
    pub(super) fn crashed_at(&self, peer: u64) -> Option<Instant> {
        self.with_link(peer, |link| link.crashed_at())?
    }

    /// The run of `peer` that responds to probes, while the stream is open.
    pub(super) fn probed_run(&self, peer: u64) -> Option<u64> {
        self.with_link(peer, |link| link.run())?
    }

    /// The round-trip time to `peer`; zero if it is unknown.
    pub(super) fn round_trip(&self, peer: u64) -> Duration {
        self.with_link(peer, |link| link.min_round_trip())
            .unwrap_or_default()
    }

    /// Whether a connection with `peer` was reset at about this time, or later.
    pub(super) fn was_reset_since(&self, peer: u64, time: Instant) -> bool {
        self.with_link(peer, |link| link.was_reset_since(time)) == Some(true)
    }

    /// When the current report of `peer` arrived, if it reports that `peer` is not the leader.
    pub(super) fn denied_leading_at(&self, peer: u64) -> Option<Instant> {
        self.with_link(peer, |link| {
            let (at, report) = link.peer_report(Instant::now())?;
            (!report.is_leader).then_some(*at)
        })?
    }

    /// The `--leader-priority` of another member; 0 if it is unknown.
    pub(super) fn priority_of(&self, peer: u64) -> i32 {
        let priority = |link: &mut Link| Some(link.peer_report(Instant::now())?.1.priority);
        self.with_link(peer, priority).flatten().unwrap_or(0)
    }

    /// This member's `--leader-priority`.
    pub fn priority(&self) -> i32 {
        self.lock().report.priority
    }

    /// This member's report on its link to `peer`.
    pub fn link(&self, peer: u64) -> Option<LinkReport> {
        self.lock()
            .report
            .links
            .iter()
            .find(|link| link.peer == peer)
            .copied()
    }

    pub(super) fn links_changed(&self) -> watch::Receiver<()> {
        self.links_changed.subscribe()
    }

    /// The lasting problems of all members.
    pub fn problems(&self) -> Vec<Problem> {
        self.lock().problems.clone()
    }

    /// Why this member cannot serve writes and linearizable reads. An ordinary election is not a reason.
    pub fn unavailable(&self) -> Option<&'static str> {
        *self.unavailable.borrow()
    }

    /// Awaits a request until `deadline`, or until this member is unavailable, so that its client can move
    /// on. Every request gets half an election timeout, as the member may be recovering.
    ///
    /// Every request allocates and moves this future, so it is kept small: the caller pins the request, and
    /// the rare wait after the grace period is boxed.
    pub async fn limit<T>(
        &self,
        deadline: Instant,
        mut request: impl Future<Output = T> + Unpin,
    ) -> Result<T, Interrupted> {
        let grace = deadline.min(Instant::now() + self.timing.election / 2);
        if let Ok(response) = tokio::time::timeout_at(grace, &mut request).await {
            return Ok(response);
        }
        Box::pin(self.limit_after_grace(deadline, request)).await
    }

    async fn limit_after_grace<T>(
        &self,
        deadline: Instant,
        request: impl Future<Output = T>,
    ) -> Result<T, Interrupted> {
        let mut unavailable = self.unavailable.subscribe();
        tokio::select! {
            biased;
            response = request => Ok(response),
            () = tokio::time::sleep_until(deadline) => Err(Interrupted::Timeout),
            _ = unavailable.wait_for(Option::is_some) => Err(Interrupted::Unavailable),
        }
    }
}

/// Why [`Health::limit`] ended a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interrupted {
    /// The deadline passed.
    Timeout,
    /// This member cannot serve requests.
    Unavailable,
}
