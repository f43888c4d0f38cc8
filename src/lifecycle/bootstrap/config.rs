//! The settings of a member that is not in a cluster yet.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::pb::pontoon::peer::KeyRequest;

use super::address::Address;
use crate::config::ArchiveSource;
use crate::lifecycle::data_dir::takeover_record::Takeover;
use crate::lifecycle::decision::{Data, Member};
use crate::lifecycle::kubernetes::Pod;
use crate::raft::network::Peers;
use crate::raft::peer_service::PeerInfo;
use crate::server::StartupStatus;
use crate::server::members::addresses::fetch_peer_urls;
use crate::tasks::erased;

/// How long a response from another member may take.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings that decide which cluster a member joins or creates.
#[derive(Clone)]
pub struct BootstrapConfig {
    /// The identity that this member presents to its peers.
    pub peer_info: PeerInfo,
    /// The name and peer URLs of each initial member, including this one.
    pub members: BTreeMap<String, Vec<String>>,
    /// Whether the members were discovered through DNS, in which case their URLs serve as their names.
    pub is_discovered: bool,
    /// This member's advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// `--initial-cluster-state existing`: never create a cluster.
    pub existing_only: bool,
    /// `--founding-wait`.
    pub founding_wait: Duration,
    /// `--join`: peer or client URLs of members.
    pub join: Vec<String>,
    /// `--join-token`.
    pub join_token: String,
    /// `--statefulset`. The members then change, and only [`BootstrapConfig::addresses`] lists them all.
    pub pod: Option<Arc<Pod>>,
    /// `--read-replica`.
    pub is_read_replica: bool,
    /// The state that this member was restored from, kept until the cluster has it.
    pub restored: Option<PathBuf>,
    /// `--restore-from`.
    pub archive: Option<ArchiveSource>,
    /// The etcd member whose data this member took over.
    pub takeover: Option<Takeover>,
    /// Reports what this member is waiting for.
    pub status: StartupStatus,
}

impl BootstrapConfig {
    /// The places that a member without a cluster queries. An error describes what it is waiting for.
    pub(super) async fn addresses(&self) -> Result<Vec<Address>, String> {
        match &self.pod {
            Some(pod) => pod.addresses_for_new_member().await,
            None => {
                let members = self.members.clone().into_iter();
                Ok(members
                    .map(|(name, urls)| Address::new(name, urls, true))
                    .collect())
            }
        }
    }

    /// Whether this member joins before it opens Raft. The pod of a read replica does not, because the voters
    /// create no cluster until it has responded to them.
    pub fn only_joins(&self) -> bool {
        self.existing_only || !self.join.is_empty() || self.is_read_replica && self.pod.is_none()
    }

    /// This member as an input of the decision.
    pub fn member(&self, data: Data) -> Member {
        Member {
            name: self.peer_info.name.clone(),
            data,
            is_pod: self.pod.is_some(),
            recover: self.pod.as_ref().and_then(|pod| pod.recover()),
        }
    }

    /// The request for the cluster key of a member that has not joined yet.
    pub fn key_request(&self) -> KeyRequest {
        KeyRequest {
            name: self.peer_info.name.clone(),
            peer_urls: self.peer_urls.clone(),
            join_token: self.join_token.clone(),
            ..KeyRequest::default()
        }
    }

    /// The peer or client URLs through which this member reaches its cluster before it has any data.
    pub(super) async fn contact_urls(&self) -> Result<Vec<String>, String> {
        if self.pod.is_none() {
            return Ok(self.known_peer_urls());
        }
        let urls = self.addresses().await?.into_iter().flat_map(|pod| pod.peer_urls);
        Ok(urls.filter(|url| !self.peer_urls.contains(url)).collect())
    }

    /// Those URLs, and the peer URLs that the client URLs among them lead to.
    pub async fn cluster_urls(&self, peers: &Peers) -> Vec<String> {
        let resolved = erased::join_all(self.join.iter().map(|url| fetch_peer_urls(peers, url))).await;
        [self.contact_urls().await.unwrap_or_default(), resolved.concat()].concat()
    }

    /// URLs of other members from the settings.
    pub fn known_peer_urls(&self) -> Vec<String> {
        let is_mine = |url: &&String| self.peer_urls.contains(url);
        let others = self
            .members
            .iter()
            .filter(|(name, urls)| **name != self.peer_info.name && !urls.iter().any(|url| is_mine(&url)));
        let others = others.flat_map(|(_, urls)| urls.clone());
        others.chain(self.join.clone()).collect()
    }
}
