//! Events from the members' journals, without duplicates.
//!
//! Each member keeps a journal, and every member's stream contains the journals of all. So after a change of
//! endpoints, the new stream repeats events. [`Journal`] recognizes them by member, run and sequence number.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

#[derive(Debug)]
pub struct JournalEvent {
    /// In milliseconds since 1970.
    pub at: u64,
    /// The member's name; its id if the name is unknown.
    pub name: String,
    pub member: String,
    /// The record in the member's journal.
    pub record: Value,
}

/// Remembers which events have been seen, and the members' names.
#[derive(Default)]
pub struct Journal {
    names: BTreeMap<String, String>,
    /// The last sequence number by member and run.
    last_seen: BTreeMap<(String, u64), u64>,
}

impl Journal {
    pub fn is_empty(&self) -> bool {
        self.last_seen.is_empty()
    }

    /// The members' names by id.
    pub fn names(&self) -> &BTreeMap<String, String> {
        &self.names
    }

    /// Takes the names from a `members` message.
    pub fn set_member_names(&mut self, state: &Value) {
        for member in state["members"].as_array().into_iter().flatten() {
            if let (Some(id), Some(name)) = (member["id"].as_str(), member["name"].as_str()) {
                self.names.insert(id.to_string(), name.to_string());
            }
        }
    }

    /// The events of a `journal` message that were not seen before, sorted by time.
    pub fn new_events(&mut self, journal: &Value) -> Vec<JournalEvent> {
        let mut events = Vec::new();
        for (member, records) in journal.as_object().into_iter().flatten() {
            for record in records.as_array().into_iter().flatten() {
                // A removed member is in no member list, but its journal has its name.
                if let (Some("started"), Some(name)) = (record["kind"].as_str(), record["name"].as_str()) {
                    self.names.insert(member.clone(), name.to_string());
                }
                let number = |field: &str| record[field].as_u64().unwrap_or_default();
                let last = self.last_seen.entry((member.clone(), number("run"))).or_default();
                if number("seq") > *last {
                    *last = number("seq");
                    let name = self.names.get(member).filter(|name| !name.is_empty());
                    events.push(JournalEvent {
                        at: number("at"),
                        name: name.unwrap_or(member).clone(),
                        member: member.clone(),
                        record: with_subject(record.clone()),
                    });
                }
            }
        }
        events.sort_by_key(|event| (event.at, event.record["seq"].as_u64()));
        events
    }
}

/// In a journal, `member` is the member that a problem affects. In an event it is always the member that
/// recorded it, so the affected one moves to `subject`.
fn with_subject(mut record: Value) -> Value {
    if let Some(fields) = record.as_object_mut()
        && let Some(subject) = fields.get("member").cloned()
    {
        fields.retain(|name, _| name != "member");
        fields.insert("subject".to_string(), subject);
    }
    record
}

/// Only the time of day: the JSON has the date.
pub fn time_of_day(at: u64) -> String {
    let time = std::time::UNIX_EPOCH + Duration::from_millis(at);
    let time = humantime::format_rfc3339_millis(time).to_string();
    time.get(11..23).unwrap_or(&time).to_string()
}

impl JournalEvent {
    pub fn line(&self) -> String {
        let says = self.record["says"].as_str().unwrap_or_default();
        format!("{}  {:<8}  {says}", time_of_day(self.at), self.name)
    }

    /// The journal's record, with the member's id and name added.
    pub fn json(&self) -> String {
        let mut object = Map::new();
        object.insert("member".to_string(), self.member.as_str().into());
        object.insert("name".to_string(), self.name.as_str().into());
        if let Some(record) = self.record.as_object() {
            object.extend(record.clone());
        }
        Value::Object(object).to_string()
    }

    /// The reverse of [`JournalEvent::json`]; None if this is not an event.
    pub fn parse(json: Value) -> Option<JournalEvent> {
        let text = |field: &str| json[field].as_str().map(str::to_string);
        let member = text("member")?;
        let name = text("name")?;
        let at = json["at"].as_u64()?;
        text("says")?;
        Some(JournalEvent {
            at,
            name,
            member,
            record: json,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn problem_keeps_both_its_reporter_and_its_subject() {
        let records = json!({"a1": [{"run": 7, "seq": 1, "at": 5, "kind": "problem", "member": "b2"}]});
        let event = &Journal::default().new_events(&records)[0];
        let json: Value = serde_json::from_str(&event.json()).unwrap();
        assert_eq!((&json["member"], &json["subject"]), (&json!("a1"), &json!("b2")));
    }

    #[test]
    fn event_is_new_only_once() {
        let mut journal = Journal::default();
        let records = json!({"a1": [
            {"run": 7, "seq": 1, "at": 1_700_000_000_123_u64, "says": "leads"},
            {"run": 8, "seq": 1, "at": 2},
        ]});
        let times: Vec<u64> = journal
            .new_events(&records)
            .iter()
            .map(|event| event.at)
            .collect();
        assert_eq!(times, [2, 1_700_000_000_123]);
        assert!(journal.new_events(&records).is_empty());
        journal.set_member_names(&json!({"members": [{"id": "a1", "name": "node1"}]}));
        let more = json!({"a1": [{"run": 7, "seq": 2, "at": 1_700_000_000_123_u64, "says": "leads"}]});
        let event = &journal.new_events(&more)[0];
        assert_eq!(event.line(), "22:13:20.123  node1     leads");
        assert!(
            event
                .json()
                .starts_with(r#"{"member":"a1","name":"node1","run":7,"seq":2,"at":"#)
        );
    }
}
