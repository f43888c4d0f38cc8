//! The result of the readiness check `single_cluster`, which only pods have.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

/// Whether the pods of this member's StatefulSets agree on the cluster. Cheap to clone.
#[derive(Clone, Default)]
pub struct SingleCluster(Arc<ArcSwapOption<Result<(), String>>>);

impl SingleCluster {
    /// Replaces the result. An error describes the conflict.
    pub fn set(&self, result: Result<(), String>) {
        self.0.store(Some(Arc::new(result)));
    }

    /// The latest result, or `None` if the check does not apply.
    pub fn get(&self) -> Option<Result<(), String>> {
        self.0.load().as_deref().cloned()
    }
}
