//! Every error of the API, grouped by what the caller should do next.
//!
//! One table gives each error its gRPC code and etcd's exact text, as clients in all languages match on the text (the
//! list is etcd's `api/v3rpc/rpctypes/error.go`). The table is a macro, so an error can't be defined without its row.
//! Errors are also sent between members, as text: [`Error::parse`] decodes it.

use std::fmt;

/// gRPC status codes, with their numbers on the wire. Defined here, so that storage and state do not depend on a gRPC
/// crate.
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

macro_rules! errors {
    ($( $(#[doc = $doc:literal])* $name:ident = $code:ident $text:literal, )*) => {
        /// See the module for how it reaches the client.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Error { $( $(#[doc = $doc])* $name, )* }

        impl Error {
            pub const ALL: &'static [Error] = &[$(Error::$name),*];

            /// The gRPC code that etcd uses.
            pub fn code(self) -> Code { match self { $(Error::$name => Code::$code,)* } }

            /// The variant's name.
            pub fn name(self) -> &'static str { match self { $(Error::$name => stringify!($name),)* } }

            /// What it means, in a sentence or two: its documentation.
            pub fn meaning(self) -> String {
                let doc = match self { $(Error::$name => concat!($($doc),*),)* };
                doc.trim().replace('`', "")
            }

            /// The exact text: etcd's, where etcd knows the error.
            pub fn text(self) -> &'static str { match self { $(Error::$name => $text,)* } }
        }
    };
}

errors! {
    // The request is wrong and must be corrected. The result is the same on every member.
    /// A key is required.
    EmptyKey = InvalidArgument "etcdserver: key is not provided",
    /// `ignore_value` or `ignore_lease` on a key that does not exist, or a transaction op with nothing in it.
    KeyNotFound = InvalidArgument "etcdserver: key not found",
    /// `ignore_value` with a value.
    ValueProvided = InvalidArgument "etcdserver: value is provided",
    /// `ignore_lease` with a lease.
    LeaseProvided = InvalidArgument "etcdserver: lease is provided",
    /// More operations than `--max-txn-ops`.
    TooManyOps = InvalidArgument "etcdserver: too many operations in txn request",
    /// One transaction puts a key twice, or puts a key that it deletes.
    DuplicateKey = InvalidArgument "etcdserver: duplicate key given in txn request",
    /// Unknown sort order or target.
    InvalidSortOption = InvalidArgument "etcdserver: invalid sort option",
    /// Larger than `--max-request-bytes`.
    RequestTooLarge = InvalidArgument "etcdserver: request is too large",
    /// A user name is required; or access control is enabled, and the request is not authenticated.
    UserEmpty = InvalidArgument "etcdserver: user name is empty",
    /// A role's name is required.
    RoleEmpty = InvalidArgument "etcdserver: role name is empty",
    /// A grant without a permission.
    PermissionNotGiven = InvalidArgument "etcdserver: permission not given",
    /// Unknown user or wrong password: the response does not say which.
    AuthFailed = InvalidArgument "etcdserver: authentication failed, invalid user ID or password",
    /// bcrypt, by which passwords are stored, reads no further.
    PasswordTooLong = InvalidArgument "bcrypt: password length exceeds 72 bytes",
    /// Names of users and roles have at most 32,768 bytes, as longer ones have no place in a backup.
    NameTooLong = InvalidArgument "pontoon: the name is longer than 32768 bytes",
    /// A response has at most 4 GiB, as a message of gRPC can't say that it is longer.
    ResponseTooLarge = ResourceExhausted "pontoon: the response is larger than 4 GiB",
    /// A login by key counts once, and only if it was signed later than the last one with that key: sign a new one.
    LoginProofUsed = InvalidArgument "pontoon: this login was signed before the last one with that key",
    /// A login by key must have been signed within the last minute, by the clock of the member that is asked. If it was
    /// just made, one of the two clocks is wrong.
    LoginProofExpired = InvalidArgument "pontoon: this login was not signed within the last minute",
    /// Not a public key in OpenSSH's format, or neither Ed25519 nor ECDSA P-256.
    BadPublicKey = InvalidArgument "pontoon: not an Ed25519 or ECDSA P-256 public key",
    /// A permission on no keys, or a change that would leave nobody with the role root.
    InvalidAuthManagement = InvalidArgument "etcdserver: invalid auth management",
    /// Users or roles changed after the token was issued, or while the request was in progress: log in again.
    AuthOldRevision = InvalidArgument "etcdserver: revision of auth store is old",
    /// Access control needs the user root.
    RootUserNotExist = FailedPrecondition "etcdserver: root user does not exist",
    /// Access control needs the user root to have the role root.
    RootRoleNotExist = FailedPrecondition "etcdserver: root user does not have root role",
    /// The name is taken.
    UserAlreadyExists = FailedPrecondition "etcdserver: user name already exists",
    /// No such user.
    UserNotFound = FailedPrecondition "etcdserver: user name not found",
    /// The name is taken.
    RoleAlreadyExists = FailedPrecondition "etcdserver: role name already exists",
    /// No such role.
    RoleNotFound = FailedPrecondition "etcdserver: role name not found",
    /// The user does not have the role.
    RoleNotGranted = FailedPrecondition "etcdserver: role is not granted to the user",
    /// The user does not have the public key.
    PublicKeyNotFound = FailedPrecondition "pontoon: the user does not have this public key",
    /// Revoke one that is no longer used.
    TooManyPublicKeys = FailedPrecondition "pontoon: the user has 64 public keys, which is the limit",
    /// Public keys need all members to run a version that knows them: finish the upgrade.
    UpgradeUnfinished = FailedPrecondition "pontoon: some members run a version that does not know this yet",
    /// The role does not have the permission.
    PermissionNotGranted = FailedPrecondition "etcdserver: permission is not granted to the role",
    /// Access control is not enabled.
    AuthNotEnabled = FailedPrecondition "etcdserver: authentication is not enabled",
    /// The user may not do this.
    PermissionDenied = PermissionDenied "etcdserver: permission denied",
    /// The token is unknown or has expired: log in again.
    InvalidAuthToken = Unauthenticated "etcdserver: invalid auth token",
    /// The revision is below the compacted one.
    Compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted",
    /// The revision does not exist yet.
    FutureRevision = OutOfRange "etcdserver: mvcc: required revision is a future revision",
    /// The id is in use.
    LeaseExists = FailedPrecondition "etcdserver: lease already exists",
    /// Longer than etcd's limit.
    LeaseTtlTooLarge = OutOfRange "etcdserver: too large lease TTL",
    /// The peer URLs are invalid.
    BadMemberUrls = InvalidArgument "etcdserver: given member URLs are invalid",
    /// No such lease.
    LeaseNotFound = NotFound "etcdserver: requested lease not found",
    /// No such member.
    MemberNotFound = NotFound "etcdserver: member not found",
    /// A member has this id already.
    MemberExists = FailedPrecondition "etcdserver: member ID already exist",
    /// Another member has one of these peer URLs.
    PeerUrlsExist = FailedPrecondition "etcdserver: Peer URLs already exists",
    /// As many learners as `--max-learners` allows.
    TooManyLearners = FailedPrecondition "etcdserver: too many learner members in cluster",
    /// Only a learner can be promoted.
    MemberNotLearner = FailedPrecondition "etcdserver: can only promote a learner member",
    /// The space quota is used up: compact and defragment, then disarm the alarm.
    NoSpace = ResourceExhausted "etcdserver: mvcc: database space exceeded",

    // Nothing is wrong with the request: retry, here or on another member.
    /// This member has too many requests in progress; certainly not executed.
    TooManyRequests = ResourceExhausted "etcdserver: too many requests",
    /// The members that have started would not be a majority; certainly not executed.
    NotEnoughStarted = FailedPrecondition "etcdserver: re-configuration failed due to not enough started members",
    /// The learner lags too far behind the leader to be promoted.
    LearnerNotReady = FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader",
    /// Too many voters are unreachable to change the membership; certainly not executed.
    Unhealthy = Unavailable "etcdserver: unhealthy cluster",
    /// No leader is known; certainly not executed.
    NoLeader = Unavailable "etcdserver: no leader",
    /// The leader changed while the request was in progress: its outcome is unknown.
    LeaderChanged = Unavailable "etcdserver: leader changed",
    /// Not answered in time: the outcome is unknown.
    Timeout = Unavailable "etcdserver: request timed out",
    /// Not answered in time while no leader could be reached: the outcome is unknown.
    TimeoutLeaderFailure = Unavailable "etcdserver: request timed out, possibly due to previous leader failure",
    /// The connection to the leader was lost before its response: the outcome is unknown.
    TimeoutConnectionLost = Unavailable "etcdserver: request timed out, possibly due to connection lost",
    /// This member did not apply the log in time.
    TimeoutWaitAppliedIndex = Unavailable "etcdserver: request timed out, waiting for the applied index took too long",
    /// The new leader did not take over in time.
    TimeoutLeaderTransfer = Unavailable "etcdserver: request timed out, leader transfer took too long",
    /// The client ended its watch stream.
    WatchCanceled = Cancelled "etcdserver: watch canceled",
    /// This member was started and has no cluster yet; certainly not executed. The text behind it says what it waits for.
    NotInCluster = Unavailable "pontoon: not in a cluster yet",
    /// This member is stopping: try another.
    Stopped = Unavailable "etcdserver: server stopped",

    // This member can't serve the request.
    /// This member is a learner: it serves only serializable reads and status.
    LearnerNotSupported = FailedPrecondition "etcdserver: rpc not supported for learner",
    /// Only the leader can do this.
    NotLeader = FailedPrecondition "etcdserver: not leader",
    /// Only a voter can become the leader.
    BadLeaderTransferee = FailedPrecondition "etcdserver: bad leader transferee",
    /// Corruption was found: this member does not serve its data.
    Corrupt = DataLoss "etcdserver: corrupt cluster",
}

impl Error {
    /// The error with this text. Errors are sent between members as text.
    pub fn parse(text: &str) -> Option<Error> {
        Error::ALL.iter().copied().find(|error| error.text() == text)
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
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_parsed_from_their_text() {
        for error in Error::ALL {
            assert_eq!(Error::parse(error.text()), Some(*error));
            let owner = error.text().split(": ").next();
            assert!(["etcdserver", "pontoon", "bcrypt"].contains(&owner.unwrap_or_default()));
        }
    }
}
