//! All API errors, grouped by what the caller should do next.
//!
//! One table gives each error its gRPC code and etcd's exact text, because clients in all languages match on
//! the text (etcd's list is in `api/v3rpc/rpctypes/error.go`). The table is a macro, so an error can't be
//! defined without a code and a text. Members also send errors to each other as text, which [`Error::parse`]
//! decodes.

use std::fmt;

/// gRPC status codes, with their numbers on the wire. Defined here, so that storage and state do not depend
/// on a gRPC crate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
#[allow(missing_docs)]
pub enum Code {
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// The numbers that follow the text of [`Error::EffectTooLarge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EffectLimit {
    mib: u32,
    batch_keys: u32,
}

impl EffectLimit {
    const NONE: EffectLimit = EffectLimit {
        mib: 0,
        batch_keys: 0,
    };

    /// A limit of `bytes`, within which a request can change `batch_keys` keys.
    pub fn new(bytes: u64, batch_keys: u32) -> EffectLimit {
        let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        EffectLimit { mib, batch_keys }
    }

    fn parse(text: &str) -> EffectLimit {
        let mut numbers = text.split(' ').filter_map(|word| word.parse().ok());
        EffectLimit {
            mib: numbers.next().unwrap_or(0),
            batch_keys: numbers.next().unwrap_or(0),
        }
    }
}

impl fmt::Display for EffectLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the smallest --memory-limit leaves {} MiB for one request; ",
            self.mib
        )?;
        match self.batch_keys {
            0 => write!(f, "compact the history, or raise the limit"),
            keys => write!(f, "retry in batches of {keys} keys"),
        }
    }
}

