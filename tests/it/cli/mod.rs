//! The `pontoon` command and its tools.

mod apply;
mod bench;
mod chaos;
mod commands;
mod doctor;
mod events;
mod every_command;
mod first_steps;
pub mod history;
pub mod kubernetes;
mod local_cluster;
mod member_names;
mod revert;
mod revert_by_author;
mod revert_by_label;
mod revert_model;
mod top;
mod verdicts;
