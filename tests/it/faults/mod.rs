//! Guarantees that hold while members are killed, paused and partitioned.

mod checkers;
pub mod crash;
pub mod failover;
mod forwarding;
mod locks;
mod power_loss;
mod watches;
