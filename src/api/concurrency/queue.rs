//! The queue operations that Lock and Election share: join, wait to become first, and observe the first key.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::lock_queue::{
    created_at, first_pairs, get_key, lease_key, modified_at, newest_key_before, oldest_key, ops, prefix,
    prefix_end,
};
use pontoon_proto::message;
use pontoon_proto::pb::etcdserverpb::compare::CompareResult;
use pontoon_proto::pb::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::pb::etcdserverpb::request_op::Request as Op;
use pontoon_proto::pb::etcdserverpb::watch_create_request::FilterType;
use pontoon_proto::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
    TxnResponse, WatchCreateRequest,
};
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};
use pontoon_proto::pb::v3electionpb::LeaderResponse;
use pontoon_store::injected_bugs::{InjectedBug, is_injected};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Status};

use super::refused;
use crate::admission::Ticket;
use crate::api::watch_pieces;
use crate::api::{Api, credentials, header, status};
use crate::server::Server;
use crate::server::credentials::VerifiedUser;
use crate::server::watches::Responses;

/// The TTL of the lease for callers without one, in seconds.
const SESSION_TTL: i64 = 60;
/// The delay before a transaction with an unknown outcome is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a waiter has to retry on another member, before a member that shuts down deletes its key.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

impl Api {
    /// Authenticates the caller once, as a token may expire while it waits.
    pub(super) async fn queue_client<T>(&self, request: &Request<T>) -> Result<QueueClient, Status> {
        let user = self
            .server
            .authenticator()
            .verify_user(&credentials(request))
            .await;
        Ok(QueueClient {
            api: self.clone(),
            metadata: request.metadata().clone(),
            extensions: request.extensions().clone(),
            user: user.map_err(status).map_err(refused)?,
        })
    }
}

/// Operates on queues with the permissions of one caller.
#[derive(Clone)]
pub(super) struct QueueClient {
    api: Api,
    /// The metadata of the request, with the token.
    metadata: MetadataMap,
    /// The extensions of the request, which identify its connection.
    extensions: Extensions,
    /// The authenticated user, if authentication was enabled when the call began.
    user: Option<VerifiedUser>,
}

/// A participant's key in a queue. The key is deleted on drop, unless [`keep`](Self::keep) was called,
/// because a caller that stops waiting must not block later waiters. If another request of the same
/// participant has put the key since, that request owns the key and it is not deleted.
pub(super) struct QueuePosition {
    caller: QueueClient,
    prefix: Bytes,
    pub(super) key: Bytes,
    /// The create revision of the key.
    pub(super) created: i64,
    /// The revision at which this request put the key.
    put_at: i64,
    /// See [`Session::is_own`].
    has_own_lease: bool,
    is_kept: bool,
}

impl QueuePosition {
    /// Keeps the key, and returns it.
    pub(super) fn keep(mut self) -> Bytes {
        self.is_kept = true;
        self.key.clone()
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let caller = self.caller.clone();
        let key = self.key.clone();
        let put_at = self.put_at;
        self.caller.api.server.spawn_cleanup(async move {
            if caller.api.server.is_stopping() {
                tokio::time::sleep(SHUTDOWN_GRACE).await;
            }
            if let Err(status) = caller.delete_if(modified_at(&key, put_at), &key).await {
                tracing::debug!(%status, "cannot delete a queue key: it remains until its lease expires");
            }
        });
    }
}

/// The lease of a participant.
#[derive(Clone, Copy)]
pub(super) struct Session {
    pub(super) lease: i64,
    /// Whether the participant supplied the lease. If so, it can retry with the same lease on another member.
    is_own: bool,
}

/// The result of joining a queue.
pub(super) struct Enqueued {
    pub(super) position: QueuePosition,
    /// Whether the key is first in the queue.
    pub(super) is_first: bool,
    pub(super) header: Option<ResponseHeader>,
    /// The value of the key, if it was not replaced.
    previous_value: Option<Bytes>,
}

