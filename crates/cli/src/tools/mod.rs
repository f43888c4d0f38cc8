//! Cluster tools: a local cluster, fault injection, benchmarks, diagnostics and migration.
//!
//! A command belongs here if it does more than send a request and print the response; simpler ones are in
//! [`crate::commands`]. Each command's module exports `Args`, its clap definition, and `run()`.

pub mod bench;
pub mod chaos;
pub mod cluster;
pub mod doctor;
pub mod events;
pub mod import;
pub mod init;
pub mod mirror;
mod replication;
pub(crate) mod status;
pub mod top;
