//! Runs the shell blocks of README.md and docs/operating as a newcomer would, and checks the links in all
//! documents.
//!
//! The word after `sh` in a block's opening fence is its kind. The blocks in README.md run in sequence
//! against the cluster that the first one starts, and the kind selects the expected output. Each page of
//! docs/operating runs in one shell, after the blocks of deploy.md have started the members. There, the kind
//! is either a program that must be installed or one of [`ELSEWHERE`]. A `text` block directly after a shell
//! block is its expected output, in which `…` matches anything.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::machine;
use crate::support::memory::memory_dir;

/// The client ports of the README's cluster. Each member's peer port is one higher.
const CLIENT_PORTS: [u16; 3] = [2379, 22379, 32379];

/// The client ports for this run: the README's, or others if those are taken, for example by a cluster
/// running on the same machine.
struct Ports([u16; 3]);

impl Ports {
    fn choose() -> Ports {
        let free = |port: &u16| {
            [*port, *port + 1]
                .iter()
                .all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        };
        // `--base-port` puts the other members 10 and 20 ports higher. This range is below the ports of other
        // tests.
        let elsewhere = (11_000..11_960)
            .step_by(30)
            .map(|base| [base, base + 10, base + 20]);
        std::iter::once(CLIENT_PORTS)
            .chain(elsewhere)
            .find(|ports| ports.iter().all(free))
            .map(Ports)
            .expect("somewhere there are six free ports")
    }

