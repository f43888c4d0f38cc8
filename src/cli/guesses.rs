//! Leads the commands that people guess in an emergency to the right ones.
//!
//! clap suggests a command with a similar spelling, and would run `restore-namespace` for `restore`.

use std::ffi::OsString;

use clap::error::ErrorKind;

/// A goal, and the command for it.
type Step = (&'static str, &'static str);

const FIND: Step = ("find a change", "history --since 15m");
const REVERT: Step = ("undo changes to keys", "revert PREFIX --prefix --at 15m");
const REVERT_LABEL: Step = ("undo a deployment", "revert --label LABEL");
const FROM_BACKUP: Step = (
    "restore some keys from a backup",
    "revert PREFIX --prefix --from FILE",
);
const SNAPSHOT: Step = ("restore a cluster from a backup", "snapshot restore FILE");
const FROM_ARCHIVE: Step = (
    "restore some keys from an archive",
    "revert PREFIX --prefix --at 15m --archive LOCATION",
);
const EXTRACT: Step = (
    "turn an archive into a backup",
    "archive extract LOCATION FILE --at 15m",
);
const NAMESPACE: Step = ("restore a Kubernetes namespace", "restore-namespace NAME");
const RECOVER: Step = ("continue after losing a majority", "recover --help");
const SAVE: Step = ("save a backup", "snapshot save FILE");
const ARCHIVE: Step = ("back up continuously", "archive run LOCATION");
const LEADER: Step = ("show the leader", "leader");
const STATUS: Step = ("show each member's status", "endpoint status --cluster -w table");
const DOCTOR: Step = ("check for problems", "doctor");

const GUESSES: [(&[&str], &[Step]); 5] = [
    (
        &["restore", "restor", "resto", "rest", "res"],
        &[REVERT, FROM_BACKUP, SNAPSHOT, EXTRACT, NAMESPACE, RECOVER],
    ),
    (&["undo", "undelete", "rollback"], &[FIND, REVERT, REVERT_LABEL]),
    (&["archive restore"], &[FROM_ARCHIVE, EXTRACT, SNAPSHOT]),
    (&["backup"], &[SAVE, ARCHIVE]),
    (&["status"], &[LEADER, STATUS, DOCTOR]),
];

/// Fails if the command line starts with one of the guesses.
pub fn check(typed: &[OsString]) -> Result<(), clap::Error> {
    let is_typed = |guess: &&&str| {
        let words = Vec::from_iter(guess.split(' '));
        typed.get(..words.len()).is_some_and(|start| start == words)
    };
    let mut all = GUESSES.iter();
    let Some((guess, steps)) = all.find_map(|(names, steps)| Some((names.iter().find(is_typed)?, steps)))
    else {
        return Ok(());
    };
    let width = steps.iter().map(|(goal, _)| goal.len()).max().unwrap_or(0) + 1;
    let line = |(goal, command): &Step| format!("  To {:width$} pontoon {command}\n", format!("{goal}:"));
    let lines = String::from_iter(steps.iter().map(line));
    let text = format!("unrecognized subcommand '{guess}'\n\n{lines}");
    Err(clap::Error::raw(ErrorKind::InvalidSubcommand, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::parse;

    fn error(line: &str) -> Option<clap::Error> {
        let words = ["pontoon"].into_iter().chain(line.split(' '));
        parse(words.map(OsString::from).collect()).err()
    }

    #[test]
    fn guesses_lead_to_the_right_command() {
        for (line, command) in [
            ("restore backup.db", "pontoon snapshot restore FILE"),
            ("--endpoints 127.0.0.1:1 restore", "pontoon snapshot restore FILE"),
            ("rest backup.db", "pontoon snapshot restore FILE"),
            ("undo", "pontoon revert"),
            ("undo key --yes", "pontoon revert"),
            ("archive restore dir", "pontoon archive extract"),
            ("status", "pontoon leader"),
        ] {
            let text = error(line).expect(line).to_string();
            assert!(text.contains(command), "{line}: {text}");
        }
    }

    #[test]
    fn abbreviations_and_arguments_are_not_guesses() {
        for line in [
            "lea list",
            "restore-n name",
            "snapshot restore file",
            "get undo",
            "end status",
        ] {
            assert!(error(line).is_none(), "{line}");
        }
    }

    #[test]
    fn every_suggested_command_parses() {
        for (_, command) in GUESSES.iter().flat_map(|(_, steps)| *steps) {
            let error = error(&command.replace("NAME", "name"))
                .filter(|error| error.kind() != ErrorKind::DisplayHelp);
            assert!(error.is_none(), "{command}: {error:?}");
        }
    }
}
