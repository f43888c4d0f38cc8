//! Parses TOML and YAML (which includes JSON) into one kind of tree, with the line number of each key.

use saphyr::{LoadableYamlNode, MarkedYaml, Scalar, YamlData};
use toml::de::{DeTable, DeValue};

/// A value.
#[derive(Debug, Clone, PartialEq)]
pub enum Node {
    /// A key without a value.
    Nothing,
    /// A string or a boolean.
    Text(String),
    Number(String),
    List(Vec<Node>),
    /// Nested keys.
    Section(Vec<Entry>),
}

/// A key with its line and its value.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub key: String,
    pub line: usize,
    pub node: Node,
}

/// Parses the keys of a TOML file. An error includes the line number.
pub fn toml_entries(text: &str) -> Result<Vec<Entry>, String> {
    let table = DeTable::parse(text).map_err(|error| error.to_string())?;
    Ok(toml_table(text, table.get_ref()))
}

fn toml_table(text: &str, table: &DeTable<'_>) -> Vec<Entry> {
    let entries = table.iter().map(|(key, value)| {
        let before = text.as_bytes().iter().take(key.span().start);
        Entry {
            key: key.get_ref().to_string(),
            line: 1 + before.filter(|byte| **byte == b'\n').count(),
            node: toml_node(text, value.get_ref()),
        }
    });
    entries.collect()
}

fn toml_node(text: &str, value: &DeValue<'_>) -> Node {
    match value {
        DeValue::String(value) => Node::Text(value.to_string()),
        DeValue::Integer(value) => Node::Number(value.to_string()),
        DeValue::Float(value) => Node::Number(value.to_string()),
        DeValue::Boolean(value) => Node::Text(value.to_string()),
        DeValue::Datetime(value) => Node::Text(value.to_string()),
        DeValue::Array(values) => {
            let nodes = values.iter().map(|value| toml_node(text, value.get_ref()));
            Node::List(nodes.collect())
        }
        DeValue::Table(table) => Node::Section(toml_table(text, table)),
    }
}

/// Like [`toml_entries`], for YAML.
pub fn yaml_entries(text: &str) -> Result<Vec<Entry>, String> {
    let documents = match MarkedYaml::load_from_str(text) {
        Ok(documents) => documents,
        // Earlier releases accept any tab after a colon, but the parser rejects one before a block collection.
        Err(_) if text.contains(":\t") => return yaml_entries(&text.replace(":\t", ": ")),
        Err(error) => return Err(format!("line {}: {}", error.marker().line(), error.info())),
    };
    let expected = "expected settings, such as `name: n1`";
    let mut found = None;
    for document in &documents {
        let line = document.span.start.line();
        match yaml_node(document)? {
            Node::Nothing => {}
            _ if found.is_some() => {
                return Err(format!(
                    "line {line}: unexpected second document: {expected}, in a single document"
                ));
            }
            Node::Section(entries) => found = Some(entries),
            _ => return Err(format!("line {line}: {expected}")),
        }
    }
    Ok(found.unwrap_or_default())
}

/// Expands merge keys (`<<: *anchor`). The mapping's own keys take precedence, and then earlier anchors.
fn merge(entries: Vec<Entry>) -> Result<Vec<Entry>, String> {
    let (merges, mut own): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.key == "<<");
    for Entry { line, node, .. } in merges {
        let sources = match node {
            Node::List(nodes) => nodes,
            node => vec![node],
        };
        for source in sources {
            let Node::Section(mut merged) = source else {
                return Err(format!("line {line}: only mappings can be merged"));
            };
            merged.retain(|entry| own.iter().all(|it| it.key != entry.key));
            own.append(&mut merged);
        }
    }
    Ok(own)
}

fn yaml_node(node: &MarkedYaml<'_>) -> Result<Node, String> {
    let line = node.span.start.line();
    Ok(match &node.data {
        YamlData::Value(Scalar::Null) => Node::Nothing,
        YamlData::Value(Scalar::Boolean(value)) => Node::Text(value.to_string()),
        YamlData::Value(Scalar::Integer(value)) => Node::Number(value.to_string()),
        YamlData::Value(Scalar::FloatingPoint(value)) => Node::Number(value.to_string()),
        YamlData::Value(Scalar::String(value)) => Node::Text(value.to_string()),
        YamlData::Sequence(values) => Node::List(values.iter().map(yaml_node).collect::<Result<_, _>>()?),
        YamlData::Mapping(pairs) => {
            let entry = |(key, value): (&MarkedYaml<'_>, &MarkedYaml<'_>)| yaml_entry(key, value);
            Node::Section(merge(pairs.iter().map(entry).collect::<Result<_, _>>()?)?)
        }
        YamlData::Tagged(..) | YamlData::Alias(_) | YamlData::Representation(..) | YamlData::BadValue => {
            return Err(format!("line {line}: unsupported YAML value"));
        }
    })
}

fn yaml_entry(key: &MarkedYaml<'_>, value: &MarkedYaml<'_>) -> Result<Entry, String> {
    let line = key.span.start.line();
    match yaml_node(key)? {
        Node::Text(key) | Node::Number(key) => Ok(Entry {
            key,
            line,
            node: yaml_node(value)?,
        }),
        _ => Err(format!("line {line}: a key must be a string")),
    }
}
