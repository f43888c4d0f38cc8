//! Classifies the error of an attempt by whether the request may have been executed.

use std::error::Error as StdError;

use pontoon_proto::error::{self as api, Error};
use pontoon_transport::peer_channel::is_connect_error;
use tonic::{Code, Status, TimeoutExpired};

/// Errors with which a member rejects a request before it executes it, while another member may accept it.
/// Their gRPC codes are ignored, because they differ between etcd's releases and services.
const REJECTIONS: [Error; 4] = [
    Error::NoLeader,
    Error::LearnerNotSupported,
    Error::NotInCluster,
    Error::Repairing,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The request never left this process.
    Unsent,
    /// The member cannot serve the request, and did not execute it.
    Rejected,
    /// The connection broke. The request may have been executed.
    Disconnected,
    /// The member gave up, for example because it is stopping. The request may have been executed.
    Interrupted,
    /// The call's timeout expired. The request may have been executed.
    TimedOut,
    /// The error is the response to the request, and no reason to change endpoints.
    Final,
}

impl Failure {
    pub fn of(status: &Status) -> Failure {
        let causes = || std::iter::successors(status.source(), |&cause| cause.source());
        // hyper reports a request as canceled if it was still queued when the connection closed.
        let was_queued = causes().any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_canceled));
        if was_queued || is_connect_error(status) {
            return Failure::Unsent;
        }
        if causes().any(|cause| cause.is::<TimeoutExpired>()) {
            return Failure::TimedOut;
        }
        // A status that the server has sent has no source.
        if status.source().is_some() {
            return Failure::Disconnected;
        }
        let error = Error::parse(status.message());
        if error.is_some_and(|error| REJECTIONS.contains(&error)) {
            return Failure::Rejected;
        }
        match (status.code(), error.map(Error::code)) {
            (Code::Unavailable, _) | (_, Some(api::Code::Unavailable)) => Failure::Interrupted,
            (Code::DeadlineExceeded | Code::Cancelled, _) => Failure::TimedOut,
            _ => Failure::Final,
        }
    }

    /// Whether a write that failed with this status may have been applied.
    pub fn is_ambiguous(status: &Status) -> bool {
        match (Failure::of(status), Error::parse(status.message())) {
            (Failure::Unsent | Failure::Rejected, _) | (_, Some(Error::Unhealthy)) => false,
            (Failure::Disconnected | Failure::Interrupted | Failure::TimedOut, _) => true,
            (Failure::Final, Some(error)) => error.outcome_unknown() || error == Error::ResponseTooLarge,
            // etcd reports some timeouts as UNKNOWN, and tonic a truncated response as INTERNAL.
            (Failure::Final, None) => matches!(status.code(), Code::Unknown | Code::Internal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::Failure::*;
    use super::*;

    #[test]
    fn write_is_ambiguous_unless_it_was_rejected() {
        let reset = Status::from_error(Box::new(io::Error::from(io::ErrorKind::ConnectionReset)));
        for (status, failure, is_ambiguous) in [
            (reset, Disconnected, true),
            (Status::from_error(Box::new(TimeoutExpired(()))), TimedOut, true),
            (
                Status::unavailable(Error::LeaderChanged.text()),
                Interrupted,
                true,
            ),
            (Status::unknown(Error::Stopped.text()), Interrupted, true),
            (Status::unknown("context deadline exceeded"), Final, true),
            (Status::internal(Error::ResponseDropped.text()), Final, true),
            (Status::unknown(Error::NoLeader.text()), Rejected, false),
            (Status::not_found(Error::LeaseNotFound.text()), Final, false),
        ] {
            assert_eq!(Failure::of(&status), failure, "{status}");
            assert_eq!(Failure::is_ambiguous(&status), is_ambiguous, "{status}");
        }
    }
}
