//! Batching of queued items, for the tasks that serve them.

pub mod batch;
pub mod rounds;
