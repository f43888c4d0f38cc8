//! What a member without a cluster knows from its settings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::status::StartupStatus;
use crate::raft::peer_service::PeerInfo;
use crate::server::data_dir::etcd_takeover::Takeover;

/// How long a response from another member may take.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings that decide which cluster a member joins or creates.
pub struct BootstrapConfig {
    /// How this member introduces itself to others.
    pub peer_info: PeerInfo,
    /// Name and peer URLs of each founding member, this one included.
    pub members: BTreeMap<String, Vec<String>>,
    /// The members come from DNS, so their URLs stand for their names.
    pub is_discovered: bool,
    /// Where the others reach this member.
    pub peer_urls: Vec<String>,
    /// `--initial-cluster-state existing`: never create a cluster.
    pub existing_only: bool,
    /// `--founding-wait`.
    pub founding_wait: Duration,
    /// `--join`: peer or client URLs of members.
    pub join: Vec<String>,
    /// The state that this member was restored with, until its cluster has it.
    pub restored: Option<PathBuf>,
    /// The etcd member whose data this member took over.
    pub takeover: Option<Takeover>,
    /// Where to report what this member waits for.
    pub status: StartupStatus,
}

impl BootstrapConfig {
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
