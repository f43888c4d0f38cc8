//! Waiting for a condition, with a time limit, until Ctrl-C.
//!
//! A run always heals its faults, so the first Ctrl-C only cancels the current wait, and the run then shuts
//! down gracefully. A second Ctrl-C cancels the shutdown.

use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Aborted {
    /// Ctrl-C.
    Interrupted,
    /// A time limit was exceeded, or an operation failed.
    Failed(String),
}

/// Counts SIGINT and SIGTERM.
#[derive(Clone)]
pub struct Interrupts {
    count: watch::Receiver<u32>,
    /// Signals up to this count are ignored.
    seen: u32,
}

impl Interrupts {
    pub fn listen() -> std::io::Result<Interrupts> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let (sender, count) = watch::channel(0);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                sender.send_modify(|count| *count += 1);
            }
        });
        Ok(Interrupts { count, seen: 0 })
    }

    /// Ignores all signals up to now.
    pub fn later(&self) -> Interrupts {
        Interrupts {
            seen: *self.count.borrow(),
            ..self.clone()
        }
    }

    /// Returns at the next signal.
    pub async fn next(&self) {
        let mut count = self.count.clone();
        if count.wait_for(|count| *count > self.seen).await.is_err() {
            // The listener has ended, so there is no next signal.
            std::future::pending().await
        }
    }

    /// Polls `probe` until it returns Some.
    pub async fn wait_until<T>(
        &self,
        limit: Duration,
        what: &str,
        mut probe: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, Aborted> {
        let found = async {
            loop {
                if let Some(found) = probe().await {
                    return found;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            found = tokio::time::timeout(limit, found) => found.map_err(|_| {
                let limit = pontoon_proto::duration::format(limit);
                Aborted::Failed(format!("timed out after {limit} waiting for {what}"))
            }),
            () = self.next() => Err(Aborted::Interrupted),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(1000);

    fn interrupts() -> (watch::Sender<u32>, Interrupts) {
        let (sender, count) = watch::channel(0);
        (sender, Interrupts { count, seen: 0 })
    }

    #[test]
    async fn wait_ends_with_success_a_timeout_or_an_interrupt() {
        let (sender, interrupts) = interrupts();
        let mut polls = 0;
        let third_poll = interrupts.wait_until(LONG, "the third poll", async || {
            polls += 1;
            (polls == 3).then_some(polls)
        });
        assert_eq!(third_poll.await, Ok(3));
        let never = async || None::<()>;
        let late = interrupts
            .wait_until(Duration::from_millis(5), "a leader", never)
            .await;
        let why = "timed out after 5ms waiting for a leader".to_string();
        assert_eq!(late, Err(Aborted::Failed(why)));
        sender.send_replace(1);
        assert_eq!(
            interrupts.wait_until(LONG, "a leader", never).await,
            Err(Aborted::Interrupted)
        );
        let later = interrupts.later();
        assert_eq!(later.wait_until(LONG, "this", async || Some(1)).await, Ok(1));
        sender.send_replace(2);
        assert_eq!(
            later.wait_until(LONG, "a leader", never).await,
            Err(Aborted::Interrupted)
        );
    }
}
