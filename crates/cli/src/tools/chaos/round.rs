//! One round: a fault is injected, the cluster fails over, the fault is healed, and the member catches up.
//!
//! ```text
//! request    last successful probe    injected    first write     healed         caught up
//!    |               |                    |            |             |                |
//!    |. . . . . . . .|--------------------|------------|-------------|----------------|
//!                    '--------- first write -----------'             '--- catch-up ---'
//! ```
//!
//! The exact time of the fault is unknown: it happens somewhere between the request and its completion, and a
//! command may take long. So the victim is probed continuously. The fault counts from the last successful
//! probe, and the first write is one that started after that, when the next probe was sent, which failed. If
//! the victim was the leader, it may have acknowledged such a write itself, so only an acknowledgement by a
//! later leader counts.

use std::time::{Duration, Instant, SystemTime};

use pontoon_client::Options;

use super::failover_times::FailoverTimes;
use super::fault::{Fault, FaultKind};
use super::fault_injector::FaultInjector;
use super::interrupts::{Aborted, Interrupts};
use super::load::Load;
use super::members::Members;

pub struct RoundContext<'a> {
    pub fault: Fault,
    pub injector: &'a FaultInjector,
    pub members: &'a Members,
    pub load: &'a Load,
    pub options: &'a Options,
    /// Time limit for each wait.
    pub limit: Duration,
    pub interrupts: &'a Interrupts,
}

/// The measurements of a round.
#[derive(Debug, Clone, PartialEq)]
pub struct Round {
    /// The name of the faulty member.
    pub member: String,
    pub was_leader: bool,
    pub failover: FailoverTimes,
    /// From the fault until the first write that started after it was acknowledged.
    pub first_write_ms: f64,
    /// From the request to heal the fault until the member had applied all that the leader had.
    pub catch_up_ms: f64,
    /// The longest time without any acknowledged write.
    pub pause_ms: f64,
}

impl RoundContext<'_> {
    /// Waits until each writer has had a write acknowledged. Before that there is nothing to lose.
    pub async fn wait_for_first_writes(&self) -> Result<(), Aborted> {
        let all_written = || self.load.have_all_written().then_some(());
        self.wait_for_write("each writer's first write to be acknowledged", all_written)
            .await
    }

    /// Runs a round. The fault is healed even if the round fails.
    pub async fn run_round(&self, number: usize) -> Result<Round, Aborted> {
        let what = "all members to respond and catch up";
        let probe = async || self.members.healthy_leader().await;
        let leader = self.interrupts.wait_until(self.limit, what, probe).await?;
        let voters = self.members.voters();
        let index = self.fault.victim(number, leader.index, voters.len());
        let victim = &voters[index];
        let was_leader = index == leader.index;

        self.load.begin_round(if was_leader { leader.term } else { 0 });
        // The clients reconnect now, which takes about as long as a failover and must not be measured.
        let warmed_up = || self.load.is_warmed_up().then_some(());
        self.wait_for_write("the clients to reconnect", warmed_up).await?;
        let failover = self.fail_over(index, was_leader).await;
        let healed_at = Instant::now();
        let undone = self.injector.undo(self.fault.kind, &victim.name).await;
        let (fault_time, first) = failover?;
        undone.map_err(|error| Aborted::Failed(format!("{error:#}")))?;
        let what = format!("{} to catch up", victim.name);
        let caught_up = async || self.members.has_caught_up(index).await.then_some(());
        self.interrupts.wait_until(self.limit, &what, caught_up).await?;
        let catch_up_ms = milliseconds(healed_at.elapsed());

        let survivors = voters.iter().filter(|voter| voter.id != victim.id);
        let survivors: Vec<_> = survivors.collect();
        let fault_at = SystemTime::now() - fault_time.elapsed();
        Ok(Round {
            member: victim.name.clone(),
            was_leader,
            failover: FailoverTimes::from_journals(&survivors, fault_at, self.options).await,
            first_write_ms: milliseconds(first.saturating_duration_since(fault_time)),
            catch_up_ms,
            pause_ms: milliseconds(self.load.longest_gap()),
        })
    }

    /// Injects the fault and waits for the first write after that. Returns both times.
    async fn fail_over(&self, index: usize, was_leader: bool) -> Result<(Instant, Instant), Aborted> {
        let victim = &self.members.voters()[index];
        let kind = self.fault.kind;
        // A graceful stop transfers the leadership before the process exits. That is part of the fault, so
        // the time counts from the request.
        let fault_start = (kind == FaultKind::Stop).then(|| self.load.expect_first_write());
        let before_probe = || {
            if fault_start.is_none() {
                self.load.expect_first_write();
            }
        };
        let inject = self.injector.inject(kind, &victim.name);
        let (injected, liveness) = victim.probe_during(inject, before_probe).await;
        // The fault may have taken effect only now. After a leader's fault, the later term proves that a
        // write came after it, and the failover may be over long before a slow command returns.
        if liveness.is_alive && !was_leader {
            before_probe();
        }
        injected.map_err(|error| Aborted::Failed(format!("{error:#}")))?;
        let what = if was_leader {
            "a new leader to acknowledge a write"
        } else {
            "a write to be acknowledged"
        };
        let first = self.wait_for_write(what, || self.load.first_write());
        let first = first.await?;
        Ok((fault_start.unwrap_or(liveness.last_seen), first))
    }

    /// Adds the load's last error if the wait fails, as it may explain why.
    async fn wait_for_write<T>(&self, what: &str, probe: impl Fn() -> Option<T>) -> Result<T, Aborted> {
        let written = self
            .interrupts
            .wait_until(self.limit, what, async || probe())
            .await;
        written.map_err(|aborted| match (aborted, self.load.last_error()) {
            (Aborted::Failed(why), Some(error)) => {
                Aborted::Failed(format!("{why}; the last error was: {error}"))
            }
            (aborted, _) => aborted,
        })
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}