    /// Returns the block with its addresses replaced by this run's.
    fn put_in(&self, block: &str) -> String {
        let block = block.replace(
            "pontoon cluster",
            &format!("pontoon cluster --base-port {}", self.0[0]),
        );
        CLIENT_PORTS.iter().zip(&self.0).fold(block, |block, (from, to)| {
            block.replace(&format!("127.0.0.1:{from}"), &format!("127.0.0.1:{to}"))
        })
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(document: &Path) -> String {
    std::fs::read_to_string(document).unwrap_or_else(|error| panic!("{}: {error}", document.display()))
}

/// A shell block.
struct Block {
    /// The word after `sh` in the opening fence.
    kind: String,
    text: String,
    /// The `text` block that directly follows it.
    output: Option<String>,
}

fn blocks(document: &Path) -> Vec<Block> {
    let text = read(document);
    let mut blocks: Vec<Block> = Vec::new();
    let mut is_right_behind = false;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(kind) = line.strip_prefix("```") else {
            is_right_behind &= line.is_empty();
            continue;
        };
        let within: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        let text = within.join("\n");
        match (kind.strip_prefix("sh"), blocks.last_mut()) {
            (Some(kind), _) => blocks.push(Block {
                kind: kind.trim().to_string(),
                text,
                output: None,
            }),
            (None, Some(block)) if is_right_behind && kind == "text" => block.output = Some(text),
            _ => {}
        }
        is_right_behind = kind.starts_with("sh");
    }
    blocks
}

/// Returns a shell command in `dir`, with the binary under test on `PATH` and the cluster as the default
/// endpoint.
fn shell(dir: &Path, ports: &Ports, block: &str) -> Command {
    let binary = Path::new(env!("CARGO_BIN_EXE_pontoon"));
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", binary.parent().expect("a directory").display());
    let mut command = Command::new("bash");
    command
        .args(["-euc", &ports.put_in(block)])
        .current_dir(dir)
        .env("PATH", path)
        .env("PONTOONCTL_ENDPOINTS", format!("127.0.0.1:{}", ports.0[0]))
        // etcdctl rejects a flag if the matching variable is also set.
        .env_remove("ETCDCTL_ENDPOINTS")
        .stdin(Stdio::null());
    command
}

/// The README's cluster. It is shut down gracefully on drop, as with Ctrl-C, even if the test fails.
struct Cluster(Child);

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

fn start(dir: &Path, ports: &Ports, block: &str) -> Cluster {
    // Cargo has built the binary already.
    let script = format!("exec {}", block.replace("cargo run --release --", "pontoon"));
    let output = std::fs::File::create(dir.join("banner")).expect("a file");
    let errors = output.try_clone().expect("a file");
    let child = shell(dir, ports, &script)
        .stdout(output)
        .stderr(errors)
        .spawn()
        .expect("started");
    let cluster = Cluster(child);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let banner = std::fs::read_to_string(dir.join("banner")).unwrap_or_default();
        if banner.contains("Ctrl-C stops all of it") {
            return cluster;
        }
        assert!(Instant::now() < deadline, "no banner: {banner}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[tokio::test]
async fn readme_shell_blocks_produce_the_expected_output() {
    let _machine = machine().await;
    let ports = Ports::choose();
    let dir = memory_dir();
    let mut cluster = None;
    let mut ran = Vec::new();
    for Block {
        kind, text: block, ..
    } in blocks(&root().join("README.md"))
    {
        match kind.as_str() {
            // These blocks are run by scripts/compose-test.sh and by cargo.
            "docker" => continue,
            "" if block == "cargo test" => continue,
            "" if block.contains("cargo run") => cluster = Some(start(dir.path(), &ports, &block)),
            "etcdctl" if Command::new("etcdctl").arg("version").output().is_err() => {
                println!("etcdctl is not installed: its block is left out");
            }
            "curl" if Command::new("curl").arg("--version").output().is_err() => {
                println!("curl is not installed: its block is left out");
            }
            _ => {
                let output = shell(dir.path(), &ports, &block).output().expect("a shell");
                let said = String::from_utf8_lossy(&output.stdout).into_owned();
                let errors = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "{block}\n{said}{errors}");
                if kind == "events" {
                    for part in [
                        "node3",
                        "started for the first time",
                        "started serving clients",
                        " became leader in term ",
                    ] {
                        assert!(said.contains(part), "no {part}: {said}");
                    }
                    ran.push(kind);
                    continue;
                }
                let expected = match kind.as_str() {
                    "" => "OK\nhello\nworld\n",
                    "etcdctl" => "OK\nhello\nagain\n",
                    "curl" => "OK\nblue\ncolour\tblue\n{\"header\":{\"cluster_id\":",
                    "cli" => "OK\nOK\napp/\n├── db/\n│   └── host\n└── name\nno port\n",
                    "lock" => "nobody else makes a backup now\n",
                    "break" => "OK\nhello\nstill here\n",
                    "bench" => "+-",
                    "chaos" => "round  fault",
                    "backup" => "Snapshot saved at backup.db\n",
                    other => panic!("a block of unknown kind {other}"),
                };
                assert!(said.starts_with(expected), "{block}\n{said}");
            }
        }
        ran.push(kind);
    }
    assert!(
        cluster.is_some() && ran.iter().any(|kind| kind == "break"),
        "ran only {ran:?}"
    );
}

/// Block kinds that need more than a shell: root and a running systemd, containers, or Kubernetes.
const ELSEWHERE: [&str; 3] = ["systemd", "docker", "kubectl"];
/// Timeout for one page, including the startup of its members.
const PAGE: Duration = Duration::from_secs(180);
/// The client, peer and metrics ports of the manual's members. Each member has its own address, starting at
/// 127.0.0.1.
const MEMBER_PORTS: [u16; 3] = [2379, 2380, 2381];
const ADDRESSES: u8 = 9;

/// Returns the first of three consecutive free ports that replace [`MEMBER_PORTS`] in this run.
fn free_ports() -> u16 {
    let is_free = |base: &u16| {
        let mut all =
            (1..=ADDRESSES).flat_map(|last| (*base..*base + 3).map(move |port| ([127, 0, 0, last], port)));
        all.all(|address| TcpListener::bind(std::net::SocketAddr::from(address)).is_ok())
    };
    // Below the ports that the README's cluster may use.
    let found = (10_000..10_990).step_by(3).find(is_free);
    found.expect("somewhere there are three free ports")
}

fn moved(text: &str, base: u16) -> String {
    let ports = MEMBER_PORTS.iter().zip(base..);
    ports.fold(text.to_string(), |text, (from, to)| {
        text.replace(&format!(":{from}"), &format!(":{to}"))
    })
}

/// A shell in its own directory. It and every process it started are stopped on drop, even if the test fails.
struct Session {
    shell: Child,
    dir: PathBuf,
}

impl Session {
    fn ended(&mut self, limit: Duration) -> Option<ExitStatus> {
        let start = Instant::now();
        while start.elapsed() < limit {
            if let Some(status) = self.shell.try_wait().expect("a child can be waited for") {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        None
    }

    /// Finds the processes by working directory, because some have other parents and their own process
    /// groups.
    fn processes(&self) -> Vec<Pid> {
        let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let is_here = |path: &Path| std::fs::read_link(path.join("cwd")).is_ok_and(|cwd| cwd == self.dir);
        let here = all.map(|entry| entry.path()).filter(|path| is_here(path));
        let number = |path: PathBuf| path.file_name()?.to_str()?.parse().ok().and_then(Pid::from_raw);
        here.filter_map(number).collect()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        for signal in [Signal::TERM, Signal::KILL] {
            for process in self.processes() {
                // The process may have exited already.
                let _ = kill_process(process, signal);
            }
            let start = Instant::now();
            while !self.processes().is_empty() && start.elapsed() < Duration::from_secs(10) {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        let _ = self.shell.wait();
    }
}

/// Returns whether the output matches. A line containing only `…` matches any number of lines.
fn fits(said: &str, expected: &str) -> bool {
    let said: Vec<&str> = said.trim_end().lines().collect();
    let expected: Vec<&str> = expected.trim_end().lines().collect();
    all_fit(&said, &expected)
}

fn all_fit(said: &[&str], expected: &[&str]) -> bool {
    match expected.split_first() {
        None => said.is_empty(),
        Some((&"…", rest)) => (0..=said.len()).any(|skipped| all_fit(&said[skipped..], rest)),
        Some((line, rest)) => said
            .split_first()
            .is_some_and(|(first, others)| line_fits(first, line) && all_fit(others, rest)),
    }
}

fn line_fits(said: &str, expected: &str) -> bool {
    let Some((start, rest)) = expected.split_once('…') else {
        return said == expected;
    };
    let Some(said) = said.strip_prefix(start) else {
        return false;
    };
    let mut ends = said.char_indices().map(|(at, _)| at).chain([said.len()]);
    ends.any(|at| line_fits(&said[at..], rest))
}

#[test]
fn ellipsis_in_expected_output_matches_anything() {
    for (said, expected, does) in [
        ("OK\n", "OK", true),
        ("OK\nOK\n", "OK", false),
        ("took 12 ms, of 3\n", "took … ms, of …", true),
        ("took 12 s\n", "took … ms", false),
        ("a\nb\nc\n", "…\nc", true),
        ("a\nb\nc\n", "a\n…", true),
        ("a\nb\nc\n", "…\nb", false),
    ] {
        assert_eq!(fits(said, expected), does, "{said:?} {expected:?}");
    }
}

/// Returns the blocks that start the members, followed by the page's runnable blocks. Stops at the first
/// block whose program is missing, since later blocks may depend on it.
fn steps(page: &Path) -> Vec<Block> {
    let first = page.with_file_name("deploy.md");
    let mut steps = blocks(&first);
    if page != first {
        steps.extend(blocks(page));
    }
    steps.retain(|step| !ELSEWHERE.contains(&step.kind.as_str()));
    let is_missing = |step: &Block| {
        let has = Command::new("sh")
            .args(["-c", "command -v \"$0\"", &step.kind])
            .output();
        !step.kind.is_empty() && !has.is_ok_and(|found| found.status.success())
    };
    if let Some(at) = steps.iter().position(is_missing) {
        println!(
            "{}: {} is not installed: left out from there on",
            page.display(),
            steps[at].kind
        );
        steps.truncate(at);
    }
    steps
}

/// Runs a page's blocks in one shell, in a directory that links to the repository's `deploy`.
fn follow(page: &Path) {
    let dir = memory_dir();
    std::os::unix::fs::symlink(root().join("deploy"), dir.path().join("deploy")).expect("a link");
    let ports = free_ports();
    let steps = steps(page);
    let printed = |number: usize| dir.path().join(format!("printed.{number}"));
    let typed = steps
        .iter()
        .enumerate()
        .map(|(number, step)| format!("exec > printed.{number} 2>&1\n{}\n", moved(&step.text, ports)));
    // The final `:` keeps bash from exec'ing the last command, which would leave no parent to reap exited
    // members.
    let script = typed.collect::<String>() + ":";
    let mut command = shell(dir.path(), &Ports(CLIENT_PORTS), &script);
    for endpoints in ["PONTOONCTL_ENDPOINTS", "ETCDCTL_ENDPOINTS"] {
        command.env(endpoints, format!("127.0.0.1:{ports}"));
    }
    let mut session = Session {
        shell: command.spawn().expect("a shell"),
        dir: dir.path().canonicalize().expect("a directory"),
    };
    let ended = session.ended(PAGE);
    let page = page.display();
    for (number, step) in steps.iter().enumerate() {
        let Ok(said) = std::fs::read(printed(number)) else {
            break;
        };
        let said = String::from_utf8_lossy(&said);
        let text = &step.text;
        let is_last = !printed(number + 1).exists();
        let went_on = !is_last || ended.is_some_and(|status| status.success());
        assert!(went_on, "{page}: {ended:?}\n{text}\n{said}");
        if let Some(expected) = &step.output {
            assert!(
                fits(&said, &moved(expected, ports)),
                "{page}:\n{text}\n{said}\nand not\n{expected}"
            );
        }
    }
    assert!(ended.is_some_and(|status| status.success()), "{page}: {ended:?}");
}

#[tokio::test]
async fn manual_pages_produce_the_documented_output() {
    let _machine = machine().await;
    let pages: Vec<PathBuf> = documents()
        .into_iter()
        .filter(|page| page.parent() == Some(&root().join("docs/operating")))
        .collect();
    assert!(pages.len() > 5, "only {pages:?}");
    for page in pages {
        follow(&page);
    }
}

/// Returns all Markdown files in the repository.
fn documents() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![root().to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).expect("a directory") {
            let entry = entry.expect("an entry");
            let path = entry.path();
            let name = entry.file_name();
            // Skip build output and hidden tool directories.
            let is_ours = name != "target" && !name.to_string_lossy().starts_with('.');
            if is_ours && entry.file_type().expect("a type").is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns the link anchor for a heading.
fn anchor(heading: &str) -> String {
    let kept = heading
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() })
        .collect()
}

/// Returns the lines outside code blocks, so that a shell comment is not mistaken for a heading.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the document's broken links to files and headings.
fn broken_links(document: &Path) -> Vec<String> {
    let text = read(document);
    let targets = text
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split([')', ' ']).next());
    let named = text
        .lines()
        .filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    let images = text.split([' ', '\n']).filter_map(|word| {
        let quoted = word
            .strip_prefix("src=\"")
            .or_else(|| word.strip_prefix("srcset=\""))
            .or_else(|| word.strip_prefix("href=\""));
        quoted?.split('"').next()
    });
    let own = targets.chain(named.map(|(_, target)| target)).chain(images);
    let leads_nowhere = |target: &&str| {
        let (file, heading) = target.split_once('#').unwrap_or((target, ""));
        let linked = match file {
            "" => document.to_path_buf(),
            file => document.with_file_name(file),
        };
        let has_heading = || {
            let text = std::fs::read_to_string(&linked).unwrap_or_default();
            let mut headings = prose(&text).filter(|line| line.starts_with('#'));
            headings.any(|line| anchor(line.trim_start_matches('#').trim()) == heading)
        };
        !linked.exists() || (!heading.is_empty() && !has_heading())
    };
    let own = own.filter(|target| !target.starts_with("http"));
    own.filter(leads_nowhere).map(str::to_string).collect()
}

#[test]
fn documents_have_no_broken_links() {
    let documents = documents();
    assert!(
        documents.contains(&root().join("README.md")),
        "only {documents:?}"
    );
    let broken = documents
        .iter()
        .map(|document| (document, broken_links(document)));
    let broken: Vec<_> = broken.filter(|(_, links)| !links.is_empty()).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}
