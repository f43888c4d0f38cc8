//! The data of one Pontoon member: its write-ahead log, and the state that results from applying commands.
//!
//! This crate has no consensus and no network. Its three layers also have no clock and no randomness, so all
//! members get the same result from the same commands. Each layer imports only those below it:
//!
//! | layer | contents | start with |
//! |---|---|---|
//! | [`state`] | the state machine, which executes etcd's requests | [`State`](state::State) applies commands, and [`Reader`](state::Reader) serves reads |
//! | [`mvcc`] | the revisions of all keys | [`Store`](mvcc::Store), and its [`View`](mvcc::View) of one revision |
//! | [`storage`] | files | [`Wal`](storage::wal::Wal) for the log, and [`Engine`](storage::Engine) for the state |
//!
//! The caller decides when work is done. It applies a command with [`State::try_apply`](state::State::try_apply),
//! makes the result visible with [`State::publish`](state::State::publish), and later writes it to the engine
//! with a [`Persister`](mvcc::Persister). Only the log has a thread of its own.
//!
//! Three more modules are shared with the server: [`threads`] for blocking work, [`progress`] for reports on
//! slow operations, and [`injected_bugs`].
//!
//! A simulation substitutes [`SimFs`](storage::fs::SimFs) for the disk, [tasks](threads::simulated) for threads,
//! and [small sizes](storage::Sizes) for the real ones.
// The documentation of a module also links to its private items.
#![allow(rustdoc::private_intra_doc_links)]

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

pub mod injected_bugs;
pub mod mvcc;
pub mod progress;
pub mod state;
pub mod storage;
pub mod threads;
