//! Completes the [audit trail](crate::audit::Trail) of a call with its outcome.

use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response};
use pontoon_proto::error::Error;
use pontoon_proto::message;
use tonic::{Code, Status};

use super::CountedBody;
use crate::admission::Ticket;
use crate::audit::{Object, Outcome};

/// A call of any service. If it is dropped before its response, its outcome is unknown.
pub(super) struct AuditedCall {
    ticket: Ticket,
    path: Option<PathAndQuery>,
    has_responded: bool,
}

impl AuditedCall {
    pub fn of<B>(request: &Request<B>) -> AuditedCall {
        AuditedCall {
            ticket: request.extensions().get().cloned().unwrap_or_default(),
            path: request.uri().path_and_query().cloned(),
            has_responded: false,
        }
    }

    /// Logs the call once its response begins. The end could be hours later, or never be reached.
    pub fn respond<B>(mut self, mut response: Response<CountedBody<B>>) -> Response<CountedBody<B>> {
        self.has_responded = true;
        self.log(outcome(response.headers()));
        response.body_mut().audit = Some(self);
        response
    }

    /// A stream can be denied after it has begun.
    pub fn check_trailers(&self, trailers: &HeaderMap) {
        if let denied @ Outcome::Denied(_) = outcome(trailers) {
            self.log(denied);
        }
    }

    fn log(&self, outcome: Outcome) {
        let path = || self.path.as_ref().map_or("", PathAndQuery::path);
        // `/etcdserverpb.KV/Range` becomes `KV.Range`.
        let action = std::fmt::from_fn(|out| {
            let name = path().rsplit('.').next().unwrap_or_default();
            out.write_str(&name.replace('/', "."))
        });
        self.ticket.record_outcome(action, outcome, || {
            let [key, range_end] = self.ticket.summary().range_bytes();
            if path().ends_with("/Txn") {
                // Another of its keys may have caused the denial.
                Object::of("first_key", key)
            } else {
                Object::default().with_range(key, range_end)
            }
        });
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        if !self.has_responded {
            self.log(Outcome::Unknown(None));
        }
    }
}

fn outcome(headers: &HeaderMap) -> Outcome {
    let has_failed = headers
        .iter()
        .any(|(name, code)| code != "0" && name == Status::GRPC_STATUS);
    let Some(status) = has_failed.then(|| Status::from_header_map(headers)).flatten() else {
        return Outcome::Ok;
    };
    match (Error::parse(status.message()), status.code()) {
        (Some(error), _) => error.into(),
        _ if status.message() == message::bare_permission_denied().message() => {
            Error::PermissionDenied.into()
        }
        (
            None,
            Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::Internal | Code::Unknown,
        ) => Outcome::Unknown(None),
        (None, _) => Outcome::Failed(None),
    }
}
