//! The subcommands and flags that the real `etcdctl` and `etcdutl` list in their help.

use std::path::Path;

use super::Programs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Switch,
    Integer,
    Duration,
    Text,
}

#[derive(Debug, Clone)]
pub struct Flag {
    pub long: String,
    pub short: Option<char>,
    pub kind: Kind,
    pub is_global: bool,
}

pub struct Subcommand {
    pub program: &'static str,
    /// Such as `member list`.
    pub name: String,
    pub flags: Vec<Flag>,
}

pub fn read(etcd: &Programs) -> Vec<Subcommand> {
    let help = |program, name: &str| {
        let mut command = etcd.command(program, Path::new("/"));
        let output = command
            .args(name.split_whitespace())
            .arg("--help")
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let mut found = Vec::new();
    let mut pending = vec![("etcdutl", String::new())];
    let etcdctl = help("etcdctl", "");
    let names = section(&etcdctl, "COMMANDS:").map(|line| line.split('\t').next().unwrap());
    pending.extend(names.map(|name| ("etcdctl", name.to_string())));
    while let Some((program, name)) = pending.pop() {
        let help = help(program, &name);
        let children = section(&help, "Available Commands:").map(|line| line.split(' ').next().unwrap());
        let children =
            Vec::from_iter(children.map(|child| (program, format!("{name} {child}").trim().to_string())));
        if children.is_empty() {
            let headings = [
                ("OPTIONS:", false),
                ("Flags:", false),
                ("GLOBAL OPTIONS:", true),
                ("Global Flags:", true),
            ];
            let flags = headings.iter().flat_map(|(heading, is_global)| {
                section(&help, heading).filter_map(|line| parse_flag(line, *is_global))
            });
            let flags = flags.filter(|flag| flag.long != "help").collect();
            found.push(Subcommand { program, name, flags });
        }
        pending.extend(children);
    }
    assert!(found.len() > 50, "the help has another format");
    found
}

fn section<'a>(help: &'a str, heading: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = help
        .lines()
        .map(str::trim)
        .skip_while(move |line| *line != heading);
    lines.skip(1).take_while(|line| !line.is_empty())
}

/// etcdctl shows a flag's default, as in `-w, --write-out="simple"`. etcdutl shows its type.
fn parse_flag(line: &str, is_global: bool) -> Option<Flag> {
    let (short, rest) = line.split_once("--")?;
    let (long, rest) = rest.split_at(rest.find(['=', '[', ' ']).unwrap_or(rest.len()));
    let default = rest
        .strip_prefix('=')
        .and_then(|rest| rest.split_whitespace().next());
    let kind = match default {
        Some(default) if default.parse::<i64>().is_ok() => Kind::Integer,
        Some(default) if default.starts_with(|c: char| c.is_ascii_digit()) => Kind::Duration,
        Some(_) => Kind::Text,
        None if rest.starts_with(" string") => Kind::Text,
        None if rest.starts_with(" uint") => Kind::Integer,
        None => Kind::Switch,
    };
    Some(Flag {
        long: long.to_string(),
        short: short.strip_prefix('-').and_then(|short| short.chars().next()),
        kind,
        is_global,
    })
}
