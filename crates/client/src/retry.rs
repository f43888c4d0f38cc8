//! Retries requests until an endpoint responds.

use std::time::Duration;

use tonic::Code::{Cancelled, DeadlineExceeded, Internal, ResourceExhausted, Unavailable, Unknown};

use super::{ApiError, ClientError, Error};

/// A failover takes milliseconds, so the first delay is short.
const FIRST_DELAY: Duration = Duration::from_millis(2);
const MAX_DELAY: Duration = Duration::from_millis(200);

/// Exponential backoff between attempts.
pub(super) struct Backoff {
    delay: Duration,
    max_delay: Duration,
}

impl Backoff {
    pub fn up_to(max_delay: Duration) -> Backoff {
        Backoff {
            delay: FIRST_DELAY,
            max_delay,
        }
    }

    pub fn delay(&self) -> Duration {
        self.delay
    }

    pub async fn wait(&mut self) {
        tokio::time::sleep(self.delay).await;
        self.delay = (4 * self.delay).min(self.max_delay);
    }
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff::up_to(MAX_DELAY)
    }
}

impl ClientError {
    /// Whether the same request may succeed later. The first attempt may have taken effect, so the request
    /// must be idempotent.
    pub fn is_retryable(&self) -> bool {
        match self.code() {
            Some(ResourceExhausted) => self.api_error() == Some(ApiError::TooManyRequests),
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
///
/// ```
/// use std::cell::Cell;
///
/// use pontoon_client::{ClientError, retry};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), ClientError> {
/// // Stands in for a call such as `client.range(request.clone())` during an election.
/// let attempts = Cell::new(0);
/// let read = || async {
///     attempts.set(attempts.get() + 1);
///     if attempts.get() < 3 {
///         return Err(ClientError::from(tonic::Status::unavailable("etcdserver: no leader")));
///     }
///     Ok("value")
/// };
/// let value = retry(|error| eprintln!("retrying: {error}"), read).await?;
/// assert_eq!((value, attempts.get()), ("value", 3));
/// # Ok(())
/// # }
/// ```
pub async fn retry<T, F>(report: impl Fn(&ClientError), attempt: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut backoff = Backoff::default();
    loop {
        match attempt().await {
            Err(error) if error.is_retryable() => report(&error),
            result => return result,
        }
        backoff.wait().await;
    }
}

/// Repeats an operation for as long as it fails with [`Error::Unavailable`].
pub(super) async fn until_available<T, E: Into<Error>, F>(attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, E>>,
{
    let mut backoff = Backoff::default();
    loop {
        match attempt().await.map_err(E::into) {
            Err(Error::Unavailable(error)) => tracing::debug!(%error, "request failed; retrying"),
            result => return result,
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
    async fn retry_after(errors: &[Status]) -> (Result<(), String>, usize) {
        let count = Cell::new(0);
        let attempt = || async {
            let error = errors.get(count.replace(count.get() + 1));
            error.map_or(Ok(()), |status| Err(ClientError::Server(status.clone())))
        };
        let outcome = retry(|_| (), attempt).await;
        (outcome.map_err(|error| error.to_string()), count.get())
    }

    #[test]
    async fn only_transient_errors_are_retried() {
        let busy = Status::resource_exhausted("etcdserver: too many requests");
        assert_eq!(
            retry_after(&[Status::unavailable("down"), busy]).await,
            (Ok(()), 3)
        );
        let full = Status::resource_exhausted("etcdserver: mvcc: database space exceeded");
        let expected = Err(full.message().to_string());
        assert_eq!(
            retry_after(&[Status::unavailable("down"), full]).await,
            (expected, 2)
        );
    }
}
