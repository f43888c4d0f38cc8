//! Collects the value of each setting from flags, environment, file and defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::ArgMatches;

use super::settings::{PREFIXES, SETTINGS, Setting, Support, find, name_of_variable, spellings, suggestion};
use super::{file, playground};
use crate::transport::tls::protocol::is_weak;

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

/// As in etcd. Much longer ones can't be added to a time.
const MAX_DURATION: Duration = Duration::from_nanos(i64::MAX as u64);

/// The value of each setting as text, with its source.
pub struct Values {
    values: BTreeMap<&'static str, (String, Origin)>,
}

/// The environment, as a function from a name to its value.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Values {
    /// Collects the values of all settings.
    pub fn gather(matches: &ArgMatches, environment: Environment<'_>) -> anyhow::Result<Values> {
        let file = matches
            .get_one::<String>("config-file")
            .cloned()
            .or_else(|| from_environment("config-file", environment).map(|(path, _)| path));
        let file = match file {
            Some(path) => file::read(Path::new(&path))?,
            None => file::FileValues::new(),
        };
        let value = |setting: &Setting| {
            let flag = matches
                .get_one::<String>(setting.name)
                .map(|value| (value.clone(), Origin::Flag));
            let from_file = || {
                let (value, location) = file.get(setting.name)?;
                Some((value.clone(), Origin::File(location.clone())))
            };
            flag.or_else(|| from_environment(setting.name, environment))
                .or_else(from_file)
                .unwrap_or_else(|| (setting.default.to_string(), Origin::Default))
        };
        let values = Values {
            values: SETTINGS
                .iter()
                .map(|setting| (setting.name, value(setting)))
                .collect(),
        };
        values.check_refused()?;
        Ok(values)
    }

    /// Fails if an unsupported setting is used that can't be ignored.
    fn check_refused(&self) -> anyhow::Result<()> {
        for setting in SETTINGS {
            let is_used = !matches!(self.get(setting.name), "" | "false" | "off" | "0");
            if let Support::Refused(why) = setting.effect
                && is_used
            {
                bail!("{}: {why}", self.label(setting.name));
            }
        }
        Ok(())
    }

    /// The value of a setting.
    pub fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", |(value, _)| value)
    }

    /// Whether nothing sets it.
    pub(super) fn is_default(&self, name: &str) -> bool {
        matches!(self.values.get(name), Some((_, Origin::Default)))
    }

    /// Warnings for settings that were set but have no effect, as a whole or in part.
    pub fn without_effect(&self) -> Vec<String> {
        let unused = SETTINGS
            .iter()
            .filter(|setting| setting.effect == Support::Ignored);
        let set = unused.filter_map(|setting| {
            let (value, origin) = self.values.get(setting.name)?;
            let line = || {
                format!(
                    "--{} {value} ({origin}) is accepted, but has no effect yet",
                    setting.name
                )
            };
            (*origin != Origin::Default).then(line)
        });
        let weak = self.list("cipher-suites");
        let weak = weak.iter().filter(|suite| is_weak(suite));
        set.chain(weak.map(|suite| format!("--cipher-suites: {suite} is not safe, and left out")))
            .collect()
    }

    /// A setting as error messages show it: name, value and source.
    pub(super) fn label(&self, name: &str) -> String {
        match self.values.get(name) {
            Some((value, origin)) => format!("--{name} {value:?} ({origin})"),
            None => format!("--{name}"),
        }
    }

    pub(super) fn boolean(&self, name: &str) -> anyhow::Result<bool> {
        // The spellings of Go's flags and of YAML.
        match self.get(name).to_ascii_lowercase().as_str() {
            "true" | "t" | "1" | "yes" | "on" => Ok(true),
            "false" | "f" | "0" | "no" | "off" => Ok(false),
            _ => bail!("{}: true or false", self.label(name)),
        }
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let parts = self.get(name).split(',').map(str::trim);
        parts
            .filter(|part| !part.is_empty())
            .map(ToString::to_string)
            .collect()
    }

    pub(super) fn duration(&self, name: &str) -> anyhow::Result<Duration> {
        let text = self.get(name);
        let duration = match text.parse::<u64>() {
            Ok(milliseconds) => Duration::from_millis(milliseconds),
            Err(_) => humantime::parse_duration(text)
                .with_context(|| format!("{}: milliseconds, or such as 500ms or 2s", self.label(name)))?,
        };
        if !duration.is_zero() && duration < Duration::from_millis(1) {
            bail!(
                "{}: at least 1ms; a number in YAML or JSON is of nanoseconds here, as etcd has it: write such as 2s",
                self.label(name)
            );
        }
        if duration > MAX_DURATION {
            bail!("{}: at most 292 years", self.label(name));
        }
        Ok(duration)
    }

    pub(super) fn number(&self, name: &str, least: u64) -> anyhow::Result<u64> {
        let text = self.get(name);
        let size = text.parse::<bytesize::ByteSize>().map(|size| size.as_u64());
        match size {
            Ok(number) if number >= least => Ok(number),
            _ => bail!("{}: must be a number, {least} or more", self.label(name)),
        }
    }
}

