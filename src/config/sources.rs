//! Collects the value of each setting from flags, environment, file and defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgMatches;

use super::checks::has_member;
use super::file;
use super::kind::{Kind, Value};
use super::settings::{PREFIXES, SETTINGS, Setting, Support, find, name_of_variable, spellings, suggestion};

/// The data directory of a container image, which every other source overrides.
const DEFAULT_DATA_DIR: &str = "PONTOON_DEFAULT_DATA_DIR";

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    Flag,
    Env(String),
    File(String),
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag => f.write_str("flag"),
            Origin::Env(name) => write!(f, "env {name}"),
            Origin::File(location) => f.write_str(location),
            Origin::Default => f.write_str("default"),
        }
    }
}

/// The value of one setting.
struct Entry {
    /// The text that was given, or a placeholder if it is secret.
    text: String,
    origin: Origin,
    /// `None` if the setting is not set and has no default.
    value: Option<Value>,
}

impl Entry {
    fn default_of(setting: &Setting) -> Entry {
        Entry {
            text: setting.default.to_string(),
            origin: Origin::Default,
            value: setting.kind.parse(setting.default).ok(),
        }
    }

    fn parse(setting: &Setting, text: String, origin: Origin) -> anyhow::Result<Entry> {
        let label = || label(setting.name, &text, &origin);
        if let Support::Refused(why) = setting.effect
            && !matches!(text.as_str(), "" | "false" | "off" | "0")
        {
            bail!("{}: {why}", label());
        }
        if text.trim().is_empty() && (setting.zero_is_default || setting.default.is_empty()) {
            return Ok(Entry::default_of(setting));
        }
        let value = setting.kind.parse(&text).with_context(label)?;
        if setting.zero_is_default && value.is_zero() {
            return Ok(Entry::default_of(setting));
        }
        if let (Support::Served, Value::Duration(duration)) = (setting.effect, &value) {
            ensure!(
                duration.is_zero() || *duration >= Duration::from_millis(1),
                "{}: must be at least 1ms. As in etcd, a bare number in YAML or JSON can mean nanoseconds: \
                 add a unit, such as 2s",
                label()
            );
        }
        let is_secret = matches!(setting.kind, Kind::Secret);
        Ok(Entry {
            text: if is_secret { "(hidden)".to_string() } else { text },
            origin,
            value: Some(value),
        })
    }
}

fn label(name: &str, text: &str, origin: &Origin) -> String {
    format!("--{name} {text:?} ({origin})")
}

/// The value of each setting, parsed by its type, with its source.
pub struct Values {
    entries: BTreeMap<&'static str, Entry>,
    pub(super) parse_time: ParseTime,
    /// Warnings about values that were given but are not used.
    pub(super) overridden: Vec<String>,
}

/// Converts a time such as `15m` or `09:14` to milliseconds since the Unix epoch. The caller supplies it,
/// because the result depends on the clock and the time zone.
pub type ParseTime = fn(&str) -> Result<i64, String>;

/// The environment, as a function from a name to its value.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Values {
    /// Collects and parses the values of all settings.
    pub fn gather(
        matches: &ArgMatches,
        environment: Environment<'_>,
        parse_time: ParseTime,
    ) -> anyhow::Result<Values> {
        let file = matches
            .get_one::<String>("config-file")
            .filter(|path| !path.is_empty())
            .cloned()
            .or_else(|| from_environment("config-file", environment).map(|(path, _)| path));
        let file = match file {
            Some(path) => file::read(Path::new(&path))?,
            None => file::FileValues::new(),
        };
        let mut values = Values::parse(parse_time, |setting| {
            let flag = matches
                .get_one::<String>(setting.name)
                .map(|value| (value.clone(), Origin::Flag));
            let from_file = || {
                let (value, location) = file.get(setting.name)?;
                Some((value.clone(), Origin::File(location.clone())))
            };
            flag.or_else(|| from_environment(setting.name, environment))
                .or_else(from_file)
        })?;
        let names = SETTINGS.iter().map(|setting| setting.name).chain(["config-file"]);
        values.overridden = names.filter_map(|name| disagreement(name, environment)).collect();
        if let Some(dir) = environment(DEFAULT_DATA_DIR).filter(|dir| !dir.is_empty()) {
            values.use_default_data_dir(dir);
        }
        Ok(values)
    }

    /// Images up to 0.3.0 ignored `ETCD_DATA_DIR` and the file, so their containers have their data in `dir`.
    fn use_default_data_dir(&mut self, dir: String) {
        let Entry { text, origin, .. } = &self.entries["data-dir"];
        match origin {
            // The Dockerfile of 0.3.0 had no default, so the data may be in the working directory.
            Origin::Default
                if has_member(&self.data_dir(self.get("name"))) && !has_member(Path::new(&dir)) =>
            {
                return;
            }
            Origin::Default => {}
            Origin::Flag => return,
            Origin::Env(name) if name == "PONTOON_DATA_DIR" => return,
            _ if Path::new(text) == Path::new(&dir) || !has_member(Path::new(&dir)) => return,
            _ => self.overridden.push(format!(
                "{} is ignored, because this container already has data in {dir}: check which directory has \
                 the right data, and select it with PONTOON_DATA_DIR",
                self.label("data-dir")
            )),
        }
        let entry = Entry {
            value: Some(Value::Text(dir.clone())),
            text: dir,
            origin: Origin::Env(DEFAULT_DATA_DIR.to_string()),
        };
        self.entries.insert("data-dir", entry);
    }

    fn parse(
        parse_time: ParseTime,
        given: impl Fn(&Setting) -> Option<(String, Origin)>,
    ) -> anyhow::Result<Values> {
        let mut entries = BTreeMap::new();
        for setting in SETTINGS {
            let entry = match given(setting) {
                Some((text, origin)) => Entry::parse(setting, text, origin)?,
                None => Entry::default_of(setting),
            };
            entries.insert(setting.name, entry);
        }
        Ok(Values {
            entries,
            parse_time,
            overridden: Vec::new(),
        })
    }

    /// Whether the setting has its default value because no source sets it.
    pub(super) fn is_default(&self, name: &str) -> bool {
        self.entries[name].origin == Origin::Default
    }

    /// A setting as messages show it: name, value and source.
    pub(super) fn label(&self, name: &str) -> String {
        let Entry { text, origin, .. } = &self.entries[name];
        label(name, text, origin)
    }

    // The getters below panic if the table gives the setting another type. `config` calls each of them at
    // every start.

    /// The value of a text setting. For other types, the text that was parsed.
    pub(super) fn get(&self, name: &str) -> &str {
        match &self.entries[name] {
            Entry {
                value: Some(Value::Text(text)),
                ..
            }
            | Entry { text, .. } => text,
        }
    }

    pub(super) fn boolean(&self, name: &str) -> bool {
        match self.entries[name].value {
            Some(Value::Bool(value)) => value,
            _ => panic!("--{name} is not a boolean"),
        }
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        match &self.entries[name].value {
            Some(Value::List(items)) => items.clone(),
            _ => panic!("--{name} is not a list"),
        }
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        match self.entries[name].value {
            Some(Value::Duration(duration)) => duration,
            _ => panic!("--{name} is not a duration"),
        }
    }

    /// An integer or a size. Fails if it does not fit into `T`.
    pub(super) fn number<T: TryFrom<i64>>(&self, name: &str) -> anyhow::Result<T> {
        match self.entries[name].value {
            Some(Value::Integer(number)) => T::try_from(number)
                .ok()
                .with_context(|| format!("{}: out of range", self.label(name))),
            _ => panic!("--{name} is not a number"),
        }
    }
}

