//! What usually leads to each error of the API, and what to do next.

use crate::error::Error;

/// The usual cause, and what to do next.
pub(super) fn advice(error: Error) -> (&'static str, &'static str) {
    match error {
        Error::EmptyKey => (
            "A key is read from a variable that is empty.",
            "Give a key; for all keys, the range from \"\\0\" to \"\\0\" (get \"\" --prefix).",
        ),
        Error::KeyNotFound => (
            "A put that keeps the value or the lease (--ignore-value, --ignore-lease) of a key that does not exist.",
            "Put the key with a value first, or compare its version with 0 in a transaction.",
        ),
        Error::ValueProvided => (
            "--ignore-value together with a value.",
            "Leave out one of the two.",
        ),
        Error::LeaseProvided => (
            "--ignore-lease together with a lease.",
            "Leave out one of the two.",
        ),
        Error::TooManyOps => (
            "A batch of writes in one transaction.",
            "Split it, or raise --max-txn-ops on all members.",
        ),
        Error::DuplicateKey => (
            "A transaction puts a key twice, or deletes a range that has a key which it puts.",
            "Keep the last of the puts only; do the delete in a transaction of its own.",
        ),
        Error::InvalidSortOption => (
            "A client of a newer API, or a number that is no sort order.",
            "Use one of the orders and targets of the API; pontoon get --help lists them.",
        ),
        Error::RequestTooLarge => (
            "A value, or a transaction, above 1.5 MiB.",
            "Split it, or keep large values elsewhere; --max-request-bytes raises the limit on each member.",
        ),
        Error::UserEmpty => (
            "Access control is on, and the call has no token; or a user is to be added without a name.",
            "Say who asks: --user NAME:PASSWORD, or a certificate with a common name.",
        ),
        Error::RoleEmpty => ("A role's name is left out.", "Name the role."),
        Error::PermissionNotGiven => (
            "RoleGrantPermission without a permission.",
            "Say read, write or readwrite, and for which keys.",
        ),
        Error::AuthFailed => (
            "A wrong password, or a user that does not exist: the server does not reveal which.",
            "Check --user and --password; root can see users by pontoon user list, and set a password.",
        ),
        Error::PasswordTooLong => (
            "A generated password, or a token that is used as one.",
            "Take a shorter one, or log in by key: pontoon user add-key.",
        ),
        Error::NameTooLong => (
            "A program puts something else than a name there.",
            "Give a name of a few words.",
        ),
        Error::ResponseTooLarge => (
            "One request reads a very large store, or a transaction reads the same keys many times. What it wrote was written.",
            "Read in pages: with a limit, from the key after the last one, at one revision.",
        ),
        Error::LoginProofUsed => (
            "A login that was signed by hand is sent again, or two machines with the same key have clocks that differ.",
            "Sign a new one: pontoon login-proof NAME. Pontoon's own commands do so by themselves.",
        ),
        Error::LoginProofExpired => (
            "A login that was signed by hand is old, or the clock of this machine or of the member is wrong.",
            "Sign a new one: pontoon login-proof NAME; pontoon doctor compares the clocks.",
        ),
        Error::BadPublicKey => (
            "An RSA key, a private key, or a file that holds something else.",
            "Make one by ssh-keygen -t ed25519, and give the file that ends in .pub.",
        ),
        Error::PublicKeyNotFound => (
            "It was revoked before, or belongs to another user.",
            "pontoon user list-keys NAME shows the user's keys.",
        ),
        Error::TooManyPublicKeys => (
            "A program adds a key each time that it starts.",
            "pontoon user list-keys NAME; revoke those that are no longer used.",
        ),
        Error::UpgradeUnfinished => (
            "An upgrade is under way, or a member is down since before it.",
            "Upgrade or start the others; pontoon endpoint status --cluster shows their versions.",
        ),
        Error::InvalidAuthManagement => (
            "A permission on an empty range, or taking root's role or root itself away while access control is on.",
            "Check the range's ends; disable access control before root goes.",
        ),
        Error::AuthOldRevision => (
            "Users or roles changed during the call, or since the token was made.",
            "Log in again and repeat the call: etcd's clients do so by themselves.",
        ),
        Error::RootUserNotExist => (
            "Access control is to be enabled before there is a root.",
            "pontoon user add root, then pontoon user grant-role root root.",
        ),
        Error::RootRoleNotExist => (
            "The user root does not have the role root.",
            "pontoon user grant-role root root.",
        ),
        Error::UserAlreadyExists => (
            "The user was added before.",
            "Go on with it; pontoon user passwd changes its password.",
        ),
        Error::UserNotFound => (
            "A misspelled name, or a user that was deleted.",
            "pontoon user list shows them.",
        ),
        Error::RoleAlreadyExists => (
            "The role was added before.",
            "Go on with it; pontoon role get shows what it may.",
        ),
        Error::RoleNotFound => (
            "A misspelled name, or a role that was deleted.",
            "pontoon role list shows them.",
        ),
        Error::RoleNotGranted => (
            "The role was revoked before, or never granted.",
            "pontoon user get NAME shows the user's roles.",
        ),
        Error::PermissionNotGranted => (
            "The permission's range is another one: both ends must be the same as when it was granted.",
            "pontoon role get NAME shows its permissions.",
        ),
        Error::AuthNotEnabled => (
            "A client logs in, and access control is off.",
            "Leave out --user; or pontoon auth enable.",
        ),
        Error::PermissionDenied => (
            "No role of the user has these keys, whole; or only root may do this.",
            "pontoon user get NAME and pontoon role get ROLE; pontoon role grant-permission ROLE readwrite KEY.",
        ),
        Error::InvalidAuthToken => (
            "A token that was not used for --auth-token-ttl, or was given before the member was started again.",
            "Log in again: etcd's clients do so by themselves.",
        ),
        Error::Compacted => (
            "A read or a watch of a revision that a compaction has removed since, as by --auto-compaction-retention.",
            "Read the present state, and watch from its revision on; keep more of the past if that happens often.",
        ),
        Error::FutureRevision => (
            "A revision of another cluster, or of one from before a backup was restored.",
            "Read without a revision, and go on from the one in the answer's header.",
        ),
        Error::LeaseExists => (
            "A lease with an id that the client chose is granted twice.",
            "Take id 0, and the server chooses; or keep the lease that there is alive.",
        ),
        Error::LeaseTtlTooLarge => (
            "A TTL in milliseconds or nanoseconds.",
            "A TTL is in seconds, at most 9,000,000,000.",
        ),
        Error::BadMemberUrls => (
            "Peer URLs without http:// or https://, or without a port.",
            "Write them as http://10.0.0.1:2380.",
        ),
        Error::LeaseNotFound => (
            "The lease ended, as nobody kept it alive in time; or it was revoked.",
            "Grant a new one and put its keys again; keep it alive three times within its TTL.",
        ),
        Error::MemberNotFound => (
            "A member that was removed, or an id in decimal.",
            "pontoon member list shows the ids, which are hexadecimal.",
        ),
        Error::MemberExists => ("The member is there already.", "pontoon member list shows it."),
        Error::PeerUrlsExist => (
            "A member was added twice, or one that was replaced is still in the list.",
            "pontoon member list; remove the old one first.",
        ),
        Error::TooManyLearners => (
            "A learner that was added before was not promoted yet.",
            "Promote or remove it first, or raise --max-learners.",
        ),
        Error::MemberNotLearner => (
            "The member has its vote already.",
            "Nothing is left to do; pontoon member list shows it.",
        ),
        Error::NoSpace => (
            "--quota-backend-bytes is reached, or the disk is nearly full: nothing was compacted, or not defragmented.",
            "pontoon compaction REVISION, pontoon defrag --cluster, then pontoon alarm disarm; then set \
             --auto-compaction-retention, or raise the quota.",
        ),
        Error::TooManyRequests => (
            "Clients write faster than the disks of a majority take it, or a majority is down and writes pile up.",
            "Repeat it later, with pauses that grow; pontoon doctor checks the disks.",
        ),
        Error::NotEnoughStarted => (
            "A member was added and is not started yet; one more change could cost the majority.",
            "Start the members that pontoon member list shows as unstarted, or remove them.",
        ),
        Error::LearnerNotReady => (
            "The learner still gets the data, or it is not running.",
            "Wait until its index in pontoon endpoint status is near the leader's, then promote it again.",
        ),
        Error::Unhealthy => (
            "Members are down, or were started seconds ago.",
            "pontoon endpoint health --cluster; bring them back before the membership changes.",
        ),
        Error::NoLeader => (
            "A majority of the members is down, or they don't reach each other.",
            "pontoon doctor; start the members that are missing. If their disks are lost for good: pontoon recover.",
        ),
        Error::LeaderChanged => (
            "A leader died or hung during the call.",
            "Check whether it happened before you repeat it; if it comes often, pontoon doctor checks the disks.",
        ),
        Error::Timeout => (
            "There is no majority, or a disk or the network is slow.",
            "Check whether it happened before you repeat it; pontoon doctor.",
        ),
        Error::TimeoutLeaderFailure => (
            "The leader was lost and no new one took over in time.",
            "Check whether it happened before you repeat it; pontoon endpoint status --cluster shows who leads.",
        ),
        Error::TimeoutConnectionLost => (
            "The member that was asked lost its connection to the leader.",
            "Check whether it happened before you repeat it; check the network between the members.",
        ),
        Error::TimeoutWaitAppliedIndex => (
            "The member that was asked is behind: it has just started, or its disk is slow.",
            "Ask another member; pontoon endpoint status --cluster shows who is behind.",
        ),
        Error::TimeoutLeaderTransfer => (
            "The member that was to lead is down, or behind.",
            "pontoon endpoint status --cluster; move the lead to a member that keeps up.",
        ),
        Error::WatchCanceled => (
            "The client ended it.",
            "Nothing is wrong; watch again from the last revision that was seen.",
        ),
        Error::NotInCluster => (
            "Other members of --initial-cluster are not started yet, or can't be reached.",
            "Start them, or correct what the text says; pontoon doctor asks all members.",
        ),
        Error::Stopped => (
            "The member is being stopped or updated.",
            "Ask another one: clients with several endpoints do so by themselves.",
        ),
        Error::LearnerNotSupported => (
            "An endpoint is a learner, which answers Status and serializable reads alone.",
            "Ask a voter, or promote it: pontoon member promote ID.",
        ),
        Error::NotLeader => (
            "A follower was asked for what the leader alone does.",
            "pontoon endpoint status --cluster shows who leads: ask there.",
        ),
        Error::BadLeaderTransferee => (
            "The lead was to go to a learner, or to nobody of this cluster.",
            "pontoon member list; choose a voter.",
        ),
        Error::Corrupt => (
            "Members at one revision have different data: a disk or memory failed, or files were changed by hand.",
            "pontoon endpoint hashkv --cluster shows which member differs; stop it, empty its data directory and start it again, \
             then pontoon alarm disarm. Without a majority that agrees, restore a backup.",
        ),
    }
}
