//! Sends a call, and repeats it at other endpoints if that is safe.
//!
//! A *round* tries each endpoint. If none could execute the request, further rounds follow until the deadline.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_transport::root_cause::root_cause;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, TimeoutExpired};

use super::{Connection, Deadline, Failure, Router, Scope};
use crate::retry::Backoff;
use crate::{ApiError, ClientError};

/// A lock request that fails after this long was waiting in the queue.
const MIN_WAIT: Duration = Duration::from_secs(1);
/// A member without a leader rejects a request within about this time.
const MAX_ROUND: Duration = Duration::from_secs(3);

/// Whether a call may be repeated when its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// A second execution changes nothing.
    Idempotent,
    /// Like `Idempotent`, for a call that waits in the queue of the Lock or Election service.
    Queued,
    /// A second execution could change the result.
    Never,
}

impl Retry {
    /// Whether a failure after `duration` only interrupted a wait. A wait can outlast any number of members
    /// and tokens, so such a failure does not count toward a limit.
    pub fn was_waiting(self, duration: Duration) -> bool {
        self == Retry::Queued && duration >= MIN_WAIT
    }
}

/// Limits the failed attempts of a round: one for each endpoint, and one more for a broken connection.
struct Budget {
    retry: Retry,
    endpoints: usize,
    left: usize,
    has_reconnected: bool,
}

impl Budget {
    fn new(retry: Retry, endpoints: usize) -> Budget {
        Budget {
            retry,
            endpoints,
            left: endpoints,
            has_reconnected: false,
        }
    }

    fn charge(&mut self, failure: Failure, duration: Duration) {
        match failure {
            Failure::Disconnected | Failure::Interrupted if self.retry == Retry::Never => self.left = 0,
            _ if self.endpoints > 1 && self.retry.was_waiting(duration) => self.left = self.endpoints,
            Failure::TimedOut | Failure::Final => self.left = 0,
            Failure::Unsent | Failure::Disconnected if !self.has_reconnected => self.has_reconnected = true,
            _ => self.left = self.left.saturating_sub(1),
        }
    }

    fn allows_attempt(&self, in_flight: usize) -> bool {
        let max_in_flight = if self.retry == Retry::Never {
            1
        } else {
            // A single endpoint can be replaced during the call.
            self.endpoints.max(2)
        };
        self.left > 0 && in_flight < max_in_flight
    }
}

