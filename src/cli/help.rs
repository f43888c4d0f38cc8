//! The layout of the top-level `--help`: an example, then the commands in groups.
//!
//! clap lists all subcommands under one heading. Each group is therefore rendered as the help of a command of
//! its own, which keeps clap's styles and line wrapping.

use clap::Command;

pub const PONTOON_EXAMPLE: &[&str] = &[
    "pontoon cluster            start three members on this machine",
    "pontoon put hello world    write a key, from another terminal",
    "pontoon get hello          read it",
];

pub const ETCDCTL_EXAMPLE: &[&str] = &["etcdctl put hello world", "etcdctl get hello"];

/// Each heading with its commands.
const GROUPS: &[(&str, &[&str])] = &[
    ("Server", &["init", "serve", "cluster"]),
    (
        "Keys",
        &["get", "put", "del", "txn", "watch", "ls", "tree", "du", "exists"],
    ),
    ("Configuration files", &["export", "apply"]),
    (
        "History and undo",
        &["history", "diff", "revert", "restore-namespace"],
    ),
    ("Coordination", &["lease", "lock", "elect"]),
    (
        "Monitoring",
        &[
            "leader", "health", "endpoint", "top", "events", "doctor", "explain",
        ],
    ),
    (
        "Maintenance",
        &[
            "member",
            "move-leader",
            "alarm",
            "compaction",
            "defrag",
            "downgrade",
        ],
    ),
    (
        "Backup and migration",
        &["snapshot", "archive", "recover", "import", "make-mirror"],
    ),
    (
        "Authentication",
        &["auth", "user", "role", "cert", "profile", "login-proof"],
    ),
    ("Load and fault tests", &["bench", "check", "chaos"]),
    ("Other", &["version", "options", "completion", "man"]),
];

/// Applies the layout to `root`, which must have all its subcommands.
pub fn grouped(root: Command, example: &[&str]) -> Command {
    let header = *root.get_styles().get_header();
    let name = root.get_name();
    let example = example.join("\n  ");
    let groups: String = GROUPS
        .iter()
        .filter_map(|&(heading, names)| render_group(&root, heading, names))
        .collect();
    let template = format!(
        "{{about}}\n\n\
         {header}Example:{header:#}\n  {example}\n\n\
         {{usage-heading}} {{usage}}\n\n\
         {groups}\
         {header}Options:{header:#}\n{{options}}\n\n\
         Run `{name} help COMMAND` for the options of a command."
    );
    root.help_template(template)
}

/// Returns `None` if `root` has none of these commands.
fn render_group(root: &Command, heading: &'static str, names: &[&str]) -> Option<String> {
    // Padding the names aligns the descriptions of all groups.
    let width = root
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()?;
    let rows = names.iter().filter_map(|&name| {
        let about = root.find_subcommand(name)?.get_about()?;
        Some(Command::new(format!("{name:width$}")).about(about.clone()))
    });
    let mut group = Command::new("group")
        .subcommands(rows)
        .subcommand_help_heading(heading)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template("{all-args}");
    if !group.has_subcommands() {
        return None;
    }
    Some(format!("{}\n", group.render_help().ansi()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::pontoon_command;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = pontoon_command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|&(_, names)| names).copied().collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn help_starts_with_the_example_and_omits_empty_groups() {
        let commands = ["lock", "put", "get"].map(|name| Command::new(name).about("Text"));
        let root = Command::new("tool").about("A tool").subcommands(commands);
        let help = grouped(root, &["tool get"]).render_help().to_string();
        let expected = "\
A tool

Example:
  tool get

Usage: tool [COMMAND]

Keys:
  get   Text
  put   Text

Coordination:
  lock  Text

Options:
";
        assert!(help.starts_with(expected), "{help}");
    }
}
