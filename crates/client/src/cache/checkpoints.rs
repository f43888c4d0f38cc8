//! Takes a [`Checkpoint`] every second, for all caches of a client together.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::freshness::Checkpoint;
use crate::clock::BootInstant;
use crate::watch::current_header;
use crate::{Client, ClientError};

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Checkpoints {
    last_attempt: Mutex<Option<Instant>>,
    latest: watch::Sender<Option<Checkpoint>>,
}

impl Client {
    /// Reads a key that the client has permission for.
    pub(super) async fn checkpoint(&self, key: &Bytes) -> Result<Checkpoint, ClientError> {
        let sent = BootInstant::now();
        let header = current_header(self, key).await?;
        Ok(Checkpoint { sent, header })
    }

    /// Passes each checkpoint to `record`. The first cache to find one overdue takes it.
    pub(super) async fn follow_checkpoints(&self, key: &Bytes, record: impl Fn(Checkpoint)) -> Infallible {
        let Checkpoints { last_attempt, latest } = &*self.checkpoints;
        let mut changes = latest.subscribe();
        loop {
            if timeout(INTERVAL, changes.changed()).await.is_ok() {
                let checkpoint = *changes.borrow_and_update();
                checkpoint.into_iter().for_each(&record);
                continue;
            }
            {
                let mut last_attempt = last_attempt.lock();
                if last_attempt.is_some_and(|at| at.elapsed() < INTERVAL) {
                    continue;
                }
                *last_attempt = Some(Instant::now());
            }
            match self.checkpoint(key).await {
                Ok(checkpoint) => drop(latest.send_replace(Some(checkpoint))),
                Err(error) => {
                    tracing::debug!(%error, "failed to confirm that the caches are current");
                    // Another cache may still have permission for its key.
                    if !error.is_retryable() {
                        *last_attempt.lock() = None;
                    }
                }
            }
        }
    }
}