impl Router {
    /// Runs `attempt` until it gets a response. `name` identifies the call in the debug log.
    pub async fn dispatch<U, F>(
        &self,
        name: &str,
        retry: Retry,
        mut deadline: Deadline,
        attempt: impl Fn(Arc<Connection>) -> F,
    ) -> Result<U, ClientError>
    where
        F: Future<Output = Result<U, Status>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let before = deadline.remaining();
            let result = self.round(name, retry, &mut deadline, &attempt).await;
            // A round that the deadline cut short would report a timeout instead of the cause.
            let round = before.saturating_sub(deadline.remaining()).min(MAX_ROUND);
            if !result.as_ref().is_err_and(is_premature) || !deadline.allows_retry(backoff.delay() + round) {
                return result;
            }
            backoff.wait().await;
        }
    }

    async fn round<U, F>(
        &self,
        name: &str,
        retry: Retry,
        deadline: &mut Deadline,
        attempt: &impl Fn(Arc<Connection>) -> F,
    ) -> Result<U, ClientError>
    where
        F: Future<Output = Result<U, Status>>,
    {
        let endpoints = self.target().endpoints;
        let mut budget = Budget::new(retry, endpoints.len());
        let mut in_flight = FuturesUnordered::new();
        // The connection of the newest attempt, while any attempt is in flight.
        let mut latest: Option<Arc<Connection>> = None;
        loop {
            let allows_attempt = budget.allows_attempt(in_flight.len());
            let is_limited = deadline.scope != Scope::Sending || in_flight.is_empty();
            let error = tokio::select! {
                biased;
                Some(Attempt { connection, duration, result }) = in_flight.next() => {
                    let (failure, error) = match result {
                        Ok(response) => return Ok(response),
                        Err(failed) => failed,
                    };
                    if failure == Failure::Final {
                        return Err(error);
                    }
                    if deadline.scope == Scope::Sending && duration >= MIN_WAIT {
                        deadline.restart();
                    }
                    self.abandon(&connection);
                    budget.charge(failure, duration);
                    error
                }
                () = sleep_until(deadline.at), if is_limited => {
                    let Some(connection) = latest else {
                        return Err(ClientError::unreachable(&endpoints.join(","), deadline.describe_expiry()));
                    };
                    self.abandon(&connection);
                    return Err(error_of(retry, &connection, Status::from_error(Box::new(TimeoutExpired(())))));
                }
                next = self.next_connection(retry, latest.clone()), if allows_attempt => match next {
                    Ok(connection) => {
                        latest = Some(connection.clone());
                        in_flight.push(self.run(name, retry, connection.clone(), attempt(connection)));
                        continue;
                    }
                    Err(error) => {
                        budget.left = 0;
                        error
                    }
                },
            };
            if in_flight.is_empty() {
                if !budget.allows_attempt(0) {
                    return Err(error);
                }
                latest = None;
            }
        }
    }

    /// Returns the connection for the next attempt. If one is in flight on `latest`, waits until that
    /// connection is superseded.
    async fn next_connection(
        &self,
        retry: Retry,
        latest: Option<Arc<Connection>>,
    ) -> Result<Arc<Connection>, ClientError> {
        let Some(latest) = latest else {
            return match retry {
                Retry::Idempotent => self.connection().await,
                Retry::Queued => self.verified_connection().await,
                Retry::Never => self.established_connection().await,
            };
        };
        latest.superseded().await;
        let connection = self.connection().await?;
        // etcd deletes the key of a canceled lock request, even if a second request has acquired the lock
        // with that key. So the attempts must not overlap.
        if retry == Retry::Queued && connection.is_etcd().await {
            return std::future::pending().await;
        }
        Ok(connection)
    }

    /// A load balancer without a backend accepts a connection and closes it. The outcome of a write that was
    /// sent on it would be unknown.
    async fn established_connection(&self) -> Result<Arc<Connection>, ClientError> {
        let connection = self.verified_connection().await?;
        if let Err(status) = connection.establish().await {
            self.abandon(&connection);
            let mismatch = connection.find_mismatch(self.options()).await;
            return Err(mismatch
                .unwrap_or_else(|| ClientError::unreachable(&connection.endpoint, root_cause(&status))));
        }
        Ok(connection)
    }

    async fn run<U>(
        &self,
        name: &str,
        retry: Retry,
        connection: Arc<Connection>,
        attempt: impl Future<Output = Result<U, Status>>,
    ) -> Attempt<U> {
        let started = Instant::now();
        let result = attempt.await;
        let duration = started.elapsed();
        tracing::debug!(
            endpoint = connection.endpoint,
            request = name.rsplit("::").next(),
            took = ?duration,
            error = result.as_ref().err().map(|status| format!("{:?}: {}", status.code(), status.message())),
            "called"
        );
        let result = match result {
            Ok(response) => Ok(response),
            Err(status) => Err(self.classify(retry, &connection, status).await),
        };
        Attempt {
            connection,
            duration,
            result,
        }
    }

    async fn classify(
        &self,
        retry: Retry,
        connection: &Connection,
        status: Status,
    ) -> (Failure, ClientError) {
        let failure = Failure::of(&status);
        if matches!(failure, Failure::Unsent | Failure::Disconnected)
            && let Some(mismatch) = connection.find_mismatch(self.options()).await
        {
            return (Failure::Rejected, mismatch);
        }
        (failure, error_of(retry, connection, status))
    }
}

fn error_of(retry: Retry, connection: &Connection, status: Status) -> ClientError {
    let failure = Failure::of(&status);
    let was_turned_away = failure == Failure::Disconnected && !connection.is_established();
    if failure == Failure::Unsent || (was_turned_away && retry != Retry::Never) {
        ClientError::unreachable(&connection.endpoint, root_cause(&status))
    } else if retry == Retry::Never && Failure::is_ambiguous(&status) {
        ClientError::outcome_unknown(status)
    } else {
        status.into()
    }
}

/// Whether the request was not executed, for a reason that usually passes.
fn is_premature(error: &ClientError) -> bool {
    use ApiError::{NoLeader, NotInCluster, Repairing};

    matches!(error, ClientError::Unreachable { .. })
        || matches!(error.api_error(), Some(NoLeader | NotInCluster | Repairing))
}

/// A completed attempt.
struct Attempt<U> {
    connection: Arc<Connection>,
    duration: Duration,
    result: Result<U, (Failure, ClientError)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of attempts at three endpoints that all fail in this way, up to 100.
    fn attempts(retry: Retry, failure: Failure, duration: Duration) -> usize {
        let mut budget = Budget::new(retry, 3);
        let mut count = 0;
        while budget.allows_attempt(0) && count < 100 {
            budget.charge(failure, duration);
            count += 1;
        }
        count
    }

    #[test]
    fn write_is_repeated_only_if_it_was_not_executed() {
        for failure in [Failure::Disconnected, Failure::Interrupted, Failure::TimedOut] {
            assert_eq!(attempts(Retry::Never, failure, MIN_WAIT), 1);
        }
        assert_eq!(attempts(Retry::Never, Failure::Rejected, MIN_WAIT), 3);
        assert!(!Budget::new(Retry::Never, 3).allows_attempt(1));
    }

    #[test]
    fn only_a_waiting_lock_is_repeated_without_limit() {
        assert_eq!(attempts(Retry::Idempotent, Failure::Disconnected, MIN_WAIT), 4);
        assert_eq!(attempts(Retry::Queued, Failure::Disconnected, Duration::ZERO), 4);
        assert_eq!(attempts(Retry::Queued, Failure::Disconnected, MIN_WAIT), 100);
    }
}
