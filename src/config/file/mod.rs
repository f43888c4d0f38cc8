//! The configuration file: TOML, etcd's format in YAML or JSON, or lines of `KEY=value`.
//!
//! The keys are the flag names. etcd's format puts some of them into sections under shorter names, and writes
//! some durations in nanoseconds. [`SECTIONS`] and [`Kind::GoDuration`] cover these cases, so that an etcd
//! configuration file has the same meaning here:
//!
//! ```yaml
//! name: n1
//! initial-cluster: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380
//! heartbeat-interval: 100            # as a flag: milliseconds
//! corrupt-check-time: 60000000000    # a minute
//! peer-transport-security:
//!   cert-file: n1.pem                # --peer-cert-file
//! ```
//!
//! A value that begins with `{config-dir}/` is a path in the file's directory, so that the directory can be moved.
//!
//! A key without a value is treated as unset. Unknown and repeated keys are errors, except in etcd's
//! [`Dialect`]. Each value keeps its line number for error messages.
//!
//! Files: [`tree`] and [`variables`] parse the formats into one tree. [`json`] converts JSON's escapes.

mod json;
#[cfg(test)]
mod tests;
mod tree;
mod variables;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use pontoon_proto::input::decode_text;

use self::tree::{Entry, Node};
use super::kind::Kind;
use super::origin::Dialect;
use super::settings::{find, suggestion};

/// The format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Toml,
    /// etcd's format, in YAML or JSON.
    Yaml,
    Variables,
}

impl Form {
    fn parse(self, text: &str) -> Result<Vec<Entry>, String> {
        match self {
            Form::Toml => tree::toml_entries(text),
            Form::Yaml => tree::yaml_entries(&json::to_yaml(text)),
            Form::Variables => variables::entries(text),
        }
    }
}

/// A section of etcd's format. Its keys map to flags by adding a prefix, except for a few that are renamed.
struct Section {
    name: &'static str,
    prefix: &'static str,
    renamed: &'static [(&'static str, &'static str)],
}

const SECTIONS: &[Section] = &[
    Section {
        name: "client-transport-security",
        prefix: "",
        renamed: &[
            ("allowed-hostname", "client-cert-allowed-hostname"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("crl-file", "client-crl-file"),
            (
                "skip-client-san-verification",
                "client-skip-client-san-verification",
            ),
        ],
    },
    Section {
        name: "peer-transport-security",
        prefix: "peer-",
        renamed: &[
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("allowed-cn", "peer-cert-allowed-cn"),
        ],
    },
    Section {
        name: "socket-options",
        prefix: "socket-",
        renamed: &[],
    },
];

#[derive(Debug, Default)]
pub struct Contents {
    /// Settings by name, each with its value as text, and its file and line.
    pub values: BTreeMap<&'static str, (String, String)>,
    pub is_in_etcds_format: bool,
    pub warnings: Vec<String>,
}

/// Reads a file.
pub fn read(path: &Path, dialect: Dialect) -> anyhow::Result<Contents> {
    let context = || format!("--config-file {}", path.display());
    let bytes = std::fs::read(path).with_context(context)?;
    let text = decode_text(&bytes).with_context(context)?;
    let (form, mut entries) = parse(path, &text).with_context(context)?;
    let mut file = File {
        path,
        form,
        is_lenient: dialect == Dialect::Etcd && form == Form::Yaml,
        found: Contents {
            is_in_etcds_format: form == Form::Yaml,
            ..Contents::default()
        },
    };
    // etcd ignores a top-level key for a setting of a section, so the section must win.
    entries.sort_by_key(|entry| file.is_lenient && matches!(entry.node, Node::Section(_)));
    for entry in entries {
        file.add_entry(entry)?;
    }
    Ok(file.found)
}

/// Chooses the format by the file extension. Without a known extension, TOML is tried before YAML: no YAML
/// file with settings is valid TOML.
fn parse(path: &Path, text: &str) -> anyhow::Result<(Form, Vec<Entry>)> {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let form = match extension.to_str() {
        Some("toml") => Form::Toml,
        Some("yaml" | "yml" | "json") => Form::Yaml,
        _ if variables::is_recognized(text) => Form::Variables,
        _ => match (Form::Toml.parse(text), Form::Yaml.parse(text)) {
            (Ok(entries), _) => return Ok((Form::Toml, entries)),
            (_, Ok(entries)) => return Ok((Form::Yaml, entries)),
            (Err(toml), Err(yaml)) => bail!("neither TOML, YAML nor JSON; as YAML: {yaml}; as TOML: {toml}"),
        },
    };
    let entries = form.parse(text).map_err(anyhow::Error::msg)?;
    Ok((form, entries))
}

struct File<'a> {
    path: &'a Path,
    form: Form,
    /// Whether the keys that etcd passes over are only warnings.
    is_lenient: bool,
    found: Contents,
}

