//! A time limit for stalls instead of whole transfers, so that a slow link still makes progress.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Awaits a call, and fails with `Unavailable` once it has made no progress for `limit`. `progress_at` returns
/// the time of its latest progress.
pub async fn unless_stalled<T>(
    limit: Duration,
    progress_at: impl Fn() -> Option<Instant>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut call = pin!(call);
    let mut since = Instant::now();
    loop {
        if let Ok(result) = timeout_at(since + limit, &mut call).await {
            return result;
        }
        // The limit restarts at the time of the progress, so that no stall gets more than `limit`.
        let progress_at = progress_at().filter(|at| *at > since);
        since = progress_at.ok_or_else(|| Status::unavailable("request timed out"))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test(start_paused)]
    async fn call_fails_at_the_limit_after_its_last_progress() {
        for (progress_s, ends_s, is_ok) in [(0, 2, false), (1, 3, false), (7, 9, false), (29, 30, true)] {
            let start = Instant::now();
            let progress_at = || Some(Instant::now().min(start + progress_s * SECOND));
            let call = async {
                tokio::time::sleep(30 * SECOND).await;
                Ok(())
            };
            let result = unless_stalled(2 * SECOND, progress_at, call).await;
            assert_eq!((start.elapsed(), result.is_ok()), (ends_s * SECOND, is_ok));
        }
    }
}
