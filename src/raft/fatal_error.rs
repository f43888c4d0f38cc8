//! Errors after which this member must stop: a failed disk, corruption, a stopped Raft core. The first one is
//! kept.

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tonic::Status;

use crate::raft::Raft;

/// Reports fatal errors and lets tasks wait for them. Clones share the state.
#[derive(Clone, Default)]
pub struct FatalErrorSignal {
    reason: watch::Sender<Option<String>>,
}

impl FatalErrorSignal {
    /// Reports a fatal error. Only the first report is kept and logged: later ones are its consequences, and
    /// could follow the error that the process prints last.
    pub fn report(&self, reason: String) {
        self.reason.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                tracing::error!(%reason, "this member must stop");
                *first = Some(reason);
            }
            is_first
        });
    }

    /// Waits for the first report, and returns its reason.
    pub async fn wait(&self) -> String {
        let mut reason = self.reason.subscribe();
        let reported = reason.wait_for(Option::is_some).await;
        let reported = reported.ok().and_then(|reason| reason.clone());
        match reported {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }
}

/// Reports a fatal error if openraft's core stops unexpectedly, which closes its channels.
pub(in crate::raft) async fn watch_core(raft: Raft, failure: FatalErrorSignal) {
    // The vote changes rarely; all metrics change with every entry.
    let mut changes = raft.watch_vote_progress();
    while changes.changed().await.is_ok() {}
    let state = raft.metrics().borrow_watched().running_state.clone();
    match state {
        Err(openraft::errors::Fatal::Stopped) | Ok(()) => {}
        Err(fatal) => failure.report(format!("raft stopped: {fatal}")),
    }
}

/// The response to a peer's request after Raft or one of its tasks has stopped.
pub(super) fn stopping(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this member is stopping: {error}"))
}
