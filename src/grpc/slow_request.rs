//! The warning for a unary call that exceeds `--warning-unary-request-duration`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use crate::admission::Ticket;
use crate::metrics::{GRPC_CODES, MethodCalls};
use crate::traces::{Breakdown, SlowLog, Timeline};

/// Methods that block until another client acts. A long call is not a slow one.
const BLOCKING_METHODS: [(&str, &str); 2] =
    [("v3lockpb.Lock", "Lock"), ("v3electionpb.Election", "Campaign")];

pub(super) struct SlowRequest<'a> {
    pub method: &'a MethodCalls,
    pub code: Code,
    pub took: Duration,
    pub timeline: &'a Timeline,
    pub ticket: &'a Ticket,
    pub response_bytes: usize,
}

impl SlowRequest<'_> {
    #[cold]
    pub fn warn(&self, log: &SlowLog) {
        let MethodCalls { service, method, .. } = self.method;
        if BLOCKING_METHODS.contains(&(service, method)) {
            return;
        }
        let Some(suppressed) = log.admit(Instant::now()) else {
            return;
        };
        let phases = self.timeline.phases(self.took);
        let phases = Breakdown(&phases);
        let account = self.ticket.account();
        let summary = self.ticket.summary();
        let [key, range_end] = summary.range();
        tracing::warn!(
            method = %format_args!("/{service}/{method}"),
            code = GRPC_CODES[self.code as usize],
            took = ?self.took,
            expected = ?log.threshold(),
            phase = phases.slowest(),
            %phases,
            client = account.name(),
            address = account.address(),
            user = account.user(),
            key,
            range_end,
            request_bytes = summary.received_bytes.load(Relaxed),
            response_bytes = self.response_bytes,
            suppressed,
            "unary request took too long"
        );
    }
}
