//! Confines a client to the keys with a prefix: adds the prefix to requests, and removes it from responses.

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use crate::failover::{Connection, Retry};
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::*;
use crate::pb::v3electionpb::*;
use crate::pb::v3lockpb::*;
use crate::{Client, ClientError, KeyValue, prefix_end};

impl Client {
    /// A clone whose keys, watches, caches, locks and elections are all under `prefix`. The application does not
    /// see the prefix. Namespaces can be nested.
    ///
    /// A namespace prevents mistakes, but only [roles](Self::role_grant_permission) restrict access. Calls that
    /// concern the whole cluster, such as a compaction, are unchanged. The history, usage and raw streams of keys
    /// cannot be confined, so those calls fail.
    #[must_use]
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Client {
        Client {
            namespace: Namespace([&self.namespace.0, prefix.as_ref()].concat().into()),
            ..self.clone()
        }
    }

    pub(crate) async fn call_in_namespace<T: Clone + HasKeys + Sync, U: HasKeys + Send + 'static, F>(
        &self,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, tonic::Request<T>) -> F + Sync,
    ) -> Result<U, ClientError>
    where
        F: Future<Output = Result<tonic::Response<U>, Status>> + Send,
    {
        let response = self.call(retry, self.namespace.apply(request), call).await?;
        Ok(self.namespace.apply(response))
    }

    pub(crate) async fn call_without_namespace<T: Clone + Sync, U: Send + 'static, F>(
        &self,
        retry: Retry,
        request: T,
        call: impl Fn(Arc<Connection>, tonic::Request<T>) -> F + Sync,
    ) -> Result<U, ClientError>
    where
        F: Future<Output = Result<tonic::Response<U>, Status>> + Send,
    {
        self.namespace.require_none()?;
        self.call(retry, request, call).await
    }
}

/// The prefix, which is empty if there is no namespace.
#[derive(Debug, Clone, Default)]
pub(crate) struct Namespace(Bytes);

impl Namespace {
    /// Adds the prefix to a request, or removes it from a response.
    pub fn apply<T: HasKeys>(&self, mut message: T) -> T {
        if !self.0.is_empty() {
            message.map(self);
        }
        message
    }

    pub fn require_none(&self) -> Result<(), ClientError> {
        if self.0.is_empty() {
            return Ok(());
        }
        Err(Status::invalid_argument("this call is not supported in a namespace").into())
    }

    fn add_to_name(&self, name: &mut Bytes) {
        *name = [&self.0[..], name].concat().into();
    }

    /// The empty key stays empty, so that the server rejects it.
    fn add(&self, key: &mut Bytes) {
        if !key.is_empty() {
            self.add_to_name(key);
        }
    }

    fn add_to_range(&self, key: &mut Bytes, end: &mut Bytes) {
        self.add(key);
        if *end == "\0" {
            *end = prefix_end(&self.0);
        } else {
            self.add(end);
        }
    }

    fn remove(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    fn add_to_leader(&self, leader: &mut Option<LeaderKey>) {
        if let Some(leader) = leader {
            self.add_to_name(&mut leader.name);
            self.add(&mut leader.key);
        }
    }

    fn map_all<'a, T: HasKeys + 'a>(&self, messages: impl IntoIterator<Item = &'a mut T>) {
        messages.into_iter().for_each(|message| message.map(self));
    }
}

/// A request or a response that contains keys.
pub(crate) trait HasKeys {
    fn map(&mut self, namespace: &Namespace);
}

macro_rules! has_keys {
    (|$it:ident, $namespace:ident| { $($($message:ty),+ => $body:expr;)* }) => {
        $($(impl HasKeys for $message {
            fn map(&mut self, $namespace: &Namespace) {
                let $it = self;
                $body
            }
        })+)*
    };
}

has_keys!(|it, namespace| {
    RangeRequest, DeleteRangeRequest, Compare => namespace.add_to_range(&mut it.key, &mut it.range_end);
    PutRequest, UnlockRequest => namespace.add(&mut it.key);
    WatchCreateRequest => {
        // Only a watch accepts the empty key.
        it.key = it.key.clone().max(Bytes::from_static(b"\0"));
        namespace.add_to_range(&mut it.key, &mut it.range_end);
    };
    TxnRequest => {
        namespace.map_all(&mut it.compare);
        namespace.map_all(it.success.iter_mut().chain(&mut it.failure));
    };
    RequestOp => match &mut it.request {
        Some(Request::RequestRange(range)) => range.map(namespace),
        Some(Request::RequestPut(put)) => put.map(namespace),
        Some(Request::RequestDeleteRange(delete)) => delete.map(namespace),
        Some(Request::RequestTxn(txn)) => txn.map(namespace),
        None => {}
    };
    LockRequest, CampaignRequest, LeaderRequest => namespace.add_to_name(&mut it.name);
    ProclaimRequest, ResignRequest => namespace.add_to_leader(&mut it.leader);

    KeyValue, LockResponse => namespace.remove(&mut it.key);
    RangeResponse => namespace.map_all(&mut it.kvs);
    PutResponse => namespace.map_all(&mut it.prev_kv);
    DeleteRangeResponse => namespace.map_all(&mut it.prev_kvs);
    TxnResponse => namespace.map_all(&mut it.responses);
    ResponseOp => match &mut it.response {
        Some(Response::ResponseRange(range)) => range.map(namespace),
        Some(Response::ResponsePut(put)) => put.map(namespace),
        Some(Response::ResponseDeleteRange(delete)) => delete.map(namespace),
        Some(Response::ResponseTxn(txn)) => txn.map(namespace),
        None => {}
    };
    WatchResponse => for event in &mut it.events {
        namespace.map_all(event.kv.iter_mut().chain(&mut event.prev_kv));
    };
    LeaseTimeToLiveResponse => {
        it.keys.retain(|key| key.starts_with(&namespace.0));
        it.keys.iter_mut().for_each(|key| namespace.remove(key));
    };
    CampaignResponse => if let Some(leader) = &mut it.leader {
        namespace.remove(&mut leader.name);
        namespace.remove(&mut leader.key);
    };
    LeaderResponse => namespace.map_all(&mut it.kv);

    // These have no keys, but the other message of their call has.
    LeaseTimeToLiveRequest, UnlockResponse, ProclaimResponse, ResignResponse => { let _ = (it, namespace); };
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Keys, delete_prefix_request};

    #[test]
    fn ranges_stay_within_the_namespace() {
        let namespace = Namespace("app/".into());
        for (keys, key, end) in [
            (Keys::one("a"), "app/a", ""),
            (Keys::prefix("a"), "app/a", "app/b"),
            (Keys::prefix(""), "app/\0", "app0"),
        ] {
            let request = namespace.apply(keys.get());
            assert_eq!((request.key, request.range_end), (key.into(), end.into()));
        }
        assert!(namespace.apply(delete_prefix_request("")).key.is_empty());
    }
}
