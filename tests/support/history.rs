//! The history of client operations, which is the input of both checkers.
//!
//! A failed write has an unknown outcome: unless the error proves that it was rejected, it may have been
//! executed, or may still be. Its outcome is determined at the end by reading every revision from the store.
//! To make that possible, the workload never compacts and writes only unique values.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::{RangeRequest, TxnRequest};
use pontoon::pb::mvccpb::KeyValue;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::rpc::{Client, Request, Response, everything, is_read_only};

/// The outcome of an operation, as seen by its client.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// Executed, with this response.
    Answered(Response),
    /// Certainly not executed.
    Refused,
    /// May have been executed, or may be executed later.
    Unknown,
}

/// One operation of one client. Times are nanoseconds since the history began.
#[derive(Debug, Clone)]
pub struct Operation {
    pub start: u64,
    /// `u64::MAX` if the outcome is unknown: it may take effect at any later time.
    pub end: u64,
    pub request: Request,
    pub outcome: Outcome,
}

impl Operation {
    pub fn answer(&self) -> Option<&Response> {
        match &self.outcome {
            Outcome::Answered(response) => Some(response),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }

    /// Returns whether the response is allowed to be stale.
    pub fn is_serializable(&self) -> bool {
        let serializable = |op: &Op| matches!(op, Op::RequestRange(range) if range.serializable);
        match &self.request {
            Request::Range(range) => range.serializable,
            Request::Txn(TxnRequest { success, failure, .. }) => success
                .iter()
                .chain(failure)
                .filter_map(|op| op.request.as_ref())
                .all(serializable),
            Request::Put(_) | Request::Delete(_) | Request::Compact(_) => false,
        }
    }
}

/// Collects operations from many clients.
#[derive(Clone)]
pub struct Recorder {
    begin: Instant,
    operations: Arc<Mutex<Vec<Operation>>>,
}

impl Recorder {
    pub fn new() -> Recorder {
        Recorder {
            begin: Instant::now(),
            operations: Arc::default(),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_nanos()).unwrap()
    }

    /// Sends a request and records its outcome.
    pub async fn call(
        &self,
        client: &mut Client,
        limit: Duration,
        request: Request,
    ) -> Result<Response, Status> {
        let start = self.now();
        let answer = client
            .call_within(limit, request.clone())
            .await
            .map(Response::strip);
        let outcome = match &answer {
            Ok(response) => Outcome::Answered(response.clone()),
            Err(status) if is_certain(status) => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        let end = if outcome == Outcome::Unknown {
            u64::MAX
        } else {
            self.now()
        };
        self.operations.lock().unwrap().push(Operation {
            start,
            end,
            request,
            outcome,
        });
        answer
    }

    /// Everything recorded so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.operations.lock().unwrap().clone()
    }
}

/// Returns whether an error proves that the request had no effect: it was rejected before execution, or by
/// the state machine itself.
fn is_certain(status: &Status) -> bool {
    let is_rejection = matches!(
        status.code(),
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound
    );
    is_rejection || status.message() == "etcdserver: too many requests"
}

/// The store's full history: the key-value pairs at each revision.
pub struct Past {
    /// The first element is revision 1, the empty store.
    states: Vec<Vec<KeyValue>>,
    /// Whether only some keys are included. Revisions that leave them unchanged then belong to other writers.
    pub is_partial: bool,
}

impl Past {
    pub fn new(states: Vec<Vec<KeyValue>>) -> Past {
        Past {
            states,
            is_partial: false,
        }
    }

    /// Reads every revision through one member.
    pub async fn read(client: &Client) -> Result<Past, Status> {
        let mut first = client.clone();
        let last = first.call(Request::Range(everything())).await?.revision();
        let at = |revision| {
            let mut client = client.clone();
            let request = Request::Range(RangeRequest {
                revision,
                serializable: true,
                ..everything()
            });
            async move { client.call(request).await }
        };
        let mut answers = futures::stream::iter(2..=last).map(at).buffered(16);
        let mut states = vec![Vec::new()];
        while let Some(answer) = answers.next().await {
            let Response::Range(range) = answer? else {
                unreachable!("expected a range response")
            };
            states.push(range.kvs);
        }
        Ok(Past::new(states))
    }

    /// The store's revision.
    pub fn last(&self) -> i64 {
        i64::try_from(self.states.len()).unwrap()
    }

    /// Returns the key-value pairs at an existing revision.
    pub fn at(&self, revision: i64) -> &[KeyValue] {
        &self.states[usize::try_from(revision - 1).unwrap()]
    }
}

/// Returns the longest interval between two consecutive acknowledged writes.
pub fn longest_gap(operations: &[Operation]) -> Duration {
    let writes = |op: &&Operation| op.answer().is_some() && op.request.is_write();
    let mut ends: Vec<u64> = operations.iter().filter(writes).map(|op| op.end).collect();
    ends.sort_unstable();
    let gap = ends.array_windows().map(|[a, b]| b - a).max();
    Duration::from_nanos(gap.unwrap_or_default())
}

/// Operation counts, for a run's summary and to check that the run made progress.
pub struct Tally {
    pub writes: usize,
    pub reads: usize,
    pub refused: usize,
    pub unknown: usize,
}

impl Tally {
    pub fn of(operations: &[Operation]) -> Tally {
        let mut tally = Tally {
            writes: 0,
            reads: 0,
            refused: 0,
            unknown: 0,
        };
        for operation in operations {
            match &operation.outcome {
                Outcome::Answered(_) if operation.request.is_write() => tally.writes += 1,
                Outcome::Answered(_) => tally.reads += 1,
                Outcome::Refused => tally.refused += 1,
                Outcome::Unknown => tally.unknown += 1,
            }
        }
        tally
    }
}

/// Returns whether a request is read-only, in which case it doesn't matter whether it was executed.
pub fn only_reads(request: &Request) -> bool {
    match request {
        Request::Range(_) => true,
        Request::Txn(txn) => is_read_only(txn),
        Request::Put(_) | Request::Delete(_) | Request::Compact(_) => false,
    }
}
