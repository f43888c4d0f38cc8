//! Generates the settings, commands and metrics pages of `docs/reference/`.
//!
//! The pages are built from the definitions that the program itself uses: the settings table, the command
//! line, and a member's `/metrics` output. [`super::reference`] compares the files with them, or rewrites the files.

use std::collections::{BTreeMap, BTreeSet};

use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, Command};
use pontoon::internals::{SETTINGS, Setting, Support, spellings};
use pontoon_cli::terminal::error::Exit;
use pontoon_cli::terminal::program::Program;

/// The header of every page.
fn page_header(title: &str, text: &str) -> String {
    format!("<!-- Written by `just generate`: edit the texts in src/. -->\n\n# {title}\n\n{text}\n")
}

/// A table header, preceded by an empty line.
fn table_header(titles: &[&str]) -> String {
    format!("\n{}|{}\n", row(titles), "---|".repeat(titles.len()))
}

fn row(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Converts plain text to Markdown: flags become code, and special characters are escaped.
fn prose(text: &str) -> String {
    let is_flag = |word: &str| {
        let name = word.trim_start_matches('-');
        name.len() < word.len() && name.starts_with(|first: char| first.is_ascii_alphabetic())
    };
    let word = |word: &str| {
        let bare = word.trim_end_matches([',', ';', ':', '.', ')']);
        if is_flag(bare) {
            code(bare) + &word[bare.len()..]
        } else {
            word.replace('|', "\\|").replace('<', "\\<").replace('*', "\\*")
        }
    };
    let words: Vec<String> = text.split(' ').map(word).collect();
    words.join(" ")
}

/// Splits a trailing `[default: …]` off a help text, and returns the text and the default.
fn without_default(help: &str) -> (&str, Option<&str>) {
    let parts = help
        .strip_suffix(']')
        .and_then(|help| help.rsplit_once(" [default: "));
    parts.map_or((help, None), |(help, default)| (help, Some(default)))
}

/// The environment variable for a flag.
fn variable(prefix: &str, flag: &str) -> String {
    code(&format!("{prefix}{}", flag.to_uppercase().replace('-', "_")))
}

const SETTINGS_TEXT: &str = "\
This page lists the settings of `pontoon serve`. Each can be set in three ways. In order of precedence, they \
are a flag, an environment variable and the configuration file. If none is set, the default applies.

| | |
|---|---|
| flag | `--name n1` or `--name=n1`; a single dash also works; if a flag is repeated, the last value wins |
| environment | `PONTOON_NAME=n1`, or else etcd's `ETCD_NAME=n1`; an empty variable is treated as unset |
| file | `name = \"n1\"` in the file given by `--config-file` or `PONTOON_CONFIG_FILE`; \
the key is the flag name without `--` |

`pontoon serve --print-config` validates the settings and prints each value with its source. It does not \
read certificates or keys. A value of the wrong type is an error.

The file can contain lines such as `ETCD_NAME=n1`, YAML or JSON in etcd's format, or TOML:

```toml
name = \"n1\"
data-dir = \"/var/lib/pontoon\"
listen-client-urls = \"http://0.0.0.0:2379\"
advertise-client-urls = \"http://10.0.0.1:2379\"
listen-peer-urls = \"http://0.0.0.0:2380\"
initial-advertise-peer-urls = \"http://10.0.0.1:2380\"
initial-cluster = \"n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380\"
quota-backend-bytes = \"8GiB\"
```

In YAML and JSON, the TLS settings can also be placed in etcd's sections `client-transport-security` and \
`peer-transport-security`, under etcd's names. An unknown key is an error, reported with its line number. \
Unlike in etcd, a configuration file does not disable flags and environment variables.

| type | format |
|---|---|
| duration | `500ms`, `2s`, `10m`. A bare number means milliseconds, unless stated otherwise. In YAML and \
JSON, as in etcd, it means nanoseconds for `corrupt-check-time`, `grpc-keepalive-interval`, \
`grpc-keepalive-timeout` and `watch-progress-notify-interval` |
| number | `10000`, without a unit |
| size | `1048576`, `1MiB`, `1.5GB` |
| `true`, `false` | The flag alone means `true` |
| list | Comma-separated; a file can also use a list |
| cipher suite | `TLS_ECDHE_ECDSA_WITH_` or `TLS_ECDHE_RSA_WITH_`, followed by `AES_128_GCM_SHA256`, \
`AES_256_GCM_SHA384` or `CHACHA20_POLY1305_SHA256` |";

/// The sections of the settings page, each with its first setting.
const SECTIONS: [(&str, &str); 10] = [
    ("name", "Member and cluster"),
    ("statefulset", "Kubernetes"),
    ("restore-from", "Restore from an archive"),
    ("heartbeat-interval", "Raft"),
    ("max-request-bytes", "Requests and connections"),
    ("auth-token", "Authentication"),
    ("lease-checkpoint-interval", "Leases, history and space"),
    ("listen-metrics-urls", "HTTP and metrics"),
    ("cert-file", "TLS"),
    ("log-level", "Logging"),
];

pub fn settings() -> String {
    let mut page = page_header("Settings", SETTINGS_TEXT);
    let mut refused: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for setting in SETTINGS {
        if let Some((_, title)) = SECTIONS.iter().find(|(first, _)| *first == setting.name) {
            let titles = [
                "flag (key: without `--`)",
                "environment",
                "default",
                "description",
            ];
            page += &format!("\n## {title}\n{}", table_header(&titles));
        }
        match setting.effect {
            Support::Served => page += &setting_row(setting),
            Support::Ignored => {}
            Support::Refused(reason) => refused.entry(reason).or_default().push(flag(setting)),
        }
    }
    page += &format!(
        "\n## Empty and zero values\n\nAn empty value selects the default of these settings, as does zero \
         for a number or a duration: {}.\n",
        flags(|setting| setting.zero_is_default)
    );
    page += &format!(
        "\n## Flags of etcd without an effect\n\nThese flags are accepted but have no effect, and the \
         member logs a warning: {}.\n",
        flags(|setting| setting.effect == Support::Ignored)
    );
    page += "\n## Flags of etcd that are refused\n\nIgnoring these flags would be harmful, so a member \
         refuses to start if one of them is set to anything other than `false` or `off`.\n";
    page += &table_header(&["flag", "reason"]);
    for (reason, flags) in refused {
        page += &row(&[&flags.join(", "), &prose(reason)]);
    }
    page += &format!(
        "\n## Flags with `experimental-`\n\nThe names of these flags differ between etcd releases. They are \
         accepted with or without the prefix, as in `--experimental-max-learners`: {}.\n",
        flags(|setting| spellings(setting.name).count() > 1)
    );
    page
}

fn setting_row(setting: &Setting) -> String {
    let (meaning, computed) = without_default(setting.help);
    let default = match setting.default {
        "" => prose(computed.unwrap_or_default()),
        default => code(default),
    };
    let variable = variable("PONTOON_", setting.name);
    row(&[&flag(setting), &variable, &default, &prose(meaning)])
}

fn flag(setting: &Setting) -> String {
    code(&format!("--{}", setting.name))
}

fn flags(which: impl Fn(&&Setting) -> bool) -> String {
    let flags: Vec<String> = SETTINGS.iter().filter(which).map(flag).collect();
    flags.join(", ")
}

const COMMANDS_TEXT: &str = "\
This page collects the output of `pontoon COMMAND --help`. A binary or link named `etcdctl` has the same \
commands, except for `serve`, `cluster`, `recover` and `archive`.

For compatibility with etcdctl scripts, `--flag=true` is the same as `--flag`, and `--flag=false` is the \
same as omitting the flag. Arguments after `--` are never parsed as options.

On a terminal, control characters other than newlines and tabs are shown as escapes, such as `\\x1b`. A pipe or \
a file receives keys and values unchanged.";

const COMMON_TEXT: &str = "\
All commands except `serve`, `cluster`, `recover`, `completion` and `man` accept these options, before or \
after the command name. An option takes precedence over the environment, and `PONTOONCTL_…` takes \
precedence over `ETCDCTL_…`.";

/// The exit codes and their meanings.
const EXIT_CODES: [(Exit, &str); 9] = [
    (Exit::Success, "Success"),
    (
        Exit::Error,
        "The server rejected the request, a check failed, or an error has no more specific code",
    ),
    (
        Exit::Connection,
        "No endpoint is reachable, or authentication failed",
    ),
    (Exit::InvalidInput, "The input on stdin is malformed"),
    (Exit::Unsupported, "An option has an unsupported value"),
    (
        Exit::Interrupted,
        "The command was interrupted, or the server canceled a watch",
    ),
    (Exit::Io, "A file or pipe cannot be read or written"),
    (
        Exit::BadArguments,
        "The command or an option is unknown, or arguments are missing, unexpected or invalid",
    ),
    (
        Exit::ClosedPipe,
        "The reader of stdout closed the pipe before the command had finished",
    ),
];

pub fn commands() -> String {
    let mut root = pontoon::cli::pontoon_command();
    root.build();
    let mut page = page_header("Commands", COMMANDS_TEXT);
    let link = |command: &Command| format!("[`{0}`](#{0})", command.get_name());
    page += &format!(
        "\n{}\n",
        Vec::from_iter(visible_subcommands(&root).map(link)).join(", ")
    );
    page += &format!("\n## Exit codes\n{}", table_header(&["code", "meaning"]));
    for (exit, meaning) in EXIT_CODES {
        page += &row(&[&exit.code(Program::Pontoon).to_string(), meaning]);
    }
    page += "\nUnder [etcd's program names](drop-in.md), the exit codes are etcd's.\n";
    page += &format!("\n## Common options\n\n{COMMON_TEXT}\n");
    page += &table_header(&["option", "environment", "description"]);
    for arg in root.get_arguments().filter(is_listed) {
        let variable = variable("PONTOONCTL_", arg.get_long().unwrap_or_default());
        page += &row(&[&synopsis(arg), &variable, &description(arg)]);
    }
    let common = rows(&root);
    for command in visible_subcommands(&root) {
        describe(command, "", &common, &mut page);
    }
    page
}

/// The subcommands that appear in the help.
fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let is_visible = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    command.get_subcommands().filter(is_visible)
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// Describes a command and its subcommands. `known` holds the options already listed for the whole group.
fn describe(command: &Command, group: &str, known: &[String], page: &mut String) {
    let name = format!("{group}{}", command.get_name());
    let level = if group.is_empty() { "##" } else { "###" };
    let text = command.get_long_about().map(ToString::to_string);
    let text = text.unwrap_or_else(|| about(command) + ".");
    *page += &format!("\n{level} {name}\n\n{}", paragraphs(&text));
    let own = if command.has_subcommands() {
        let own = shared(command, known);
        if !own.is_empty() {
            *page += &format!(
                "{}{}",
                table_header(&["shared option", "description"]),
                own.concat()
            );
        }
        own
    } else {
        let usage = command.clone().render_usage().to_string();
        *page += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage:").trim());
        let own: Vec<String> = rows(command)
            .into_iter()
            .filter(|row| !known.contains(row))
            .collect();
        if !own.is_empty() {
            *page += &format!(
                "{}{}",
                table_header(&["argument or option", "description"]),
                own.concat()
            );
        }
        own
    };
    if name == "serve" {
        *page += "\nAll other options are [settings](settings.md).\n";
    }
    for alias in command.get_visible_aliases() {
        *page += &format!("\nAlias: `{alias}`.\n");
    }
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        *page += &format!("\n{}", paragraphs(&more.to_string()));
    }
    let known = [known, &own].concat();
    for subcommand in visible_subcommands(command) {
        describe(subcommand, &format!("{name} "), &known, page);
    }
}

