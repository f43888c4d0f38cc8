//! Makes the membership follow the replica counts of Kubernetes StatefulSets (`--statefulset`).
//!
//! Kubernetes creates and deletes pods, but does not change the Raft membership. There is no operator either.
//! Instead, the members read the desired counts from the API server ([`api`]):
//!
//! * **A pod with an empty volume** queries the other pods, and lists the volume claims. It joins their
//!   cluster or replaces the member of its name. If no volume has data, the voters' pods bootstrap a cluster
//!   together (`lifecycle::bootstrap`).
//! * **A pod with data** keeps comparing its cluster with those of the other pods ([`monitor`]).
//! * **A surplus pod,** whose ordinal is at or above the count, is removed by the leader ([`scale_down`]).
//! * **A terminating pod** waits for that removal, or while the quorum depends on it ([`termination`]).
//! * **A pod with the volume of a removed member** sets the data aside, and starts again as an empty one. It
//!   deletes that data once it has caught up ([`volume`]).
//!
//! Every change passes the usual checks, so a stale count cannot cost the quorum: at worst, a member is
//! removed and joins again. A member that has data starts and serves without the API server.

mod api;
mod connection;
pub mod monitor;
pub mod scale_down;
pub mod termination;
pub mod volume;
mod voters;

use std::collections::BTreeMap;

use anyhow::Context;
use http::StatusCode;

use self::api::{ApiClient, ApiError, Scale};
use super::bootstrap::address::Address;
use super::decision::Volume;
use crate::config::{Config, StatefulSets, pod_ordinal};

/// This member's pod, and access to the StatefulSets of its cluster.
pub struct Pod {
    name: String,
    peer_urls: Vec<String>,
    sets: StatefulSets,
    api: ApiClient,
}

/// The scale of each StatefulSet, by its name. The voters' set is the first.
struct Scales<'a>(Vec<(&'a str, Scale)>);

impl Scales<'_> {
    /// Scaling the voters to zero stops the cluster, and keeps its members for the next start.
    fn is_stopped(&self) -> bool {
        self.0[0].1.spec.replicas == 0
    }

    /// Whether the member `name` must leave. A member that is not a pod of these sets never does.
    fn is_surplus(&self, name: &str) -> bool {
        let is_beyond = |(set, scale): &(&str, Scale)| {
            pod_ordinal(name, set).is_some_and(|ordinal| ordinal >= scale.spec.replicas)
        };
        !self.is_stopped() && self.0.iter().any(is_beyond)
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

    /// `--recover`.
    pub fn recover(&self) -> Option<Volume> {
        let (name, cluster) = self.sets.recover.clone()?;
        Some(Volume { name, cluster })
    }

    /// The names and peer URLs of the first `count` pods of the voters' StatefulSet.
    pub fn voter_pods(&self, count: u32) -> BTreeMap<String, Vec<String>> {
        let names = (0..count).map(|ordinal| format!("{}-{ordinal}", self.sets.voters));
        names
            .map(|name| (name.clone(), self.peer_urls_of(&name)))
            .collect()
    }

    /// The places that this member must query before it joins or creates a cluster. An error describes what
    /// it is waiting for.
    pub async fn addresses_for_new_member(&self) -> Result<Vec<Address>, String> {
        let scales = self.scales().await.map_err(|error| error.to_string())?;
        if scales.is_stopped() || scales.is_surplus(&self.name) {
            return Err("the StatefulSet was scaled down: waiting for this pod to be deleted".to_string());
        }
        let addresses = self.with_claims(self.addresses(&scales)).await;
        addresses.map_err(|error| error.to_string())
    }

    /// The peer URLs of the pod `name`, or none unless a StatefulSet's size includes that pod.
    pub async fn urls_within_size(&self, name: &str) -> Result<Vec<String>, String> {
        let mut sets = [&self.sets.voters].into_iter().chain(&self.sets.read_replicas);
        let Some((set, ordinal)) = sets.find_map(|set| Some((set, pod_ordinal(name, set)?))) else {
            return Ok(Vec::new());
        };
        let scale = self.api.scale(set).await.map_err(|error| error.to_string())?;
        if ordinal >= scale.spec.replicas {
            return Ok(Vec::new());
        }
        // The name is untrusted, so the URLs are built from its parts.
        Ok(self.peer_urls_of(&format!("{set}-{ordinal}")))
    }

    fn peer_urls_of(&self, pod: &str) -> Vec<String> {
        let urls = self.peer_urls.iter();
        urls.map(|url| url.replacen(&self.name, pod, 1)).collect()
    }

    fn address(&self, pod: String) -> Address {
        let peer_urls = self.peer_urls_of(&pod);
        let is_voter = pod_ordinal(&pod, &self.sets.voters).is_some();
        Address::new(pod, peer_urls, is_voter)
    }

    /// All pods. During a scale-down, the terminating ones may be the only ones that have the data.
    fn addresses(&self, scales: &Scales<'_>) -> Vec<Address> {
        let pods = scales.0.iter().flat_map(|(set, scale)| {
            let count = scale.spec.replicas.max(scale.status.replicas);
            (0..count).map(move |ordinal| format!("{set}-{ordinal}"))
        });
        pods.map(|pod| self.address(pod)).collect()
    }

    /// Adds what the volume claims show, including the claims of pods that do not exist.
    async fn with_claims(&self, mut addresses: Vec<Address>) -> Result<Vec<Address>, ApiError> {
        let Some(template) = &self.sets.claim_template else {
            return Ok(addresses);
        };
        let prefix = format!("{template}-");
        let claims = self.api.claims(&prefix).await?;
        addresses
            .iter_mut()
            .for_each(|address| address.may_have_data = false);
        for claim in claims.iter().filter(|claim| !claim.is_terminating()) {
            let pod = &claim.metadata.name[prefix.len()..];
            let mut sets = [&self.sets.voters].into_iter().chain(&self.sets.read_replicas);
            if !sets.any(|set| pod_ordinal(pod, set).is_some()) {
                continue;
            }
            let index = addresses.iter().position(|address| address.name == pod);
            let index = index.unwrap_or_else(|| {
                addresses.push(Address {
                    is_voter: false,
                    ..self.address(pod.to_string())
                });
                addresses.len() - 1
            });
            addresses[index].may_have_data = claim.may_have_data();
            addresses[index].recorded_cluster = claim.recorded_cluster();
        }
        Ok(addresses)
    }

    /// Whether the operator is deleting the volume of every voter's pod.
    async fn is_discarding_all_voters(&self, scales: &Scales<'_>) -> bool {
        let is_kept = |address: &Address| address.is_voter && address.may_have_data;
        let addresses = self.with_claims(self.addresses(scales)).await;
        addresses.is_ok_and(|addresses| !addresses.iter().any(is_kept))
    }

    async fn scales(&self) -> Result<Scales<'_>, ApiError> {
        let mut scales = vec![(
            self.sets.voters.as_str(),
            self.api.scale(&self.sets.voters).await?,
        )];
        if let Some(set) = &self.sets.read_replicas {
            match self.api.scale(set).await {
                // The pods of a set that was deleted with `--cascade=orphan` keep running.
                Err(error) if error.status == Some(StatusCode::NOT_FOUND) => {}
                scale => scales.push((set, scale?)),
            }
        }
        Ok(Scales(scales))
    }
}
