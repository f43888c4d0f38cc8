//! Administrative commands that run while faults are injected.

use std::sync::Arc;
use std::time::Duration;

use pontoon_client::{Client, ClientError};
use pontoon_proto::error::Error;
use pontoon_proto::pb::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Retries a command until it succeeds. An error in `done` means that an earlier attempt succeeded.
pub async fn retry_until_done<T, F>(done: &[Error], command: impl Fn() -> F)
where
    F: Future<Output = Result<T, ClientError>>,
{
    while let Err(error) = command().await {
        if Error::parse(&error.to_string()).is_some_and(|error| done.contains(&error)) {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub async fn remove(client: Arc<Client>, id: u64) {
    let remove = || client.member_remove(MemberRemoveRequest { id });
    retry_until_done(&[Error::MemberNotFound], remove).await;
}

/// Removes a member and adds a voter at the same URL, optionally as a learner first.
pub async fn replace(client: Arc<Client>, id: u64, peer_url: String, as_learner: bool) {
    remove(client.clone(), id).await;
    let request = MemberAddRequest {
        peer_ur_ls: vec![peer_url],
        is_learner: as_learner,
    };
    retry_until_done(&[Error::PeerUrlsExist], || client.member_add(request.clone())).await;
    retry_until_done(&[], || promote_all(&client)).await;
}

async fn promote_all(client: &Client) -> Result<(), ClientError> {
    for member in client.member_list().await?.members {
        if member.is_learner && !member.is_read_replica {
            client
                .member_promote(MemberPromoteRequest { id: member.id })
                .await?;
        }
    }
    Ok(())
}