/// The options shared by all subcommands of a group, excluding those in `known`.
fn shared(group: &Command, known: &[String]) -> Vec<String> {
    let subcommand_rows: Vec<Vec<String>> = visible_subcommands(group).map(rows).collect();
    let is_shared = |row: &&String| {
        row.starts_with("| `-")
            && !known.contains(row)
            && subcommand_rows.iter().all(|rows| rows.contains(row))
    };
    let first = subcommand_rows.first().into_iter().flatten();
    first.filter(is_shared).cloned().collect()
}

/// One row for each positional argument, then one for each option. The settings of `serve` have their own
/// page.
fn rows(command: &Command) -> Vec<String> {
    let is_setting = |arg: &Arg| SETTINGS.iter().any(|setting| setting.name == arg.get_id());
    let is_own = |arg: &&Arg| is_listed(arg) && !(command.get_name() == "serve" && is_setting(arg));
    let (arguments, options): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(is_own)
        .partition(|arg| arg.is_positional());
    let all = arguments.into_iter().chain(options);
    all.map(|arg| row(&[&synopsis(arg), &description(arg)])).collect()
}

fn is_listed(arg: &&Arg) -> bool {
    use ArgAction::{Help, HelpLong, HelpShort, Version};
    !arg.is_hide_set() && !matches!(arg.get_action(), Help | HelpLong | HelpShort | Version)
}

