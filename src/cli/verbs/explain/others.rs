//! Texts that are no error of [`crate::error`]: those of the client, of HTTP, and of rare cases.

use crate::error::Error;

/// What can be said about some texts.
pub(super) struct Other {
    pub code: &'static str,
    /// Each is part of a message; the first one stands for all.
    pub texts: &'static [&'static str],
    /// The gRPC status code.
    pub grpc: &'static str,
    pub meaning: &'static str,
    pub cause: &'static str,
    pub next: &'static str,
}

/// Other words for errors of the API.
pub(super) const ALIASES: [(&str, Error); 6] = [
    // Of some methods etcd returns the bare error.
    ("auth: permission denied", Error::PermissionDenied),
    ("received message larger than max", Error::RequestTooLarge),
    ("an object is longer than", Error::RequestTooLarge),
    ("is compacted", Error::Compacted),
    ("RAFT NO LEADER", Error::NoLeader),
    ("ALARM NOSPACE", Error::NoSpace),
];

pub(super) const OTHERS: &[Other] = &[
    Other {
        code: "unreachable",
        texts: &["cannot reach", "transport error", "closed the connection"],
        grpc: "none",
        meaning: "No connection to any of the endpoints could be made: nothing was sent.",
        cause: "No member runs there, the address is wrong, a firewall is between, or one side refuses the other's certificate.",
        next: "Run pontoon doctor; check --endpoints, and --cacert if members are at https://. To try Pontoon out: pontoon cluster.",
    },
    Other {
        code: "not-grpc",
        texts: &[
            "h2 protocol error",
            "speaks no HTTP/2 here",
            "is this the port for clients?",
        ],
        grpc: "none",
        meaning: "Something listens there, and does not speak gRPC in plain.",
        cause: "The member's port is encrypted, or another program has it.",
        next: "Give the endpoint as https://…, with --cacert; pontoon doctor finds out more.",
    },
    Other {
        code: "tls",
        texts: &[
            "one side speaks TLS, the other does not",
            "showed no certificate, and one is required",
            "the other side requires a certificate",
            "does not know the authority of the certificate",
            "refused the certificate that it was shown",
            "the certificate that the other side was shown has expired",
            "the two sides have no",
            "no trusted authority has signed",
            "invalid peer certificate",
            "the certificate has expired",
            "the certificate is not valid yet",
        ],
        grpc: "none",
        meaning: "The two sides of a connection did not agree on its encryption: nothing was sent.",
        cause: "http:// in place of https://, a certificate of another authority, one that has expired, or none.",
        next: "Give --cacert, --cert and --key as the members have them; openssl x509 -noout -text -in FILE shows whom a \
               certificate is for, and until when.",
    },
    Other {
        code: "deadline-exceeded",
        texts: &["context deadline exceeded"],
        grpc: "DeadlineExceeded",
        meaning: "The answer did not come within --command-timeout: a write may have happened or not.",
        cause: "There is no majority, a disk or a network is slow, or a range is very large.",
        next: "pontoon endpoint health --cluster; check whether the write happened before you repeat it.",
    },
    Other {
        code: "not-served",
        texts: &[
            "unknown method",
            "unknown service",
            "streams in key order",
            "needs no preparation",
        ],
        grpc: "Unimplemented",
        meaning: "This version does not serve the call, or not in this form.",
        cause: "A client of a newer API, a misspelled method, or a call that is not needed here.",
        next: "docs/reference/etcd-api.md lists what is served, and what takes the place of the rest.",
    },
    Other {
        code: "bad-parameter",
        texts: &[
            "is no parameter here",
            "= is true or false",
            "= is a number",
            "= is a lease's id",
            "a write knows If-None-Match",
            "If-Match is an ETag",
            "a condition is on one key",
        ],
        grpc: "InvalidArgument",
        meaning: "A parameter or header of a request to /kv/ is unknown or has a wrong value: nothing was done.",
        cause: "A misspelled name, which would otherwise be passed over.",
        next: "docs/reference/http.md lists the parameters of each method.",
    },
    Other {
        code: "bad-json",
        texts: &["duplicate field", "invalid base64", "invalid type: "],
        grpc: "InvalidArgument",
        meaning: "The JSON of a request does not fit the message: nothing was done. The field is named before the text.",
        cause: "A key or value that is not in base64, or a field of another type.",
        next: "Encode keys and values: printf foo | base64; or use /kv/, which takes them as they are.",
    },
    Other {
        code: "precondition-failed",
        texts: &["the precondition does not hold"],
        grpc: "none",
        meaning: "The key is not as If-Match or If-None-Match wants it: nothing was written.",
        cause: "Somebody else wrote or deleted the key since it was read.",
        next: "Read the key again, and repeat the change with its new ETag.",
    },
    Other {
        code: "slow-client",
        texts: &["did not come in time", "took none of the data"],
        grpc: "Cancelled",
        meaning: "The client was too slow to send its request, or to take the answer, and the member gave up.",
        cause: "A paused program, or a connection that lost its other side.",
        next: "Repeat it. A member keeps nothing for clients that stand still.",
    },
    Other {
        code: "bad-timeout",
        texts: &["malformed grpc-timeout"],
        grpc: "Internal",
        meaning: "The header grpc-timeout is no time: nothing was done.",
        cause: "A client that writes it by hand.",
        next: "At most eight digits and a unit: 500m are milliseconds, 5S seconds.",
    },
    Other {
        code: "session-expired",
        texts: &["mutex: session is expired", "session expired"],
        grpc: "Unknown",
        meaning: "The lease that held a lock, or a place in its queue, has ended: somebody else may have the lock.",
        cause: "The program stood still, or was cut off, for longer than the lease's TTL.",
        next: "Stop what the lock protects, and take it again; a longer --ttl bears longer pauses.",
    },
    Other {
        code: "election",
        texts: &[
            "election: no leader",
            "election: not leader",
            "\"leader\" field must be provided",
        ],
        grpc: "Unknown",
        meaning: "Nobody leads this election, or not who asks.",
        cause: "The leader has resigned, or its lease has ended.",
        next: "pontoon elect --listen NAME shows who leads; campaign again.",
    },
    Other {
        code: "backup-failed",
        texts: &[
            "cannot write the backup",
            "cannot read the backup",
            "the backup is not complete",
        ],
        grpc: "Internal",
        meaning: "A member could not write or read the file that it makes a backup from. The member itself goes on.",
        cause: "Its disk is full.",
        next: "Make room on the disk of its --data-dir, or take the backup from another member.",
    },
    Other {
        code: "no-room-to-defragment",
        texts: &["defragmenting needs"],
        grpc: "ResourceExhausted",
        meaning: "The disk has no room for the copy that defragmenting writes. Nothing was changed.",
        cause: "A small disk, or something else that fills it.",
        next: "Make room, or compact first: the copy holds only what is kept.",
    },
    Other {
        code: "downgrade",
        texts: &[
            "invalid downgrade target version",
            "wrong downgrade target version format",
            "no inflight downgrade job",
        ],
        grpc: "InvalidArgument",
        meaning: "The question about a downgrade can't be answered so.",
        cause: "A version that is not the one before the cluster's, or nothing to cancel.",
        next: "docs/operating/upgrades.md says how to go back to an older build.",
    },
    Other {
        code: "internal",
        texts: &[
            "the leader sent an unexpected reply",
            "a response is malformed",
            "this member is not ready",
        ],
        grpc: "Internal",
        meaning: "A member does not understand another one, or itself.",
        cause: "Members of versions that are too far apart.",
        next: "pontoon doctor compares the versions; if they are the same, please report it.",
    },
];
