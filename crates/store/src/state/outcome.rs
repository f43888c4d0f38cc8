//! The input and output types of applying a command.

use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::ResponseHeader;
use pontoon_proto::pb::pontoon::command::Authenticated;
use pontoon_proto::pb::pontoon::command::reply::Response;

use super::counts::OpCounts;
use crate::storage;

/// Position of a command in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryPosition {
    /// The term of the leader that appended the entry.
    pub term: u64,
    pub index: u64,
}

/// The result of one command.
#[derive(Debug)]
pub struct ApplyOutcome {
    /// The response for the proposer, if it is waiting on this member.
    pub response: Result<Response, Error>,
    /// The number of keys put and deleted, all at `revision`.
    pub change_count: usize,
    pub revision: i64,
    /// The change to apply to this member's token table.
    pub tokens: Option<TokenChange>,
    /// The lease changes, for the lessor.
    pub leases: LeaseChanges,
    /// The operation counts, for metrics.
    pub counts: OpCounts,
}

/// A change to the tokens that were granted below [`TOKEN_LEVEL`](super::TOKEN_LEVEL). They are not part of the
/// replicated state: each member keeps them in memory and updates them from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// A user authenticated and received this token.
    Granted(Authenticated),
    /// All tokens of a user are invalid.
    Revoked(String),
    /// All tokens are invalid.
    AllRevoked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    pub id: i64,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The remaining seconds at the last checkpoint, if there has been one since the grant or the last
    /// renewal.
    pub remaining: Option<i64>,
    /// The log index of the grant, which distinguishes leases that have the same id.
    pub granted_at: u64,
}

/// A change to one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    Granted(Lease),
    /// Revoked or expired.
    Revoked {
        id: i64,
        /// See [`Lease::granted_at`].
        granted_at: u64,
    },
    /// The lease's remaining TTL was set or cleared.
    Checkpointed(Lease),
}

/// The lease changes made by one command, in order.
pub type LeaseChanges = Vec<LeaseChange>;

/// Why a command failed.
#[derive(Debug)]
pub(super) enum ApplyError {
    /// The command was rejected, identically on every member.
    Refused(Error),
    /// A local failure. This member must stop.
    Local(storage::Error),
}

impl From<Error> for ApplyError {
    fn from(error: Error) -> Self {
        ApplyError::Refused(error)
    }
}

impl From<storage::Error> for ApplyError {
    fn from(error: storage::Error) -> Self {
        ApplyError::Local(error)
    }
}

/// Builds a response header with only the revision. The service fills in the other fields.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}
