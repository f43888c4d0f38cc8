//! The settings of a member that is not in a cluster yet.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::lifecycle::data_dir::etcd_takeover::Takeover;
use crate::lifecycle::kubernetes::Pod;
use crate::raft::peer_service::PeerInfo;
use crate::server::StartupStatus;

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
    /// `--statefulset`. The members then change, and only [`BootstrapConfig::current`] lists them all.
    pub pod: Option<Arc<Pod>>,
    /// `--read-replica`.
    pub is_read_replica: bool,
    /// The state that this member was restored from, kept until the cluster has it.
    pub restored: Option<PathBuf>,
    /// The etcd member whose data this member took over.
    pub takeover: Option<Takeover>,
    /// Reports what this member is waiting for.
    pub status: StartupStatus,
}

impl BootstrapConfig {
    /// These settings with the current list of members. An error describes what the member is waiting for.
    pub(super) async fn current(&self) -> Result<Cow<'_, BootstrapConfig>, String> {
        let Some(pod) = &self.pod else {
            return Ok(Cow::Borrowed(self));
        };
        Ok(Cow::Owned(BootstrapConfig {
            members: pod.initial_members().await?,
            ..self.clone()
        }))
    }

    /// Whether this member never bootstraps a cluster.
    pub fn only_joins(&self) -> bool {
        self.existing_only || !self.join.is_empty() || self.is_read_replica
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
