//! Batching of queued items and of timers, for the tasks that wait for them.

pub mod batch;
pub mod rounds;
pub mod tick;
