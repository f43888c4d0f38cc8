//! The rules that every command follows. Each row of the [`table`] is run with each kind of stdout.
//!
//! - It destroys nothing that its user did not name: everything in the [`site`] survives every row.
//! - It exits with 0 only if it did all that it was asked to, which includes printing.
//! - Stored bytes never control a terminal, and other outputs get them unchanged.
//! - An option that it recommends is its own, unless the text names another command or the members.
//!
//! `PONTOON_COMMANDS=get,lease` selects the rows that begin with one of these words.

mod site;
mod table;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::panic::AssertUnwindSafe;
use std::process::{Command, Stdio};

use futures::FutureExt;

use self::site::{CONTROLS, Site};
use self::table::{Row, rows};
use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, PATIENCE};
use crate::support::process::{await_exit, free_port, kill_and_reap, signal, wait_for};
use crate::support::programs::require;

#[derive(Debug, Clone, Copy)]
enum Stdout {
    File,
    ClosedPipe,
    /// Every write fails, as on a full disk.
    Unwritable,
    /// Also stderr. The text is the output format.
    Terminal(&'static str),
}

struct Outcome {
    /// `None` if the test has stopped the command.
    code: Option<i32>,
    stdout: Vec<u8>,
    stderr: String,
}

fn contains(bytes: &[u8], part: &str) -> bool {
    bytes.windows(part.len()).any(|window| window == part.as_bytes())
}

async fn run(site: &mut Site, row: &Row, stdout: Stdout) -> Outcome {
    println!("{stdout:?}: {}", row.line);
    site.begin_run();
    site.script(row.before).await;
    let files = ["stdout", "stderr"].map(|name| site.path(name));
    let [out, err] = files.each_ref().map(|file| File::create(file).unwrap());
    let line = format!("exec pontoon {}", row.line);
    let mut command = site.shell(&line);
    match stdout {
        Stdout::File => command.stdout(out),
        Stdout::ClosedPipe => command.stdout(std::io::pipe().unwrap().1),
        Stdout::Unwritable => command.stdout(OwnedFd::from(UnixDatagram::unbound().unwrap())),
        Stdout::Terminal(format) => {
            command = site.prepare(Command::new(require("script")));
            command.args(["-qec", &line]).env("PONTOONCTL_WRITE_OUT", format);
            command.stdin(Stdio::piped()).stdout(out)
        }
    };
    let mut child = command.stderr(err).spawn().unwrap();
    // An endless command gets to its text only in the simple format. In the others, any output must do.
    let has_printed = |until: &str| {
        let printed = files.each_ref().map(|file| std::fs::read(file).unwrap()).concat();
        match stdout {
            Stdout::File | Stdout::Terminal("simple") => contains(&printed, until),
            Stdout::Terminal(_) => !printed.is_empty(),
            Stdout::ClosedPipe | Stdout::Unwritable => false,
        }
    };
    let printed = wait_for(4 * PATIENCE, row.line, || async {
        row.until.is_some_and(has_printed).then_some(())
    });
    let code = tokio::select! {
        status = await_exit(&mut child) => status.code(),
        () = printed => {
            signal(&child, "TERM");
            let _ = tokio::time::timeout(PATIENCE, await_exit(&mut child)).await;
            None
        }
    };
    kill_and_reap(&mut child);
    let [stdout, stderr] = files.map(|file| std::fs::read(file).unwrap());
    site.script(row.after).await;
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    Outcome { code, stdout, stderr }
}

fn assert_code(row: &Row, outcome: &Outcome) {
    let is_expected = match outcome.code {
        Some(code) => row.until.is_none() && row.codes.contains(&code),
        None => row.until.is_some(),
    };
    let stdout = String::from_utf8_lossy(&outcome.stdout);
    assert!(
        is_expected,
        "{}: {:?}\n{stdout:?}\n{:?}",
        row.line, outcome.code, outcome.stderr
    );
}

fn assert_options_exist(row: &Row, stderr: &str) {
    let is_name =
        |word: &&str| word.chars().all(|c| c.is_ascii_lowercase() || c == '-') && !word.starts_with('-');
    let names = Vec::from_iter(row.line.split(' ').take_while(is_name).take(2));
    let help = |count| String::from_utf8(pontoon(&[&names[..count], &["--help"]].concat()).stdout).unwrap();
    let help = String::from_iter((0..=names.len()).map(help));
    let is_about_others = |line: &&str| {
        ["pontoon ", "cargo ", "members'"]
            .iter()
            .any(|word| line.contains(word))
    };
    for line in stderr.lines().filter(|line| !is_about_others(line)) {
        let words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        for option in words.filter(|word| word.starts_with("--")) {
            assert!(help.contains(option), "{}: {line}", row.line);
        }
    }
}

#[test]
fn every_command_has_a_row() {
    let page = crate::docs::pages::commands();
    let headings = page.lines().filter(|line| line.starts_with("##"));
    let names = headings.map(|line| format!("{} ", line.trim_start_matches(['#', ' '])));
    let names = BTreeSet::from_iter(names.filter(|name| name.starts_with(char::is_lowercase)));
    assert!(names.contains("lease grant "), "{names:?}");
    let lines = Vec::from_iter(rows().iter().map(|row| format!("{} ", row.line)));
    let lacks_row = |name: &&String| !lines.iter().any(|line| line.starts_with(*name));
    assert_eq!(Vec::from_iter(names.iter().filter(lacks_row)), [""; 0]);
}

/// Checks the selected rows on one site, which must stay intact, and reports all that fail.
async fn check_rows(check: impl AsyncFn(&mut Site, &Row)) {
    let selection = std::env::var("PONTOON_COMMANDS").unwrap_or_default();
    let is_selected = |row: &Row| selection.split(',').any(|start| row.line.starts_with(start));
    let mut site = Site::start().await;
    let mut failed = Vec::new();
    for row in rows().into_iter().filter(is_selected) {
        let checked = async {
            check(&mut site, &row).await;
            site.assert_intact().await;
        };
        if AssertUnwindSafe(checked).catch_unwind().await.is_err() {
            failed.push(row.line);
        }
    }
    assert_eq!(failed, [""; 0]);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn no_command_destroys_other_data_or_succeeds_without_its_output() {
    check_rows(async |site, row| {
        if row.needs_terminal {
            return;
        }
        let outcome = run(site, row, Stdout::File).await;
        assert_code(row, &outcome);
        assert_options_exist(row, &outcome.stderr);
        assert!(
            !row.is_verbatim || contains(&outcome.stdout, CONTROLS),
            "{}",
            row.line
        );
        if outcome.stdout.is_empty() {
            return;
        }
        let closed = run(site, row, Stdout::ClosedPipe).await;
        assert_eq!(closed.code, Some(141), "{}: {}", row.line, closed.stderr);
        let full = run(site, row, Stdout::Unwritable).await;
        let expected = if row.line.starts_with("etcd") { 1 } else { 6 };
        assert_eq!(full.code, Some(expected), "{}: {}", row.line, full.stderr);
        assert!(
            full.stderr.contains("cannot write"),
            "{}: {}",
            row.line,
            full.stderr
        );
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn no_command_succeeds_without_its_cluster() {
    let nowhere = format!("127.0.0.1:{}", free_port());
    check_rows(async |site, row| {
        if row.needs_endpoints && row.until.is_none() && row.codes.contains(&0) {
            site.begin_run();
            // Stands in for the results of `before`.
            site.script("echo 9 > id; echo > compactions").await;
            let mut command = site.shell(&format!("exec pontoon {}", row.line));
            command.env("PONTOONCTL_ENDPOINTS", &nowhere);
            command.env("PONTOONCTL_COMMAND_TIMEOUT", "50ms");
            let output = tokio::task::block_in_place(|| command.output().unwrap());
            assert!(!output.status.success(), "{}", row.line);
        }
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "needs script"]
async fn no_command_lets_stored_bytes_control_a_terminal() {
    check_rows(async |site, row| {
        let formats = ["simple", "json", "fields", "table", "protobuf"];
        for format in formats
            .into_iter()
            .filter(|format| row.shows_data || *format == "simple")
        {
            let outcome = run(site, row, Stdout::Terminal(format)).await;
            let shown = String::from_utf8_lossy(&outcome.stdout);
            // Commands may use sequences of their own, but none of these.
            for control in ["\x1b]", "\x07", "\u{9b}", "\u{202e}"] {
                assert!(!shown.contains(control), "{} in {format}: {shown:?}", row.line);
            }
            if format == "simple" {
                assert_code(row, &outcome);
                assert!(
                    !row.shows_data || shown.contains("]0;owned"),
                    "{}: {shown:?}",
                    row.line
                );
            }
        }
    })
    .await;
}

#[test]
fn command_fails_if_stdout_is_not_open_for_writing() {
    for line in ["version", "--help"] {
        let mut command = Command::new(BINARY);
        let output = command
            .arg(line)
            .stdout(File::open("/dev/null").unwrap())
            .output();
        assert_eq!(output.unwrap().status.code(), Some(6), "{line}");
    }
}

#[test]
#[ignore = "needs script"]
fn usage_error_lets_no_argument_control_a_terminal() {
    for line in ["\"$WORD\"", "get k \"--$WORD\"", "get k --limit \"$WORD\""] {
        let mut command = Command::new(require("script"));
        command.args(["-qec", &format!("'{BINARY}' {line}"), "/dev/null"]);
        command.env("WORD", "a\x1b]0;owned\x07\x1b[2J\u{9b}\u{202e}");
        let shown = command.env("TERM", "xterm").output().unwrap().stdout;
        assert!(contains(&shown, "error"), "{line}");
        for control in ["\x1b]", "\x07", "\x1b[2J", "\u{9b}", "\u{202e}"] {
            assert!(!contains(&shown, control), "{line}: {control:?}");
        }
    }
}
