//! The client side of the `pontoon` command: etcdctl's subcommands and the cluster tools.
//!
//! Everything here reaches a cluster through its public API, so this crate builds without the server.
//! Subcommands that send a request or two are in [`commands`], larger ones in [`tools`], and the code that
//! they share in [`terminal`].
// The documentation of a module also links to its private items.
#![allow(rustdoc::private_intra_doc_links)]

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

pub mod commands;
mod kubernetes;
pub mod terminal;
pub mod tools;