impl QueueClient {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::from_parts(self.metadata.clone(), self.extensions.clone(), message);
        if let Some(user) = &self.user {
            request.extensions_mut().insert(user.clone());
        }
        request
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let response = self.api.txn(self.request(request)).await;
        Ok(response.map_err(refused)?.into_inner())
    }

    /// Executes an idempotent transaction, and retries it while there is no leader or its outcome is unknown.
    async fn retry_txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let deadline = Instant::now() + self.api.server.limits().timeout;
        let mut unknown_outcome = None;
        loop {
            let status = match self.txn(request.clone()).await {
                Err(status) if status.code() == Code::Unavailable => status,
                Err(status) if Error::parse(status.message()) == Some(Error::ResponseDropped) => status,
                outcome => return outcome,
            };
            if Error::parse(status.message()) != Some(Error::NoLeader) {
                unknown_outcome = Some(status.clone());
            }
            if Instant::now() >= deadline {
                // "No leader" would mean that no attempt had an effect.
                return Err(unknown_outcome.unwrap_or(status));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let response = self.api.range(self.request(request)).await;
        Ok(response.map_err(refused)?.into_inner())
    }

    /// Uses the given lease, or grants a new one if `lease` is 0.
    pub(super) async fn session(&self, lease: i64) -> Result<Session, Status> {
        if lease != 0 {
            return Ok(Session { lease, is_own: true });
        }
        let creds = credentials(&self.request(()));
        let granted = self.api.server.grant_lease(&creds, 0, SESSION_TTL).await;
        Ok(Session {
            lease: granted.map_err(status).map_err(refused)?.id,
            is_own: false,
        })
    }

    /// Appends a key for the lease to the queue, or takes over the existing key. Without a `value`, that key
    /// keeps its own.
    ///
    /// The write runs in its own task, so that the key is still deleted if the request is cancelled in the
    /// meantime. It only replaces a value that is older than the request, or a cancelled campaign could overwrite
    /// a later proclamation.
    pub(super) async fn join_queue(
        &self,
        name: &Bytes,
        session: Session,
        value: Option<Bytes>,
    ) -> Result<Enqueued, Status> {
        let caller = self.clone();
        let prefix = prefix(name);
        let mut replace_through = 0;
        if value.is_some() {
            let read = TxnRequest {
                success: ops([Op::RequestRange(oldest_key(&prefix))]),
                ..TxnRequest::default()
            };
            replace_through = self.retry_txn(read).await?.header.map_or(0, |it| it.revision);
        }
        let initial = value.clone().unwrap_or_default();
        let enqueued =
            tokio::spawn(async move { caller.enqueue(prefix, session, initial, replace_through).await });
        let mut enqueued = enqueued.await.unwrap_or_else(|_| Err(status(Error::Stopped)))?;
        if let Some((value, previous)) = value.zip(enqueued.previous_value.as_ref())
            && value != *previous
        {
            let position = &mut enqueued.position;
            enqueued.header = self
                .proclaim(&position.key, position.created, session.lease, &value)
                .await?;
            position.put_at = enqueued.header.map_or(0, |header| header.revision);
        }
        Ok(enqueued)
    }

    /// Puts the key. It keeps a value that was written after the revision `replace_through`.
    async fn enqueue(
        &self,
        prefix: Bytes,
        session: Session,
        value: Bytes,
        replace_through: i64,
    ) -> Result<Enqueued, Status> {
        let key = lease_key(&prefix, session.lease);
        let put_and_read = |ignore_value| {
            let put = PutRequest {
                key: key.clone(),
                value: if ignore_value { Bytes::new() } else { value.clone() },
                lease: session.lease,
                prev_kv: true,
                ignore_value,
                ..PutRequest::default()
            };
            ops([Op::RequestPut(put), Op::RequestRange(oldest_key(&prefix))])
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                result: CompareResult::Less as i32,
                ..modified_at(&key, replace_through + 1)
            }],
            success: put_and_read(false),
            failure: put_and_read(true),
        };
        let txn = self.retry_txn(txn).await?;
        let revision = txn.header.as_ref().map_or(0, |header| header.revision);
        let mut found = first_pairs(&txn);
        let first = found.pop().flatten();
        let before = found.pop().flatten();
        let created = before.as_ref().map_or(revision, |kv| kv.create_revision);
        let is_first = is_injected(InjectedBug::LockForAll)
            || first.is_none_or(|first| first.create_revision == created);
        Ok(Enqueued {
            is_first,
            header: txn.header,
            position: QueuePosition {
                caller: self.clone(),
                prefix,
                key,
                created,
                put_at: revision,
                has_own_lease: session.is_own,
                // The participant may already hold the lock.
                is_kept: is_first && before.is_some(),
            },
            previous_value: before.filter(|_| !txn.succeeded).map(|kv| kv.value),
        })
    }

    /// Waits until the key is first in the queue. Returns `None` if the key itself was deleted. If this
    /// member has lost its leader, the key is kept so that the caller can retry on another member.
    pub(super) async fn wait_until_first(
        &self,
        position: &mut QueuePosition,
    ) -> Result<Option<ResponseHeader>, Status> {
        position.is_kept = false;
        let first = self.follow_queue(position).await;
        position.is_kept = match &first {
            Err(_) if self.api.server.is_stopping() => false,
            Ok(header) => header.is_none(),
            Err(status) => position.has_own_lease && status.code() == Code::Unavailable,
        };
        first
    }

    async fn follow_queue(&self, position: &QueuePosition) -> Result<Option<ResponseHeader>, Status> {
        loop {
            let before = Op::RequestRange(newest_key_before(&position.prefix, position.created - 1));
            let own = Op::RequestRange(get_key(&position.key));
            let txn = TxnRequest {
                success: ops([own, before]),
                ..TxnRequest::default()
            };
            let txn = self.retry_txn(txn).await?;
            let mut found = first_pairs(&txn);
            let before = found.pop().flatten();
            let own = found.pop().flatten();
            let Some(own) = own.filter(|own| own.create_revision == position.created) else {
                return Ok(None);
            };
            let Some(before) = before else {
                if own.mod_revision == position.put_at || is_injected(InjectedBug::LateWaiterUnlocks) {
                    return Ok(txn.header);
                }
                return self.reclaim(position).await;
            };
            let after = txn.header.map_or(0, |header| header.revision) + 1;
            let gone = |key: &Bytes| WatchCreateRequest {
                key: key.clone(),
                start_revision: after,
                filters: vec![FilterType::Noput as i32],
                ..WatchCreateRequest::default()
            };
            let mut changes = self.watch([gone(&before.key), gone(&position.key)]).await?;
            changes.next().await?;
        }
    }

    /// Puts a key again that another request has put since, so that its cancellation does not release the lock.
    /// Returns `None` if the key was deleted first.
    async fn reclaim(&self, position: &QueuePosition) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest {
            key: position.key.clone(),
            ignore_value: true,
            ignore_lease: true,
            ..PutRequest::default()
        };
        let txn = txn_if(created_at(&position.key, position.created), Op::RequestPut(put));
        let txn = self.retry_txn(txn).await?;
        Ok(txn.header.filter(|_| txn.succeeded))
    }

    pub(super) async fn proclaim(
        &self,
        key: &Bytes,
        created: i64,
        lease: i64,
        value: &Bytes,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease,
            ..PutRequest::default()
        };
        let txn = txn_if(created_at(key, created), Op::RequestPut(put));
        let txn = self.txn(txn).await?;
        if txn.succeeded {
            Ok(txn.header)
        } else {
            Err(message::election_not_leader())
        }
    }

    /// Deletes a key if the condition holds.
    pub(super) async fn delete_if(&self, condition: Compare, key: &Bytes) -> Result<TxnResponse, Status> {
        let delete = DeleteRangeRequest {
            key: key.clone(),
            ..DeleteRangeRequest::default()
        };
        let txn = txn_if(condition, Op::RequestDeleteRange(delete));
        self.retry_txn(txn).await
    }

    /// Sends each leader and each change of its value, until the receiver is dropped.
    pub(super) async fn observe(
        &self,
        prefix: &Bytes,
        leaders: &mpsc::Sender<Result<LeaderResponse, Status>>,
    ) -> Result<(), Status> {
        loop {
            let first = self.range(oldest_key(prefix)).await?;
            let revision = first.header.as_ref().map_or(0, |header| header.revision);
            let leader = match first.kvs.into_iter().next() {
                Some(kv) => Some((kv, revision)),
                None => self.first_candidate(prefix, revision + 1).await?,
            };
            let Some((kv, revision)) = leader else { continue };
            let key = kv.key.clone();
            if !self.send_leader(leaders, kv, revision).await {
                return Ok(());
            }
            let follow = WatchCreateRequest {
                key,
                start_revision: revision + 1,
                ..WatchCreateRequest::default()
            };
            let mut changes = self.watch([follow]).await?;
            'leader: loop {
                let events = changes.next().await?;
                // The watch was cancelled because it lagged behind: start again.
                if events.is_empty() {
                    break;
                }
                for event in events {
                    let Some(kv) = event.kv.filter(|_| event.r#type == EventType::Put as i32) else {
                        break 'leader;
                    };
                    let revision = kv.mod_revision;
                    if !self.send_leader(leaders, kv, revision).await {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Waits for the first put under `prefix` since the revision `from`, and returns it with its revision.
    async fn first_candidate(&self, prefix: &Bytes, from: i64) -> Result<Option<(KeyValue, i64)>, Status> {
        let any_key = WatchCreateRequest {
            key: prefix.clone(),
            range_end: prefix_end(prefix),
            start_revision: from,
            filters: vec![FilterType::Nodelete as i32],
            ..WatchCreateRequest::default()
        };
        let events = self.watch([any_key]).await?.next().await?;
        let first = events.into_iter().find_map(|event| event.kv);
        Ok(first.map(|kv| {
            let revision = kv.mod_revision;
            (kv, revision)
        }))
    }

    /// Returns false if the receiver is gone.
    async fn send_leader(
        &self,
        leaders: &mpsc::Sender<Result<LeaderResponse, Status>>,
        kv: KeyValue,
        revision: i64,
    ) -> bool {
        let response = LeaderResponse {
            header: Some(header(&self.api.server, revision)),
            kv: Some(kv),
        };
        leaders.send(Ok(response)).await.is_ok()
    }

    /// Watches with the caller's permissions. The watch is cancelled if they are revoked.
    async fn watch<const N: usize>(&self, wanted: [WatchCreateRequest; N]) -> Result<WatchEvents, Status> {
        let creds = credentials(&self.request(()));
        let (requests, responses) = self.api.server.watches().open(creds.ticket.clone());
        for request in wanted {
            let caller = self.api.server.authenticator().identify(&creds).await;
            requests.create(caller, &request).await.map_err(status)?;
        }
        Ok(WatchEvents {
            server: self.api.server.clone(),
            ticket: creds.ticket,
            responses,
        })
    }
}

fn txn_if(condition: Compare, op: Op) -> TxnRequest {
    TxnRequest {
        compare: vec![condition],
        success: ops([op]),
        failure: Vec::new(),
    }
}

/// The events of one or two watchers.
struct WatchEvents {
    server: Server,
    ticket: Ticket,
    responses: Responses,
}

impl WatchEvents {
    /// Returns the next events, or none if a watcher was cancelled by a compaction or a loss of permissions.
    pub(super) async fn next(&mut self) -> Result<Vec<Event>, Status> {
        loop {
            let message = self.responses.next().await.map_err(status)?;
            if let Some(response) = watch_pieces::decode(&self.server, &self.ticket, message).await?
                && (response.canceled || !response.events.is_empty())
            {
                return Ok(response.events);
            }
        }
    }
}
