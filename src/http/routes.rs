//! The table of all HTTP paths. A request reaches a handler only through it, so [`all_paths`] is complete.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::{cluster_view, gateway, health, page};

/// The handler of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    Health,
    Metrics,
    Version,
    DebugVars,
    Page,
    ClusterView,
    Gateway,
    Kv,
}

static EXACT: LazyLock<HashMap<String, Endpoint>> = LazyLock::new(|| {
    let single = [
        ("/metrics", Endpoint::Metrics),
        ("/version", Endpoint::Version),
        ("/debug/vars", Endpoint::DebugVars),
    ];
    let fixed = single
        .into_iter()
        .chain(page::paths().map(|path| (path, Endpoint::Page)))
        .chain(cluster_view::PATHS.map(|path| (path, Endpoint::ClusterView)))
        .map(|(path, endpoint)| (path.to_string(), endpoint));
    let checks = health::paths().into_iter().map(|path| (path, Endpoint::Health));
    fixed.chain(checks).collect()
});

/// Older clients use `/v3beta/`.
const PREFIXES: [(&str, Endpoint); 3] = [
    (gateway::PREFIX, Endpoint::Gateway),
    ("/v3beta/", Endpoint::Gateway),
    ("/kv/", Endpoint::Kv),
];

impl Endpoint {
    /// Returns the handler of `path`, and the rest of the path if the handler has a prefix.
    pub fn of(path: &str) -> Option<(Endpoint, &str)> {
        let by_prefix = |(prefix, endpoint): (&str, Endpoint)| Some((endpoint, path.strip_prefix(prefix)?));
        let exact = || Some((*EXACT.get(path)?, ""));
        PREFIXES.into_iter().find_map(by_prefix).or_else(exact)
    }

    /// Whether the metrics port serves it too.
    pub fn is_for_monitoring(self) -> bool {
        match self {
            Endpoint::Health | Endpoint::Metrics | Endpoint::Version | Endpoint::DebugVars => true,
            Endpoint::Page | Endpoint::ClusterView | Endpoint::Gateway | Endpoint::Kv => false,
        }
    }
}

/// Every path that a member serves. `key` stands for the rest of a path that can be anything.
pub fn all_paths(key: &str) -> anyhow::Result<Vec<String>> {
    let methods = gateway::annotated_methods()?;
    let mut paths = Vec::from_iter(EXACT.keys().cloned());
    for (prefix, endpoint) in PREFIXES {
        if endpoint == Endpoint::Gateway {
            paths.extend(
                methods
                    .keys()
                    .map(|path| path.replacen(gateway::PREFIX, prefix, 1)),
            );
        } else {
            paths.push(format!("{prefix}{key}"));
        }
    }
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_accepts_the_beta_path() {
        for path in ["/v3/kv/put", "/v3beta/kv/put"] {
            assert_eq!(Endpoint::of(path), Some((Endpoint::Gateway, "kv/put")));
        }
        assert_eq!(Endpoint::of("/v3alpha/kv/put"), None);
    }
}
