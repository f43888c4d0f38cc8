//! The phases of one request.
//!
//! A request is in at most one phase at a time, and time outside any phase is reported as `other`. The
//! timeline adds up the time in each phase. If the request is sampled, each phase is also a span.
//!
//! While the request's future is polled, its timeline is in a thread-local variable ([`Timeline::record`]),
//! so the layers in between need no extra parameter. Work that is spawned as another task has no timeline:
//! the caller marks the phase around its wait for that task.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;
use tonic::Code;

use super::Traces;
use super::tracer::RequestSpan;

thread_local! {
    /// The timeline of the request that this thread is polling.
    static CURRENT: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// A step in serving a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Verifying a token, or hashing a password.
    Auth,
    /// Waiting to retry a write that no leader accepted.
    WaitLeader,
    /// On a follower: from sending a write to the leader, until its committed entry reaches the local state
    /// machine.
    Forward,
    /// On the leader: from proposing a write, until its committed entry reaches the state machine.
    Commit,
    /// Getting the read index for a linearizable read.
    ReadIndex,
    /// Waiting for the state machine to apply the write, or the entries up to the read index.
    Apply,
    /// Reading keys from the store.
    Read,
}

impl Phase {
    const ALL: [Phase; 7] = [
        Phase::Auth,
        Phase::WaitLeader,
        Phase::Forward,
        Phase::Commit,
        Phase::ReadIndex,
        Phase::Apply,
        Phase::Read,
    ];

    /// The name of the phase in warnings, and of its span.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Auth => "auth",
            Phase::WaitLeader => "wait_leader",
            Phase::Forward => "forward",
            Phase::Commit => "commit",
            Phase::ReadIndex => "read_index",
            Phase::Apply => "apply",
            Phase::Read => "read",
        }
    }
}

/// The time that one request has spent in each phase. It is moved twice for each poll, so it is kept small.
#[derive(Default)]
pub struct Timeline {
    /// The current phase, and its start.
    current: Option<(Phase, Instant)>,
    /// Microseconds, indexed by phase. They saturate after 71 minutes.
    spent: [u32; Phase::ALL.len()],
    /// Set if the request is sampled.
    span: Option<Box<RequestSpan>>,
}

impl Timeline {
    /// Starts the timeline of a client's call, which continues the trace in `headers`.
    pub fn of_call(traces: &Traces, service: &str, method: &str, headers: &HeaderMap) -> Timeline {
        let tracer = traces.tracer.as_ref();
        Timeline {
            span: tracer.and_then(|tracer| tracer.call(service, method, headers)),
            ..Timeline::default()
        }
    }

    /// Starts the leader's timeline of a write that a follower forwarded, in [`Phase::Commit`]. Returns
    /// `None` if this member does not trace it.
    pub fn of_forwarded(traces: &Traces, traceparent: &str) -> Option<Timeline> {
        let mut timeline = Timeline {
            span: Some(traces.tracer.as_ref()?.forwarded(traceparent)?),
            ..Timeline::default()
        };
        timeline.switch(Some(Phase::Commit), Instant::now());
        Some(timeline)
    }

    /// Runs `future`, and records the phases that it marks in `timeline`, if there is one.
    pub fn record<F: Future + Unpin>(
        mut timeline: Option<&mut Timeline>,
        mut future: F,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let Some(timeline) = timeline.as_deref_mut() else {
                return Pin::new(&mut future).poll(cx);
            };
            let outer = CURRENT.replace(Some(std::mem::take(timeline)));
            let polled = Pin::new(&mut future).poll(cx);
            *timeline = CURRENT.replace(outer).unwrap_or_default();
            polled
        })
    }

    /// Ends the current phase at `at`, and starts the next one, if any.
    pub fn switch(&mut self, next: Option<Phase>, mut at: Instant) {
        if let Some((phase, since)) = self.current {
            at = at.max(since);
            let micros = u32::try_from((at - since).as_micros()).unwrap_or(u32::MAX);
            let spent = &mut self.spent[phase as usize];
            *spent = spent.saturating_add(micros);
        }
        self.current = next.map(|next| (next, at));
        if let Some(span) = &mut self.span {
            span.switch(next, at);
        }
    }

    /// Ends the request and its spans. A cancelled request may still be in a phase.
    pub fn end(&mut self, code: Code, now: Instant) {
        self.switch(None, now);
        if let Some(span) = self.span.take() {
            span.end(code, now);
        }
    }

    /// Divides the duration of a request among its phases.
    pub fn phases(&self, took: Duration) -> Vec<(&'static str, Duration)> {
        let spent = |phase: Phase| Duration::from_micros(self.spent[phase as usize].into());
        let mut phases = Phase::ALL.map(|phase| (phase.name(), spent(phase))).to_vec();
        let marked = phases.iter().map(|(_, spent)| *spent).sum();
        phases.push(("other", took.saturating_sub(marked)));
        phases
    }
}

