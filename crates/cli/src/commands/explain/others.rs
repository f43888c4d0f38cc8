//! Explanations for [`pontoon_proto::message`]: client errors, HTTP errors and rare cases.

use pontoon_proto::message::Topic;

/// The explanation for a group of related messages.
pub(super) struct Other {
    pub topic: Topic,
    /// The gRPC status code.
    pub grpc: &'static str,
    pub meaning: &'static str,
    pub cause: &'static str,
    pub next: &'static str,
}

pub(super) const OTHERS: &[Other] = &[
    Other {
        topic: Topic::Unreachable,
        grpc: "none",
        meaning: "The client could not connect to any endpoint. Nothing was sent.",
        cause: "No member is running there, the address is wrong, a firewall blocks the connection, or one \
             side rejects the other's certificate.",
        next: "Run pontoon doctor. Check --endpoints, and --cacert if the members use https://. To start a \
             local test cluster, run pontoon cluster.",
    },
    Other {
        topic: Topic::NotGrpc,
        grpc: "none",
        meaning: "The port accepts connections, but does not serve plaintext gRPC.",
        cause: "The member's port uses TLS, or another program is listening on it.",
        next: "Use an https:// endpoint with --cacert. Run pontoon doctor for details.",
    },
    Other {
        topic: Topic::Tls,
        grpc: "none",
        meaning: "The TLS handshake failed. Nothing was sent.",
        cause: "The endpoint uses http:// instead of https://, or a certificate is missing, \
             expired or signed \
             by a different CA.",
        next: "Set --cacert, --cert and --key to match the members' TLS settings. Run openssl x509 -noout \
             -text -in FILE to see a certificate's names and expiry date.",
    },
    Other {
        topic: Topic::DeadlineExceeded,
        grpc: "DeadlineExceeded",
        meaning: "No response arrived within --command-timeout. A write may or may not have been applied.",
        cause: "The cluster has no quorum, a disk or the network is slow, or the range is very large.",
        next: "Run pontoon endpoint health --cluster. Check whether the write took effect before you retry.",
    },
    Other {
        topic: Topic::NotServed,
        grpc: "Unimplemented",
        meaning: "This version does not support the RPC, or does not support these options.",
        cause: "The client uses a newer API, the method name is misspelled, or Pontoon does \
             not need this RPC.",
        next: "See docs/reference/etcd-api.md for the supported RPCs, and for alternatives to the others.",
    },
    Other {
        topic: Topic::BadParameter,
        grpc: "InvalidArgument",
        meaning: "A request to /kv/ has an unknown or invalid parameter or header. The request \
             had no effect.",
        cause: "A name is misspelled. Unknown parameters are rejected instead of silently ignored.",
        next: "See docs/reference/http.md for the parameters of each method.",
    },
    Other {
        topic: Topic::BadJson,
        grpc: "InvalidArgument",
        meaning: "The JSON body does not match the request message, so the request had no effect. The error \
             begins with the field name.",
        cause: "A key or value is not base64-encoded, or a field has the wrong type.",
        next: "Encode keys and values (printf foo | base64), or use /kv/, which accepts them unencoded.",
    },
    Other {
        topic: Topic::PreconditionFailed,
        grpc: "none",
        meaning: "The key does not satisfy If-Match or If-None-Match. Nothing was written.",
        cause: "Another client wrote or deleted the key after it was read.",
        next: "Read the key again, and retry with its new ETag.",
    },
    Other {
        topic: Topic::SlowClient,
        grpc: "Cancelled",
        meaning: "The client was too slow to send its request or to read the response, so the \
             member canceled the request.",
        cause: "The client process was paused, or the connection is half-open.",
        next: "Retry the request. Members do not hold resources for stalled clients.",
    },
    Other {
        topic: Topic::BadFollowRequest,
        grpc: "FailedPrecondition, InvalidArgument",
        meaning: "A member rejected a request for its stream of changes, which the archiver reads.",
        cause: "The endpoints belong to different clusters, the cluster was restored from a backup, or a \
             custom client sent no request.",
        next: "Check that --endpoints lists the members of one cluster.",
    },
    Other {
        topic: Topic::MissingMessage,
        grpc: "Internal",
        meaning: "A gRPC call ended without a message. It had no effect.",
        cause: "A custom client or a proxy sent only the headers.",
        next: "Send one length-prefixed message, even if all of its fields are empty.",
    },
    Other {
        topic: Topic::BadTimeout,
        grpc: "Internal",
        meaning: "The grpc-timeout header is not a valid duration. The request had no effect.",
        cause: "The client sets the header manually.",
        next: "Use at most eight digits and a unit: 500m is 500 milliseconds, and 5S is 5 seconds.",
    },
    Other {
        topic: Topic::SessionExpired,
        grpc: "Unknown",
        meaning: "The lease of a lock holder or waiter has expired. Another client may hold the lock.",
        cause: "The program was paused or partitioned for longer than the lease's TTL.",
        next: "Stop the work that the lock protects, and acquire the lock again. A longer --ttl tolerates \
             longer pauses.",
    },
    Other {
        topic: Topic::Election,
        grpc: "Unknown",
        meaning: "The election has no leader, or the caller is not the leader.",
        cause: "The leader has resigned, or its lease has expired.",
        next: "Run pontoon elect --listen NAME to see the leader, and campaign again.",
    },
    Other {
        topic: Topic::NoHistory,
        grpc: "Unimplemented",
        meaning: "The server has no History service, so it cannot list versions or resolve a time.",
        cause: "The endpoint is etcd, or a member that runs an older version of Pontoon.",
        next: "Use get, diff or revert with --rev, or upgrade all members.",
    },
    Other {
        topic: Topic::TimeNotRecorded,
        grpc: "none",
        meaning: "The time precedes the first revision that has a recorded time.",
        cause: "The earlier revisions were written by etcd, or before all members were upgraded.",
        next: "Find the revision with pontoon history KEY, and use --rev.",
    },
    Other {
        topic: Topic::FutureStamp,
        grpc: "none",
        meaning: "The time cannot be resolved reliably, because the next revision's time is in the future.",
        cause: "The leader's clock was ahead when it wrote that revision, or this machine's clock is behind.",
        next: "Find the revision with pontoon history KEY, and use --rev. Synchronize the clocks.",
    },
    Other {
        topic: Topic::RevertConflict,
        grpc: "none",
        meaning: "A transaction of the revert was not applied, because it would have overwritten a newer \
             change.",
        cause: "Another client wrote one of the keys after the plan was made.",
        next: "Run the printed command, which skips the changed keys. To revert those too, stop the other \
             client and review a new plan.",
    },
    Other {
        topic: Topic::RevertTooLarge,
        grpc: "none",
        meaning: "The revert exceeds the members' --max-txn-ops or --max-request-bytes.",
        cause: "The plan has more than 128 keys or 1.5 MiB, which are the default limits.",
        next: "Add --in-batches, which is not atomic, or revert a longer prefix, or raise the limits.",
    },
    Other {
        topic: Topic::BackupFailed,
        grpc: "Internal",
        meaning: "The member could not read its state for a backup. The member keeps running.",
        cause: "Its disk failed, or its data was damaged or repaired during the backup.",
        next: "Check the member's log, and save the backup again, or from another member.",
    },
    Other {
        topic: Topic::BackupInterrupted,
        grpc: "none",
        meaning: "The transfer of a backup did not finish. An existing file of that name is unchanged.",
        cause: "The member stopped or restarted, or the network failed.",
        next: "Save the backup again, from any member.",
    },
    Other {
        topic: Topic::BackupTooSlow,
        grpc: "Aborted",
        meaning: "The member canceled a backup, to free space that only the backup still needed.",
        cause: "The store was compacted or defragmented during a slow transfer, and the member ran short of space.",
        next: "Save the backup on a machine close to the member, and copy the file afterward.",
    },
    Other {
        topic: Topic::NoRoomToDefragment,
        grpc: "ResourceExhausted",
        meaning: "There is not enough disk space for the copy that defragmentation writes. \
             Nothing was changed.",
        cause: "The disk is small, or other files are filling it.",
        next: "Free up space, or compact first: the copy contains only the retained data.",
    },
    Other {
        topic: Topic::Downgrade,
        grpc: "InvalidArgument",
        meaning: "The downgrade request is invalid.",
        cause: "The target is not the version immediately before the cluster's, or there is no \
             downgrade to cancel.",
        next: "See docs/operating/upgrades.md for how to roll back to an older build.",
    },
    Other {
        topic: Topic::Internal,
        grpc: "Internal",
        meaning: "A member received a message that it cannot interpret, or is in an unexpected state.",
        cause: "The members' versions are too far apart.",
        next: "Run pontoon doctor to compare the versions. If they are the same, please report a bug.",
    },
];
