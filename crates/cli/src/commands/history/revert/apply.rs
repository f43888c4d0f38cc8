//! Writes a plan with guarded transactions.
//!
//! Each write is guarded by the mod revision that its key had in the plan, which is 0 for an absent key. Any
//! put changes the mod revision, including one that creates the key or only attaches a lease.
//!
//! The API does not report the server's limits on a transaction. So batches start within the default limits,
//! and are halved whenever the server rejects one, which it does before writing anything.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::plan::{Action, Plan, Step};
use crate::commands::history::count_keys;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::terminal::output;

/// The defaults of `--max-txn-ops` and `--max-request-bytes`.
const DEFAULT_OPERATIONS: usize = 128;
pub const DEFAULT_REQUEST_BYTES: usize = 3 << 19;
/// An upper bound for the encoding of one guard and one write, apart from the key and the value.
const WRITE_OVERHEAD_BYTES: usize = 64;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// What has been written.
#[derive(Clone, Copy, Default)]
pub struct Applied {
    pub keys: usize,
    pub transactions: usize,
    /// Keys of the plan that other clients changed before their batch was written.
    pub skipped: usize,
    /// The revision of the first transaction.
    pub first_revision: i64,
    /// The revision of the last transaction.
    pub revision: i64,
}

pub enum Failure {
    /// The transaction exceeds a limit of the server. Nothing was written.
    TooLarge(Limit),
    /// A guard failed. Nothing was written.
    Conflict,
    Request(ClientError),
}

pub enum Limit {
    Operations,
    Bytes,
}

struct Write {
    key: Bytes,
    /// `None` deletes the key.
    value: Option<Bytes>,
    lease: i64,
    expected_revision: i64,
}

/// The writes of one transaction.
#[derive(Default)]
pub struct Batch {
    writes: Vec<Write>,
    bytes: usize,
}

impl Batch {
    /// Adds the step's write, unless the step is skipped.
    pub fn add(&mut self, step: &Step) {
        if matches!(step.action, Action::Skip(_)) {
            return;
        }
        let difference = &step.difference;
        // Copies, because a slice would keep its whole page in memory.
        let write = Write {
            key: Bytes::copy_from_slice(&difference.key),
            value: difference
                .then
                .as_ref()
                .map(|pair| Bytes::copy_from_slice(&pair.value)),
            lease: difference.then.as_ref().map_or(0, |pair| pair.lease),
            expected_revision: difference.now.as_ref().map_or(0, |pair| pair.mod_revision),
        };
        self.bytes += write.bytes();
        self.writes.push(write);
    }

