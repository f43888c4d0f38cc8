//! The integration tests, which run real `pontoon` processes. They form one binary, so that it is linked
//! only once. Shared helpers are in `tests/support`.
//!
//! `cargo test` runs a few tests of each feature. The others are marked `#[ignore]`, with a reason that
//! selects their tier: see "Tests" in CONTRIBUTING.md.

// Gives every `#[test]` a time limit.
#[macro_use]
extern crate pontoon_test;

#[path = "../support/mod.rs"]
mod support;

mod api;
mod archive;
mod auth;
mod cli;
mod client;
mod cluster;
mod compat;
mod docs;
mod faults;
mod migration;
mod operations;
mod overload;
mod storage;
mod tls;