/// An argument as it is typed on the command line.
fn synopsis(arg: &Arg) -> String {
    match arg.get_short() {
        Some(short) => code(&format!("-{short}, {arg}")),
        None => code(&arg.to_string()),
    }
}

/// An argument's description, possible values and default.
fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.map(ToString::to_string).unwrap_or_default();
    let (meaning, computed) = without_default(&help);
    let mut text = prose(meaning);
    if !arg.get_action().takes_values() {
        return text;
    }
    let values = arg.get_possible_values();
    let is_known =
        |value: &PossibleValue| arg.is_hide_possible_values_set() || help.contains(value.get_name());
    if !values.iter().all(is_known) {
        let value = |value: &PossibleValue| match value.get_help() {
            Some(help) => format!("{} ({help})", code(value.get_name())),
            None => code(value.get_name()),
        };
        let values: Vec<String> = values.iter().map(value).collect();
        text += &format!(": {}", values.join(", "));
    }
    let given = arg
        .get_default_values()
        .first()
        .map(|value| code(&value.to_string_lossy()));
    let given = given.filter(|_| !arg.is_hide_default_value_set());
    let computed = computed.map(|default| {
        if default.contains(' ') {
            prose(default)
        } else {
            code(default)
        }
    });
    match computed.or(given) {
        Some(default) => format!("{text}. Default: {default}"),
        None => text,
    }
}

