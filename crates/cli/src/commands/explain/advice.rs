//! The usual cause of each API error, and how to fix it.

use pontoon_proto::error::Error;

/// Returns the usual cause and the suggested fix.
pub(super) fn advice(error: Error) -> (&'static str, &'static str) {
    match error {
        Error::EmptyKey => (
            "The key comes from an empty variable.",
            "Specify a key. To select all keys, use the range from \"\\0\" to \"\\0\" (get \"\" --prefix).",
        ),
        Error::KeyNotFound => (
            "A put used --ignore-value or --ignore-lease on a key that does not exist.",
            "Put the key with a value first, or use a transaction that compares its version with 0.",
        ),
        Error::ValueProvided => (
            "A value was given together with --ignore-value.",
            "Omit either the value or --ignore-value.",
        ),
        Error::LeaseProvided => (
            "A lease was given together with --ignore-lease.",
            "Omit either the lease or --ignore-lease.",
        ),
        Error::TooManyOps => (
            "A large batch of writes was sent as one transaction.",
            "Split the transaction, or raise --max-txn-ops on all members.",
        ),
        Error::DuplicateKey => (
            "A transaction puts a key twice, or puts a key inside a range that it also deletes.",
            "Keep only the last put, and move the delete to a separate transaction.",
        ),
        Error::InvalidSortOption => (
            "The client uses a newer API, or sent a number that is not a valid sort option.",
            "Use one of the sort orders and targets listed by pontoon get --help.",
        ),
        Error::RequestTooLarge => (
            "A value or a transaction is larger than 1.5 MiB, or can never fit in the member's memory.",
            "Split the request, store large values elsewhere, or raise --max-request-bytes or --memory-limit on each \
             member.",
        ),
        Error::UserEmpty => (
            "Authentication is enabled and the request has no token, or a user was added with an empty name.",
            "Authenticate with --user NAME:PASSWORD, or with a client certificate that has a common name.",
        ),
        Error::RoleEmpty => ("The role name was omitted.", "Specify a role name."),
        Error::PermissionNotGiven => (
            "RoleGrantPermission was called without a permission.",
            "Specify read, write or readwrite, and a key or range.",
        ),
        Error::AuthFailed => (
            "The password is wrong or the user does not exist. The server does not reveal which.",
            "Check --user and --password. As root, you can list users with pontoon user list, and reset a \
             password.",
        ),
        Error::PasswordTooLong => (
            "The password was generated, or a token was used as a password.",
            "Use a shorter password, or use public key authentication: pontoon user add-key.",
        ),
        Error::InvalidLabel => (
            "A program passed other data in place of a label, such as a whole commit message.",
            "Use a short label, such as the ID of a deployment.",
        ),
        Error::NameTooLong => (
            "A program passed other data in place of a name.",
            "Use a shorter name.",
        ),
        Error::ResponseExceedsMemory => (
            "One request sorts a very large range, or returns many previous values. Such a response is held in \
             memory, whereas a range in key order is streamed.",
            "Read the range in key order and sort it in the client, or split the request. Or give the member \
             more memory.",
        ),
        Error::ResponseDropped => (
            "A write returns a large range, such as a delete with prev_kv, and memory is short.",
            "Do not repeat the write. Read the keys in pages, at the revision before it.",
        ),
        Error::ResponseTooLarge => (
            "One request reads a very large store, or a transaction reads the same keys many times. Any \
             writes in the request were applied.",
            "Paginate: set a limit, continue after the last key returned, and read all pages at the same \
             revision.",
        ),
        Error::LoginProofUsed => (
            "A manually signed login proof was reused, or two machines share a key and their clocks differ.",
            "Sign a new proof with pontoon login-proof NAME. Pontoon's own commands do this automatically.",
        ),
        Error::LoginProofExpired => (
            "A manually signed login proof is too old, or the clock of this machine or of the member is \
             wrong.",
            "Sign a new proof with pontoon login-proof NAME. Run pontoon doctor to compare the clocks.",
        ),
        Error::BadPublicKey => (
            "The file contains an RSA key, a private key, or no key at all.",
            "Generate a key with ssh-keygen -t ed25519, and pass the .pub file.",
        ),
        Error::PublicKeyNotFound => (
            "The key was already revoked, or belongs to another user.",
            "Run pontoon user list-keys NAME to see the user's keys.",
        ),
        Error::TooManyPublicKeys => (
            "A program adds a new key every time it starts.",
            "Run pontoon user list-keys NAME, and revoke the keys that are no longer used.",
        ),
        Error::InvalidAuthManagement => (
            "A permission has an empty range, or the request would remove the root user or its root role \
             while authentication is enabled.",
            "Check both ends of the range. Disable authentication before removing root.",
        ),
        Error::AuthOldRevision => (
            "Users or roles changed during the request, or after the token was issued.",
            "Authenticate again and retry. etcd's clients do this automatically.",
        ),
        Error::RootUserNotExist => (
            "Authentication cannot be enabled before the root user is created.",
            "Run pontoon user add root, then pontoon user grant-role root root.",
        ),
        Error::RootRoleNotExist => (
            "The root user does not have the root role.",
            "Run pontoon user grant-role root root.",
        ),
        Error::UserAlreadyExists => (
            "The user was already added.",
            "Use the existing user. To change its password, run pontoon user passwd.",
        ),
        Error::UserNotFound => (
            "The name is misspelled, or the user was deleted.",
            "Run pontoon user list to see all users.",
        ),
        Error::RoleAlreadyExists => (
            "The role was already added.",
            "Use the existing role. Run pontoon role get to see its permissions.",
        ),
        Error::RoleNotFound => (
            "The name is misspelled, or the role was deleted.",
            "Run pontoon role list to see all roles.",
        ),
        Error::RoleNotGranted => (
            "The role was already revoked, or was never granted.",
            "Run pontoon user get NAME to see the user's roles.",
        ),
        Error::PermissionNotGranted => (
            "The range differs from the granted range. Both ends must match exactly.",
            "Run pontoon role get NAME to see the role's permissions.",
        ),
        Error::AuthNotEnabled => (
            "A client tried to authenticate while authentication is disabled.",
            "Omit --user, or run pontoon auth enable.",
        ),
        Error::PermissionDenied => (
            "The user's roles do not cover the whole key range, or the operation requires root.",
            "Check pontoon user get NAME and pontoon role get ROLE. To grant access, run pontoon role \
             grant-permission ROLE readwrite KEY.",
        ),
        Error::InvalidAuthToken => (
            "The token was unused for longer than --auth-token-ttl, or its user's password or \
             keys have changed.",
            "Authenticate again. etcd's clients do this automatically.",
        ),
        Error::Compacted => (
            "A read or watch requested a revision that has been compacted, for example by \
             --auto-compaction-retention.",
            "Read the current state, and watch from its revision. If this happens often, retain more \
             history. To recover older values, see docs/operating/archive.md.",
        ),
        Error::FutureRevision => (
            "The revision comes from another cluster, or from before a backup was restored.",
            "Read without a revision, and continue from the revision in the response header.",
        ),
        Error::LeaseExists => (
            "A lease with a client-chosen ID was granted twice.",
            "Use ID 0 to let the server choose an ID, or keep the existing lease alive.",
        ),
        Error::LeaseTtlTooLarge => (
            "The TTL was given in milliseconds or nanoseconds.",
            "Specify the TTL in seconds, up to 9,000,000,000.",
        ),
        Error::BadMemberUrls => (
            "A peer URL has no http:// or https:// scheme, or no port.",
            "Use the form http://10.0.0.1:2380.",
        ),
        Error::LeaseNotFound => (
            "The lease expired because it was not renewed in time, or it was revoked.",
            "Grant a new lease and put its keys again. Send a keep-alive three times per TTL.",
        ),
        Error::MemberNotFound => (
            "The member was removed, or its ID was given in decimal.",
            "Run pontoon member list to see the IDs, which are hexadecimal.",
        ),
        Error::MemberExists => (
            "The member was already added.",
            "Run pontoon member list to see it.",
        ),
        Error::PeerUrlsExist => (
            "A member was added twice, or a replaced member is still in the member list.",
            "Find the old member with pontoon member list, and remove it first.",
        ),
        Error::TooManyLearners => (
            "An existing learner has not been promoted yet.",
            "Promote or remove that learner first, or raise --max-learners.",
        ),
        Error::MemberNotLearner => (
            "The member is already a voter.",
            "No action is needed. Run pontoon member list to confirm.",
        ),
        Error::MemberIsReadReplica => (
            "The member joined with --read-replica, and keeps that role.",
            "Remove the member, move its data directory aside, and start it with --join but without \
             --read-replica.",
        ),
        Error::EffectTooLarge(_) => (
            "One request deletes a very large range, or copies large values with ignore_value. Every member \
             must hold all of its changes in memory.",
            "Split the request into batches of the size in the message, and compact between them. Or raise \
             the memory limit of the smallest member.",
        ),
        Error::NoSpace => (
            "The keys and their history have reached --quota-backend-bytes or their share of --memory-limit, \
             the disk is nearly full, or an operator has raised the NOSPACE alarm.",
            "Enlarge the quota or the disk, or delete keys and run pontoon compaction --keep 1h. Compaction \
             discards the history that an undo needs: if you still have to revert a change, compact only up \
             to a revision before it. A running member clears its own alarm once it is below 90% of the \
             quota. For any other alarm, or with --auto-recover-space=false, run pontoon defrag --cluster \
             and pontoon alarm disarm. Then set --auto-compaction-retention.",
        ),
        Error::TooManyRequests => (
            "Clients exceed the member's memory or write rate, or --max-in-flight. The member's log names the \
             client and the limit.",
            "Retry with exponential backoff, and send fewer requests at once. Run pontoon doctor to check the \
             disks.",
        ),
        Error::NotEnoughStarted => (
            "A member was added but has not started yet, so another membership change could cause a loss of \
             quorum.",
            "Start the members that pontoon member list shows as unstarted, or remove them.",
        ),
        Error::LearnerNotReady => (
            "The learner is still catching up, or is not running.",
            "Wait until its index in pontoon endpoint status is close to the leader's, then retry the \
             promotion.",
        ),
        Error::Unhealthy => (
            "Some members are down, or started only seconds ago.",
            "Run pontoon endpoint health --cluster, and bring those members back before changing the \
             membership.",
        ),
        Error::NoLeader => (
            "A majority of the members are down, or are partitioned from each other.",
            "Run pontoon doctor, and start the missing members. If their disks are permanently lost, use \
             pontoon recover.",
        ),
        Error::LeaderChanged => (
            "The leader crashed or stalled during the request.",
            "Check whether the request took effect before you retry. If this happens often, run pontoon \
             doctor to check the disks.",
        ),
        Error::Timeout => (
            "The cluster has no quorum, or a disk or the network is slow.",
            "Check whether the request took effect before you retry. Run pontoon doctor to find the cause.",
        ),
        Error::TimeoutLeaderFailure => (
            "The leader failed, and no new leader was elected in time.",
            "Check whether the request took effect before you retry. Run pontoon endpoint status --cluster \
             to find the leader.",
        ),
        Error::TimeoutConnectionLost => (
            "The member that received the request lost its connection to the leader.",
            "Check whether the request took effect before you retry. Check the network between the members.",
        ),
        Error::TimeoutWaitAppliedIndex => (
            "The member that received the request is lagging: it has just started, or its disk is slow.",
            "Use another member. Run pontoon endpoint status --cluster to see which members are lagging.",
        ),
        Error::TimeoutLeaderTransfer => (
            "The target of the leadership transfer is down or lagging.",
            "Run pontoon endpoint status --cluster, and transfer leadership to a member that is up to date.",
        ),
        Error::WatchCanceled => (
            "The client canceled the watch.",
            "Nothing is wrong. To continue, watch again from the last revision received.",
        ),
        Error::NotInCluster => (
            "Other members of --initial-cluster have not started yet, or are unreachable. Or this member has found \
             another cluster that lists it, or that its settings name.",
            "Start those members, or fix the problem that the message describes. Run pontoon doctor to \
             check all members.",
        ),
        Error::Stopped => (
            "The member is shutting down or being upgraded.",
            "Use another member. Clients with several endpoints fail over automatically.",
        ),
        Error::LearnerNotSupported => (
            "The endpoint is a learner, which serves only Status and serializable reads.",
            "Use a voting member, or promote the learner with pontoon member promote ID.",
        ),
        Error::NotLeader => (
            "A follower received a request that only the leader can serve.",
            "Find the leader with pontoon endpoint status --cluster, and send the request there.",
        ),
        Error::BadLeaderTransferee => (
            "The target of the leadership transfer is a learner, or is not a member of this cluster.",
            "Choose a voting member from pontoon member list.",
        ),
        Error::Repairing => (
            "A file on this member's disk does not match its checksum.",
            "Retry, or use another member. Then check the disk of the member that pontoon doctor names.",
        ),
        Error::VersionDamaged => (
            "A file does not match its checksum, and the other members are down or have lost the same version.",
            "Start all members. If the error remains, run pontoon doctor to find the key, overwrite or delete \
             the key, and compact. pontoon snapshot save --skip-damaged saves everything else.",
        ),
        Error::ResponseDamaged => (
            "The request asked for a previous value or a range, and that data does not match its checksum.",
            "Do not repeat the write. Run pontoon doctor to find the damaged key.",
        ),
        Error::Corrupt => (
            "The members' data differs, and no version has a majority: memory failed, or files were edited \
             manually.",
            "Start all voters: a member that differs from the majority then repairs itself. If there is still no \
             majority, run pontoon recover on the member whose data is right. Then run pontoon alarm disarm.",
        ),
    }
}
