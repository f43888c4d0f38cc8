//! `--reported-etcd-version`. It changes no behavior and no format.

use std::fmt;

use anyhow::Context;
use pontoon_proto::ETCD_VERSION;

use super::sources::Values;

/// The etcd version `3.minor.patch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdVersion {
    pub minor: u32,
    patch: u32,
}

impl EtcdVersion {
    /// Accepts no suffix, because clients parse each part as an integer.
    fn parse(text: &str) -> Option<EtcdVersion> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let (minor, patch) = text.strip_prefix("3.")?.split_once('.')?;
        Some(EtcdVersion {
            minor: minor.parse().ok().filter(|minor| (5..=7).contains(minor))?,
            patch: patch.parse().ok()?,
        })
    }

    /// The version of a cluster whose members have this version.
    pub fn of_cluster(self) -> EtcdVersion {
        EtcdVersion { patch: 0, ..self }
    }
}

impl Default for EtcdVersion {
    fn default() -> Self {
        EtcdVersion::parse(ETCD_VERSION).expect("the default version is valid")
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}.{}", self.minor, self.patch)
    }
}

impl Values {
    pub fn etcd_version(&self) -> anyhow::Result<EtcdVersion> {
        let name = "reported-etcd-version";
        let text = self.get(name);
        EtcdVersion::parse(text).with_context(|| {
            let label = self.label(name);
            format!("{label}: expected a version from 3.5.0 to 3.7.x, such as 3.6.5, but found {text:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_versions_from_3_5_to_3_7_are_accepted() {
        for text in ["3.5.0", "3.7.99", "v3.6.5"] {
            assert_eq!(
                EtcdVersion::parse(text).unwrap().to_string(),
                text.trim_start_matches('v')
            );
        }
        for text in [
            "", "3.6", "3.4.35", "3.8.0", "4.5.0", "3.7.x", "3.6.5-0", "3.6.5.1",
        ] {
            assert_eq!(EtcdVersion::parse(text), None, "{text}");
        }
    }
}
