//! Runs each generated command line with both programs, on equal stores, and compares the results.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use futures::future::{join, join_all};
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::catalog::{self, Subcommand};
use super::forms::{Case, Server, Stdin, generate, samples};
use super::store::Store;
use super::{Programs, differences, free_url};
use crate::support::cluster::machine;
use crate::support::etcd::without_repeated_term;
use crate::support::memory::memory_dir;
use crate::support::process::{PATIENCE, free_listener, free_port, kill_and_reap};
use crate::support::tls::Authority;
use crate::support::{from_env, stressed};

/// A command that runs this long is taken to wait for good. A difference is checked again with more patience.
const BLOCKED_AFTER: [Duration; 2] = [Duration::from_millis(800), Duration::from_secs(5)];
/// The commands that run until they are interrupted, in some of their forms.
const ENDLESS: [&str; 5] = ["watch", "lock", "elect", "make-mirror", "lease keep-alive"];

/// The mistakes that the programs check for at different points, with etcd's message and Pontoon's.
const MISTAKES: [[&str; 2]; 3] = [
    ["unsupported output format", "Error: --write-out"],
    ["unknown consistency", "unknown consistency"],
    ["authentication failed", "authentication failed"],
];

#[test(multi_thread)]
#[ignore = "gate"]
async fn some_command_lines_match_etcds_tools() {
    compare(100).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn many_command_lines_match_etcds_tools() {
    compare(stressed(1000)).await;
}

async fn compare(count: u64) {
    let _machine = machine().await;
    let programs = Programs::both();
    let catalog = catalog::read(&programs[0]);
    for Subcommand { name, program, .. } in &catalog {
        let is_help = name == "help" || name.starts_with("completion");
        if samples(name).is_none() && !is_help {
            let message = format!("{program} {name}");
            assert_eq!(
                differences::explain(Some(&message), None),
                Some("Missing commands"),
                "{message}"
            );
        }
    }
    let first = from_env("PONTOON_SEED", 1);
    let lanes = (count / 50).clamp(1, 6);
    let lane = |lane| {
        let cases = (first + lane..first + count)
            .step_by(lanes as usize)
            .map(|seed| (seed, generate(&catalog, seed)));
        run_lane(&programs, cases)
    };
    let verdicts = join_all((0..lanes).map(lane)).await.concat();
    differences::assert_all_explained("command lines", verdicts);
}

/// Returns `equal`, the row that explains a difference, or a report, for each case.
async fn run_lane(
    programs: &[Programs; 2],
    cases: impl Iterator<Item = (u64, Case)>,
) -> Vec<Result<&'static str, String>> {
    let start =
        async || <[Store; 2]>::from(join(Store::start(&programs[0]), Store::start(&programs[1])).await);
    let mut stores = start().await;
    let files = files(&programs[0], &stores[0]);
    let mut verdicts = Vec::new();
    for (seed, case) in cases {
        let mut verdict = Ok("equal");
        for blocked_after in BLOCKED_AFTER {
            let peers = [free_url(), free_url()];
            let run = |side: usize| {
                run(
                    &case,
                    &programs[side],
                    &stores[side],
                    files.path(),
                    &peers,
                    blocked_after,
                )
            };
            let (etcd, pontoon) = join(run(0), run(1)).await;
            verdict = judge(&case, &etcd, &pontoon)
                .ok_or_else(|| format!("--- PONTOON_SEED={seed}: {case:?}\n{}", report(&etcd, &pontoon)));
            // The keys of an interrupted command may still change, and etcd makes an updated learner a voter.
            let is_spoiled =
                (etcd.status == "blocked" && case.name != "watch") || case.name == "member update";
            if is_spoiled || etcd.revision != pontoon.revision {
                stores = start().await;
            } else if etcd.has_changed || pontoon.has_changed {
                let [etcd, pontoon] = &mut stores;
                join(etcd.reset(), pontoon.reset()).await;
                if etcd.revision != pontoon.revision {
                    stores = start().await;
                }
            }
            if verdict.is_ok() || ![etcd, pontoon].iter().any(|outcome| outcome.status == "blocked") {
                break;
            }
        }
        verdicts.push(verdict);
    }
    verdicts
}

