//! Writes a plan, in one transaction or in batches.
//!
//! The API does not report the server's limits on a transaction. So batches start within the default limits,
//! and are halved whenever the server rejects one, which it does before writing anything.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use pontoon_client::Client;
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::TxnRequest;

use super::plan::Plan;
use super::revision_list::RevisionList;
use super::writer::{Committed, Failure, Limit, Write, Writer, exceeded_limit};
use crate::commands::history::count_keys;
use crate::terminal::error::CommandError;
use crate::terminal::format::quote;
use crate::terminal::output;
use crate::terminal::progress::KeyProgress;

/// The defaults of `--max-txn-ops` and `--max-request-bytes`.
const DEFAULT_OPERATIONS: usize = 128;
pub const DEFAULT_REQUEST_BYTES: usize = 3 << 19;

/// What has been written.
#[derive(Default)]
pub struct Applied {
    pub keys: usize,
    pub transactions: usize,
    /// Keys of the plan that other clients changed before their batch was written.
    pub skipped: usize,
    /// The revisions of the transactions.
    pub revisions: RevisionList,
}

impl Applied {
    fn add_transaction(&mut self, keys: usize, committed: &Committed) {
        self.keys += keys - committed.raced.len();
        self.skipped += committed.raced.len();
        self.transactions += 1 + committed.corrections.len();
        for revision in [committed.revision].iter().chain(&committed.corrections) {
            self.revisions.push(*revision);
        }
    }
}

/// The writes of one transaction.
#[derive(Default)]
pub struct Batch {
    writes: Vec<Write>,
    bytes: usize,
}

impl Batch {
    pub fn add(&mut self, write: Write) {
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

    /// Returns the keys that were skipped.
    pub async fn commit(
        &self,
        writer: &mut Writer<'_>,
        applied: &mut Applied,
    ) -> Result<BTreeSet<Bytes>, Failure> {
        let committed = writer.commit(&self.writes).await?;
        applied.add_transaction(self.writes.len(), &committed);
        Ok(committed.raced)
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

/// The writes of a plan, with all puts before the first delete. The undo of a rename then never leaves a record
/// under neither name.
struct PutsFirst<'a> {
    plan: Plan<'a>,
    deletes: VecDeque<Write>,
}

impl PutsFirst<'_> {
    async fn next(&mut self) -> Result<Option<Write>, CommandError> {
        while let Some(step) = self.plan.next().await? {
            match Write::of(&step) {
                Some(put @ Write { value: Some(_), .. }) => return Ok(Some(put)),
                delete => self.deletes.extend(delete),
            }
        }
        Ok(self.deletes.pop_front())
    }
}

/// A plan that is applied in several transactions.
pub struct Batches<'a> {
    pub plan: Plan<'a>,
    pub writes: usize,
    /// Whether each write needs its own revision.
    pub one_by_one: bool,
}

/// Applies a plan, and keeps `applied` up to date. Skips each key that has
/// changed since the plan, and passes it to `on_skip`.
pub async fn in_batches(
    writer: &mut Writer<'_>,
    batches: Batches<'_>,
    applied: &mut Applied,
    mut on_skip: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let total = batches.writes;
    let mut remaining = PutsFirst {
        plan: batches.plan,
        deletes: VecDeque::new(),
    };
    let mut pending = Batch::default();
    let mut max_writes = if batches.one_by_one { 1 } else { DEFAULT_OPERATIONS };
    let mut max_bytes = DEFAULT_REQUEST_BYTES;
    let mut progress = KeyProgress::start("wrote", total);
    loop {
        while pending.writes.len() < max_writes
            && pending.bytes < max_bytes
            && let Some(write) = remaining.next().await?
        {
            pending.add(write);
        }
        if pending.writes.is_empty() {
            drop(progress);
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
        match writer.commit(writes).await {
            Ok(committed) => {
                let count = writes.len();
                applied.add_transaction(count, &committed);
                pending.remove_first(count);
                committed
                    .raced
                    .iter()
                    .try_for_each(|key| progress.suspend(|| on_skip(key)))?;
            }
            Err(Failure::TooLarge(Limit::Operations)) if writes.len() > 1 => max_writes = writes.len() / 2,
            Err(Failure::TooLarge(Limit::Bytes)) if writes.len() > 1 => {
                max_bytes = writes.iter().map(Write::bytes).sum::<usize>() / 2;
            }
            Err(Failure::TooLarge(_)) => {
                return Err(CommandError::other(message::revert_value_too_large(quote(
                    &writes[0].key,
                ))));
            }
            Err(Failure::Conflict) => {
                for key in writer.changed_keys(writes).await? {
                    pending.remove(&key);
                    applied.skipped += 1;
                    progress.suspend(|| on_skip(&key))?;
                }
            }
            Err(Failure::Request(error)) => return Err(error.into()),
        }
        progress.set(applied.keys);
    }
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
