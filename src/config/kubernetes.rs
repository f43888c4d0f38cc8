//! The settings of a member that runs in a Kubernetes StatefulSet.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;

use super::sources::Values;

/// The StatefulSets whose pods are the members of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatefulSets {
    /// `--statefulset`.
    pub voters: String,
    /// `--read-replica-statefulset`.
    pub read_replicas: Option<String>,
    /// `--service-account-dir`.
    pub service_account_dir: PathBuf,
    /// `--volume-claim-template`.
    pub claim_template: Option<String>,
    /// `--termination-grace-period`.
    pub grace_period: Option<Duration>,
    /// `--recover`: a pod, and a cluster id.
    pub recover: Option<(String, u64)>,
}

/// The ordinal of a pod, if it belongs to the StatefulSet `set`.
pub fn pod_ordinal(pod: &str, set: &str) -> Option<u32> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    digits
        .parse()
        .ok()
        .filter(|ordinal: &u32| ordinal.to_string() == digits)
}

impl Values {
    /// Validates `--statefulset` and the settings that depend on it.
    pub(super) fn stateful_sets(&self, peer_urls: &[String]) -> anyhow::Result<Option<StatefulSets>> {
        if !self.is_given("statefulset") {
            let dependents = [
                "read-replica-statefulset",
                "volume-claim-template",
                "termination-grace-period",
                "recover",
            ];
            self.reject_without("statefulset", &dependents)?;
            return Ok(None);
        }
        for other in ["initial-cluster", "discovery-srv", "join"] {
            if self.is_given(other) {
                bail!(
                    "{}: cannot be combined with --statefulset; set only one of them",
                    self.label(other)
                );
            }
        }
        let own_set = if self.boolean("read-replica") {
            "read-replica-statefulset"
        } else {
            "statefulset"
        };
        if !self.is_given(own_set) {
            bail!("{}: needs --read-replica-statefulset", self.label("read-replica"));
        }
        let name = self.get("name");
        if pod_ordinal(name, self.get(own_set)).is_none() {
            bail!(
                "{}: must be the name of a pod of --{own_set}, such as {}-0",
                self.label("name"),
                self.get(own_set)
            );
        }
        if !peer_urls.iter().all(|url| url.contains(name)) {
            bail!(
                "{}: must contain the pod's name, as in http://{name}.SERVICE:2380, because the URLs of the \
                 other pods are derived from it",
                self.label("initial-advertise-peer-urls")
            );
        }
        Ok(Some(StatefulSets {
            voters: self.get("statefulset").to_string(),
            read_replicas: self.optional("read-replica-statefulset"),
            service_account_dir: self.get("service-account-dir").into(),
            claim_template: self.optional("volume-claim-template"),
            grace_period: match self.get("termination-grace-period") {
                "" => None,
                _ => Some(self.duration("termination-grace-period")),
            },
            recover: self.recover()?,
        }))
    }

    fn recover(&self) -> anyhow::Result<Option<(String, u64)>> {
        if !self.is_given("recover") {
            return Ok(None);
        }
        let (pod, cluster) = self.get("recover").split_once('/').unwrap_or_default();
        let sets = ["statefulset", "read-replica-statefulset"].map(|set| self.get(set));
        match u64::from_str_radix(cluster, 16) {
            Ok(id) if id != 0 && sets.iter().any(|set| pod_ordinal(pod, set).is_some()) => {
                Ok(Some((pod.to_string(), id)))
            }
            _ => bail!(
                "{}: expected a pod of this store and a cluster ID in hexadecimal, as in \
                 {}-0/8e9e05c52164694d; a waiting pod logs the value",
                self.label("recover"),
                sets[0]
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_of_the_set_have_an_ordinal() {
        assert_eq!(pod_ordinal("db-12", "db"), Some(12));
        for other in ["db-replica-0", "db2-0", "db-", "db", "db-01", "db-+1"] {
            assert_eq!(pod_ordinal(other, "db"), None, "{other}");
        }
    }
}
