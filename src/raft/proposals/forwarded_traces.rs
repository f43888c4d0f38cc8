//! Continues the traces of forwarded commands on the leader, which alone sees how long their commit takes.

use std::collections::VecDeque;

use pontoon_proto::pb::pontoon::peer;
use tokio::time::Instant;
use tonic::Code;

use super::forwarded::ProposalOutcome;
use crate::raft::CommandResult;
use crate::traces::{Phase, Timeline, Traces};

/// The timelines of a batch's sampled commands that have no outcome yet, with their positions in the batch.
pub struct ForwardedTraces(VecDeque<(usize, Timeline)>);

impl ForwardedTraces {
    /// Starts a timeline for each trace context, if tracing is enabled on this member.
    pub fn start(traces: &Traces, sampled: Vec<peer::ForwardedTrace>) -> Self {
        let start = |trace: peer::ForwardedTrace| {
            let timeline = Timeline::of_forwarded(traces, &trace.traceparent)?;
            Some((trace.command as usize, timeline))
        };
        ForwardedTraces(sampled.into_iter().filter_map(start).collect())
    }

    /// Ends the timeline of the command at `position`, if it has one. Positions must ascend.
    pub fn end(&mut self, position: usize, outcome: &ProposalOutcome) {
        if self.0.front().is_some_and(|(next, _)| *next == position)
            && let Some((_, mut timeline)) = self.0.pop_front()
        {
            if let Ok(CommandResult {
                committed_at: Some(committed_at),
                ..
            }) = outcome
            {
                timeline.switch(Some(Phase::Apply), *committed_at);
            }
            let code = if outcome.is_ok() {
                Code::Ok
            } else {
                Code::Unavailable
            };
            timeline.end(code, Instant::now());
        }
    }
}

/// The remaining commands were refused together, or the stream from the follower has ended.
impl Drop for ForwardedTraces {
    fn drop(&mut self) {
        for (_, timeline) in &mut self.0 {
            timeline.end(Code::Unavailable, Instant::now());
        }
    }
}
