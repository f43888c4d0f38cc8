//! The file that `events --save` writes, and that `events --from` and the web page open.
//!
//! ```text
//! {"format":1,"saved_at":1764021600000,"version":"0.1.0","cluster":"c1","through":"a1","members":[…]}
//! {"member":"a1","name":"node1","run":7,"seq":1,"at":1764021000000,"kind":"started",…,"says":"…"}
//! ```
//!
//! Each line is a JSON object: first a header, then one event per line. The header lists the members with
//! their names and whether they vote, which the events may not reveal, and the failovers that the member
//! derived. When these change, another header follows, and the last one counts. A file without a header is
//! valid too: `-w json` prints that. An incomplete last line, as a full disk leaves it, is ignored.
//!
//! `page/replay.js` reads the same format, with the same size limit.

use std::fs::File;
use std::io::{Read, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_proto::status::cluster::{ClusterSnapshot, Leadership};
use serde_json::{Value, json};

use super::journal::JournalEvent;
use crate::terminal::error::{CommandError, Exit};

/// The newest known version of the format.
const FORMAT: u64 = 1;
/// Larger files are refused. The complete journals of a large cluster are a third of this.
const MAX_FILE_BYTES: u64 = 32 << 20;

pub struct IncidentWriter {
    path: String,
    file: File,
    /// The `hello` message of the stream: the member that sends it, and its cluster.
    hello: Value,
    /// The members and the failovers of the last header.
    members: Value,
    leadership: Option<Leadership>,
}

impl IncidentWriter {
    pub fn create(path: &str) -> Result<Self, CommandError> {
        let file = File::create(path);
        let file =
            file.map_err(|error| CommandError::new(Exit::Io, format!("cannot write {path}: {error}")))?;
        Ok(IncidentWriter {
            path: path.to_string(),
            file,
            hello: Value::Null,
            members: Value::Null,
            leadership: None,
        })
    }

    pub fn set_source(&mut self, hello: Value) {
        self.hello = hello;
    }

    /// Writes a header if the members or the failovers have changed.
    pub fn write_state(&mut self, state: &ClusterSnapshot) -> Result<(), CommandError> {
        let all = state.members.iter();
        let members: Value = all
            .map(|member| json!({"id": member.id, "name": member.name, "voter": member.voter}))
            .collect();
        if self.members == members && self.leadership == state.leadership {
            return Ok(());
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let head = json!({
            "format": FORMAT,
            "saved_at": now.map_or(0, |now| now.as_millis() as u64),
            "version": self.hello["version"],
            "cluster": self.hello["cluster"],
            "through": self.hello["member"],
            "members": members,
            "leadership": state.leadership,
        });
        self.members = members;
        self.leadership = state.leadership.clone();
        self.write_line(&head.to_string())
    }

    pub fn write_event(&mut self, event: &JournalEvent) -> Result<(), CommandError> {
        self.write_line(&event.json.to_string())
    }

    fn write_line(&mut self, line: &str) -> Result<(), CommandError> {
        let path = &self.path;
        let written = writeln!(self.file, "{line}");
        written.map_err(|error| CommandError::new(Exit::Io, format!("cannot write {path}: {error}")))
    }
}

/// The contents of a file.
#[derive(Debug, Default)]
pub struct Incident {
    /// Sorted by time.
    pub events: Vec<JournalEvent>,
    /// The last header.
    pub state: ClusterSnapshot,
}

pub fn read(path: &str) -> Result<Incident, CommandError> {
    let cannot = |error: std::io::Error| CommandError::new(Exit::Io, format!("cannot read {path}: {error}"));
    let mut text = Vec::new();
    let file = File::open(path).map_err(cannot)?;
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut text)
        .map_err(cannot)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        let most = MAX_FILE_BYTES >> 20;
        return Err(CommandError::invalid_input(format!(
            "{path} exceeds the size limit of {most} MiB"
        )));
    }
    parse(&text).map_err(|why| CommandError::invalid_input(format!("{path}: {why}")))
}

