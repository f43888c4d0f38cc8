//! The time limit of a call, which all its attempts, logins and reconnections share.

use std::time::Duration;

use tokio::time::Instant;

/// A write that is sent with less time left would only turn a clear failure into an unknown outcome.
const MIN_ATTEMPT: Duration = Duration::from_millis(50);

/// The part of a call that its deadline limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All of it. The server receives the deadline too.
    Call,
    /// The opening of a stream.
    Opening,
    /// The time until the request is sent, for a response that may take arbitrarily long.
    Sending,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    pub at: Instant,
    pub scope: Scope,
    timeout: Duration,
    /// Whether the call fails once it has tried every endpoint.
    fails_fast: bool,
}

impl Deadline {
    pub fn after(timeout: Duration, scope: Scope, fails_fast: bool) -> Deadline {
        Deadline {
            at: Instant::now() + timeout,
            scope,
            timeout,
            fails_fast,
        }
    }

    pub fn restart(&mut self) {
        self.at = Instant::now() + self.timeout;
    }

    pub fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// Whether the call should try the endpoints again, if that takes `duration`.
    pub fn allows_retry(&self, duration: Duration) -> bool {
        !self.fails_fast && self.remaining() > duration + MIN_ATTEMPT
    }

    pub fn describe_expiry(&self) -> String {
        format!("no response within {:?}", self.timeout)
    }
}