    /// The approximate size of the request.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Tests the server's limit with a read-only transaction that has only the guards.
    pub async fn has_too_many_operations(&self, client: &Client) -> Result<bool, CommandError> {
        let request = TxnRequest {
            compare: self.writes.iter().map(Write::guard).collect(),
            ..TxnRequest::default()
        };
        match client.txn(request).await {
            Ok(_) => Ok(false),
            Err(error) if exceeded_limit(&error).is_some() => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn commit(&self, client: &Client) -> Result<Applied, Failure> {
        commit(client, &self.writes).await
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(index) = self.writes.iter().position(|write| write.key == key) {
            self.bytes -= self.writes.remove(index).bytes();
        }
    }

    fn remove_first(&mut self, count: usize) {
        self.bytes -= self
            .writes
            .drain(..count)
            .map(|write| write.bytes())
            .sum::<usize>();
    }
}

/// Applies a plan of `total` writes in key order, and keeps `applied` up to date. Skips each key that has
/// changed since the plan, and passes it to `on_skip`.
pub async fn in_batches(
    client: &Client,
    mut plan: Plan<'_>,
    total: usize,
    applied: &mut Applied,
    mut on_skip: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let mut pending = Batch::default();
    let mut max_writes = DEFAULT_OPERATIONS;
    let mut max_bytes = DEFAULT_REQUEST_BYTES;
    let mut last_report = Instant::now();
    loop {
        while pending.writes.len() < max_writes
            && pending.bytes < max_bytes
            && let Some(step) = plan.next().await?
        {
            pending.add(&step);
        }
        if pending.writes.is_empty() {
            // Nothing else can make this plan differ from the printed one.
            if let ended @ 1.. = total.saturating_sub(applied.keys + applied.skipped) {
                applied.skipped += ended;
                let keys = count_keys(ended);
                output::error_line(format!(
                    "Skipped {keys} whose lease has ended. A new plan lists them."
                ));
            }
            return Ok(());
        }
        let writes = first_that_fit(&pending.writes, max_writes, max_bytes);
        match commit(client, writes).await {
            Ok(batch) => {
                if applied.transactions == 0 {
                    applied.first_revision = batch.revision;
                }
                applied.keys += batch.keys;
                applied.transactions += 1;
                applied.revision = batch.revision;
                pending.remove_first(batch.keys);
            }
            Err(Failure::TooLarge(Limit::Operations)) if writes.len() > 1 => max_writes = writes.len() / 2,
            Err(Failure::TooLarge(Limit::Bytes)) if writes.len() > 1 => {
                max_bytes = writes.iter().map(Write::bytes).sum::<usize>() / 2;
            }
            Err(Failure::TooLarge(_)) => {
                return Err(CommandError::other(format!(
                    "the value of {} is too large for one transaction; raise the members' \
                     --max-request-bytes, or restore this key with `pontoon put`",
                    quote(&writes[0].key)
                )));
            }
            Err(Failure::Conflict) => {
                for key in changed_keys(client, writes).await? {
                    pending.remove(&key);
                    applied.skipped += 1;
                    on_skip(&key)?;
                }
            }
            Err(Failure::Request(error)) => return Err(error.into()),
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            output::error_line(format!("reverted {} of {}", applied.keys, count_keys(total)));
            last_report = Instant::now();
        }
    }
}

/// Returns the keys whose guards no longer hold.
async fn changed_keys(client: &Client, writes: &[Write]) -> Result<Vec<Bytes>, ClientError> {
    let request = TxnRequest {
        success: writes.iter().map(Write::read).collect(),
        ..TxnRequest::default()
    };
    let mut changed = Vec::new();
    for (write, read) in writes.iter().zip(client.txn(request).await?.responses) {
        if let Some(Response::ResponseRange(range)) = read.response
            && range.kvs.first().map_or(0, |pair| pair.mod_revision) != write.expected_revision
        {
            changed.push(write.key.clone());
        }
    }
    Ok(changed)
}

/// Returns at least one write.
fn first_that_fit(writes: &[Write], max_writes: usize, max_bytes: usize) -> &[Write] {
    let mut bytes = 0;
    let fitting = writes.iter().take(max_writes).take_while(|write| {
        bytes += write.bytes();
        bytes <= max_bytes
    });
    &writes[..fitting.count().max(1)]
}

async fn commit(client: &Client, writes: &[Write]) -> Result<Applied, Failure> {
    let request = TxnRequest {
        compare: writes.iter().map(Write::guard).collect(),
        success: writes.iter().map(Write::operation).collect(),
        failure: Vec::new(),
    };
    match client.txn(request).await {
        Ok(response) if response.succeeded => Ok(Applied {
            keys: writes.len(),
            transactions: 1,
            skipped: 0,
            first_revision: response.header.map_or(0, |header| header.revision),
            revision: response.header.map_or(0, |header| header.revision),
        }),
        Ok(_) => Err(Failure::Conflict),
        Err(error) => Err(exceeded_limit(&error).map_or(Failure::Request(error), Failure::TooLarge)),
    }
}

fn exceeded_limit(error: &ClientError) -> Option<Limit> {
    let message = error.to_string();
    let texts = [
        (Error::TooManyOps.text(), Limit::Operations),
        (Error::RequestTooLarge.text(), Limit::Bytes),
        // Far above the limit, the gRPC layer rejects the message: Go's and tonic's texts.
        ("message larger than max", Limit::Bytes),
        ("message length too large", Limit::Bytes),
    ];
    let found = texts.into_iter().find(|(text, _)| message.contains(text));
    found.map(|(_, limit)| limit)
}

impl Write {
    fn bytes(&self) -> usize {
        2 * self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + WRITE_OVERHEAD_BYTES
    }

    fn guard(&self) -> Compare {
        Compare {
            key: self.key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(self.expected_revision)),
            range_end: Bytes::new(),
        }
    }

    fn read(&self) -> RequestOp {
        let range = RangeRequest {
            key: self.key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        };
        RequestOp {
            request: Some(Request::RequestRange(range)),
        }
    }

    fn operation(&self) -> RequestOp {
        let key = self.key.clone();
        let request = match self.value.clone() {
            Some(value) => Request::RequestPut(PutRequest {
                key,
                value,
                lease: self.lease,
                ..PutRequest::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        };
        RequestOp {
            request: Some(request),
        }
    }
}
