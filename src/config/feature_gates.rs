//! etcd's feature gates, `--feature-gates=A=true,B=false`.

use anyhow::bail;
use pontoon_proto::go;

use super::kind::items;
use super::sources::Values;

/// The gates of etcd 3.6 and later. All but the first control etcd's internals.
const GATES: [&str; 12] = [
    "InitialCorruptCheck",
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "NonBlockingDefrag",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Every gate, and whether it is on.
pub fn all(values: &Values) -> anyhow::Result<Vec<(&'static str, bool)>> {
    GATES
        .iter()
        .map(|gate| Ok((*gate, is_on(values, gate)?)))
        .collect()
}

/// Whether a gate is enabled. Fails if the setting contains any unknown gate.
pub fn is_on(values: &Values, gate: &str) -> anyhow::Result<bool> {
    let mut found = false;
    for pair in items(values.get("feature-gates")) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !GATES.contains(&name.trim()) {
            bail!(
                "{}: unknown feature gate {name:?}; expected one of {}",
                values.label("feature-gates"),
                GATES.join(", ")
            );
        }
        let Ok(is_on) = go::boolean(&value.trim().to_ascii_lowercase()) else {
            bail!("{}: {name} needs =true or =false", values.label("feature-gates"));
        };
        if name.trim() == gate {
            found = is_on;
        }
    }
    Ok(found)
}
