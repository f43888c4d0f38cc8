//! `revert` against the [model of undo](undo_model), on live history and on an archive.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStderr, Stdio};

use super::history::Cli;
use super::revert::suggested;
use crate::archive::Archive;
use crate::support::cluster::Cluster;
use crate::support::rpc::enable_auth;
use crate::support::undo_model::{self, Coverage, Selection, Undoer};
use crate::support::{from_env, stressed};

/// Reading an archive takes longer as it grows, so a new member takes over after this many rounds.
const ROUNDS_PER_MEMBER: u64 = 20;

/// Runs `revert`, and then only the commands that it suggests.
struct CommandUndoer {
    cli: Cli,
    archive: Archive,
    next: String,
    running: Option<(Child, BufReader<ChildStderr>, String)>,
}

impl CommandUndoer {
    /// Stores the command that `text` suggests after these words, and returns whether there is one.
    fn follow(&mut self, text: &str, words: &str) -> bool {
        let line = text.lines().find(|line| line.starts_with(words));
        if let Some(line) = line {
            self.next = suggested(line).replace("--user=root", "--user=root:word");
        }
        line.is_some()
    }

    fn print_plan(&mut self) -> bool {
        let plan = self.cli.ok(&format!("{} --in-batches", self.next));
        self.follow(&plan.err, "Nothing was written. To apply this plan")
    }
}

impl Undoer for CommandUndoer {
    async fn await_archived(&self, revision: i64) -> bool {
        self.archive.await_revision(revision).await;
        true
    }

    async fn plan(&mut self, selection: &Selection) -> bool {
        let Selection {
            prefix, first, last, ..
        } = selection;
        self.next = format!(
            "revert {prefix} --prefix --rev {} --keep-after {last} --user root:word",
            first - 1
        );
        self.next
            .extend(selection.authors.iter().map(|name| format!(" --author {name}")));
        self.next
            .extend(selection.labels.iter().map(|name| format!(" --label {name}")));
        self.next.extend(
            selection
                .is_archived
                .then(|| format!(" --archive {}", self.archive.location)),
        );
        self.print_plan()
    }

    async fn plan_undo(&mut self) -> bool {
        self.print_plan()
    }

    /// Returns when the command is about to write, or has ended.
    async fn apply(&mut self) {
        let mut command = self.cli.command(&self.next);
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stderr = BufReader::new(child.stderr.take().unwrap());
        let mut text = String::new();
        while !text.contains("To take it back") && stderr.read_line(&mut text).unwrap() > 0 {}
        self.running = Some((child, stderr, text));
    }

    async fn interrupt(&mut self) {
        let (mut child, stderr, text) = self.running.take().unwrap();
        if self.follow(&text, "To resume") {
            child.kill().unwrap();
            child.wait().unwrap();
            self.apply().await;
        } else {
            self.running = Some((child, stderr, text));
        }
    }

    async fn finish(&mut self) {
        let (mut child, mut stderr, mut text) = self.running.take().unwrap();
        stderr.read_to_string(&mut text).unwrap();
        child.wait().unwrap();
        let errors = text.replace("Error: the revert is incomplete: it skipped", "");
        assert!(!errors.contains("Error"), "{text}");
        if !self.follow(&text, "To undo this revert") {
            self.follow(&text, "To take it back");
        }
    }
}

#[test]
#[ignore = "slow"]
async fn reverts_match_the_model() {
    let first = from_env("PONTOON_SEED", 1);
    let seeds = first..first + from_env("PONTOON_SEEDS", stressed(40));
    let mut coverage = Coverage::default();
    for start in seeds.clone().step_by(ROUNDS_PER_MEMBER as usize) {
        let cluster = Cluster::start_with(1, &undo_model::FLAGS).await;
        let url = &cluster.members[0].client_url;
        enable_auth(url, "word").await;
        let archive = Archive::of(&cluster);
        let _archiver = archive.start(&["--user", "root:word"]);
        archive.await_revision(1).await;
        let mut undoer = CommandUndoer {
            cli: Cli::of(&cluster),
            archive,
            next: String::new(),
            running: None,
        };
        undo_model::check(
            url,
            &mut undoer,
            start..seeds.end.min(start + ROUNDS_PER_MEMBER),
            &mut coverage,
        )
        .await;
    }
    println!("{coverage:?}");
    let counts = [
        coverage.undos_of_undos,
        coverage.interrupted,
        coverage.archived,
        coverage.stacked_keys,
    ];
    assert!(
        counts.iter().all(|count| *count >= (seeds.end - first) / 20),
        "{coverage:?}"
    );
}