impl fmt::Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for setting in SETTINGS {
            let Entry { text, origin, .. } = &self.entries[setting.name];
            if setting.effect == Support::Served || *origin != Origin::Default {
                writeln!(f, "{:<30} = {:<40} # {origin}", setting.name, format!("{text:?}"))?;
            }
        }
        Ok(())
    }
}

fn from_environment(name: &str, environment: Environment<'_>) -> Option<(String, Origin)> {
    let (variable, value) = variables(name, environment).next()?;
    Some((value, Origin::Env(variable)))
}

/// The variables that set a setting and their values, in order of precedence. An empty variable is treated as
/// unset, because compose files pass empty values to select defaults.
fn variables(name: &str, environment: Environment<'_>) -> impl Iterator<Item = (String, String)> {
    let upper = spellings(name).map(|name| name.to_uppercase().replace('-', "_"));
    let names = upper.flat_map(|upper| PREFIXES.map(|prefix| format!("{prefix}{upper}")));
    names.filter_map(|variable| {
        let value = environment(&variable).filter(|value| !value.is_empty())?;
        Some((variable, value))
    })
}

/// A warning if two variables give a setting different values. It omits them, because they may be secret.
fn disagreement(name: &str, environment: Environment<'_>) -> Option<String> {
    let mut variables = variables(name, environment);
    let (used, value) = variables.next()?;
    let (ignored, _) = variables.find(|(_, other)| *other != value)?;
    Some(format!(
        "{ignored} is ignored, because {used} has another value: remove one of them"
    ))
}

/// Warnings for environment variables that have a known prefix but match no setting. The values are omitted,
/// because they may be secret.
pub fn unknown_variables(variables: impl Iterator<Item = String>) -> Vec<String> {
    let unknown = |variable: String| {
        let name = name_of_variable(&variable)?;
        let is_known = name == "config-file"
            || variable == DEFAULT_DATA_DIR
            || find(&name).is_some()
            || is_set_by_platform(&name);
        (!is_known).then(|| {
            format!(
                "environment variable {variable}: unknown setting{}",
                suggestion(&name)
            )
        })
    };
    variables.filter_map(unknown).collect()
}

/// Variables set by Kubernetes for a service named `etcd`, or by etcd's container images.
fn is_set_by_platform(name: &str) -> bool {
    ["version", "unsupported-arch", "port"].contains(&name)
        || name.starts_with("port-")
        || name.contains("service-host")
        || name.contains("service-port")
        || name.contains("-port-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzzed_values_do_not_panic() {
        let samples = [
            "heartbeat-interval=1s\nelection-timeout=9s\nquota-backend-bytes=8GiB\nauth-token-ttl=300",
            "name=a\ninitial-cluster=a=http://[::1]:1,b=unix://b:2\nlisten-peer-urls=http://0.0.0.0:1",
            "auto-compaction-mode=periodic\nauto-compaction-retention=1h30m\nmax-request-bytes=1.5MB",
            "feature-gates=InitialCorruptCheck=true\ntls-min-version=TLS1.3\nlog-level=warn",
            "enable-log-rotation=yes\nlog-outputs=a\nlog-rotation-config-json={\"maxsize\":1,\"maxage\":2}",
        ];
        pontoon_test::fuzz::fuzz(&samples, |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let given: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once('=')).collect();
            let values = Values::parse(
                |_| Ok(0),
                |setting| Some((given.get(setting.name)?.to_string(), Origin::Flag)),
            );
            if let Ok(values) = values {
                let _ = (values.config(), values.logging(), values.warnings());
            }
        });
    }
}
