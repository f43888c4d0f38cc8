//! The client that a version's stamp records.

use std::sync::Arc;

/// Identifies a connection's client in the history of keys, whether or not authentication is enabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientName(Arc<str>);

impl ClientName {
    /// The name is stored with every version, so it is truncated to X.509's limit for a common name.
    const MAX_CHARS: usize = 64;

    pub fn new(name: &str) -> ClientName {
        ClientName(name.chars().take(Self::MAX_CHARS).collect::<String>().into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}