impl File<'_> {
    fn add_entry(&mut self, mut entry: Entry) -> anyhow::Result<()> {
        if self.is_lenient {
            // Go's decoder ignores the case of keys.
            entry.key.make_ascii_lowercase();
        }
        let section = SECTIONS.iter().find(|section| section.name == entry.key);
        match (section, entry.node) {
            (Some(section), Node::Section(entries)) => self.add_section(section, entries),
            (Some(_), Node::Nothing) => Ok(()),
            (Some(section), _) => {
                let location = self.location(entry.line);
                bail!(
                    "{location}: {:?} is a section and must contain settings",
                    section.name
                )
            }
            (None, node) => self.set(&entry.key, &entry.key, entry.line, &node),
        }
    }

    fn add_section(&mut self, section: &Section, mut entries: Vec<Entry>) -> anyhow::Result<()> {
        if self.is_lenient {
            entries
                .iter_mut()
                .for_each(|entry| entry.key.make_ascii_lowercase());
            // etcd ignores this spelling. With a CA it changes nothing, and without one it would be an error.
            entries.retain(|entry| entry.key != "peer-client-cert-auth");
        }
        for Entry { key, line, node } in entries {
            let other = section
                .renamed
                .iter()
                .find(|(name_in_section, _)| *name_in_section == key);
            let name = match other {
                Some((_, name)) => name.to_string(),
                // Widely copied files use the name of the flag.
                None if key.starts_with(section.prefix) => key.clone(),
                None => format!("{}{key}", section.prefix),
            };
            self.set(&name, &format!("{}: {key}", section.name), line, &node)?;
        }
        Ok(())
    }

    /// Sets the setting `name`, which the file calls `key`.
    fn set(&mut self, name: &str, key: &str, line: usize, node: &Node) -> anyhow::Result<()> {
        let location = self.location(line);
        let Some(setting) = find(name) else {
            return self.pass_over(format!("{location}: unknown setting {key:?}{}", suggestion(name)));
        };
        if matches!(node, Node::List(_)) && !setting.kind.accepts_list() {
            bail!("{location}: {key:?}: expected a single value, not a list");
        }
        let Some(value) = self.value(setting.kind, node) else {
            bail!("{location}: {key:?}: expected a value or a list of values, not a section");
        };
        if matches!(node, Node::Nothing) {
            return Ok(());
        }
        match self.found.values.insert(setting.name, (value, location.clone())) {
            None => Ok(()),
            Some((_, earlier)) => self.pass_over(format!("{location}: {key:?} is already set at {earlier}")),
        }
    }

    fn pass_over(&mut self, problem: String) -> anyhow::Result<()> {
        ensure!(self.is_lenient, problem);
        self.found.warnings.push(problem);
        Ok(())
    }

    fn value(&self, kind: Kind, node: &Node) -> Option<String> {
        match node {
            Node::Nothing => Some(String::new()),
            Node::Text(text) => Some(match text.strip_prefix("{config-dir}/") {
                Some(name) => self.path.with_file_name(name).display().to_string(),
                None => text.clone(),
            }),
            Node::Number(number) if self.form == Form::Yaml && matches!(kind, Kind::GoDuration) => {
                Some(format!("{number}ns"))
            }
            Node::Number(number) => Some(number.clone()),
            Node::List(nodes) => {
                let values: Option<Vec<String>> = nodes.iter().map(|node| self.value(kind, node)).collect();
                Some(values?.join(","))
            }
            Node::Section(_) => None,
        }
    }

    fn location(&self, line: usize) -> String {
        format!("{}:{line}", self.path.display())
    }
}