impl fmt::Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for setting in SETTINGS {
            let (value, origin) = &self.values[setting.name];
            if setting.effect == Support::Served || *origin != Origin::Default {
                writeln!(
                    f,
                    "{:<30} = {:<40} # {origin}",
                    setting.name,
                    format!("{value:?}")
                )?;
            }
        }
        Ok(())
    }
}

/// Reads a setting from the environment. An empty variable counts as not set, as compose files pass those for defaults.
fn from_environment(name: &str, environment: Environment<'_>) -> Option<(String, Origin)> {
    spellings(name).find_map(|name| {
        let upper = name.to_uppercase().replace('-', "_");
        PREFIXES.iter().find_map(|prefix| {
            let variable = format!("{prefix}{upper}");
            let value = environment(&variable).filter(|value| !value.is_empty());
            value.map(|value| (value, Origin::Env(variable)))
        })
    })
}

/// Warnings for environment variables that look like a setting but are none. They omit the values, which may be secret.
pub fn unknown_variables(variables: impl Iterator<Item = String>) -> Vec<String> {
    let unknown = |variable: String| {
        let name = name_of_variable(&variable)?;
        let is_known = variable == playground::VARIABLE
            || name == "config-file"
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

/// Variables set by Kubernetes for a service named `etcd`, or by images of etcd.
fn is_set_by_platform(name: &str) -> bool {
    ["version", "unsupported-arch", "port"].contains(&name)
        || name.starts_with("port-")
        || name.contains("service-host")
        || name.contains("service-port")
        || name.contains("-port-")
}

#[cfg(test)]
mod tests {
    use crate::config::tests::gather;

    use super::*;

    #[test]
    fn damaged_values_are_refused() {
        let samples = [
            "heartbeat-interval=1s\nelection-timeout=9s\nquota-backend-bytes=8GiB\nauth-token-ttl=300",
            "name=a\ninitial-cluster=a=http://[::1]:1,b=unix://b:2\nlisten-peer-urls=http://0.0.0.0:1",
            "auto-compaction-mode=periodic\nauto-compaction-retention=1h30m\nmax-request-bytes=1.5MB",
            "feature-gates=InitialCorruptCheck=true\ntls-min-version=TLS1.3\nlog-level=warn",
            "enable-log-rotation=yes\nlog-outputs=a\nlog-rotation-config-json={\"maxsize\":1,\"maxage\":2}",
        ];
        let defaults = gather(&[], &[]).expect("valid").values;
        crate::fuzz::fuzz(&samples, |bytes| {
            let (text, mut values) = (String::from_utf8_lossy(bytes), defaults.clone());
            for (name, given) in text.lines().filter_map(|line| line.split_once('=')) {
                if let Some(value) = values.get_mut(name) {
                    *value = (given.to_string(), Origin::Flag);
                }
            }
            let values = Values { values };
            let _ = (values.config(), values.logging());
        });
    }
}