/// Converts a help text to Markdown. Indented lines become code blocks.
fn paragraphs(text: &str) -> String {
    let mut page = String::new();
    let mut in_block = false;
    let mut after_gap = false;
    for line in text.lines() {
        if line.is_empty() {
            after_gap = true;
            continue;
        }
        let indented = line.strip_prefix("  ");
        match (in_block, indented.is_some()) {
            (true, false) => page += "```\n\n",
            (false, true) => page += "\n```text\n",
            _ if after_gap => page.push('\n'),
            _ => {}
        }
        (in_block, after_gap) = (indented.is_some(), false);
        page += &indented.map_or_else(|| prose(line), str::to_string);
        page.push('\n');
    }
    if in_block {
        page += "```\n";
    }
    page
}

const METRICS_TEXT: &str = "\
A member serves these Prometheus metrics at `/metrics`, on its client port and on `--listen-metrics-urls`. \
Names and meanings match etcd's, and metrics that etcd doesn't have begin with `pontoon_`. Durations are in \
seconds and sizes in bytes. The labels `To`, `From`, `Local` and `Remote` are member IDs in hexadecimal. \
Counters start at zero when the process starts.

Metrics that describe etcd's internals are not exported: `etcd_debugging_server_watch_send_loop_*`, \
`etcd_debugging_mvcc_db_compaction_*` (except the number of keys), \
`etcd_debugging_mvcc_total_put_size_in_bytes`, `etcd_debugging_lease_ttl_total`, `etcd_debugging_store_*` \
(API v2), and `etcd_server_snapshot_apply_in_progress_total`.

Alerts and a dashboard are in [deploy/](../../deploy/README.md).";

/// One metric, as described by a member's `/metrics` output.
#[derive(Default)]
struct Metric<'a> {
    kind: &'a str,
    meaning: &'a str,
    labels: BTreeSet<&'a str>,
}

/// Renders the metrics page from a member's `/metrics` output.
pub fn metrics(exported: &str) -> String {
    let mut metrics: BTreeMap<&str, Metric<'_>> = BTreeMap::new();
    let mut last = "";
    for line in exported.lines() {
        let after = |what: &str| line.strip_prefix(what)?.split_once(' ');
        if let Some((name, meaning)) = after("# HELP ") {
            last = name;
            metrics.entry(name).or_default().meaning = meaning.trim_end_matches('.');
        } else if let Some((name, kind)) = after("# TYPE ") {
            metrics.entry(name).or_default().kind = kind;
        } else if let Some((_, labels)) = line.split_once('{') {
            // In `a="…",b="…"} 1`, each label name precedes a `="` and follows the last quote or comma.
            let before = labels.rsplit_once("=\"").map_or("", |(before, _)| before);
            let labels = before
                .split("=\"")
                .filter_map(|part| part.rsplit(['"', ',']).next());
            let labels = labels.filter(|label| *label != "le");
            metrics.entry(last).or_default().labels.extend(labels);
        }
    }
    let mut page = page_header("Metrics", METRICS_TEXT);
    page += &table_header(&["metric", "type", "labels", "meaning"]);
    for (name, metric) in metrics {
        let labels: Vec<String> = metric.labels.into_iter().map(code).collect();
        page += &row(&[
            &code(name),
            metric.kind,
            &labels.join(", "),
            &prose(metric.meaning),
        ]);
    }
    page
}
