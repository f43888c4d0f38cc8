//! The `ClusterKeys` service, which decides who receives the key. Anyone may call it.

use std::sync::Arc;

use futures::future::select_ok;
use pontoon_proto::pb::pontoon::peer::cluster_keys_server::{self, ClusterKeysServer};
use pontoon_proto::pb::pontoon::peer::{KeyDelivery, KeyReply, KeyRequest};
use pontoon_transport::root_cause::root_cause;
use pontoon_transport::tls::ClusterKey;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{COPY_KEY, REPAIRING, policy, stored_members};
use crate::lifecycle::kubernetes::Pod;
use crate::raft::identity::Identity;
use crate::raft::network::Peers;
use crate::raft::network::cluster_keys::ClusterKeys;
use crate::raft::replica::Replica;
use crate::server::members::join_token;

/// The number of requests that are handled at once. Further ones are refused, and their senders retry.
const MAX_REQUESTS: usize = 32;
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// Receives the key that this member has requested, and delivers its own.
pub struct KeyService {
    keys: Option<Arc<ClusterKeys>>,
    source: Option<KeySource>,
    permits: Arc<Semaphore>,
    /// Runs state reads, because the peer port shares a runtime with votes and heartbeats.
    background: Handle,
}

/// What a member needs to deliver its key.
#[derive(Clone)]
pub enum KeySource {
    Running {
        replica: Replica,
        pod: Option<Arc<Pod>>,
    },
    /// A member that repairs itself cannot read its state, so it relies on the members that its key lists. The
    /// only intact copy may be on one that has an older key.
    Repairing(Arc<Peers>),
}

impl KeyService {
    /// The service, ready to be added to a gRPC server. Without a `source`, it only receives.
    pub fn server(identity: &Identity, source: Option<KeySource>) -> ClusterKeysServer<KeyService> {
        let service = KeyService {
            keys: identity.cluster_keys().cloned(),
            source,
            permits: Arc::new(Semaphore::new(MAX_REQUESTS)),
            background: Handle::current(),
        };
        ClusterKeysServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn keys(&self) -> Result<&Arc<ClusterKeys>, Status> {
        let uses_ca = || Status::failed_precondition("the member uses a peer CA instead of a cluster key");
        self.keys.as_ref().ok_or_else(uses_ca)
    }
}

#[tonic::async_trait]
impl cluster_keys_server::ClusterKeys for KeyService {
    async fn request(&self, request: Request<KeyRequest>) -> Result<Response<KeyReply>, Status> {
        let keys = self.keys()?.clone();
        let source = self.source.clone();
        let source = source.ok_or_else(|| Status::unavailable("the member is starting"))?;
        let permit = self.permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Status::unavailable("too many requests for the cluster key"))?;
        let delivered = self.background.spawn(async move {
            let _permit = permit;
            source.deliver(&keys, request.into_inner()).await
        });
        delivered
            .await
            .map_err(|_| Status::unavailable("the member is stopping"))??;
        Ok(Response::new(KeyReply {}))
    }

    async fn deliver(&self, request: Request<KeyDelivery>) -> Result<Response<KeyReply>, Status> {
        self.keys()?.receive(request.into_inner())?;
        Ok(Response::new(KeyReply {}))
    }
}

impl KeySource {
    async fn deliver(&self, keys: &ClusterKeys, request: KeyRequest) -> Result<(), Status> {
        let peers: &Peers = match self {
            KeySource::Running { replica, .. } => replica.peers(),
            KeySource::Repairing(peers) => peers,
        };
        let cluster_id = peers.identity().cluster_id();
        let is_for_sender = |key: &Arc<ClusterKey>| {
            key.record().cluster_id == cluster_id && [0, cluster_id].contains(&request.cluster_id)
        };
        let key = keys.newest().filter(is_for_sender);
        let key = key.ok_or_else(|| Status::unavailable("the member has no key of this cluster yet"))?;
        let urls = self.permitted_urls(&key, &request).await?;
        let delivery = KeyDelivery {
            nonce: request.nonce.clone(),
            key: Some(key.record().clone()),
        };
        let deliveries = urls
            .iter()
            .map(|url| Box::pin(peers.deliver_key(keys, url, delivery.clone())));
        let Err(error) = select_ok(Vec::from_iter(deliveries)).await.map(drop) else {
            return Ok(());
        };
        let own = request.peer_urls.join(",");
        let fix = if urls.iter().any(|url| request.peer_urls.contains(url)) {
            "check that the members can reach that URL, also with TLS".to_string()
        } else {
            let name = &request.name;
            format!(
                "if this member has moved, run `pontoon member update {name} --peer-urls {own}` as root. Without a \
                 quorum, {COPY_KEY}"
            )
        };
        let (urls, error) = (urls.join(","), root_cause(&error));
        Err(Status::permission_denied(format!(
            "cannot deliver the cluster key to {urls} ({error}): {fix}"
        )))
    }

    /// The URLs to which the key may be sent. There is at least one.
    async fn permitted_urls(&self, key: &ClusterKey, request: &KeyRequest) -> Result<Vec<String>, Status> {
        let KeySource::Running { replica, pod } = self else {
            let urls = policy::delivery_urls(&key.record().members, request);
            return Some(urls)
                .filter(|urls| !urls.is_empty() && request.member_id != 0)
                .ok_or_else(|| Status::unavailable(REPAIRING));
        };
        let token = join_token::verify(key, &request.join_token, replica.journal().now() / 1000);
        let mut urls = match token {
            Ok(()) => request.peer_urls.clone(),
            Err(_) => policy::delivery_urls(&stored_members(replica, Some(key)), request),
        };
        if let Some(pod) = pod.as_ref().filter(|_| urls.is_empty() && request.member_id == 0) {
            urls = pod
                .urls_within_size(&request.name)
                .await
                .map_err(Status::unavailable)?;
        }
        if !urls.is_empty() {
            return Ok(urls);
        }
        let own = request.peer_urls.join(",");
        let cause = match token {
            _ if request.member_id != 0 => {
                return Err(Status::permission_denied("the cluster does not list this member"));
            }
            Err(problem) if !request.join_token.is_empty() => format!("--join-token {problem}"),
            _ => format!("the cluster requires authentication, and has no member at {own}"),
        };
        Err(Status::permission_denied(format!(
            "{cause}: run `pontoon member token` as root, and pass its output to this member as --join-token"
        )))
    }
}
