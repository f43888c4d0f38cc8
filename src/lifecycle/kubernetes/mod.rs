//! Makes the membership follow the replica counts of Kubernetes StatefulSets (`--statefulset`).
//!
//! Kubernetes creates and deletes pods, but does not change the Raft membership. There is no operator either.
//! Instead, the members read the desired counts from the API server ([`api`]):
//!
//! * **A pod with an empty volume** treats the voters' pods as its `--initial-cluster`. If one of them belongs
//!   to a cluster, the pod joins it or replaces the member of its name. Otherwise they bootstrap a cluster
//!   together (`lifecycle::bootstrap`).
//! * **A surplus pod,** whose ordinal is at or above the count, is removed by the leader, and delays its
//!   shutdown until then ([`scale_down`]).
//! * **A pod with the volume of a removed member** empties it, and starts again as above.
//!
//! Every change passes the usual checks, so a stale count cannot cost the quorum: at worst, a member is
//! removed and joins again. A member that has data starts and serves without the API server.

mod api;
pub mod scale_down;

use std::collections::BTreeMap;

use anyhow::Context;

use self::api::ApiClient;
use crate::config::{Config, StatefulSets, pod_ordinal};

/// This member's pod, and access to the StatefulSets of its cluster.
pub struct Pod {
    name: String,
    peer_urls: Vec<String>,
    sets: StatefulSets,
    api: ApiClient,
}

/// The desired number of pods in each StatefulSet, by its name.
struct DesiredCounts<'a>(Vec<(&'a str, u32)>);

impl DesiredCounts<'_> {
    /// Whether the member `name` must leave. A member that is not a pod of these sets never does.
    fn is_surplus(&self, name: &str) -> bool {
        let is_beyond =
            |(set, count): &(&str, u32)| pod_ordinal(name, set).is_some_and(|ordinal| ordinal >= *count);
        self.0.iter().any(is_beyond)
    }
}

impl Pod {
    /// Returns `None` without `--statefulset`.
    pub fn new(config: &Config) -> anyhow::Result<Option<Pod>> {
        let Some(sets) = &config.stateful_sets else {
            return Ok(None);
        };
        Ok(Some(Pod {
            name: config.name.clone(),
            peer_urls: config.initial_advertise_peer_urls.clone(),
            sets: sets.clone(),
            api: ApiClient::new(sets.service_account_dir.clone()).context("--statefulset")?,
        }))
    }

    /// The names and peer URLs of the first `count` pods of the voters' StatefulSet.
    pub fn voter_pods(&self, count: u32) -> BTreeMap<String, Vec<String>> {
        let pod = |ordinal| {
            let name = format!("{}-{ordinal}", self.sets.voters);
            let urls = self
                .peer_urls
                .iter()
                .map(|url| url.replacen(&self.name, &name, 1));
            (name.clone(), urls.collect())
        };
        (0..count).map(pod).collect()
    }

    /// The pods that this member must query before it joins or bootstraps a cluster. An error describes what
    /// it is waiting for.
    pub async fn initial_members(&self) -> Result<BTreeMap<String, Vec<String>>, String> {
        let voters = self.api.scale(&self.sets.voters).await?;
        if voters.spec.replicas == 0 || self.desired_counts().await?.is_surplus(&self.name) {
            return Err("the StatefulSet was scaled down: waiting for this pod to be deleted".to_string());
        }
        // During a scale-down, the terminating pods may be the only ones that have the data.
        Ok(self.voter_pods(voters.spec.replicas.max(voters.status.replicas)))
    }

    async fn desired_counts(&self) -> Result<DesiredCounts<'_>, String> {
        let voters = self.api.scale(&self.sets.voters).await?.spec.replicas;
        // Scaling to zero stops the cluster, and keeps its members for the next start.
        if voters == 0 {
            return Ok(DesiredCounts(Vec::new()));
        }
        let mut counts = vec![(self.sets.voters.as_str(), voters)];
        if let Some(set) = &self.sets.read_replicas {
            counts.push((set, self.api.scale(set).await?.spec.replicas));
        }
        Ok(DesiredCounts(counts))
    }
}
