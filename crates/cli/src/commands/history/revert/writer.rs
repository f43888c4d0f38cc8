//! Writes one guarded transaction.
//!
//! Each write is guarded by the mod revision that its key had in the plan, which is 0 for an absent key. Any
//! put changes the mod revision, including one that creates the key or only attaches a lease. No guard can
//! detect that an absent key was created and deleted again, so the history is checked just before the write.
//! It is checked again afterwards, and a key that was created and deleted in between is deleted again.
//!
//! An ended lease is replaced, and never granted under its old ID. Its owner's next renewal would succeed, so the
//! owner would not notice that it has lost its locks.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::lock_queue::modified_at;
use pontoon_proto::pb::etcdserverpb::response_op::Response;
use pontoon_proto::pb::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseTimeToLiveRequest, RequestOp, TxnRequest,
};

use super::history;
use super::plan::Step;
use super::policy::{Action, Leases};
use crate::commands::history::differences::Difference;
use crate::terminal::requests::{delete_op, get_op, put_op};
use crate::terminal::time::Time;

/// An upper bound for the encoding of one guard and one write, apart from the key and the value.
const WRITE_OVERHEAD_BYTES: usize = 64;

pub enum Failure {
    /// The transaction exceeds a limit of the server. Nothing was written.
    TooLarge(Limit),
    /// A key has changed since the plan. Nothing was written.
    Conflict,
    Request(ClientError),
}

pub enum Limit {
    Operations,
    Bytes,
}

pub struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub lease: i64,
    pub expected_revision: i64,
}

/// A transaction that has been written.
pub struct Committed {
    pub revision: i64,
    /// The keys that were restored although another client had just deleted them.
    pub raced: BTreeSet<Bytes>,
    /// The revisions that deleted those keys again.
    pub corrections: Vec<i64>,
}

pub struct Writer<'a> {
    client: &'a Client,
    /// The revision at which the plan read the current state.
    planned_at: i64,
    leases: Leases,
    /// The new lease for each one that has ended.
    replacements: HashMap<i64, i64>,
    /// When the first of those expires.
    pub expiry: Option<Time>,
}

