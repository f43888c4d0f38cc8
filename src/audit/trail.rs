//! What one request has to log, until its outcome is known.

use jiff::Timestamp;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::event::{Client, excerpt};
use super::{Event, Object, Outcome, record};

/// Further reads of one transaction are logged only by their prefix.
const MAX_READS: usize = 512;

#[derive(Debug, Default)]
pub struct Trail(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Every authenticated request sets it, so a usual name is not allocated.
    user: SmallVec<u8, 32>,
    is_unknown_user: bool,
    is_change: bool,
    is_probe: bool,
    objects: Vec<Object>,
}

impl Trail {
    pub fn set_user(&self, user: &str) {
        self.0.lock().user = SmallVec::from(user.as_bytes());
    }

    /// Records the name in a login, which is not verified yet.
    pub fn claim_user(&self, name: &str, exists: bool) {
        self.set_user(&excerpt(name.as_bytes()));
        self.0.lock().is_unknown_user = !exists;
    }

    /// Marks a client's check of the connection, which it sends before it logs in.
    pub fn mark_as_probe(&self) {
        self.0.lock().is_probe = true;
    }

    /// Adds a change, or a backup.
    pub fn add_change(&self, object: Object) {
        let mut state = self.0.lock();
        state.is_change = true;
        state.objects.push(object);
    }

    /// Adds the read of a range that overlaps an audited prefix.
    pub fn add_read(&self, prefix: &str, key: &[u8], range_end: &[u8]) {
        let objects = &mut self.0.lock().objects;
        let mut object = Object::of("prefix", prefix);
        if objects.len() < MAX_READS {
            object = object.with_range(key, range_end);
        }
        if !objects.contains(&object) {
            objects.push(object);
        }
    }

    /// Such as "Auth.Authenticate as ann: authentication failed". Returns `None` for a probe, which is meant to fail.
    pub fn describe_error(&self, action: impl std::fmt::Display, outcome: Outcome) -> Option<String> {
        let state = self.0.lock();
        let cause = match outcome.describe() {
            _ if state.is_probe => return None,
            (_, Some(error)) => error.text().trim_start_matches("etcdserver: "),
            ("unknown", None) => "canceled, timed out or unavailable",
            (word, None) => word,
        };
        // The name of an unknown user may be a password that was typed into the wrong field.
        Some(match outcome {
            _ if state.is_unknown_user => format!("{action} as an unknown user: {cause}"),
            Outcome::Denied(_) if !state.user.is_empty() => {
                format!("{action} as {}: {cause}", excerpt(&state.user))
            }
            _ => format!("{action}: {cause}"),
        })
    }

    /// Logs the objects that were added since the last call. Without any, it logs only a denial, with the object
    /// that `denied` returns.
    pub fn log(
        &self,
        (address, common_name): (&str, Option<&str>),
        action: impl std::fmt::Display,
        outcome: Outcome,
        denied: impl FnOnce() -> Object,
    ) {
        let mut state = self.0.lock();
        if state.objects.is_empty() {
            if !matches!(outcome, Outcome::Denied(_)) || state.is_probe {
                return;
            }
            state.objects.push(denied());
        }
        let client = Client {
            user: excerpt(&state.user),
            address: address.to_string(),
            certificate: common_name.unwrap_or_default().to_string(),
        };
        let is_change = std::mem::take(&mut state.is_change);
        for object in std::mem::take(&mut state.objects) {
            record(Event {
                time: Timestamp::now(),
                client: client.clone(),
                is_known_user: !state.is_unknown_user,
                action: action.to_string(),
                object,
                outcome,
                is_change,
                count: 1,
            });
        }
    }
}