macro_rules! errors {
    ($( $(#[doc = $doc:literal])* $name:ident $(($detail:ident))? = $code:ident $text:literal, )*) => {
        /// An API error. The module documentation explains how it reaches the client.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Error { $( $(#[doc = $doc])* $name $(($detail))?, )* }

        impl Error {
            pub const ALL: &'static [Error] = &[$(Error::$name $(($detail::NONE))?),*];

            /// The gRPC code that etcd uses.
            pub fn code(self) -> Code { match self { $(Error::$name { .. } => Code::$code,)* } }

            /// The variant's name.
            pub fn name(self) -> &'static str { match self { $(Error::$name { .. } => stringify!($name),)* } }

            /// A short explanation of the error, taken from its doc comment.
            pub fn meaning(self) -> String {
                let doc = match self { $(Error::$name { .. } => concat!($($doc),*),)* };
                doc.trim().replace('`', "")
            }

            /// The exact error text, which is etcd's if etcd has this error.
            pub fn text(self) -> &'static str { match self { $(Error::$name { .. } => $text,)* } }
        }
    };
}

errors! {
    // The request is invalid and must be corrected. The result is the same on every member.
    /// A key is required.
    EmptyKey = InvalidArgument "etcdserver: key is not provided",
    /// `ignore_value` or `ignore_lease` was used on a key that does not exist, or a transaction has an empty
    /// operation.
    KeyNotFound = InvalidArgument "etcdserver: key not found",
    /// `ignore_value` was set together with a value.
    ValueProvided = InvalidArgument "etcdserver: value is provided",
    /// `ignore_lease` was set together with a lease.
    LeaseProvided = InvalidArgument "etcdserver: lease is provided",
    /// The transaction has more operations than `--max-txn-ops` allows.
    TooManyOps = InvalidArgument "etcdserver: too many operations in txn request",
    /// One transaction puts a key twice, or puts a key that it deletes.
    DuplicateKey = InvalidArgument "etcdserver: duplicate key given in txn request",
    /// The sort order or sort target is unknown.
    InvalidSortOption = InvalidArgument "etcdserver: invalid sort option",
    /// The request is larger than `--max-request-bytes`.
    RequestTooLarge = InvalidArgument "etcdserver: request is too large",
    /// A user name is required, or authentication is enabled and the request is not authenticated.
    UserEmpty = InvalidArgument "etcdserver: user name is empty",
    /// A role name is required.
    RoleEmpty = InvalidArgument "etcdserver: role name is empty",
    /// The grant request does not contain a permission.
    PermissionNotGiven = InvalidArgument "etcdserver: permission not given",
    /// The user is unknown or the password is wrong. The response does not reveal which.
    AuthFailed = InvalidArgument "etcdserver: authentication failed, invalid user ID or password",
    /// Passwords are hashed with bcrypt, which accepts at most 72 bytes.
    PasswordTooLong = InvalidArgument "bcrypt: password length exceeds 72 bytes",
    /// User and role names are limited to 32,768 bytes, as longer names cannot be stored in a backup.
    NameTooLong = InvalidArgument "pontoon: the name is longer than 32768 bytes",
    /// The `pontoon-label` metadata or header of a write is too long, or has other characters than printable ASCII.
    InvalidLabel = InvalidArgument "pontoon: a label must have 1 to 64 printable ASCII characters",
    /// A response is limited to 4 GiB, the maximum length of a gRPC message.
    ResponseTooLarge = ResourceExhausted "pontoon: the response is larger than 4 GiB",
    /// The response needs more memory than this member has for all its clients. Nothing was written.
    ResponseExceedsMemory = ResourceExhausted "pontoon: the response does not fit in this member's memory (--memory-limit): read it in pages",
    /// A login proof is valid only once, and must be newer than the last proof signed with the same key: sign
    /// a new one.
    LoginProofUsed = InvalidArgument "pontoon: this login was signed before the last one with that key",
    /// A login proof must have been signed within the last minute, by the clock of the member that receives
    /// it. If the proof is fresh, the client's or the member's clock is wrong.
    LoginProofExpired = InvalidArgument "pontoon: this login was not signed within the last minute",
    /// The public key is not in OpenSSH format, or is neither Ed25519 nor ECDSA P-256.
    BadPublicKey = InvalidArgument "pontoon: not an Ed25519 or ECDSA P-256 public key",
    /// The permission covers no keys, or the change would leave no user with the root role.
    InvalidAuthManagement = InvalidArgument "etcdserver: invalid auth management",
    /// Users or roles changed after the token was issued, or while the request was in progress: log in again.
    AuthOldRevision = InvalidArgument "etcdserver: revision of auth store is old",
    /// Authentication requires a user named root.
    RootUserNotExist = FailedPrecondition "etcdserver: root user does not exist",
    /// Authentication requires the root user to have the root role.
    RootRoleNotExist = FailedPrecondition "etcdserver: root user does not have root role",
    /// A user with this name already exists.
    UserAlreadyExists = FailedPrecondition "etcdserver: user name already exists",
    /// No such user.
    UserNotFound = FailedPrecondition "etcdserver: user name not found",
    /// A role with this name already exists.
    RoleAlreadyExists = FailedPrecondition "etcdserver: role name already exists",
    /// No such role.
    RoleNotFound = FailedPrecondition "etcdserver: role name not found",
    /// The user does not have the role.
    RoleNotGranted = FailedPrecondition "etcdserver: role is not granted to the user",
    /// The user does not have the public key.
    PublicKeyNotFound = FailedPrecondition "pontoon: the user does not have this public key",
    /// The user has the maximum number of public keys: revoke one that is no longer used.
    TooManyPublicKeys = FailedPrecondition "pontoon: the user has 64 public keys, which is the limit",
    /// The role does not have the permission.
    PermissionNotGranted = FailedPrecondition "etcdserver: permission is not granted to the role",
    /// Authentication is not enabled.
    AuthNotEnabled = FailedPrecondition "etcdserver: authentication is not enabled",
    /// The user does not have permission for this request.
    PermissionDenied = PermissionDenied "etcdserver: permission denied",
    /// The token is unknown or has expired: log in again.
    InvalidAuthToken = Unauthenticated "etcdserver: invalid auth token",
    /// The revision is older than the compaction revision.
    Compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted",
    /// The revision does not exist yet.
    FutureRevision = OutOfRange "etcdserver: mvcc: required revision is a future revision",
    /// A lease with this id already exists.
    LeaseExists = FailedPrecondition "etcdserver: lease already exists",
    /// The TTL exceeds etcd's limit.
    LeaseTtlTooLarge = OutOfRange "etcdserver: too large lease TTL",
    /// The peer URLs are invalid.
    BadMemberUrls = InvalidArgument "etcdserver: given member URLs are invalid",
    /// No such lease.
    LeaseNotFound = NotFound "etcdserver: requested lease not found",
    /// No such member.
    MemberNotFound = NotFound "etcdserver: member not found",
    /// A member with this id already exists.
    MemberExists = FailedPrecondition "etcdserver: member ID already exist",
    /// Another member has one of these peer URLs.
    PeerUrlsExist = FailedPrecondition "etcdserver: Peer URLs already exists",
    /// The cluster already has as many learners as `--max-learners` allows.
    TooManyLearners = FailedPrecondition "etcdserver: too many learner members in cluster",
    /// Only a learner can be promoted.
    MemberNotLearner = FailedPrecondition "etcdserver: can only promote a learner member",
    /// A read replica never becomes a voter.
    MemberIsReadReplica = FailedPrecondition "pontoon: a read replica cannot be promoted",
    /// The request would delete more keys, or copy more values with `ignore_value`, than every member has memory
    /// for. It was not executed. The rest of the message gives a batch size that fits.
    EffectTooLarge(EffectLimit) = ResourceExhausted "pontoon: the request changes too much data at once",
    /// The NOSPACE alarm is active, so writes that add data are rejected.
    NoSpace = ResourceExhausted "etcdserver: mvcc: database space exceeded",

    // The request is valid: retry it on this member or another one.
    /// This member has too many requests in progress. The request was not executed.
    TooManyRequests = ResourceExhausted "etcdserver: too many requests",
    /// The started members would not form a quorum after the change. The request was not executed.
    NotEnoughStarted = FailedPrecondition "etcdserver: re-configuration failed due to not enough started members",
    /// The learner lags too far behind the leader to be promoted.
    LearnerNotReady = FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader",
    /// Too many voters are unreachable to change the membership. The request was not executed.
    Unhealthy = Unavailable "etcdserver: unhealthy cluster",
    /// This member has no leader. The request was not executed.
    NoLeader = Unavailable "etcdserver: no leader",
    /// The leader changed while the request was in progress: its outcome is unknown.
    LeaderChanged = Unavailable "etcdserver: leader changed",
    /// The request timed out: its outcome is unknown.
    Timeout = Unavailable "etcdserver: request timed out",
    /// The request timed out while no leader was reachable: its outcome is unknown.
    TimeoutLeaderFailure = Unavailable "etcdserver: request timed out, possibly due to previous leader failure",
    /// The connection to the leader was lost before it responded: the outcome is unknown.
    TimeoutConnectionLost = Unavailable "etcdserver: request timed out, possibly due to connection lost",
    /// This member did not apply the log in time.
    TimeoutWaitAppliedIndex = Unavailable "etcdserver: request timed out, waiting for the applied index took too long",
    /// The new leader did not take over in time.
    TimeoutLeaderTransfer = Unavailable "etcdserver: request timed out, leader transfer took too long",
    /// The client closed its watch stream.
    WatchCanceled = Cancelled "etcdserver: watch canceled",
    /// This member has started but has not joined a cluster yet. The request was not executed. The rest of
    /// the message explains what the member is waiting for.
    NotInCluster = Unavailable "pontoon: not in a cluster yet",
    /// The request needs data that is damaged on this member, which is fetching a copy. The request was not
    /// executed.
    Repairing = Unavailable "pontoon: this member is repairing damaged data",
    /// This member is shutting down: try another member.
    Stopped = Unavailable "etcdserver: server stopped",

    // This member can't serve the request.
    /// This member is a learner: it serves only serializable reads and status.
    LearnerNotSupported = FailedPrecondition "etcdserver: rpc not supported for learner",
    /// Only the leader can serve this request.
    NotLeader = FailedPrecondition "etcdserver: not leader",
    /// Only a voter can become the leader.
    BadLeaderTransferee = FailedPrecondition "etcdserver: bad leader transferee",
    /// Corruption was detected, so this member does not serve its data.
    Corrupt = DataLoss "etcdserver: corrupt cluster",
    /// The request needs a version of a key that is damaged on disk, and no reachable member has a copy. The
    /// request was not executed.
    VersionDamaged = DataLoss "pontoon: a required version is damaged, and no reachable member has a copy",
    /// The write was applied, but its response would contain a version of a key that is damaged on disk.
    ResponseDamaged = DataLoss "pontoon: the write was applied, but a version in its response is damaged",
    /// The write was applied, but this member had no memory for the key-value pairs in its response.
    ResponseDropped = Internal "pontoon: the write was applied, but its response does not fit in this member's memory (--memory-limit)",
}

impl Error {
    /// The error with this text. Errors are sent between members as text.
    pub fn parse(text: &str) -> Option<Error> {
        if let Some(limit) = text.strip_prefix(Error::EffectTooLarge(EffectLimit::NONE).text()) {
            return Some(Error::EffectTooLarge(EffectLimit::parse(limit)));
        }
        // The rest of this message explains what the member is waiting for.
        if text.starts_with(Error::NotInCluster.text()) {
            return Some(Error::NotInCluster);
        }
        Error::ALL.iter().copied().find(|error| error.text() == text)
    }

    /// Like [`Error::parse`], but also accepts the prefix in the reason of a canceled watch.
    pub fn parse_reason(reason: &str) -> Option<Error> {
        Error::parse(reason).or_else(|| Error::parse(reason.rsplit_once("desc = ")?.1))
    }

    /// Whether the request may have been executed, so that the caller must not treat it as failed.
    pub fn outcome_unknown(self) -> bool {
        matches!(
            self,
            Error::LeaderChanged
                | Error::Timeout
                | Error::TimeoutLeaderFailure
                | Error::TimeoutConnectionLost
                | Error::TimeoutWaitAppliedIndex
                | Error::ResponseDamaged
                | Error::ResponseDropped
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::EffectTooLarge(limit) => write!(f, "{}: {limit}", self.text()),
            _ => f.write_str(self.text()),
        }
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effect_limit_survives_as_text() {
        for keys in [0, 70_000] {
            let error = Error::EffectTooLarge(EffectLimit::new(20 << 20, keys));
            assert_eq!(Error::parse(&error.to_string()), Some(error));
        }
    }

    #[test]
    fn only_errors_with_details_accept_a_suffix() {
        let parse = |error: Error| Error::parse(&format!("{error}: waiting for node2"));
        assert_eq!(parse(Error::NotInCluster), Some(Error::NotInCluster));
        assert_eq!(parse(Error::Timeout), None);
    }

    #[test]
    fn errors_are_parsed_from_their_text() {
        for error in Error::ALL {
            assert_eq!(Error::parse(error.text()), Some(*error));
            assert_eq!(Error::parse_reason(error.text()), Some(*error));
            let reason = format!("rpc error: code = Unknown desc = {error}");
            assert_eq!(Error::parse_reason(&reason), Some(*error));
            let owner = error.text().split(": ").next();
            assert!(["etcdserver", "pontoon", "bcrypt"].contains(&owner.unwrap_or_default()));
        }
    }
}
