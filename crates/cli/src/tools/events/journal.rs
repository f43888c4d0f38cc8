//! Events from the members' journals, without duplicates.
//!
//! Each member keeps a journal, and every member's stream contains the journals of all. So after a change of
//! endpoints, the new stream repeats events. [`Journal`] recognizes them by member, run and sequence number.

use std::collections::BTreeMap;

use pontoon_proto::status::cluster::ClusterSnapshot;
use pontoon_proto::status::event::{Event, Id, Record};
use pontoon_proto::status::{failover, time_of_day};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// The response of `/ui/journal`: the records of each member.
pub type Records = BTreeMap<Id, Vec<Map<String, Value>>>;

#[derive(Debug)]
pub struct JournalEvent {
    /// The member that recorded it.
    pub member: Id,
    /// The member's name; its id if the name is unknown.
    pub name: String,
    pub record: Record,
    /// The record's JSON with the member's id and name. It includes the fields of later versions.
    pub json: Value,
}

/// Remembers which events have been seen, and the members' names.
#[derive(Default)]
pub struct Journal {
    names: BTreeMap<Id, String>,
    /// The last sequence number by member and run.
    last_seen: BTreeMap<(Id, u64), u64>,
}

impl Journal {
    /// Takes the names from a `members` message.
    pub fn set_member_names(&mut self, state: &ClusterSnapshot) {
        let named = state.members.iter().filter(|member| !member.name.is_empty());
        self.names
            .extend(named.map(|member| (member.id, member.name.clone())));
    }

    /// The events of a `journal` message that were not seen before, sorted by time.
    pub fn new_events(&mut self, journal: &Records) -> Vec<JournalEvent> {
        let mut events = Vec::new();
        for (&member, records) in journal {
            for fields in records {
                let Ok(record) = Record::deserialize(fields) else {
                    continue;
                };
                // A removed member is in no member list, but its journal has its name.
                if let Event::Started { name, .. } = &record.event {
                    self.names.insert(member, name.clone());
                }
                let last = self.last_seen.entry((member, record.run)).or_default();
                if record.seq > *last {
                    *last = record.seq;
                    let name = self.names.get(&member).cloned();
                    let name = name.unwrap_or_else(|| format!("{member:?}"));
                    events.push(JournalEvent::new(member, name, record, fields));
                }
            }
        }
        events.sort_by_key(|event| (event.record.at, event.record.seq));
        events
    }
}

/// The last change of leader and its cause. Members and files of 0.2.0 lack it, so it is derived for them.
pub fn headline(state: &ClusterSnapshot, events: &[JournalEvent]) -> Option<String> {
    let records = events.iter().map(|event| (event.member, &event.record));
    match &state.leadership {
        Some(leadership) => leadership.headline.clone(),
        None => failover::analyze(records, &state.members).headline,
    }
}

impl JournalEvent {
    /// In a journal, `member` is the member that a problem affects. In an event it is always the member that
    /// recorded it, so the affected one moves to `subject`.
    fn new(member: Id, name: String, record: Record, fields: &Map<String, Value>) -> JournalEvent {
        let mut json = json!({"member": member, "name": name});
        for (field, value) in fields {
            json[if field == "member" { "subject" } else { field }] = value.clone();
        }
        JournalEvent {
            member,
            name,
            record,
            json,
        }
    }

    /// Reads a saved [`JournalEvent::json`]; None if this is not an event.
    pub fn parse(json: Value) -> Option<JournalEvent> {
        let mut fields = json.as_object()?.clone();
        let member = Id::deserialize(fields.remove("member")?).ok()?;
        if let Some(subject) = fields.remove("subject") {
            fields.insert("member".to_string(), subject);
        }
        Some(JournalEvent {
            member,
            name: fields.get("name")?.as_str()?.to_string(),
            record: Record::deserialize(fields).ok()?,
            json,
        })
    }

    /// Only the time of day: the JSON has the date.
    pub fn line(&self) -> String {
        format!(
            "{}  {:<8}  {}",
            time_of_day(self.record.at),
            self.name,
            self.record.description
        )
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn records(of_a1: Value) -> Records {
        serde_json::from_value(json!({"a1": of_a1})).unwrap()
    }

    #[test]
    fn problem_keeps_both_its_reporter_and_its_subject() {
        let problem =
            json!({"seq": 1, "at": 5, "kind": "problem", "member": "b2", "problem": "new", "says": ""});
        let event = Journal::default()
            .new_events(&records(json!([problem])))
            .remove(0);
        let fields = ["member", "subject", "problem"].map(|field| event.json[field].as_str());
        assert_eq!(fields, ["a1", "b2", "new"].map(Some));
        let saved = JournalEvent::parse(event.json).unwrap();
        assert_eq!(saved.member, Id(0xa1));
        assert_matches!(saved.record.event, Event::Problem(problem) if problem.member == Id(0xb2));
    }

    #[test]
    fn event_is_new_only_once() {
        let mut journal = Journal::default();
        let record = |run: u64, seq: u64, at: u64| json!({"run": run, "seq": seq, "at": at, "says": "text"});
        let first = records(json!([record(7, 1, 1_700_000_000_123), record(8, 1, 2)]));
        let times: Vec<u64> = journal
            .new_events(&first)
            .iter()
            .map(|event| event.record.at)
            .collect();
        assert_eq!(times, [2, 1_700_000_000_123]);
        assert!(journal.new_events(&first).is_empty());
        let state = json!({"members": [{"id": "a1", "name": "node1"}]});
        journal.set_member_names(&serde_json::from_value(state).unwrap());
        let event = &journal.new_events(&records(json!([record(7, 2, 1_700_000_000_123)])))[0];
        assert_eq!(event.line(), "22:13:20.123  node1     text");
        let json = event.json.to_string();
        assert!(json.starts_with(r#"{"member":"a1","name":"node1","run":7,"seq":2,"at":"#));
    }
}
