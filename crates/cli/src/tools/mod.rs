//! Commands around a cluster that etcdctl lacks: a local cluster, fault injection, load, diagnosis, migration.
//!
//! A command belongs here if it does more than send a request and print the response; those that do no more are verbs
//! of [`crate::commands`]. Each module has `command()`, the clap definition, and `run()`. What all of them need is in
//! [`crate::terminal`].

pub mod bench;
pub mod chaos;
pub mod cluster;
pub mod doctor;
pub mod events;
pub mod import;
pub mod mirror;
pub mod top;
