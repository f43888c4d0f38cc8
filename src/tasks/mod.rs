//! Building blocks for background work: dedicated threads, and batching of queued items.

pub mod batch;
pub mod threads;
