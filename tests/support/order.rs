//! Verifies that the revisions in the responses form a valid serial order.
//!
//! Every response carries a revision, so the store itself reports the order of all operations: a write at
//! revision r comes after all reads at r − 1 and before all reads at r. The checker replays that order
//! through the sequential model in O(n log n), so it scales to long histories. It fails if:
//!
//! - an acknowledged write isn't in the store, or the store has a revision that no client wrote, or that was
//!   written twice;
//! - a response differs from the model's at that position, or the store's contents differ from the model's;
//! - the order contradicts real time: an operation ended before another began, but is ordered after it. This
//!   covers stale reads, revisions that go backward, and writes that are overtaken by later ones.
//!
//! If the check passes, the order is a witness that the history is strictly serializable. Serializable reads
//! may be stale, so only their contents are checked.

use std::collections::BTreeMap;

use pontoon::pb::etcdserverpb::request_op::Request as Op;
use pontoon::pb::etcdserverpb::response_op::Response as OpResponse;
use pontoon::pb::etcdserverpb::{RequestOp, TxnResponse};

use super::history::{Operation, Outcome, Past, only_reads};
use super::model::Model;
use super::rpc::{Request, Response};

/// The position of each operation: the revision that it wrote or read, or `None` if it was never executed.
pub type Places = Vec<Option<i64>>;

/// Checks the clients' history against the store's revisions.
pub fn check(operations: &[Operation], past: &Past) -> Result<Places, String> {
    let mut replay = Replay::new(operations, past)?;
    for revision in 1..=past.last() {
        replay.step(revision)?;
    }
    check_time(operations, &replay.places)?;
    Ok(replay.places)
}

/// The state of a replay.
struct Replay<'a> {
    operations: &'a [Operation],
    past: &'a Past,
    model: Model,
    writers: BTreeMap<i64, usize>,
    readers: BTreeMap<i64, Vec<usize>>,
    /// Writes with an unknown outcome that have not been matched to a revision yet, sorted by start time.
    open: Vec<usize>,
    places: Places,
}

impl<'a> Replay<'a> {
    fn new(operations: &'a [Operation], past: &'a Past) -> Result<Replay<'a>, String> {
        let mut replay = Replay {
            operations,
            past,
            model: Model::default(),
            writers: BTreeMap::new(),
            readers: BTreeMap::new(),
            open: Vec::new(),
            places: vec![None; operations.len()],
        };
        for (index, operation) in operations.iter().enumerate() {
            replay.classify(index, operation)?;
        }
        replay.open.sort_by_key(|index| operations[*index].start);
        Ok(replay)
    }

    fn classify(&mut self, index: usize, operation: &Operation) -> Result<(), String> {
        let response = match &operation.outcome {
            Outcome::Answered(response) => response,
            Outcome::Unknown if !only_reads(&operation.request) => {
                self.open.push(index);
                return Ok(());
            }
            Outcome::Unknown | Outcome::Refused => return Ok(()),
        };
        let revision = response.revision();
        if revision < 1 || revision > self.past.last() {
            let last = self.past.last();
            return Err(format!(
                "answered at revision {revision}, but the store is at {last}: {operation:?}"
            ));
        }
        self.places[index] = Some(revision);
        if !has_written(response) {
            self.readers.entry(revision).or_default().push(index);
        } else if let Some(other) = self.writers.insert(revision, index) {
            let other = &self.operations[other];
            return Err(format!(
                "two writes have revision {revision}: {operation:?} and {other:?}"
            ));
        }
        Ok(())
    }

    /// Replays the write at a revision, and then the reads at that revision.
    fn step(&mut self, revision: i64) -> Result<(), String> {
        match self.writers.get(&revision) {
            Some(&writer) => self.replay(writer, revision)?,
            None if revision == 1 => {}
            None if self.past.is_partial && self.past.at(revision) == self.past.at(revision - 1) => {
                self.model.set_revision(revision);
            }
            None => self.explain(revision)?,
        }
        if self.model.pairs() != self.past.at(revision) {
            let ours = self.model.pairs();
            let store = self.past.at(revision);
            return Err(format!(
                "at revision {revision} the store holds {store:?}, not {ours:?}"
            ));
        }
        for reader in self.readers.remove(&revision).unwrap_or_default() {
            self.replay(reader, revision)?;
        }
        Ok(())
    }

    /// Checks that the model returns the recorded response and ends up at `revision`.
    fn replay(&mut self, index: usize, revision: i64) -> Result<(), String> {
        let operation = &self.operations[index];
        let expected = self.model.answer(&operation.request);
        if expected.as_ref().ok() != operation.answer() || self.model.revision() != revision {
            return Err(format!(
                "at revision {revision} the answer should have been {expected:?}: {operation:?}"
            ));
        }
        Ok(())
    }

    /// Finds the write with an unknown outcome that created this revision. If there are several candidates,
    /// it picks the one that began first: that is least likely to contradict real time, and the others may
    /// still explain a later revision.
    fn explain(&mut self, revision: i64) -> Result<(), String> {
        let new: Vec<&[u8]> = self.new_values(revision).collect();
        for (at, &index) in self.open.iter().enumerate() {
            if !could_write(&self.operations[index].request, &new) {
                continue;
            }
            let executed = self.model.answer(&self.operations[index].request).is_ok();
            if executed && self.model.revision() == revision && self.model.pairs() == self.past.at(revision) {
                self.places[index] = Some(revision);
                self.open.remove(at);
                return Ok(());
            }
            self.model.rollback(revision - 1);
        }
        let before = self.past.at(revision - 1);
        let now = self.past.at(revision);
        Err(format!(
            "no client wrote revision {revision}: {before:?} became {now:?}"
        ))
    }

    /// Returns the values written at a revision.
    fn new_values(&self, revision: i64) -> impl Iterator<Item = &'a [u8]> {
        let pairs = self.past.at(revision).iter();
        pairs
            .filter(move |kv| kv.mod_revision == revision)
            .map(|kv| &kv.value[..])
    }
}

