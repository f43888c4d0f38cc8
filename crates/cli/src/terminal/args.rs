//! Builders for etcdctl-style clap arguments, and accessors for their values.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::error::CommandError;

pub fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

pub fn value(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name("VALUE").help(help)
}

/// `--name` or `--name=VALUE`.
pub fn optional(name: &'static str, help: &'static str) -> Arg {
    value(name, help)
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
}

/// `--name N`, zero if it is not given.
pub fn number(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .value_name("N")
        .help(help)
        .value_parser(clap::value_parser!(i64))
        .default_value("0")
        .hide_default_value(true)
        .allow_negative_numbers(true)
}

/// A positional argument of any bytes: keys and values need not be UTF-8.
pub fn positional(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .value_name(name.to_uppercase())
        .help(help)
        .value_parser(clap::value_parser!(OsString))
}

pub fn positional_text(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(name.to_uppercase()).help(help)
}

/// The bytes of an argument; empty if it is not given.
pub fn bytes(matches: &ArgMatches, name: &str) -> Bytes {
    optional_bytes(matches, name).unwrap_or_default()
}

/// The bytes of an argument, if it is given.
pub fn optional_bytes(matches: &ArgMatches, name: &str) -> Option<Bytes> {
    let given = matches.get_one::<OsString>(name).cloned();
    given.map(|given| Bytes::from(given.into_vec()))
}

/// The text of an argument; empty if it is not given.
pub fn text<'a>(matches: &'a ArgMatches, name: &str) -> &'a str {
    matches.get_one::<String>(name).map_or("", String::as_str)
}

pub fn int(matches: &ArgMatches, name: &str) -> i64 {
    matches.get_one::<i64>(name).copied().unwrap_or(0)
}

pub fn parse_decimal(matches: &ArgMatches, name: &str, what: &str) -> Result<i64, CommandError> {
    let text = text(matches, name);
    let parsed = text.parse();
    parsed.map_err(|error| CommandError::bad_arguments(format!("bad {what} {text:?}: {error}")))
}

pub fn parse_lease_id(text: &str) -> Result<i64, CommandError> {
    let parsed = i64::from_str_radix(text, 16);
    parsed.map_err(|error| {
        CommandError::bad_arguments(format!("bad lease ID {text:?} ({error}), expected hexadecimal"))
    })
}

pub fn parse_member_id(text: &str) -> Result<u64, CommandError> {
    let parsed = u64::from_str_radix(text, 16);
    parsed.map_err(|error| {
        CommandError::bad_arguments(format!("bad member ID {text:?} ({error}), expected hexadecimal"))
    })
}

pub fn parse_duration(name: &str, text: &str) -> Result<Duration, CommandError> {
    let parsed = humantime::parse_duration(text);
    parsed.map_err(|error| {
        CommandError::bad_arguments(format!(
            "--{name} {text:?}: {error}; expected a duration such as 5s or 500ms"
        ))
    })
}

/// Adds the arguments KEY and RANGE_END, `--prefix` and `--from-key`.
pub fn key_range_args(command: Command, what: &'static str) -> Command {
    command
        .arg(positional("key", "The key").required(true))
        .arg(positional("range_end", "End of the range (exclusive)"))
        .arg(
            flag("prefix", "All keys with the prefix KEY")
                .help(format!("{what} all keys with the prefix KEY")),
        )
        .arg(
            flag("from-key", "All keys greater than or equal to KEY")
                .help(format!("{what} all keys greater than or equal to KEY")),
        )
}

/// Reads the arguments of [`key_range_args`].
pub fn key_range(matches: &ArgMatches) -> Result<(Bytes, Bytes), CommandError> {
    let prefix = matches.get_flag("prefix");
    let from_key = matches.get_flag("from-key");
    if prefix && from_key {
        return Err(CommandError::bad_arguments(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    let end = optional_bytes(matches, "range_end");
    if (prefix || from_key) && end.is_some() {
        return Err(CommandError::bad_arguments(
            "too many arguments: RANGE_END cannot be combined with `--prefix` or `--from-key`",
        ));
    }
    let key = bytes(matches, "key");
    Ok(match (prefix, from_key) {
        (true, _) => prefix_range(key),
        (_, true) => (or_first_key(key), OPEN_END),
        _ => (key, end.unwrap_or_default()),
    })
}

/// The `range_end` of a range that has no upper end.
pub const OPEN_END: Bytes = Bytes::from_static(b"\0");

fn or_first_key(key: Bytes) -> Bytes {
    if key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        key
    }
}

/// The range of all keys that begin with `prefix`.
pub fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    (or_first_key(prefix), end)
}

/// The first key after all that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte != 0xff) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => OPEN_END,
    }
}

