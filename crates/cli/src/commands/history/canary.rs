//! Hides the web page's canary writes, which would fill a list of all changes.

use std::sync::atomic::{AtomicBool, Ordering};

use pontoon_proto::pb::pontoon::client::Change;

use super::Keys;
use crate::terminal::output;

/// As in `page/canary-settings.js`.
const PREFIX: &str = "pontoon/canary/";

pub struct CanaryFilter {
    is_on: bool,
    has_hidden: AtomicBool,
}

impl CanaryFilter {
    /// Hides nothing if the keys are under `pontoon/`.
    pub(super) fn new(keys: &Keys) -> CanaryFilter {
        CanaryFilter {
            is_on: !keys.key().starts_with(b"pontoon/"),
            has_hidden: AtomicBool::new(false),
        }
    }

    /// Whether to hide a change of the keys from `first` to `last`.
    pub fn hides(&self, first: &[u8], last: &[u8]) -> bool {
        let hides = self.is_on && [first, last].iter().all(|key| key.starts_with(PREFIX.as_bytes()));
        self.has_hidden.fetch_or(hides, Ordering::Relaxed);
        hides
    }

    pub fn hides_change(&self, change: &Change) -> bool {
        change
            .kv
            .as_ref()
            .is_some_and(|pair| self.hides(&pair.key, &pair.key))
    }

    pub fn print_note(&self) {
        if self.has_hidden.load(Ordering::Relaxed) {
            output::error_line(format!(
                "the web page's canary writes are hidden; to see them: pontoon history {PREFIX} --prefix"
            ));
        }
    }
}