/// Starts a phase of the current request, which lasts until the guard is dropped. Outside a request, it does
/// nothing.
pub fn phase(phase: Phase) -> PhaseGuard {
    with_current(|timeline| timeline.switch(Some(phase), Instant::now()));
    PhaseGuard(())
}

/// Like [`phase`], for a caller that has just read the clock.
pub fn phase_at(phase: Phase, now: Instant) -> PhaseGuard {
    with_current(|timeline| timeline.switch(Some(phase), now));
    PhaseGuard(())
}

fn with_current<T>(act: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|timeline| timeline.as_mut().map(act))
}

/// Ends the current request's phase when it is dropped.
#[must_use]
pub struct PhaseGuard(());

impl PhaseGuard {
    /// Continues with another phase. If that is the current phase already, nothing changes.
    pub fn switch(&self, next: Phase) {
        with_current(|timeline| {
            if timeline.current.is_none_or(|(phase, _)| phase != next) {
                timeline.switch(Some(next), Instant::now());
            }
        });
    }

    /// Continues with a phase that began earlier, in another task.
    pub fn switch_at(&self, next: Phase, at: Instant) {
        with_current(|timeline| timeline.switch(Some(next), at));
    }

    /// The W3C `traceparent` of this phase's span, if the request is sampled.
    pub fn traceparent(&self) -> Option<String> {
        with_current(|timeline| timeline.span.as_ref()?.traceparent()).flatten()
    }
}

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        with_current(|timeline| timeline.switch(None, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::traces::Breakdown;

    const MS: Duration = Duration::from_millis(1);

    fn breakdown(timeline: &mut Timeline, began: Instant) -> String {
        timeline.end(Code::Ok, Instant::now());
        Breakdown(&timeline.phases(began.elapsed())).to_string()
    }

    #[test(start_paused)]
    async fn phases_add_up_and_may_be_backdated() {
        let began = Instant::now();
        let mut timeline = Timeline::default();
        let request = pin!(async {
            for _ in 0..2 {
                let _auth = phase(Phase::Auth);
                sleep(MS).await;
            }
            sleep(4 * MS).await;
            let commit = phase(Phase::Commit);
            sleep(30 * MS).await;
            commit.switch_at(Phase::Apply, Instant::now() - 10 * MS);
        });
        Timeline::record(Some(&mut timeline), request).await;
        assert_eq!(
            breakdown(&mut timeline, began),
            "auth:2.0ms,commit:20.0ms,apply:10.0ms,other:4.0ms"
        );
    }

    #[test(start_paused)]
    async fn requests_in_one_task_keep_their_phases_when_cancelled() {
        let began = Instant::now();
        let stay_in = |stuck| async move {
            let _stuck = phase(stuck);
            std::future::pending::<()>().await;
        };
        let mut write = Timeline::default();
        let mut read = Timeline::default();
        let both = async {
            let writing = pin!(stay_in(Phase::Forward));
            let reading = pin!(stay_in(Phase::ReadIndex));
            tokio::join!(
                Timeline::record(Some(&mut write), writing),
                Timeline::record(Some(&mut read), reading),
                stay_in(Phase::Read),
            )
        };
        timeout(7 * MS, both).await.unwrap_err();
        assert_eq!(breakdown(&mut write, began), "forward:7.0ms");
        assert_eq!(breakdown(&mut read, began), "read_index:7.0ms");
    }
}