/// A cheap filter before running the model: returns whether this request could have written these values.
fn could_write(request: &Request, new: &[&[u8]]) -> bool {
    let puts =
        |op: &RequestOp| matches!(&op.request, Some(Op::RequestPut(put)) if new.contains(&&put.value[..]));
    match request {
        Request::Put(put) => new.contains(&&put.value[..]),
        Request::Delete(_) => new.is_empty(),
        Request::Txn(txn) => new.is_empty() || txn.success.iter().chain(&txn.failure).any(puts),
        Request::Range(_) | Request::Compact(_) => false,
    }
}

/// Returns whether a response belongs to a write that changed something.
fn has_written(response: &Response) -> bool {
    match response {
        Response::Put(_) => true,
        Response::Delete(delete) => delete.deleted > 0,
        Response::Txn(txn) => txn_has_written(txn),
        Response::Range(_) | Response::Compact(_) => false,
    }
}

fn txn_has_written(txn: &TxnResponse) -> bool {
    txn.responses
        .iter()
        .filter_map(|op| op.response.as_ref())
        .any(|op| match op {
            OpResponse::ResponsePut(_) => true,
            OpResponse::ResponseDeleteRange(delete) => delete.deleted > 0,
            OpResponse::ResponseTxn(nested) => txn_has_written(nested),
            OpResponse::ResponseRange(_) => false,
        })
}

/// Checks that no operation is ordered before one that ended before it began.
fn check_time(operations: &[Operation], places: &Places) -> Result<(), String> {
    let mut placed: Vec<(i64, usize)> = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let Some(revision) = places[index] else { continue };
        // Reads at a revision come after its write.
        let reads = operation.answer().is_some_and(|response| !has_written(response));
        if !operation.is_serializable() {
            placed.push((2 * revision + i64::from(reads), index));
        }
    }
    placed.sort_unstable();
    // The operation that began last among those at earlier positions.
    let mut latest: Option<usize> = None;
    for group in placed.chunk_by(|a, b| a.0 == b.0) {
        for (_, index) in group {
            let operation = &operations[*index];
            if let Some(earlier) = latest
                .map(|latest| &operations[latest])
                .filter(|it| it.start > operation.end)
            {
                return Err(format!(
                    "{operation:?} had ended before {earlier:?} began, which yet comes first"
                ));
            }
        }
        let started = group.iter().map(|(_, index)| *index).chain(latest);
        latest = started.max_by_key(|index| operations[*index].start);
    }
    Ok(())
}
