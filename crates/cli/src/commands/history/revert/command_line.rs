//! The commands that a revert suggests, ready to paste into a shell.
//!
//! They use revisions, because a time such as `15m` would drift. They name the cluster, because another
//! shell, or the same address at another time, can lead to another one.

use std::os::unix::ffi::OsStrExt;

use super::Args;
use super::bounds::Revisions;
use super::policy::Leases;
use super::revision_list::RevisionList;
use super::selection::Selection;
use super::undo_id::UndoId;
use crate::terminal::global_options::GlobalOptions;
use crate::terminal::shell_quote::shell_quote;

pub struct CommandLines {
    /// The words before and after the options that vary.
    start: String,
    end: String,
    /// The options that select the same plan again.
    same_plan: String,
}

impl CommandLines {
    pub fn new(global: &GlobalOptions, args: &Args, cluster_id: u64, revisions: Revisions) -> CommandLines {
        let mut start = "pontoon revert".to_string();
        let options = global.connection_arguments().iter();
        let mut end: String = options
            .map(|word| format!(" {}", shell_quote(word.as_bytes())))
            .collect();
        end += &format!(" --cluster-id={cluster_id:x}");
        end += &archive_options(args);
        let key = shell_quote(args.keys.key());
        if args.keys.key().starts_with(b"-") {
            end += &format!(" -- {key}");
        } else {
            start += &format!(" {key}");
        }
        if args.keys.is_prefix() {
            start += " --prefix";
        }
        match args.leases() {
            Leases::Skip => {}
            Leases::Reattach => start += " --with-leases",
            Leases::Regrant(ttl) => start += &format!(" --regrant-leases={ttl}"),
        }
        let target = match &args.from {
            Some(file) => format!("--from={}", shell_quote(file.as_os_str().as_bytes())),
            None => format!("--rev {}", revisions.target),
        };
        CommandLines {
            start,
            end,
            same_plan: format!(
                "{target} --keep-after {}{}",
                revisions.keep_after,
                selection_options(args)
            ),
        }
    }

    /// Makes [`apply`](Self::apply) continue with the label of this run.
    pub fn resume_as(&mut self, id: UndoId) {
        self.same_plan += &format!(" --resume={id}");
    }

    /// Applies what remains of the plan.
    pub fn apply(&self, in_batches: bool) -> String {
        let batches = if in_batches { " --in-batches" } else { "" };
        format!("{} {}{batches} --yes{}", self.start, self.same_plan, self.end)
    }

    /// Plans the undo of all runs that had this label.
    pub fn undo_label(&self, id: UndoId) -> String {
        format!("{} --rev {} --label={id}{}", self.start, id.planned_at, self.end)
    }

    /// Plans the undo of some revisions, if there are any. Without `is_selectable`, it includes those in between.
    pub fn undo_revisions(&self, revisions: &RevisionList, is_selectable: bool) -> Option<String> {
        let (first, last) = revisions.bounds()?;
        let list = if is_selectable {
            format!(" --revisions={revisions}")
        } else {
            String::new()
        };
        Some(format!(
            "{} --rev {} --keep-after {last}{list}{}",
            self.start,
            first - 1,
            self.end
        ))
    }
}

fn option(name: &str, value: &[u8]) -> String {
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
