//! A timeout for successive calls that shares one timer.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

/// The timer is reset only when it fires. That is much cheaper than one timer per call, because nearly all
/// calls finish in time.
pub struct CallTimeout {
    limit: Duration,
    timer: Pin<Box<Sleep>>,
}

impl CallTimeout {
    pub fn new(limit: Duration) -> CallTimeout {
        CallTimeout {
            limit,
            timer: Box::pin(sleep(limit)),
        }
    }

    /// Fails with DeadlineExceeded if the call takes longer than the limit.
    pub async fn apply<T>(&mut self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let end = Instant::now() + self.limit;
        let mut call = pin!(call);
        poll_fn(|cx| {
            if let ready @ Poll::Ready(_) = call.as_mut().poll(cx) {
                return ready;
            }
            while self.timer.as_mut().poll(cx).is_ready() {
                if Instant::now() >= end {
                    return Poll::Ready(Err(Status::deadline_exceeded("request timed out")));
                }
                self.timer.as_mut().reset(end);
            }
            Poll::Pending
        })
        .await
    }
}
