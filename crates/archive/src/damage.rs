//! The error for a missing or corrupt archive file.

/// Evidence that a file is unusable. Any other error only means that it could not be read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Damage {
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0} is damaged: {1}")]
    Corrupt(String, String),
}

impl Damage {
    pub(super) fn corrupt(path: &str, cause: impl std::fmt::Display) -> Damage {
        Damage::Corrupt(path.to_string(), format!("{cause:#}"))
    }

    pub fn path(&self) -> &str {
        let (Damage::Missing(path) | Damage::Corrupt(path, _)) = self;
        path
    }
}
