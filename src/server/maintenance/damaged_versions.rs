//! Names damaged versions for an operator.

use pontoon_store::mvcc::{Placeholder, Revision};
use pontoon_store::state::Reader;

/// Further versions are only counted. The member's log names them.
const MAX_NAMED: usize = 10;

/// A list of bounded length, in printable ASCII.
#[derive(Default)]
pub struct DamagedVersions {
    names: Vec<String>,
    count: usize,
}

impl DamagedVersions {
    /// The damaged versions of a state. A member's status is public, so this has keys only while
    /// authentication is disabled.
    pub fn for_status(reader: &Reader) -> DamagedVersions {
        let name = |placeholder: &Placeholder| {
            if reader.auth().enabled() {
                format!("revision {}", placeholder.meta.revision.main)
            } else {
                placeholder.to_string()
            }
        };
        let store = reader.store();
        DamagedVersions {
            names: store
                .placeholders(Revision::default(), MAX_NAMED)
                .iter()
                .map(name)
                .collect(),
            count: store.placeholder_count(),
        }
    }

    pub fn add(&mut self, placeholder: &Placeholder) {
        self.count += 1;
        if self.names.len() < MAX_NAMED {
            self.names.push(placeholder.to_string());
        }
    }

    /// Returns `None` for an empty list.
    pub fn describe(&self) -> Option<String> {
        let names = self.names.join(", ");
        match self.count.saturating_sub(self.names.len()) {
            _ if names.is_empty() => None,
            0 => Some(names),
            more => Some(format!("{names}, and {more} more in the member's log")),
        }
    }
}
