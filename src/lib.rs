//! Pontoon: a replicated key-value store that implements the etcd v3 API.
//!
//! # The tour
//!
//! This section traces three requests through the code.
//!
//! **A put**, on any member:
//!
//! 1. [`port`] accepts the connection, and passes gRPC requests through [`grpc::Grpc`] to [`api::Services`].
//!    The most frequent methods, such as a put, bypass tonic there (`api::kv::unary`).
//! 2. `api::kv` checks the request and calls [`Server::write_as`](server::Server::write_as), which
//!    authenticates the caller.
//! 3. [`Proposer::submit`](server::proposals::Proposer::submit) encodes a command. On a follower,
//!    `server::proposals::forwarder` sends it to the leader. [`server::proposals`] lists the limits on the way.
//! 4. On the leader, [`ProposalBatcher::enqueue`](raft::proposals::batcher::ProposalBatcher::enqueue) passes
//!    it to openraft. openraft writes it with [`LogStore`](raft::log::log_store::LogStore) to the write-ahead
//!    log ([`Wal::append`](pontoon_store::storage::wal::Wal::append)), and replicates it through [`raft::network`].
//! 5. Once a majority has the entry on disk, it is committed. Every member then applies it:
//!    [`StateMachine`](raft::apply::state_machine::StateMachine) passes it to `Applier::apply`. That calls
//!    [`State::try_apply`](pontoon_store::state::State::try_apply), which writes a new revision to [`mvcc`](pontoon_store::mvcc),
//!    and later
//!    [`State::publish`](pontoon_store::state::State::publish), which makes it visible.
//! 6. The member that received the request returns the response after it has applied the entry itself.
//! 7. Later, `raft::apply::persist_thread` writes the changes and the applied index to the storage engine.
//!
//! **A linearizable get**:
//!
//! 1. `api::kv` checks the request and calls
//!    [`ReadBarrier::wait_linearizable`](server::read_barrier::ReadBarrier::wait_linearizable).
//! 2. The barrier gets the read index from the leader, which first confirms its leadership with a majority
//!    ([`ReadIndexBatcher::read_index`](raft::read_index::ReadIndexBatcher::read_index)), and waits until
//!    this member has applied that entry. All waiting reads share one read index request.
//! 3. [`Server::read_as`](server::Server::read_as) checks the permissions, and
//!    [`Reader::encoded_range`](pontoon_store::state::Reader::encoded_range) reads a [`View`](pontoon_store::mvcc::View) of the store,
//!    without a lock. A serializable read skips the barrier and starts here.
//! 4. A response that is too large for that one pass is measured, and then sent in pieces by `api::streamed`.
//!
//! **A watch event**, after step 5 of the put:
//!
//! 1. The state machine puts the changes into the [`ChangeFeed`](raft::apply::change_feed::ChangeFeed).
//! 2. A thread of [`Watches`](server::watches::Watches) receives them, and
//!    [`Hub::dispatch`](server::watches::hub::Hub::dispatch) adds each event to the `SendQueue` of every
//!    stream with a matching watcher. Watchers that lag behind are served from the store, by
//!    [`Hub::catch_up`](server::watches::hub::Hub::catch_up).
//! 3. `api::watch` writes the queued events to the client.
//!
//! # Crates
//!
//! This crate is the server and the `pontoon` binary. The others build without it:
//!
//! | crate | contents |
//! |---|---|
//! | [`pontoon_proto`] | protobuf messages ([`pb`]), API errors, lock keys, login proofs, status JSON |
//! | [`pontoon_transport`] | HTTP/2, [`tls`], DNS |
//! | [`pontoon_client`] | a [`client`] for any etcd endpoint |
//! | [`pontoon_store`] | the write-ahead log, the revisions of keys, and the deterministic state machine |
//! | [`pontoon_archive`] | backups, and the client that copies all changes to a directory or a bucket |
//! | [`pontoon_cli`] | etcdctl's subcommands; benchmark, fault injection, diagnosis and migration tools |
//!
//! # Modules
//!
//! A module imports only modules that are above it in this table. `simulation` and `count` drive them all.
//!
//! | module | contents |
//! |---|---|
//! | [`fraction`], [`tasks`] | shares of a limit; batching of queued requests; rate limits for log lines |
//! | [`config`], [`journal`] | settings; notable events |
//! | [`traces`], [`metrics`] | slow request warnings and distributed tracing; counters |
//! | [`admission`] | fair shares of memory, read threads and the write window for clients |
//! | [`raft`] | openraft with our log, state machine and network |
//! | [`server`] | a running member: proposals, reads, leases, watches, authentication, membership |
//! | [`api`] | etcd's gRPC services |
//! | [`grpc`] | the entry point to those services: request memory, deadlines, counters |
//! | [`http`] | JSON gateway, health, metrics, web page |
//! | [`port`] | sockets and connections; passes each request to `grpc` or `http` |
//! | [`lifecycle`] | startup and graceful shutdown |
//! | [`cli`] | the entry point, and the subcommands that need the server's code |
//!
//! `docs/internals/architecture.md` lists the invariants, and has an index of the source by topic.
// The documentation of a module also links to its private items.
#![allow(rustdoc::private_intra_doc_links)]

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

mod admission;
mod api;
mod audit;
pub mod cli;
mod config;
#[cfg(feature = "count")]
mod count;
mod fraction;
mod grpc;
mod http;
mod journal;
mod lifecycle;
mod metrics;
mod port;
mod process;
mod raft;
mod server;
#[cfg(test)]
mod simulation;
mod tasks;
mod traces;

pub use pontoon_client as client;
pub use pontoon_proto::pb;
pub use pontoon_transport::tls;

// Helpers shared with the integration tests refer to this crate as `pontoon`.
#[cfg(test)]
extern crate self as pontoon;

/// Internal API for `benches/` and the integration tests. It may change at any time.
#[doc(hidden)]
pub mod internals {
    pub use pontoon_archive::backup::Backup;
    pub use pontoon_store::state::{EntryPosition, Options, Persister, State};
    pub use pontoon_store::storage::fs::{RealFs, free_bytes};
    pub use pontoon_store::storage::wal::{Wal, WalOptions};
    pub use pontoon_store::storage::{Batch, MemoryEngine, keys, open_engine};

    pub use crate::config::{SETTINGS, Setting, Support, spellings};
    #[cfg(feature = "count")]
    pub use crate::count::run as count;
    pub use crate::http::all_paths as http_paths;
    pub use crate::raft::entry::new_log_id;
    pub use crate::raft::{CommandBytes, Entry};
    pub use crate::server::auth::jwt::install_provider as install_jwt_provider;
}
