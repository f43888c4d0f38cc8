//! Counters for the calls of one gRPC method.

use super::{Counter, Histogram};

/// gRPC's status codes: 0 to 16.
pub const GRPC_CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Services whose calls are always timed.
const TIMED_SERVICES: [&str; 2] = ["KV", "Lease"];

/// The calls of one gRPC method.
#[derive(Debug)]
pub struct MethodCalls {
    /// The service name, including its package.
    pub service: String,
    /// The method name.
    pub method: String,
    /// `unary`, `client_stream`, `server_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// Calls started.
    pub started: Counter,
    /// Calls completed, by status code.
    pub handled: [Counter; GRPC_CODES.len()],
    /// Messages from clients.
    pub received: Counter,
    /// Messages to clients.
    pub sent: Counter,
    /// Call durations. Recorded only with `--metrics extensive`.
    pub handling: Option<Histogram>,
    /// Durations of successful and of failed calls. Recorded only for unary KV and Lease methods.
    pub durations: Option<[Histogram; 2]>,
}

impl MethodCalls {
    /// Creates zeroed counters. `extensive` enables the `handling` histogram.
    pub fn new(method: &prost_reflect::MethodDescriptor, extensive: bool) -> Self {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };
        let is_timed = kind == "unary" && TIMED_SERVICES.contains(&method.parent_service().name());
        MethodCalls {
            // 0.1 ms to 52 s.
            durations: is_timed.then(|| std::array::from_fn(|_| Histogram::new(100, 20))),
            service: method.parent_service().full_name().to_string(),
            method: method.name().to_string(),
            kind,
            started: Counter::default(),
            handled: Default::default(),
            received: Counter::default(),
            sent: Counter::default(),
            // 0.5 ms to 8 s.
            handling: extensive.then(|| Histogram::new(500, 15)),
        }
    }
}
