//! Helpers for long-running tasks: batching of queued items and of timers, and rate limits for log lines.

pub mod batch;
pub mod erased;
pub mod log_limit;
pub mod rounds;
pub mod tick;
