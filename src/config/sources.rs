//! Collects the value of each setting from flags, environment, file and defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgMatches;

use super::data_dir::{self, Reading};
use super::file;
use super::kind::{Kind, Value};
use super::origin::{Dialect, Environment, Origin};
use super::settings::{
    PREFIXES, SETTINGS, Setting, Support, find, is_pontoons_own, name_of_variable, spellings, suggestion,
};

/// The value of `--initial-cluster` that etcd treats as unset, whatever the member's name.
const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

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
    pub(super) dialect: Dialect,
    pub(super) data_dir: PathBuf,
    /// Warnings about values that were given but are not used.
    pub(super) overridden: Vec<String>,
}

/// Converts a time such as `15m` or `09:14` to milliseconds since the Unix epoch. The caller supplies it,
/// because the result depends on the clock and the time zone.
pub type ParseTime = fn(&str) -> Result<i64, String>;

impl Values {
    /// Collects and parses the values of all settings.
    pub fn gather(
        matches: &ArgMatches,
        environment: Environment<'_>,
        parse_time: ParseTime,
        dialect: Dialect,
    ) -> anyhow::Result<Values> {
        let file = matches
            .get_one::<String>("config-file")
            .filter(|path| !path.is_empty())
            .cloned()
            .or_else(|| variables("config-file", environment).next().map(|(_, path)| path));
        let file = match file {
            Some(path) => file::read(Path::new(&path), dialect)?,
            None => file::Contents::default(),
        };
        let sources = Sources {
            matches,
            environment,
            file: &file,
            dialect,
        };
        let mut values = Values::parse(parse_time, |setting| sources.effective(setting.name))?;
        values.dialect = dialect;
        let names = SETTINGS.iter().map(|setting| setting.name).chain(["config-file"]);
        values.overridden = names.filter_map(|name| disagreement(name, environment)).collect();
        values.overridden.extend(sources.disabled_by_file());
        values.overridden.extend(file.warnings.clone());
        values.choose_data_dir(&sources)?;
        Ok(values)
    }

    fn choose_data_dir(&mut self, sources: &Sources<'_>) -> anyhow::Result<()> {
        let is_given = |(dir, _): &(String, Origin)| !dir.trim().is_empty();
        let mut all = sources.all("data-dir");
        let released_dir = all.first().cloned().filter(is_given);
        all.retain(is_given);
        let effective_dir = sources.effective("data-dir").filter(is_given);
        let names = sources.all("name");
        let in_file = |(_, origin): &&(String, Origin)| matches!(origin, Origin::File(_));
        let settings = data_dir::Settings {
            dialect: self.dialect,
            effective: Reading {
                name: self.get("name"),
                dir: effective_dir.as_ref(),
            },
            released: Reading {
                name: names.first().map_or("default", |(name, _)| name),
                dir: released_dir.as_ref(),
            },
            etcds: sources.file.is_in_etcds_format.then(|| Reading {
                name: names.iter().find(in_file).map_or("default", |(name, _)| name),
                dir: all.iter().find(in_file),
            }),
            all: &all,
            wal_dir: self.get("wal-dir"),
            may_bootstrap: self.list("join").is_empty() && self.get("initial-cluster-state") != "existing",
        };
        let (chosen, warning) = data_dir::choose(&settings, sources.environment)?;
        let text = chosen.path.display().to_string();
        let entry = Entry {
            value: Some(Value::Text(text.clone())),
            text,
            origin: chosen.origin,
        };
        if entry.origin != Origin::Default || effective_dir.is_some() {
            self.entries.insert("data-dir", entry);
        }
        self.data_dir = chosen.path;
        self.overridden.extend(warning);
        Ok(())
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
            dialect: Dialect::Pontoon,
            data_dir: PathBuf::new(),
            overridden: Vec::new(),
        })
    }

    /// Whether the setting has its default value because no source sets it.
    pub(super) fn is_default(&self, name: &str) -> bool {
        self.entries[name].origin == Origin::Default
    }

    /// Whether the setting is not empty.
    pub(super) fn is_given(&self, name: &str) -> bool {
        !self.get(name).is_empty()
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
        let entry = &self.entries[name];
        match &entry.value {
            Some(Value::Text(text)) => text,
            _ => &entry.text,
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

struct Sources<'a> {
    matches: &'a ArgMatches,
    environment: Environment<'a>,
    file: &'a file::Contents,
    dialect: Dialect,
}

impl Sources<'_> {
    /// Every value of a setting, in order of precedence.
    fn all(&self, name: &str) -> Vec<(String, Origin)> {
        let flag = self
            .matches
            .get_one::<String>(name)
            .map(|value| (value.clone(), Origin::Flag));
        let variables =
            variables(name, self.environment).map(|(variable, value)| (value, Origin::Env(variable)));
        let file = self.file.values.get(name);
        let file = file.map(|(value, location)| (value.clone(), Origin::File(location.clone())));
        flag.into_iter().chain(variables).chain(file).collect()
    }

    fn effective(&self, name: &str) -> Option<(String, Origin)> {
        let mut all = self.all(name).into_iter();
        let given = all.find(|(_, origin)| !self.is_disabled(name, origin))?;
        let is_unset =
            self.dialect == Dialect::Etcd && name == "initial-cluster" && given.0 == DEFAULT_CLUSTER;
        (!is_unset).then_some(given)
    }

    fn is_disabled(&self, name: &str, origin: &Origin) -> bool {
        let is_etcds = match origin {
            Origin::Flag => true,
            Origin::Env(variable) => variable.starts_with("ETCD_"),
            Origin::File(_) | Origin::Default => false,
        };
        is_etcds && self.dialect == Dialect::Etcd && self.file.is_in_etcds_format && !is_pontoons_own(name)
    }

    fn disabled_by_file(&self) -> impl Iterator<Item = String> {
        SETTINGS.iter().flat_map(move |Setting { name, .. }| {
            let origins = self.all(name).into_iter().map(|(_, origin)| origin);
            origins
                .filter(move |origin| self.is_disabled(name, origin))
                .map(move |origin| {
                    format!("--{name} ({origin}) is ignored: as in etcd, the configuration file replaces it")
                })
        })
    }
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
            || [data_dir::DEFAULT_VARIABLE, data_dir::FORMER_VARIABLE].contains(&variable.as_str())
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