/// Go programs accept `-name` and `-name=value` as well as `--name`, and scripts that start etcd rely on
/// this. So `serve` also accepts a single dash. etcdctl does not.
pub fn accept_single_dash_flags(serve: &Command, given: Vec<OsString>) -> Vec<OsString> {
    let is_serve = given.get(1).is_some_and(|verb| verb == serve.get_name());
    let mut verbatim = !is_serve;
    let rewrite = |word: OsString| {
        let text = word.to_string_lossy();
        verbatim |= text == "--";
        let name = text
            .strip_prefix('-')
            .map(|rest| rest.split('=').next().unwrap_or(rest));
        match name.filter(|name| !verbatim && has_long_flag(serve, name)) {
            Some(_) => format!("-{text}").into(),
            None => word,
        }
    };
    given.into_iter().map(rewrite).collect()
}

fn has_long_flag(command: &Command, name: &str) -> bool {
    let is_it = |arg: &Arg| {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        arg.get_long() == Some(name) || aliases.contains(&name)
    };
    name == "help" || command.get_arguments().any(is_it)
}

/// Scripts for etcdctl write `--flag=true` and `--flag=false`, but clap's flags take no value. The first becomes
/// `--flag`, the second is left out. Arguments after `--`, and those of the command that `lock` runs, stay as they are.
pub fn accept_bool_flag_values(command: &Command, given: Vec<OsString>) -> Vec<OsString> {
    let mut verb = command;
    let mut flags = bool_flags(command);
    let mut rewritten = Vec::new();
    let mut verbatim = false;
    let mut arguments = 0;
    for arg in given {
        let word = arg.to_string_lossy().into_owned();
        if let Some(sub) = verb.find_subcommand(&word) {
            verb = sub;
            flags.extend(bool_flags(sub));
        } else if !word.starts_with('-') {
            arguments += 1;
        }
        // The program's name counts as the first argument, the lock's name as the second.
        verbatim |= word == "--" || (verb.get_name() == "lock" && arguments > 2);
        let assignment = word.strip_prefix("--").and_then(|word| word.split_once('='));
        match assignment {
            Some((name, given)) if !verbatim && flags.iter().any(|known| known == name) => match given {
                "true" | "1" => rewritten.push(format!("--{name}").into()),
                "false" | "0" => {}
                _ => rewritten.push(arg),
            },
            _ => rewritten.push(arg),
        }
    }
    rewritten
}

fn bool_flags(command: &Command) -> Vec<String> {
    let flags = command
        .get_arguments()
        .filter(|arg| matches!(arg.get_action(), ArgAction::SetTrue));
    flags
        .filter_map(|arg| arg.get_long().map(str::to_string))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_the_next_prefix() {
        assert_eq!(prefix_end(b"ab"), &b"ac"[..]);
        assert_eq!(prefix_end(b"a\xff"), &b"b"[..]);
        assert_eq!(prefix_end(b"\xff\xff"), &b"\0"[..]);
        assert_eq!(prefix_end(b""), &b"\0"[..]);
    }

    #[test]
    fn serve_accepts_flags_with_a_single_dash() {
        let serve = Command::new("serve")
            .arg(value("name", "").alias("called"))
            .arg(flag("v", "").short('v'));
        let rewrite = |line: &str| {
            let given = line.split(' ').map(OsString::from).collect();
            let words: Vec<String> = accept_single_dash_flags(&serve, given)
                .iter()
                .map(|word| word.to_string_lossy().into_owned())
                .collect();
            words.join(" ")
        };
        for (given, expected) in [
            ("p serve -name=-x=1 -called y", "p serve --name=-x=1 --called y"),
            ("p serve --name x -help", "p serve --name x --help"),
            ("p serve -nam x -1 -- -name y", "p serve -nam x -1 -- -name y"),
            ("p get -name x", "p get -name x"),
        ] {
            assert_eq!(rewrite(given), expected);
        }
    }

    #[test]
    fn boolean_flags_accept_true_and_false() {
        let command = Command::new("p")
            .arg(flag("hex", ""))
            .subcommand(Command::new("lock"))
            .subcommand(Command::new("put").arg(value("prefix", "")))
            .subcommand(Command::new("get").arg(flag("prefix", "")).arg(value("rev", "")));
        let rewrite = |line: &str| {
            let given = line.split(' ').map(OsString::from).collect();
            let words = accept_bool_flag_values(&command, given);
            let words: Vec<String> = words
                .iter()
                .map(|word| word.to_string_lossy().into_owned())
                .collect();
            words.join(" ")
        };
        assert_eq!(
            rewrite("p get --prefix=true --rev=1 a"),
            "p get --prefix --rev=1 a"
        );
        assert_eq!(
            rewrite("p --hex=false get a -- --hex=true"),
            "p get a -- --hex=true"
        );
        assert_eq!(
            rewrite("p lock --hex=true l run --hex=true"),
            "p lock --hex l run --hex=true"
        );
        assert_eq!(rewrite("p put --prefix=false a"), "p put --prefix=false a");
        assert_eq!(rewrite("p get --prefix=maybe a"), "p get --prefix=maybe a");
    }
}
