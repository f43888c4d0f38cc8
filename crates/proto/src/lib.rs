//! The protocol that Pontoon's members and clients share: protobuf messages, gRPC services and API errors.
//!
//! This crate does no I/O. `build.rs` generates [`pb`] from the `proto/` directory of the repository.

pub mod codec;
pub mod error;
pub mod lock_queue;
pub mod login_proof;
pub mod pb;

/// The version reported to clients. Clients use it to select features, so it is the etcd version that this
/// server is compatible with.
pub const ETCD_VERSION: &str = "3.5.24";
