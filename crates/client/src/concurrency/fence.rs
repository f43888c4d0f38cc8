//! Keeps the writes of a lock holder out of a restored cluster, where its key may exist again.
//!
//! A transaction cannot compare the cluster's history. But a restore breaks every connection, so a write is sent
//! only on a connection whose history has been checked.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tonic::Response;

use super::queue::Position;
use crate::Error;
use crate::failover::{Connection, Deadline, Retry, Scope, stub};
use crate::kv::Keys;
use crate::pb::etcdserverpb::kv_client::KvClient;
use crate::pb::etcdserverpb::{TxnRequest, TxnResponse};

#[derive(Debug, Default)]
pub(super) struct Fence {
    checked: Mutex<Weak<Connection>>,
}

impl Fence {
    /// Executes a transaction, or fails with [`Error::LockLost`] if the cluster has been restored.
    pub async fn txn(&self, holder: &Position, txn: TxnRequest) -> Result<TxnResponse, Error> {
        let client = &holder.client;
        let deadline = client.deadline(Scope::Call);
        let txn = client.namespace.apply(txn);
        let send = |connection: Arc<Connection>, request| async move {
            if !self.checked.lock().ptr_eq(&Arc::downgrade(&connection)) {
                return Ok(Response::new(None));
            }
            Ok(stub!(KvClient, connection).txn(request).await?.map(Some))
        };
        loop {
            if let Some(response) = client
                .call_until(deadline, Retry::Never, txn.clone(), send)
                .await?
            {
                holder.history.lock().extend(response.header.unwrap_or_default());
                return Ok(client.namespace.apply(response));
            }
            self.check_connection(holder, deadline).await?;
        }
    }

    async fn check_connection(&self, holder: &Position, deadline: Deadline) -> Result<(), Error> {
        let client = &holder.client;
        // A concurrent write may extend the history beyond this read.
        let history = *holder.history.lock();
        let read = |connection: Arc<Connection>, request| async move {
            let response = stub!(KvClient, connection).range(request).await?;
            Ok(response.map(|range| (range.header.unwrap_or_default(), Arc::downgrade(&connection))))
        };
        let request = client.namespace.apply(Keys::one(&holder.key).get());
        let (header, connection) = client
            .call_until(deadline, Retry::Idempotent, request, read)
            .await?;
        if history.excludes(header) {
            return Err(Error::LockLost);
        }
        *self.checked.lock() = connection;
        Ok(())
    }
}
