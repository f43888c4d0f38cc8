//! Building blocks for background work: dedicated threads, batching of queued items, and progress reports.

pub mod batch;
pub mod progress;
pub mod rounds;
pub mod threads;
