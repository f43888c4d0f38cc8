//! The commands that a revert or an apply suggests, ready to paste into a shell.
//!
//! They use revisions, because a time such as `15m` would drift. They name the cluster, because another
//! shell, or the same address at another time, can lead to another one.

use std::os::unix::ffi::OsStrExt;

use pontoon_client::Label;

use super::Args;
use super::bounds::Revisions;
use super::policy::Leases;
use super::revision_list::RevisionList;
use super::selection::Selection;
use super::undo_id::UndoId;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::shell_quote::shell_quote;

/// A command, as the words before and after the options that vary.
#[derive(Clone)]
pub struct Line {
    start: String,
    end: String,
}

impl Line {
    pub fn new(command: &str, operand: &[u8], global: &GlobalOptions, cluster_id: u64) -> Line {
        let mut start = format!("pontoon {command}");
        let options = global.connection_arguments().iter();
        let mut end: String = options
            .map(|word| format!(" {}", shell_quote(word.as_bytes())))
            .collect();
        end += &format!(" --cluster-id={cluster_id:x}");
        if operand.starts_with(b"-") && operand != b"-" {
            end += &format!(" -- {}", shell_quote(operand));
        } else {
            start += &format!(" {}", shell_quote(operand));
        }
        Line { start, end }
    }

    /// Adds options, each of which begins with a space.
    pub fn add(&mut self, options: &str) {
        self.start += options;
    }

    fn with(&self, options: &str) -> String {
        format!("{}{options}{}", self.start, self.end)
    }
}

/// The label of the writes of a run, and of those that resume it.
pub struct RunLabel {
    pub label: Label,
    /// The revision at which the first run was planned.
    pub planned_at: i64,
    /// Whether the user has chosen the label, so that other writes may have it too.
    pub is_shared: bool,
}

impl From<UndoId> for RunLabel {
    fn from(id: UndoId) -> RunLabel {
        RunLabel {
            label: id.label(),
            planned_at: id.planned_at,
            is_shared: false,
        }
    }
}

pub struct CommandLines {
    /// Selects the same plan again.
    pub same_plan: Line,
    /// Reverts the same keys.
    pub revert: Line,
    /// Makes an undo write, instead of only printing its plan.
    pub undo_options: &'static str,
}

impl CommandLines {
    pub fn of_revert(
        global: &GlobalOptions,
        args: &Args,
        cluster_id: u64,
        revisions: Revisions,
    ) -> CommandLines {
        let mut revert = Line::new("revert", &args.keys.key(), global, cluster_id);
        revert.end.insert_str(0, &archive_options(args));
        if args.keys.is_prefix() {
            revert.add(" --prefix");
        }
        match args.leases() {
            Leases::Skip => {}
            Leases::Reattach => revert.add(" --with-leases"),
            Leases::Regrant(ttl) => revert.add(&format!(" --regrant-leases={ttl}")),
        }
        let mut same_plan = revert.clone();
        same_plan.add(&match &args.from {
            Some(file) => option("from", file.as_os_str().as_bytes()),
            None => format!(" --rev {}", revisions.target),
        });
        same_plan.add(&format!(" --keep-after {}", revisions.keep_after));
        same_plan.add(&selection_options(args));
        CommandLines {
            same_plan,
            revert,
            undo_options: "",
        }
    }

    /// Applies what remains of the plan.
    pub fn apply(&self, in_batches: bool) -> String {
        self.same_plan.with(if in_batches {
            " --in-batches --yes"
        } else {
            " --yes"
        })
    }

    /// Undoes all runs that had this label. `last` is the revision of their last write, once that is known.
    pub fn undo_label(&self, run: &RunLabel, last: Option<i64>) -> String {
        let mut options = format!(" --rev {}", run.planned_at);
        if let Some(last) = last.filter(|_| run.is_shared) {
            options += &format!(" --keep-after {last}");
        }
        options += &option("label", run.label.as_str().as_bytes());
        self.revert.with(&(options + self.undo_options))
    }

    /// Undoes some revisions on etcd, if there are any. It includes those in between, in which case it only prints
    /// its plan.
    pub fn undo_revisions(&self, revisions: &RevisionList) -> Option<String> {
        let (first, last) = revisions.bounds()?;
        let mut options = format!(" --rev {} --keep-after {last}", first - 1);
        if !revisions.has_gaps() {
            options += self.undo_options;
        }
        Some(self.revert.with(&options))
    }
}

pub fn option(name: &str, value: &[u8]) -> String {
    format!(" --{name}={}", shell_quote(value))
}

fn selection_options(args: &Args) -> String {
    let Selection { writers, revisions } = &args.selection;
    let authors = writers
        .authors
        .iter()
        .map(|name| option("author", name.as_bytes()));
    let labels = writers
        .labels
        .iter()
        .map(|label| option("label", label.as_str().as_bytes()));
    let revisions = revisions.iter().map(|list| format!(" --revisions={list}"));
    authors.chain(labels).chain(revisions).collect()
}

fn archive_options(args: &Args) -> String {
    let options = &args.archive_options;
    let cluster = options.cluster.map(|cluster| {
        let timeline = cluster.timeline.map(|number| format!(".{number}"));
        format!(" --cluster={:x}{}", cluster.id, timeline.unwrap_or_default())
    });
    let words = [
        args.archive
            .as_ref()
            .map(|location| option("archive", location.as_bytes())),
        options
            .key_file
            .as_ref()
            .map(|file| option("key-file", file.as_os_str().as_bytes())),
        cluster,
        options
            .instance_credentials
            .then(|| " --instance-credentials".to_string()),
    ];
    words.into_iter().flatten().collect()
}
