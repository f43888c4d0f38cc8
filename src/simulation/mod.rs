//! Whole clusters in one thread: members with their real code, from the client port down to the bytes of their logs, on a
//! simulated disk and clock, and clients that use them through etcd's API. A seed decides settings, load and faults, and
//! gives the same run each time.
//!
//! | file | |
//! |---|---|
//! | [`plan`] | what happens in a run, from its seed |
//! | [`world`], `faults` | the run: everybody's turn, and what is broken meanwhile |
//! | [`sickness`] | a lasting fault, during which the healthy members must serve |
//! | [`member`], [`network`] | a member on a disk and a clock of its own; the links between all |
//! | `files` | damage to value files and snapshots, and checks of what is on a disk |
//! | [`trees`] | the stand-in for sled's tree |
//! | [`clients`], `users` | load, and whether clients saw what they were promised |
//! | `operator` | commands that change the membership |
//! | [`ledger`] | whether the members agree, checked as they apply |
//! | [`story`] | the run in words |
//! | [`runner`] | runs seeds in processes of their own, and makes failures smaller |
//!
//! `docs/internals/simulation.md` tells how to use it.

mod clients;
mod faults;
mod files;
mod ledger;
mod member;
mod network;
mod operator;
mod plan;
mod runner;
mod sickness;
mod story;
#[allow(dead_code, reason = "the tests of real processes use more of it")]
mod support;
mod trees;
mod users;
mod world;
