//! The `pontoon` command and its tools.

mod bench;
mod chaos;
mod commands;
mod doctor;
mod events;
mod local_cluster;
mod top;
