//! Shares the [leadership state machine](super::leadership) between the tasks that produce its events, and
//! publishes its state.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::HealthReport;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;

use super::Timing;
use super::leadership::{Action, Event, Leader, Link, Local, Machine, Pace, State};
use crate::tasks::tick;

/// This member's view of its leader, of its own health and of the others'.
pub struct Health {
    timing: Timing,
    machine: Mutex<Machine>,
    /// Notified when an event requires a poll.
    event: Notify,
    /// Notified after each poll.
    polled: watch::Sender<()>,
    /// Notified when probes are due.
    probes: watch::Sender<()>,
    /// Every waiting request and stream subscribes, so only changes of `leader` and `unavailable` notify.
    state: watch::Sender<State>,
    inbound_streams: AtomicU64,
}

impl Health {
    pub(super) fn new(me: u64, timing: Timing) -> Health {
        Health {
            timing,
            machine: Mutex::new(Machine::new(me, timing, Instant::now())),
            event: Notify::new(),
            polled: watch::Sender::new(()),
            probes: watch::Sender::new(()),
            state: watch::Sender::default(),
            inbound_streams: AtomicU64::new(0),
        }
    }

    pub(super) fn handle(&self, event: Event) {
        if self.machine.lock().handle(Instant::now(), event) {
            self.event.notify_one();
        }
    }

    pub(super) async fn wait_for_event(&self) {
        self.event.notified().await;
    }

    /// Polls the machine and publishes its state. Returns its actions, and when to poll it again.
    pub(super) fn poll(&self, local: Local) -> (Vec<Action>, Instant) {
        let (mut machine, now) = (self.machine.lock(), Instant::now());
        machine.handle(now, Event::Observed(Box::new(local)));
        let actions = machine.poll(now);
        self.state.send_if_modified(|state| {
            let before = std::mem::replace(state, machine.state.clone());
            (before.leader, before.unavailable) != (state.leader, state.unavailable)
        });
        self.polled.send_replace(());
        let next_poll = match machine.pace {
            // This timer expires only if the leader's probe is missing.
            Pace::QuietFollower(_) => machine.next_poll(),
            _ => machine.next_poll().min(tick::next(machine.tick())),
        };
        (actions, next_poll)
    }

    /// Waits for the first poll after `pause`, which saves the wake-up of a timer.
    pub(super) async fn wait_for_poll_after(&self, pause: Duration) {
        let (mut polled, end) = (self.polled.subscribe(), Instant::now() + pause);
        while Instant::now() < end {
            // `self` holds the sender, so this cannot fail.
            let _ = polled.changed().await;
        }
    }

    pub(super) fn send_probes(&self) {
        self.probes.send_replace(());
    }

    /// Yields an item at once, and whenever probes are due. Missed items do not accumulate.
    pub(super) fn probes_due(&self) -> WatchStream<()> {
        WatchStream::new(self.probes.subscribe())
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.machine.lock())
    }

    pub(super) fn next_stream_number(&self) -> u64 {
        self.inbound_streams.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// This member's health report.
    pub fn report(&self) -> HealthReport {
        self.machine.lock().report(Instant::now())
    }

    /// The health report of `peer`, unless it is stale.
    pub(super) fn peer_report(&self, peer: u64) -> Option<HealthReport> {
        self.machine.lock().peer_report(Instant::now(), peer).cloned()
    }

    /// Reads the link to `peer`. Returns `None` if this member does not probe it.
    pub fn link<T>(&self, peer: u64, read: impl FnOnce(&Link) -> T) -> Option<T> {
        self.machine.lock().link(peer).map(read)
    }

    /// Waits until the link to `peer` meets a condition.
    pub(super) async fn wait_for_link(&self, peer: u64, is_met: impl Fn(&Link) -> bool) {
        self.wait_until(|| self.link(peer, &is_met) == Some(true)).await;
    }

    /// Waits until this member reports a low disk.
    pub(super) async fn wait_for_low_disk(&self) {
        self.wait_until(|| self.report().disk_is_low).await;
    }

    async fn wait_until(&self, is_met: impl Fn() -> bool) {
        let mut polled = self.polled.subscribe();
        while !is_met() {
            // `self` holds the sender, so this cannot fail.
            let _ = polled.changed().await;
        }
    }

    /// The current conclusions.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// See [`State::leader`].
    pub fn leader(&self) -> Leader {
        self.state.borrow().leader
    }

    /// Whether there is a leader, or an election that is expected to end quickly.
    pub fn has_leader(&self) -> bool {
        matches!(self.leader(), Leader::Established(_) | Leader::Changing)
    }

    /// See [`State::round_trip`].
    pub fn round_trip(&self) -> Duration {
        self.state.borrow().round_trip
    }

    /// See [`State::unavailable`].
    pub fn unavailable(&self) -> Option<&'static str> {
        self.state.borrow().unavailable
    }

    /// Waits until `leader` or `unavailable` meets a condition. Never returns once the member has stopped.
    pub fn wait_for<F: Fn(&State) -> bool>(&self, is_met: F) -> impl Future<Output = ()> + use<F> {
        let mut state = self.state.subscribe();
        async move {
            if state.wait_for(is_met).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Awaits a request until `deadline`, or until this member is unavailable, so that its client can move
    /// on. Every request gets half a second, as the member may be recovering.
    ///
    /// Every request allocates and moves this future, so it is kept small: the caller pins the request, and
    /// the rare wait after the grace period is boxed.
    pub async fn limit<T>(
        &self,
        deadline: Instant,
        mut request: impl Future<Output = T> + Unpin,
    ) -> Result<T, Interrupted> {
        let grace = deadline.min(Instant::now() + self.timing.patience() / 2);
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
        tokio::select! {
            biased;
            response = request => Ok(response),
            () = tokio::time::sleep_until(deadline) => Err(Interrupted::Timeout),
            () = self.wait_for(|state| state.unavailable.is_some()) => Err(Interrupted::Unavailable),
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
