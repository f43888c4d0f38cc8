//! Logs why a connection was closed, or a stream was reset, for the form of a request.
//!
//! h2 resets a malformed stream without involving its caller, and the client receives only `PROTOCOL_ERROR`.
//! The cause appears nowhere but in h2's debug events. [`H2Errors`] intercepts those, and [`Refusals`]
//! attributes them to the connection that the thread is polling.

use std::cell::Cell;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;

use futures::FutureExt;
use tracing::field::Field;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::authority::MalformedBlock;
use super::warnings::Warnings;

const MALFORMED_FIELD: &str =
    "a repeated or misplaced pseudo-header, a `te` other than `trailers`, or a field such as `connection`";

thread_local! {
    /// The first error that h2 has reported on this thread during the current poll.
    static REPORTED: Cell<Option<Box<Report>>> = const { Cell::new(None) };
}

#[derive(Debug, PartialEq)]
enum Report {
    Stream(String),
    Connection(String),
}

impl Report {
    /// Omits stream IDs and the values of fields, which could contain a secret, and would defeat the rate
    /// limit.
    fn parse(message: &str) -> Option<Report> {
        let cause = |text: &str| match text.split([';', '(']).next().unwrap_or(text).trim() {
            // h2 does not report which field it was.
            "malformed header block" | "malformed CONTINUATION frame" => MALFORMED_FIELD.to_string(),
            cause => cause.replace("StreamId", "with that ID"),
        };
        if let Some(text) = message.strip_prefix("malformed headers: ") {
            return Some(Report::Stream(cause(text)));
        }
        let (scope, text) = message.split_once(" -- ")?;
        match scope.split_once(' ')?.0 {
            "stream" => Some(Report::Stream(cause(text))),
            "connection" => Some(Report::Connection(cause(text))),
            _ => None,
        }
    }
}

/// Keeps h2's debug events out of the log, and passes its errors to [`Refusals`]. The filter must enable
/// those events.
pub struct H2Errors;

fn is_h2_detail(metadata: &Metadata<'_>) -> bool {
    *metadata.level() == Level::DEBUG && metadata.target().starts_with("h2::")
}

/// Spans and the events for each frame have further fields, and must stay disabled because of their cost.
fn is_wanted(metadata: &Metadata<'_>) -> bool {
    !is_h2_detail(metadata) || (metadata.is_event() && metadata.fields().len() == 1)
}

impl<S: Subscriber> Layer<S> for H2Errors {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_wanted(metadata) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        is_wanted(metadata)
    }

    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if !is_h2_detail(event.metadata()) {
            return true;
        }
        event.record(&mut |_: &Field, message: &dyn std::fmt::Debug| {
            let parse = || Report::parse(&format!("{message:?}")).map(Box::new);
            REPORTED.set(REPORTED.take().or_else(parse));
        });
        false
    }
}

/// Logs the refusals of one connection.
pub(super) struct Refusals<'a> {
    pub warnings: &'a Warnings,
    pub client: SocketAddr,
    /// Why the connection is going to fail. This is more precise than its error.
    pub cause: Option<String>,
}

impl Refusals<'_> {
    /// Runs the connection, and logs the streams that it resets.
    pub async fn observe<F: Future + Unpin>(&mut self, connection: &mut F) -> F::Output {
        poll_fn(|cx| {
            REPORTED.set(None);
            let polled = connection.poll_unpin(cx);
            match REPORTED.take().map(|report| *report) {
                Some(Report::Stream(reason)) => self.log_reset(&reason),
                Some(Report::Connection(reason)) => self.cause = Some(reason),
                None => {}
            }
            polled
        })
        .await
    }

    fn log_reset(&self, reason: &str) {
        if let Some(repeated) = self.warnings.due(reason) {
            tracing::warn!(client = %self.client, reason, repeated, "refused an invalid HTTP/2 request");
        }
    }

    /// Logs the error with which the connection has ended.
    pub fn log_failure(self, error: &(dyn Error + 'static)) {
        let Some(reason) = self.cause.or_else(|| protocol_violation(error)) else {
            tracing::debug!(error, "connection closed with an error");
            return;
        };
        if let Some(repeated) = self.warnings.due(&reason) {
            tracing::warn!(client = %self.client, reason, repeated, "closed a connection for invalid HTTP");
        }
    }
}

/// Describes the error, if it is due to the bytes that the client has sent.
fn protocol_violation(error: &(dyn Error + 'static)) -> Option<String> {
    let is_violation = |error: &&(dyn Error + 'static)| {
        // h2 keeps only the text of an I/O error, so `MalformedBlock` cannot be found by its type.
        let io_cause = error.downcast_ref().and_then(io::Error::get_ref);
        error.downcast_ref().is_some_and(hyper::Error::is_parse)
            || error.downcast_ref().is_some_and(h2::Error::is_library)
            || io_cause.is_some_and(|cause| cause.to_string() == MalformedBlock.to_string())
    };
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.find(is_violation).map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_contain_no_values_from_the_request() {
        assert_eq!(
            Report::parse(r#"malformed headers: malformed path ("/kv/a -- b?token=secret"): invalid"#),
            Some(Report::Stream("malformed path".into()))
        );
        assert_eq!(
            Report::parse("connection error PROTOCOL_ERROR -- failed HPACK decoding; err=Hpack(NeedMore);"),
            Some(Report::Connection("failed HPACK decoding".into()))
        );
        assert_eq!(Report::parse("received settings ACK; applying Settings"), None);
    }
}
