//! Retries requests until an endpoint responds.

use std::time::Duration;

use tonic::Code::{Cancelled, DeadlineExceeded, Internal, ResourceExhausted, Unavailable, Unknown};

use super::ClientError;

/// A failover takes milliseconds, so the first delay is short.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// Exponential backoff between attempts.
#[derive(Default)]
pub(super) struct Backoff(Duration);

impl Backoff {
    pub async fn wait(&mut self) {
        self.0 = (4 * self.0).clamp(FIRST_PAUSE, MAX_PAUSE);
        tokio::time::sleep(self.0).await;
    }
}

impl ClientError {
    /// Whether the same request may succeed later. The first attempt may have taken effect, so the request must be
    /// idempotent.
    pub fn is_retryable(&self) -> bool {
        match self.code() {
            Some(ResourceExhausted) => self.to_string().contains("too many requests"),
            Some(code) => matches!(
                code,
                Unavailable | DeadlineExceeded | Unknown | Internal | Cancelled
            ),
            None => matches!(self, ClientError::Unreachable { .. }),
        }
    }
}

/// Retries an idempotent request until it succeeds or fails permanently. `report` is called with each error
/// before the next attempt.
pub async fn retry<T, F>(report: impl Fn(&ClientError), ask: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut backoff = Backoff::default();
    loop {
        match ask().await {
            Err(error) if error.is_retryable() => report(&error),
            answer => return answer,
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tonic::Status;

    use super::*;

    /// Fails with these errors, then succeeds. Returns the outcome and the number of attempts.
    async fn asked(errors: &[Status]) -> (Result<(), String>, usize) {
        let count = Cell::new(0);
        let ask = || async {
            let error = errors.get(count.replace(count.get() + 1));
            error.map_or(Ok(()), |status| Err(ClientError::Server(status.clone())))
        };
        let outcome = retry(|_| (), ask).await;
        (outcome.map_err(|error| error.to_string()), count.get())
    }

    #[tokio::test]
    async fn only_transient_errors_are_retried() {
        let busy = Status::resource_exhausted("etcdserver: too many requests");
        assert_eq!(asked(&[Status::unavailable("away"), busy]).await, (Ok(()), 3));
        let full = Status::resource_exhausted("etcdserver: mvcc: database space exceeded");
        let refused = Err(full.message().to_string());
        assert_eq!(asked(&[Status::unavailable("away"), full]).await, (refused, 2));
    }
}
