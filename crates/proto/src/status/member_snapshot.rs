//! One member and its status, as another member sees it.

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::event::Id;
use super::member::MemberStatus;

/// A member whose status is older than this is considered down. `page/model.js` has the same limit.
const STALE_MS: u64 = 1600;

/// One member, as seen from this one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberSnapshot {
    pub id: Id,
    pub name: String,
    /// Its client URLs.
    pub urls: Vec<String>,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether it is a read replica.
    pub read_replica: bool,
    /// Whether this is the member that made the snapshot.
    pub here: bool,
    /// Age of its status.
    pub age_ms: Option<u64>,
    /// Whether the latest request for its status failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub poll_failed: bool,
    /// Its status; `None` if it was never reached.
    #[serde(rename = "figures")]
    pub status: Option<Verbatim<MemberStatus>>,
}

impl MemberSnapshot {
    /// The member's status, if it is running.
    pub fn running(&self) -> Option<&MemberStatus> {
        let is_recent = self.age_ms.is_some_and(|age| age < STALE_MS);
        self.status.as_deref().filter(|_| is_recent && !self.poll_failed)
    }

    /// Its name, or its ID before its first start.
    pub fn label(&self) -> String {
        match self.name.as_str() {
            "" => format!("{:?}", self.id),
            name => name.to_string(),
        }
    }
}

/// A value that keeps its JSON, so that a member relays the fields of a later version unchanged.
#[derive(Debug, Clone)]
pub struct Verbatim<T> {
    value: T,
    json: Value,
}

impl<T: Serialize> From<T> for Verbatim<T> {
    fn from(value: T) -> Self {
        let json = json!(value);
        Verbatim { value, json }
    }
}

impl<T: Serialize> Verbatim<T> {
    /// Changes the value, and those of its JSON fields that differ as a result.
    pub fn edit(&mut self, change: impl FnOnce(&mut T)) {
        let before = json!(self.value);
        change(&mut self.value);
        if let (Value::Object(after), Value::Object(kept)) = (json!(self.value), &mut self.json) {
            kept.extend(after.into_iter().filter(|(name, value)| before[name] != *value));
        }
    }
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let value = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Verbatim { value, json })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::event::{ProblemKind, Role};

    #[test]
    fn status_of_a_later_version_is_read_and_relayed_unchanged() {
        let problem = json!({"member": "a1", "problem": "new-kind", "detail": 1, "says": "text"});
        let figures = json!({"role": "witness", "term": 3, "new_field": [], "problems": [problem]});
        let member: MemberSnapshot =
            serde_json::from_value(json!({"age_ms": 0, "figures": figures})).unwrap();
        let status = member.running().unwrap();
        assert_eq!((status.role, status.term), (Role::Unknown, 3));
        assert_eq!(status.problems[0].problem.problem, ProblemKind::Unknown);
        assert_eq!(json!(member)["figures"], figures);
    }
}
