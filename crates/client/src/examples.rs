//! Complete programs, from the repository's `examples` directory.
//!
//! Start a cluster with `cargo run -- cluster` before you run them. The integration tests run each one
//! against a real cluster.
//!
//! # Watch a configuration
//!
#![doc = concat!("```no_run\n", include_str!("../../../examples/config_watch.rs"), "```")]
//!
//! # Elect a leader
//!
#![doc = concat!("```no_run\n", include_str!("../../../examples/leader_election.rs"), "```")]
//!
//! # Compare and swap
//!
#![doc = concat!("```no_run\n", include_str!("../../../examples/compare_and_swap.rs"), "```")]