fn judge(case: &Case, etcd: &Outcome, pontoon: &Outcome) -> Option<&'static str> {
    if report(etcd, pontoon).is_empty() {
        return Some("equal");
    }
    let is_unreachable = matches!(case.server, Server::Frozen | Server::Down);
    if is_unreachable && etcd.status == "blocked" && pontoon.errors().is_some() {
        return Some(differences::named("Timeouts"));
    }
    if let (Some(etcd), Some(pontoon)) = (etcd.errors(), pontoon.errors())
        && MISTAKES
            .iter()
            .any(|[theirs, ours]| etcd.contains(theirs) != pontoon.contains(ours))
    {
        return Some(differences::named("Several mistakes"));
    }
    let has_same_effect = etcd.status == pontoon.status && etcd.store == pontoon.store;
    if case.name == "member update" && has_same_effect && pontoon.stdout.contains("isLearner") {
        return Some(differences::named("A learner"));
    }
    differences::explain(etcd.errors(), pontoon.errors())
}

/// Describes the parts of the outcomes that differ.
fn report(etcd: &Outcome, pontoon: &Outcome) -> String {
    let parts = |it: &Outcome| {
        [
            it.status.clone(),
            it.stdout.clone(),
            it.files.clone(),
            it.store.clone(),
        ]
    };
    let pairs = ["status", "stdout", "files", "store"]
        .into_iter()
        .zip(parts(etcd).into_iter().zip(parts(pontoon)));
    let differing = pairs.filter(|(_, (etcd, pontoon))| etcd != pontoon);
    let only_in = |one: &str, other: &str| {
        one.lines()
            .filter(|line| !other.lines().any(|it| it == *line))
            .collect::<Vec<_>>()
            .join("\n")
    };
    let lines: String = differing
        .map(|(part, (a, b))| {
            format!(
                "{part}: etcd {:?}, Pontoon {:?}\n",
                only_in(&a, &b),
                only_in(&b, &a)
            )
        })
        .collect();
    if lines.is_empty() {
        return lines;
    }
    let error = |it: &Outcome| {
        it.stderr
            .lines()
            .find(|line| !line.starts_with(['{', 'D']) && !line.is_empty())
            .unwrap_or_default()
            .to_string()
    };
    format!(
        "{lines}stderr: etcd {:?}, Pontoon {:?}",
        error(etcd),
        error(pontoon)
    )
}

/// The files that a command finds in its working directory.
fn files(etcd: &Programs, store: &Store) -> TempDir {
    let dir = memory_dir();
    let mut save = etcd.command("etcdctl", dir.path());
    let saved = save
        .args(["--endpoints", &store.url, "snapshot", "save", "backup.db"])
        .output()
        .unwrap();
    assert!(saved.status.success(), "{saved:?}");
    std::fs::write(dir.path().join("garbage.db"), "garbage").unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let client = authority.sign("client");
    for (from, to) in [
        (authority.ca(), "ca.pem"),
        (client.cert, "cert.pem"),
        (client.key, "key.pem"),
    ] {
        std::fs::rename(from, dir.path().join(to)).unwrap();
    }
    dir
}

struct Outcome {
    /// The exit code, `blocked`, or what the command sent first.
    status: String,
    stdout: String,
    stderr: String,
    files: String,
    store: String,
    revision: String,
    has_changed: bool,
}

impl Outcome {
    fn errors(&self) -> Option<&str> {
        (self.status.starts_with("exit") && self.status != "exit 0").then_some(&self.stderr)
    }
}

