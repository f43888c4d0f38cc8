//! Script tests: text files of commands, each followed by its expected output.
//!
//! A script is a series of blocks separated by empty lines. `---` separates a block's commands from their
//! output:
//!
//! ```text
//! # A comment.
//! put a 1 lease=7 prev_kv
//! txn then(put b 2, delete a)
//! ---
//! the output of both commands
//! ```
//!
//! A command has positional arguments, options (`lease=7`), flags (`prev_kv`) and lists of nested commands
//! (`then(…)`). `""` is the empty string and `\0` is a zero byte.
//!
//! `UPDATE_SCRIPTS=1 cargo test --lib scripts` rewrites the expected output. Review the diff afterwards.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::str::FromStr;

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::event::EventType;
use pontoon_proto::pb::mvccpb::{Event, KeyValue};

/// Runs every script in `dir`, which is relative to the root of the test's package, each on a new runner.
/// `execute` returns the output of one command.
pub fn run_all<R>(dir: &str, new: fn() -> R, execute: fn(&mut R, &mut Args) -> String) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        println!("running {}", path.display());
        let mut runner = new();
        let mut blocks = Vec::new();
        for block in std::fs::read_to_string(&path).unwrap().trim_end().split("\n\n") {
            let input = block.split_once("\n---").map_or(block, |(input, _)| input);
            let commands = input.lines().filter(|line| !line.starts_with('#'));
            let output: String = commands
                .map(|line| format!("\n{}", execute(&mut runner, &mut Args::parse(line))))
                .collect();
            let separator = if output.is_empty() { "" } else { "\n---" };
            blocks.push((block.to_string(), format!("{input}{separator}{output}")));
        }
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            let actual: Vec<_> = blocks.into_iter().map(|(_, actual)| actual).collect();
            std::fs::write(&path, actual.join("\n\n") + "\n").unwrap();
        } else if let Some((expected, actual)) = blocks.iter().find(|(expected, actual)| expected != actual) {
            panic!("{}: expected\n\n{expected}\n\ngot\n\n{actual}\n", path.display());
        }
    }
}

/// The words of a command. Each accessor consumes what it returns, and unused words fail the test.
#[derive(Debug, Default)]
pub struct Args {
    words: Vec<String>,
    lists: BTreeMap<String, Vec<Args>>,
}

impl Args {
    /// Parses one command.
    pub fn parse(line: &str) -> Args {
        let line = line.replace('(', "( ").replace(')', " )").replace(',', " ,");
        Args::parse_list(&mut line.split_whitespace()).remove(0)
    }

    /// Parses comma-separated commands, up to the closing parenthesis.
    fn parse_list(tokens: &mut dyn Iterator<Item = &str>) -> Vec<Args> {
        let mut list = vec![Args::default()];
        while let Some(token) = tokens.next().filter(|token| *token != ")") {
            let args = list.last_mut().unwrap();
            if token == "," {
                list.push(Args::default());
            } else if let Some(name) = token.strip_suffix('(') {
                args.lists.insert(name.to_string(), Args::parse_list(tokens));
            } else {
                args.words.push(token.replace("\"\"", "").replace("\\0", "\0"));
            }
        }
        list
    }

    /// Returns the next positional argument. The first is the command's name.
    pub fn word(&mut self) -> String {
        self.words.remove(0)
    }

    /// Returns all remaining words.
    pub fn rest(&mut self) -> Vec<String> {
        std::mem::take(&mut self.words)
    }

    pub fn number<T: FromStr<Err: Debug>>(&mut self) -> T {
        self.word().parse().unwrap()
    }

    pub fn option<T: FromStr<Err: Debug>>(&mut self, name: &str) -> Option<T> {
        let prefix = format!("{name}=");
        let at = self.words.iter().position(|word| word.starts_with(&prefix))?;
        Some(self.words.remove(at)[prefix.len()..].parse().unwrap())
    }

    pub fn flag(&mut self, name: &str) -> bool {
        self.words.extract_if(.., |word| word == name).count() > 0
    }

    pub fn list<T>(&mut self, name: &str, parse: fn(&mut Args) -> T) -> Vec<T> {
        let mut list = self.lists.remove(name).unwrap_or_default();
        list.iter_mut().map(parse).collect()
    }

    /// Returns the `key` and `range_end` of `KEY [end=END]`.
    pub fn key_range(&mut self) -> (Bytes, Bytes) {
        let end: String = self.option("end").unwrap_or_default();
        (self.word().into(), end.into())
    }
}

impl Drop for Args {
    fn drop(&mut self) {
        let all_used = self.words.is_empty() && self.lists.is_empty();
        assert!(all_used || std::thread::panicking(), "unused arguments: {self:?}");
    }
}

/// Formats a key-value pair, such as `a=1 create=2 mod=3 version=2 lease=7`.
pub fn format_kv(kv: &KeyValue) -> String {
    let (key, value) = (kv.key.escape_ascii(), kv.value.escape_ascii());
    let revisions = format!("create={} mod={}", kv.create_revision, kv.mod_revision);
    match kv.lease {
        0 => format!("{key}={value} {revisions} version={}", kv.version),
        lease => format!("{key}={value} {revisions} version={} lease={lease}", kv.version),
    }
}

pub fn format_event(event: &Event) -> String {
    let kv = event.kv.as_ref().unwrap();
    match event.r#type() {
        EventType::Put => format!("PUT {}", format_kv(kv)),
        EventType::Delete => format!("DELETE {} mod={}", kv.key.escape_ascii(), kv.mod_revision),
    }
}

/// Formats a heading, with `items` indented below it.
pub fn outline(heading: String, items: impl IntoIterator<Item = String>) -> String {
    let indent = |item: String| format!("\n{item}").replace('\n', "\n  ");
    heading + &items.into_iter().map(indent).collect::<String>()
}
