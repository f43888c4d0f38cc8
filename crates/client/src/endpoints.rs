//! The endpoints of a client: which one it uses, and how they follow the members of the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_transport::address::is_encrypted;
use tokio::task::JoinSet;

use crate::pb::etcdserverpb::Member;
use crate::{Client, ClientError, Error, Options};

/// Keeps the endpoints of a client up to date, until it is dropped.
#[derive(Debug)]
#[must_use = "the client stops following the members when this is dropped"]
pub struct MemberFollower {
    _task: JoinSet<()>,
}

impl Client {
    /// The endpoints that the client was created with. See also [`current_endpoints`](Self::current_endpoints).
    pub fn endpoints(&self) -> &[String] {
        self.router.initial_endpoints()
    }

    /// The endpoints after any changes.
    pub fn current_endpoints(&self) -> Vec<String> {
        self.router.target().endpoints.to_vec()
    }

    /// The index in [`endpoints`](Self::endpoints) of the one that calls use, if the client is connected to one
    /// of them.
    pub fn current_endpoint(&self) -> Option<usize> {
        let current = self.router.current()?;
        self.endpoints().iter().position(|it| *it == current.endpoint)
    }

    /// Replaces the endpoints of this client and its clones. Watches, caches, sessions and locks move to the new
    /// ones. A write in progress still waits for its response.
    pub fn set_endpoints(&self, endpoints: &[String]) -> Result<(), ClientError> {
        self.router.set_endpoints(validate(endpoints, self.options())?);
        Ok(())
    }

    /// Sets the endpoints to the client URLs that the voters advertise. The endpoint in use stays, because it
    /// may be the only reachable one. A client that uses TLS ignores URLs without it.
    pub async fn sync_endpoints(&self) -> Result<(), Error> {
        let members = self.member_list().await?.members;
        if let Some(current) = self.router.current() {
            let in_use = self.options().url(&current.endpoint);
            let mut urls = advertised(&members, is_encrypted(&in_use));
            urls.retain(|url| *url != in_use && self.options().address(url).is_ok());
            urls.insert(current.endpoint.clone());
            if urls != BTreeSet::from_iter(self.current_endpoints()) {
                self.router.set_endpoints(Vec::from_iter(urls));
            }
        }
        Ok(())
    }

    /// Calls [`sync_endpoints`](Self::sync_endpoints) now, and then after each `interval`.
    pub async fn follow_members(&self, interval: Duration) -> Result<MemberFollower, Error> {
        self.sync_endpoints().await?;
        let client = self.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                if let Err(error) = client.sync_endpoints().await {
                    tracing::warn!(%error, "failed to update the endpoints");
                }
            }
        });
        Ok(MemberFollower { _task: task })
    }

    /// Makes this client and its clones refuse the endpoints of any other cluster. A restored cluster has a new
    /// ID, so it is refused too.
    pub fn require_cluster(&self, id: u64) {
        self.router.require_cluster(id);
    }

    /// Abandons the current endpoint, so that the next call uses the following one.
    pub fn leave_endpoint(&self) {
        self.router.abandon_current();
    }

    /// Resolves when the client has left the current endpoint, which it probes meanwhile. A raw stream stays
    /// on its endpoint, so its reader can use this to detect a paused member.
    pub async fn endpoint_left(&self) {
        if let Ok(connection) = self.router.connection().await {
            connection.superseded().await;
        }
    }
}

/// Returns the endpoints without the empty ones.
pub(crate) fn validate(endpoints: &[String], options: &Options) -> Result<Vec<String>, ClientError> {
    let endpoints = endpoints.iter().map(|endpoint| endpoint.trim().to_string());
    let endpoints = Vec::from_iter(endpoints.filter(|endpoint| !endpoint.is_empty()));
    for endpoint in &endpoints {
        options.address(endpoint)?;
    }
    if endpoints.is_empty() {
        return Err(ClientError::Address(String::new()));
    }
    Ok(endpoints)
}

fn advertised(members: &[Member], needs_tls: bool) -> BTreeSet<String> {
    let voters = members.iter().filter(|member| !member.is_learner);
    let urls = voters.flat_map(|member| &member.client_ur_ls);
    urls.filter(|url| !needs_tls || is_encrypted(url))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_and_plaintext_downgrades_are_left_out() {
        let members = [
            ("https://a:1", false),
            ("http://b:1", false),
            ("https://c:1", true),
        ];
        let members = members.map(|(url, is_learner)| Member {
            client_ur_ls: vec![url.to_string()],
            is_learner,
            ..Member::default()
        });
        assert!(advertised(&members, true).iter().eq(["https://a:1"]));
        assert!(
            advertised(&members, false)
                .iter()
                .eq(["http://b:1", "https://a:1"])
        );
    }
}
