//! Configuration and monitoring of a member.

mod metrics;
mod page;
mod settings;
