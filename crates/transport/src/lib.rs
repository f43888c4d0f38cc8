//! Peer and client connections: HTTP/2, gRPC framing, TLS and DNS.
//!
//! The main costs of HTTP/2 are system calls, task switches and buffers. Several of these modules exist to
//! reduce them:
//!
//! | module | purpose |
//! |---|---|
//! | [`address`] | parses a URL into a host and port, or a Unix socket |
//! | `host` | connects to a host name, even while DNS is slow or down |
//! | [`coalescing_writer`] | combines small writes into one system call |
//! | [`deferred_flush`] | flushes once per wake-up of a connection, not once per frame |
//! | [`connection_task`] | runs a connection and its requests in one task |
//! | [`grpc_frame`] | frames messages that are already encoded |
//! | [`keep_alive`] | detects a dead connection without closing a slow one |
//! | [`peer_channel`] | a gRPC channel to another member, built from the modules above |
//! | [`tls`] | loads certificates, reloads them when they change, and connects with or without TLS |
//! | [`upgrade`] | hands a connection to another protocol after an HTTP upgrade |
//! | [`dns`] | looks up SRV records |
//! | [`root_cause`](mod@root_cause) | explains why a connection failed |

// Gives every `#[test]` a time limit.
#[cfg(test)]
#[macro_use]
extern crate pontoon_test;

pub mod address;
pub mod coalescing_writer;
pub mod connection_task;
pub mod deferred_flush;
pub mod dns;
pub mod grpc_frame;
mod host;
pub mod keep_alive;
pub mod peer_channel;
pub mod root_cause;
pub mod tls;
pub mod upgrade;

pub use self::coalescing_writer::CoalescingWriter;
pub use self::connection_task::{ConnectionTask, InlineExecutor};
pub use self::deferred_flush::defer_flushes;