async fn run(
    case: &Case,
    programs: &Programs,
    store: &Store,
    files: &Path,
    peers: &[String; 2],
    blocked_after: Duration,
) -> Outcome {
    let dir = memory_dir();
    let work = dir.path().join("work");
    for directory in ["empty", "full"] {
        std::fs::create_dir_all(work.join(directory)).unwrap();
    }
    std::fs::write(work.join("full/file"), "").unwrap();
    for name in ["backup.db", "garbage.db", "ca.pem", "cert.pem", "key.pem"] {
        std::fs::copy(files.join(name), work.join(name)).unwrap();
    }
    let learner = if case.words.iter().any(|word| word == "$learner") {
        store.add_learner(&peers[1]).await
    } else {
        0
    };
    if case.server == Server::WithAuth {
        store.enable_auth().await;
    }
    let real = store.url.trim_start_matches("http://");
    let (endpoint, mut listener) = endpoint(case.server, real);
    let source = if case.name == "make-mirror" && case.server == Server::Sniffing {
        real
    } else {
        &endpoint
    };
    let fill = |word: &String| {
        let word = word
            .replace("$endpoint", source)
            .replace("$destination", &endpoint)
            .replace("$peer", &peers[0]);
        word.replace("$revision", &store.revision.to_string())
            .replace("$learner", &format!("{learner:x}"))
    };
    let mut command = programs.command(case.program, &work);
    command.args(case.words.iter().map(fill));
    command.envs(case.variables.iter().map(|(name, value)| (name, fill(value))));
    let [stdout, stderr] = ["stdout", "stderr"].map(|name| dir.path().join(name));
    command
        .stdout(std::fs::File::create(&stdout).unwrap())
        .stderr(std::fs::File::create(&stderr).unwrap());
    command.stdin(if case.stdin == Stdin::Null {
        Stdio::null()
    } else {
        Stdio::piped()
    });
    let mut child = command.spawn().unwrap();
    if let Stdin::Text(text) = case.stdin {
        // The command may exit without reading it.
        let _ = child.stdin.take().unwrap().write_all(text.as_bytes());
    }
    let limit = match case.server {
        Server::Frozen | Server::Down | Server::Starting if ENDLESS.contains(&&*case.name) => {
            2 * blocked_after
        }
        Server::Frozen | Server::Down => 2 * blocked_after,
        Server::Up | Server::WithAuth if ENDLESS.contains(&&*case.name) || case.stdin == Stdin::Open => {
            blocked_after
        }
        _ => PATIENCE,
    };
    let status = tokio::select! {
        status = end(&mut child, limit) => status,
        first = &mut listener => first.unwrap().to_string(),
    };
    listener.abort();
    kill_and_reap(&mut child);

    let contents = store.contents().await;
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    let sets_password = ["user add", "user passwd"].contains(&&*case.name);
    let passwords = if sets_password {
        store.passwords().await
    } else {
        String::new()
    };
    let is_sniffed = !status.starts_with("exit") && case.server == Server::Sniffing;
    Outcome {
        stdout: if is_sniffed {
            String::new()
        } else {
            normalize_output(case, &read(stdout).replace(&endpoint, "ENDPOINT"))
        },
        stderr: read(stderr),
        files: if status == "exit 0" {
            list(&work)
        } else {
            String::new()
        },
        revision: contents
            .lines()
            .find(|line| line.starts_with("revision"))
            .unwrap()
            .to_string(),
        has_changed: sets_password
            || learner != 0
            || case.server == Server::WithAuth
            || !store.is_unchanged(&contents),
        store: normalize_store(case, &contents) + &passwords,
        status,
    }
}

async fn end(child: &mut Child, limit: Duration) -> String {
    let started = Instant::now();
    while started.elapsed() < limit {
        if let Some(status) = child.try_wait().unwrap() {
            return format!("exit {}", status.code().unwrap_or(-1));
        }
        sleep(Duration::from_millis(5)).await;
    }
    "blocked".to_string()
}

/// Returns an address in this state, and a task that ends only to report the first byte that it has sniffed.
fn endpoint(state: Server, real: &str) -> (String, JoinHandle<&'static str>) {
    let listener = matches!(state, Server::Frozen | Server::Sniffing).then(free_listener);
    let address = match (&listener, state) {
        (Some(listener), _) => listener.local_addr().unwrap().to_string(),
        (_, Server::Up | Server::WithAuth) => real.to_string(),
        _ => format!("127.0.0.1:{}", free_port()),
    };
    let (own, real) = (address.clone(), real.to_string());
    let task = tokio::spawn(async move {
        match (state, &listener) {
            (Server::Sniffing, Some(listener)) => {
                listener.set_nonblocking(true).unwrap();
                let listener = TcpListener::from_std(listener.try_clone().unwrap()).unwrap();
                loop {
                    if let Ok(first) = listener.accept().await.unwrap().0.read_u8().await {
                        return if first == 0x16 {
                            "sent a TLS handshake"
                        } else {
                            "sent plaintext"
                        };
                    }
                }
            }
            (Server::Starting, _) => {
                sleep(Duration::from_millis(300)).await;
                let listener = TcpListener::bind(own).await.unwrap();
                loop {
                    let (mut from, _) = listener.accept().await.unwrap();
                    let mut to = TcpStream::connect(&real).await.unwrap();
                    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
                }
            }
            _ => std::future::pending().await,
        }
    });
    (address, task)
}

