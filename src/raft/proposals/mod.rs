//! Proposals: commands submitted to the Raft log.
//!
//! On the leader, [`batcher`] appends them in batches. A follower forwards them to the leader
//! (`server::proposals::forwarder`), and [`forwarded`] derives their outcomes from the entries that the
//! follower applies. If a stream to the leader breaks, a `fence` settles which of its commands are in the
//! log. [`forward_codec`] encodes the outcome that the leader returns to the follower, and
//! [`forwarded_traces`] continues the follower's traces on the leader.

pub mod batcher;
mod fence;
pub mod forward_codec;
pub mod forwarded;
pub mod forwarded_traces;
pub mod space;
