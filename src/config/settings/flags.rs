//! The flags of `pontoon serve`, and their help.

use clap::{Arg, ArgAction, Command};

use super::{SETTINGS, Setting, Support, spellings};
use crate::config::kind::Kind::Bool;

/// Adds the arguments of `pontoon serve` to a command. As with Go's flags, the last value of a repeated flag
/// wins.
pub fn arguments(command: Command) -> Command {
    let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let file = Arg::new("config-file")
        .long("config-file")
        .value_name("FILE")
        .help("Read the settings from a file")
        .long_help("Configuration file: TOML, YAML or JSON in etcd's format, or KEY=value lines");
    let print = switch("print-config")
        .help("Check and print the settings")
        .long_help("Validate the settings, print each value and its source, and exit");
    let version = switch("version")
        .help("Print version information and exit")
        .hide_short_help(true);
    command
        .args(SETTINGS.iter().map(argument))
        .args([file, print, version])
        .args_override_self(true)
}

/// The settings that `-h` shows, each with a summary that fits in a line of 80 columns.
const SHORT_HELP: [(&str, &str); 7] = [
    ("name", "This member's name"),
    ("data-dir", "Directory for its data"),
    ("listen-client-urls", "URLs to listen on for clients"),
    ("advertise-client-urls", "URLs at which clients reach it"),
    ("listen-peer-urls", "URLs to listen on for other members"),
    ("initial-cluster", "NAME=PEER_URL,… of a new cluster"),
    ("join", "URL of a running cluster to join"),
];

fn argument(setting: &Setting) -> Arg {
    let summary = SHORT_HELP.iter().find(|(name, _)| *name == setting.name);
    let help = match setting.default {
        "" => setting.help.to_string(),
        default => format!("{} [default: {default}]", setting.help),
    };
    let argument = Arg::new(setting.name)
        .long(setting.name)
        .aliases(spellings(setting.name).skip(1))
        .value_name("VALUE")
        .help(summary.map_or(setting.help, |(_, summary)| summary))
        .long_help(help)
        .hide_short_help(summary.is_none())
        .hide(setting.effect != Support::Served)
        .allow_negative_numbers(true)
        .action(ArgAction::Set);
    if matches!(setting.kind, Bool) || matches!(setting.effect, Support::Refused(_)) {
        // As in etcd, `--flag` alone means true.
        argument.num_args(0..=1).default_missing_value("true")
    } else {
        argument
    }
}