fn parse(text: &[u8]) -> Result<Incident, String> {
    let has_final_newline = text.ends_with(b"\n");
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
    let mut incident = Incident::default();
    for (at, line) in lines.iter().enumerate() {
        let json = match serde_json::from_slice::<Value>(line) {
            Ok(json) => json,
            _ if line.trim_ascii().is_empty() => continue,
            _ if at > 0 && at + 1 == lines.len() && !has_final_newline => continue,
            Err(error) => return Err(line_error(at, &format!("not valid JSON ({error})"))),
        };
        match json["format"].as_u64() {
            Some(format) if format > FORMAT => {
                return Err(format!(
                    "written in format {format}, by version {}; this version supports formats up to {FORMAT}",
                    json["version"].as_str().unwrap_or("?")
                ));
            }
            Some(_) => {
                incident.state = serde_json::from_value(json).map_err(|_| line_error(at, "not a header"))?;
            }
            None => {
                let event = JournalEvent::parse(json).ok_or_else(|| line_error(at, "not an event"))?;
                incident.events.push(event);
            }
        }
    }
    if incident.events.is_empty() {
        return Err("the file contains no events".to_string());
    }
    incident
        .events
        .sort_by_key(|event| (event.record.at, event.record.seq));
    Ok(incident)
}

fn line_error(at: usize, what: &str) -> String {
    let line = at + 1;
    format!("line {line} is {what}: expected a file written by `pontoon events --save`")
}

#[cfg(test)]
mod tests {
    use super::super::journal::headline;
    use super::*;

    fn event_json(at: u64) -> String {
        format!(
            r#"{{"member":"a1","name":"node1","run":7,"seq":1,"at":{at},"kind":"serving","says":"serves"}}"#
        )
    }

    fn error_of(text: &str) -> String {
        match parse(text.as_bytes()) {
            Ok(_) => panic!("{text} was accepted"),
            Err(why) => why,
        }
    }

    #[test]
    fn saved_events_are_read_back_sorted_by_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("incident").display().to_string();
        let mut writer = IncidentWriter::create(&path).unwrap();
        writer.set_source(json!({"cluster": "c1", "version": "9"}));
        for age_ms in [3, 9] {
            let state = json!({"members": [{"id": "a1", "name": "node1", "voter": true, "age_ms": age_ms}]});
            let state: ClusterSnapshot = serde_json::from_value(state).unwrap();
            writer.write_state(&state).unwrap();
        }
        for at in [5, 3] {
            let json = serde_json::from_str(&event_json(at)).unwrap();
            let event = JournalEvent::parse(json).unwrap();
            assert_eq!(event.json.to_string(), event_json(at));
            writer.write_event(&event).unwrap();
        }
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), 3, "one header: {text}");
        assert!(text.starts_with(r#"{"format":1,"saved_at":"#), "{text}");
        let Incident { events, state } = read(&path).unwrap();
        assert_eq!(state.members[0].name, "node1");
        let times: Vec<u64> = events.iter().map(|event| event.record.at).collect();
        assert_eq!(times, [3, 5]);
        assert_eq!((&*events[0].name, events[0].member.0), ("node1", 0xa1));
    }

    #[test]
    fn missing_header_and_a_truncated_last_line_are_accepted() {
        let text = format!("{}\n\n{}\n{}", event_json(1), event_json(2), &event_json(3)[..20]);
        assert_eq!(
            parse(text.as_bytes()).map(|incident| incident.events.len()),
            Ok(2)
        );
    }

    #[test]
    fn cause_is_derived_for_a_file_of_0_2_0() {
        let text = r#"{"format":1,"version":"0.2.0","members":[{"id":"a1","name":"n1","voter":true},
            {"id":"b2","name":"n2","voter":true},{"id":"c3","name":"n3","voter":true}]}
{"member":"b2","name":"n2","run":7,"seq":1,"at":900,"kind":"problem","problem":"slow-log","lag_ms":800,
            "says":"n1 has a slow disk","explain":"","subject":"a1"}
{"member":"b2","name":"n2","run":7,"seq":2,"at":1000,"kind":"leader-lost","leader":"a1","term":1,
            "why":"unfit","silent_ms":30,"says":"","explain":""}
{"member":"b2","name":"n2","run":7,"seq":3,"at":1009,"kind":"leader-elected","leader":"b2","term":2,
            "says":"","explain":""}"#;
        let incident = parse(text.replace("\n ", "").as_bytes()).unwrap();
        assert_eq!(
            headline(&incident.state, &incident.events).unwrap(),
            "n1 was replaced because n1 has a slow disk; n2 was elected after 9 ms"
        );
    }

    #[test]
    fn other_files_are_refused_with_the_reason() {
        assert_eq!(error_of(""), "the file contains no events");
        assert!(error_of("hello").starts_with("line 1 is not valid JSON"));
        assert!(error_of(&format!("{}\n{{\"a\":1}}\n", event_json(1))).starts_with("line 2 is not an event"));
        let later = error_of(r#"{"format":2,"version":"7.0"}"#);
        assert!(later.contains("format 2, by version 7.0"), "{later}");
    }
}
