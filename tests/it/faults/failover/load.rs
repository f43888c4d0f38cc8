//! Clients that write, read, renew and lock through one member, and that never retry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon::client::{Client, ClientError, Options};
use pontoon::pb::etcdserverpb::{LeaseGrantRequest, RangeRequest};
use pontoon::pb::v3lockpb::{LockRequest, UnlockRequest};
use tokio::task::JoinSet;

use crate::support::cluster::Cluster;
use crate::support::rpc::put_request;

const WRITERS: usize = 4;
const PAUSE: Duration = Duration::from_millis(10);

/// Runs until [`Load::finish`].
pub struct Load {
    is_stopped: Arc<AtomicBool>,
    clients: JoinSet<Result<(), ClientError>>,
}

impl Load {
    pub fn start(cluster: &Cluster, member: usize) -> Load {
        let endpoint = [cluster.members[member].client_url.clone()];
        let client = Arc::new(Client::with(&endpoint, Options::default()).unwrap().fail_fast());
        let is_stopped = Arc::<AtomicBool>::default();
        let mut clients = JoinSet::new();
        for _ in 0..WRITERS {
            clients.spawn(write(client.clone(), is_stopped.clone()));
        }
        clients.spawn(lock(client, is_stopped.clone()));
        Load { is_stopped, clients }
    }

    /// Stops the clients, and asserts that none of their requests has failed.
    pub async fn finish(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let errors = Vec::from_iter(self.clients.join_all().await.into_iter().filter_map(Result::err));
        assert!(errors.is_empty(), "requests failed: {errors:?}");
    }
}

/// Also checks that each put is applied exactly once.
async fn write(client: Arc<Client>, is_stopped: Arc<AtomicBool>) -> Result<(), ClientError> {
    let key = format!("load/{:x}", rand::random::<u64>());
    let mut version = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        client.put(put_request(key.as_bytes(), b"value")).await?;
        version += 1;
        let get = RangeRequest {
            key: key.clone().into(),
            ..RangeRequest::default()
        };
        assert_eq!(client.range(get).await?.kvs[0].version, version);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn lock(client: Arc<Client>, is_stopped: Arc<AtomicBool>) -> Result<(), ClientError> {
    let lease = client.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await?.id;
    while !is_stopped.load(Ordering::Relaxed) {
        let name = "lock".into();
        let key = client.lock(LockRequest { name, lease }).await?.key;
        assert_eq!(client.lease_keep_alive_once(lease).await?.ttl, 60);
        client.unlock(UnlockRequest { key }).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}
