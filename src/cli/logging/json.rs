//! JSON log lines with etcd's field names: `level`, `ts`, `caller` and `msg`, followed by the event's fields.

use std::fmt::{self, Write};

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Formats events as etcd-style JSON.
pub struct EtcdJson;

impl<S, N> FormatEvent<S, N> for EtcdJson
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let line = line(event, time);
        writeln!(writer, "{}", Value::Object(line))
    }
}

fn line(event: &Event<'_>, time: String) -> Map<String, Value> {
    let metadata = event.metadata();
    let level = match *metadata.level() {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    };
    let file = metadata.file().unwrap_or(metadata.target());
    let file = file.rsplit_once("src/").map_or(file, |(_, file)| file);
    let mut fields = Fields::default();
    event.record(&mut fields);
    let mut line = Map::new();
    line.insert("level".to_string(), level.into());
    line.insert("ts".to_string(), time.into());
    line.insert(
        "caller".to_string(),
        format!("{file}:{}", metadata.line().unwrap_or(0)).into(),
    );
    line.insert("msg".to_string(), fields.message.into());
    // Event fields must not overwrite the standard ones.
    for (name, value) in fields.others {
        line.entry(name).or_insert(value);
    }
    line
}

#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(String, Value)>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        self.others.push((field.name().to_string(), value));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => {
                // Writing to a `String` cannot fail.
                let _ = write!(self.message, "{value:?}");
            }
            _ => self.add(field, format!("{value:?}").into()),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message.push_str(value),
            _ => self.add(field, value.into()),
        }
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    /// Collects lines.
    #[derive(Default)]
    struct Lines(Mutex<Vec<u8>>);

    impl io::Write for &Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_use_etcd_field_names() {
        let lines = Arc::new(Lines::default());
        let subscriber = tracing_subscriber::fmt()
            .event_format(EtcdJson)
            .with_writer(lines.clone())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(free_bytes = 7, why = "a \"b\"", msg = "mine", "the disk is full");
        });
        let text = String::from_utf8(lines.0.lock().clone()).unwrap();
        let line: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(line["level"], "warn");
        assert_eq!(line["msg"], "the disk is full");
        assert_eq!(line["free_bytes"], 7);
        assert_eq!(line["why"], "a \"b\"");
        assert!(
            line["ts"].as_str().is_some_and(|time| time.ends_with('Z')),
            "{line}"
        );
        assert!(
            line["caller"]
                .as_str()
                .is_some_and(|caller| caller.starts_with("cli/logging/json.rs:")),
            "{line}"
        );
        assert!(text.ends_with("}\n") && text.starts_with("{\"level\":"), "{text}");
    }
}