/// The entries of a directory, and whether each holds a member.
fn list(dir: &Path) -> String {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| {
        let path = entry.unwrap().path();
        format!(
            "{} {}",
            path.file_name().unwrap().display(),
            path.join("member").exists()
        )
    });
    let mut entries = Vec::from_iter(entries);
    entries.sort();
    entries.join("\n")
}

/// Replaces what depends on the server or on chance: IDs, ports, terms, times and sizes.
fn normalize_output(case: &Case, text: &str) -> String {
    // Cobra prints the usage after an error, and the protobuf format has the IDs in binary.
    if text.contains("USAGE:") || text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
        return if text.contains("USAGE:") {
            String::new()
        } else {
            "protobuf".to_string()
        };
    }
    // Debian's builds draw tables with a later library, and prompt for a password even without a terminal.
    let text = without_repeated_term(text)
        .replace('│', "|")
        .replace('─', "-")
        .replace(['┌', '┬', '┐', '├', '┼', '┤', '└', '┴', '┘'], "+");
    let is_prompt = |line: &&str| line.starts_with("Password of ") || line.starts_with("Type password of ");
    let text = String::from_iter(text.split_inclusive('\n').filter(|line| !is_prompt(line)));
    let group = case.name.split(' ').next().unwrap();
    let has_figures = ["endpoint", "version", "defrag"].contains(&group);
    let mut out = String::new();
    let mut name = "";
    let is_word = |c: char| c.is_alphanumeric() || c == '_' || c == '.';
    for piece in text.split_inclusive(|c| !is_word(c)) {
        let (word, separator) = piece.split_at(piece.find(|c| !is_word(c)).unwrap_or(piece.len()));
        let is_number = word.starts_with(|c: char| c.is_ascii_digit());
        let varies = [
            "raft_term",
            "RaftTerm",
            "ttl",
            "TTL",
            "remaining",
            "authRevision",
            "AuthRevision",
            "127.0.0.1",
        ];
        let is_queue_key = ["lock", "elect"].contains(&group) && name == "key";
        if is_queue_key && !word.is_empty() || word.len() > 10 && word.chars().all(|c| c.is_ascii_hexdigit())
        {
            out += "ID";
        } else if is_number && (has_figures || varies.contains(&name)) {
            out += "N";
        } else if !(has_figures && ["B", "kB", "MB"].contains(&word)) {
            out += word;
        }
        name = if word.is_empty() { name } else { word };
        // The padding of a table or of an ID depends on its length.
        let is_padding = (has_figures || group == "member") && [" ", "-"].contains(&separator);
        out += if is_padding { "" } else { separator };
    }
    if group != "member" {
        return out;
    }
    // Members are ordered by their IDs.
    let mut parts = Vec::from_iter(out.split(['\n', ',', '{', '}', '"', '[', ']']));
    parts.sort_unstable();
    parts.join("\n")
}

fn normalize_store(case: &Case, contents: &str) -> String {
    let is_compared = |line: &&str| match case.name.as_str() {
        // etcdctl leaves the lease of its session behind.
        "lock" | "elect" => !line.starts_with("lease"),
        // Pontoon copies in batches.
        "make-mirror" => !line.starts_with("revision"),
        _ => true,
    };
    let lines = contents
        .lines()
        .filter(is_compared)
        .map(|line| match case.name.as_str() {
            "make-mirror" => line
                .split_once("create_revision")
                .map_or(line, |(key, _)| key)
                .to_string(),
            "lock" | "elect" => normalize_output(case, line),
            _ => line.to_string(),
        });
    Vec::from_iter(lines).join("\n")
}
