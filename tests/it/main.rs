//! The integration tests, which run real `pontoon` processes. They form one binary, so that it is linked
//! only once. Shared helpers are in `tests/support`.
//!
//! `cargo test` runs the tests that are quick and need only the Rust toolchain. The others are marked
//! `#[ignore]` with the reason, and run with `cargo test -- --ignored`. They fail if a program is missing.

// Gives every `#[test]` a time limit.
#[macro_use]
extern crate pontoon_test;

#[path = "../support/mod.rs"]
mod support;

mod api;
mod archive;
mod auth;
mod cli;
mod cluster;
mod compat;
mod docs;
mod faults;
mod migration;
mod operations;
mod storage;
mod tls;