impl<'a> Writer<'a> {
    pub fn new(client: &'a Client, planned_at: i64, leases: Leases) -> Writer<'a> {
        Writer {
            client,
            planned_at,
            leases,
            replacements: HashMap::new(),
            expiry: None,
        }
    }

    pub async fn commit(&mut self, writes: &[Write]) -> Result<Committed, Failure> {
        let revision = self.commit_with_leases(writes).await?;
        self.correct(writes, revision).await.map_err(Failure::Request)
    }

    /// Deletes the keys that were created and deleted between the last history check and `revision`.
    async fn correct(&self, writes: &[Write], revision: i64) -> Result<Committed, ClientError> {
        let raced = self.created_keys(writes, revision).await?;
        let mut corrections = Vec::new();
        for key in &raced {
            let delete = Write {
                key: key.clone(),
                value: None,
                lease: 0,
                expected_revision: revision,
            };
            let response = self.client.txn(self.transaction(&[delete])).await?;
            if response.succeeded {
                corrections.extend(response.header.map(|header| header.revision));
            }
        }
        Ok(Committed {
            revision,
            raced,
            corrections,
        })
    }

    /// Returns the revision of the transaction.
    async fn commit_with_leases(&mut self, writes: &[Write]) -> Result<i64, Failure> {
        // A lease is granted only for a transaction that would otherwise have succeeded.
        match (self.try_commit(writes).await, self.leases) {
            (Err(Failure::Request(error)), Leases::Regrant(ttl))
                if error.api_error() == Some(Error::LeaseNotFound) =>
            {
                self.regrant(writes, ttl).await.map_err(Failure::Request)?;
                self.try_commit(writes).await
            }
            (result, _) => result,
        }
    }

    /// Returns the keys that caused a [`Failure::Conflict`].
    pub async fn changed_keys(&self, writes: &[Write]) -> Result<BTreeSet<Bytes>, ClientError> {
        let read = |write: &Write| get_op(write.key.clone(), true);
        let request = TxnRequest {
            success: writes.iter().map(read).collect(),
            ..TxnRequest::default()
        };
        let mut changed = self.created_keys(writes, i64::MAX).await?;
        if !changed.is_empty() {
            // The server has not accepted this many operations yet, and could reject the reads.
            return Ok(changed);
        }
        for (write, read) in writes.iter().zip(self.client.txn(request).await?.responses) {
            if let Some(Response::ResponseRange(range)) = read.response
                && range.kvs.first().map_or(0, |pair| pair.mod_revision) != write.expected_revision
            {
                changed.insert(write.key.clone());
            }
        }
        Ok(changed)
    }

    async fn try_commit(&self, writes: &[Write]) -> Result<i64, Failure> {
        let created = self
            .created_keys(writes, i64::MAX)
            .await
            .map_err(Failure::Request)?;
        if !created.is_empty() {
            return Err(Failure::Conflict);
        }
        match self.client.txn(self.transaction(writes)).await {
            Ok(response) if response.succeeded => Ok(response.header.map_or(0, |header| header.revision)),
            Ok(_) => Err(Failure::Conflict),
            Err(error) => Err(exceeded_limit(&error).map_or(Failure::Request(error), Failure::TooLarge)),
        }
    }

    /// Returns the keys that were absent in the plan, and have existed since, before the revision `end`.
    async fn created_keys(&self, writes: &[Write], end: i64) -> Result<BTreeSet<Bytes>, ClientError> {
        let absent = writes.iter().filter(|write| write.expected_revision == 0);
        let keys = absent.map(|write| write.key.clone()).collect();
        history::changed_among(self.client, keys, self.planned_at + 1..end).await
    }

    async fn regrant(&mut self, writes: &[Write], ttl: i64) -> Result<(), ClientError> {
        let ids = writes.iter().map(|write| write.lease).filter(|id| *id != 0);
        for former in BTreeSet::from_iter(ids) {
            let request = LeaseTimeToLiveRequest {
                id: self.lease_for(former),
                keys: false,
            };
            if self.client.lease_time_to_live(request).await?.ttl < 0 {
                let granted = self.client.lease_grant(LeaseGrantRequest { id: 0, ttl }).await?;
                self.replacements.insert(former, granted.id);
                let millis = Time::now().millis + granted.ttl * 1000;
                self.expiry.get_or_insert(Time { millis });
            }
        }
        Ok(())
    }

    fn lease_for(&self, former: i64) -> i64 {
        self.replacements.get(&former).copied().unwrap_or(former)
    }

    /// Watchers receive the puts before the deletes.
    fn transaction(&self, writes: &[Write]) -> TxnRequest {
        let puts = writes.iter().filter(|write| write.value.is_some());
        let deletes = writes.iter().filter(|write| write.value.is_none());
        let operation = |write: &Write| write.operation(self.lease_for(write.lease));
        TxnRequest {
            compare: writes.iter().map(Write::guard).collect(),
            success: puts.chain(deletes).map(operation).collect(),
            failure: Vec::new(),
        }
    }
}

pub fn exceeded_limit(error: &ClientError) -> Option<Limit> {
    match error.api_error() {
        Some(Error::TooManyOps) => Some(Limit::Operations),
        Some(Error::RequestTooLarge) => Some(Limit::Bytes),
        Some(_) => None,
        None => {
            // Far above the limit, the gRPC library rejects the message: grpc-go's and tonic's texts.
            let texts = ["message larger than max", "message length too large"];
            let message = error.to_string();
            texts
                .iter()
                .any(|text| message.contains(text))
                .then_some(Limit::Bytes)
        }
    }
}

impl Write {
    /// Returns `None` if the step is skipped.
    pub fn of(step: &Step) -> Option<Write> {
        let Difference { key, then, now } = &step.difference;
        // Copies, because a slice would keep its whole page in memory.
        (!matches!(step.action, Action::Skip(_))).then(|| Write {
            key: Bytes::copy_from_slice(key),
            value: then.as_ref().map(|pair| Bytes::copy_from_slice(&pair.value)),
            lease: then.as_ref().map_or(0, |pair| pair.lease),
            expected_revision: now.as_ref().map_or(0, |pair| pair.mod_revision),
        })
    }

    pub fn bytes(&self) -> usize {
        2 * self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + WRITE_OVERHEAD_BYTES
    }

    pub fn guard(&self) -> Compare {
        modified_at(&self.key, self.expected_revision)
    }

    fn operation(&self, lease: i64) -> RequestOp {
        match self.value.clone() {
            Some(value) => put_op(self.key.clone(), value, lease),
            None => delete_op(self.key.clone()),
        }
    }
}
