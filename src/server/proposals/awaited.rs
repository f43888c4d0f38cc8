//! A request that waits for the log to settle the outcome of its command.

use tokio::sync::oneshot;

use crate::raft::ProposeError;
use crate::raft::proposals::forwarded::{ForwardedProposals, OutcomeSender, ProposalOutcome};

/// If this is dropped before the outcome has arrived, the command is no longer tracked.
pub(super) struct AwaitedOutcome<'a> {
    pub forwarded: &'a ForwardedProposals,
    id: u64,
    outcome: oneshot::Receiver<ProposalOutcome>,
    is_resolved: bool,
}

impl<'a> AwaitedOutcome<'a> {
    /// Also returns the sender with which to register the command.
    pub fn new(forwarded: &'a ForwardedProposals, id: u64) -> (Self, OutcomeSender) {
        let (outcome_tx, outcome) = oneshot::channel();
        let request = AwaitedOutcome {
            forwarded,
            id,
            outcome,
            is_resolved: false,
        };
        (request, outcome_tx)
    }

    pub async fn wait(mut self) -> ProposalOutcome {
        let outcome = (&mut self.outcome).await;
        self.is_resolved = outcome.is_ok();
        outcome.map_err(|_| ProposeError::Unknown("this member is stopping".to_string()))?
    }
}

impl Drop for AwaitedOutcome<'_> {
    fn drop(&mut self) {
        if !self.is_resolved {
            // A command that is still queued must not be registered after it was canceled.
            self.outcome.close();
            self.forwarded.cancel(self.id);
        }
    }
}
