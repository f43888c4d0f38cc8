//! Runs the shell blocks of README.md, the tutorial and docs/operating as a newcomer would, and checks the
//! links in all documents.
//!
//! The word after `sh` in a block's opening fence is its kind: a third-party program that the block needs, or
//! one of [`ELSEWHERE`]. Blocks that need a program run only in the ignored tests.
//!
//! README.md's blocks run against its local cluster, in one shell with the tutorial; those that need a program run
//! separately. `scripts/check-readme-compose.sh` does the same for Compose. Every other page runs in
//! one shell, after the set-up that it links to ([`SETUPS`]). A `text` block directly after a shell block is
//! its expected output, in which `…` matches anything. `MANUAL_PAGE=tls.md` selects one page.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::Mutex;

use crate::support::cluster::machine;
use crate::support::memory::memory_dir;
use crate::support::programs::require;

/// Held while a document runs, because its ports are free whenever its members are stopped.
static PORTS: Mutex<()> = Mutex::const_new(());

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
            .unwrap()
    }

    /// Returns the block with its addresses replaced by this run's.
    fn substitute(&self, block: &str) -> String {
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

impl Block {
    /// Returns the third-party program that the block needs. `break` marks a section of the README, and
    /// `single` the blocks that a reader with a cluster skips.
    fn program(&self) -> Option<&str> {
        let kind = self.kind.as_str();
        (!["", "break", "single"].contains(&kind)).then_some(kind)
    }
}

/// Returns the selected blocks that can run here. Fails if a program that one of them needs is missing.
fn runnable_blocks(document: &Path, is_selected: impl Fn(&Block) -> bool) -> Vec<Block> {
    let mut blocks = parse_blocks(&read(document));
    blocks.retain(|block| !ELSEWHERE.contains(&block.kind.as_str()) && is_selected(block));
    for program in blocks.iter().filter_map(Block::program) {
        require(program);
    }
    blocks
}

fn parse_blocks(text: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut follows_shell_block = false;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(kind) = line.strip_prefix("```") else {
            follows_shell_block &= line.is_empty();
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
            (None, Some(block)) if follows_shell_block && kind == "text" => block.output = Some(text),
            _ => {}
        }
        follows_shell_block = kind.starts_with("sh");
    }
    blocks
}

/// Returns a shell command in `dir`, with the binary under test on `PATH` and the cluster as the default
/// endpoint.
fn shell(dir: &Path, ports: &Ports, block: &str) -> Command {
    let binary = Path::new(env!("CARGO_BIN_EXE_pontoon"));
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", binary.parent().unwrap().display());
    let mut command = Command::new("sh");
    command
        .args(["-euc", &ports.substitute(block)])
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
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

fn start(dir: &Path, ports: &Ports, block: &str) -> Cluster {
    // Cargo has built the binary already.
    let script = format!("exec {}", block.replace("cargo run --", "pontoon"));
    let output = std::fs::File::create(dir.join("banner")).unwrap();
    let errors = output.try_clone().unwrap();
    let child = shell(dir, ports, &script)
        .stdout(output)
        .stderr(errors)
        .spawn()
        .unwrap();
    let cluster = Cluster(child);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let banner = std::fs::read_to_string(dir.join("banner")).unwrap_or_default();
        if banner.contains("Ctrl-C stops the cluster") {
            return cluster;
        }
        assert!(Instant::now() < deadline, "no banner: {banner}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Starts the README's local cluster, and runs the steps against it in one shell.
async fn follow_readme(steps: &[Block]) {
    let _ports = PORTS.lock().await;
    let _machine = machine().await;
    let (ports, dir, readme) = (Ports::choose(), memory_dir(), root().join("README.md"));
    let starts_cluster = |block: &Block| block.text.starts_with("cargo run");
    let _cluster = start(
        dir.path(),
        &ports,
        &runnable_blocks(&readme, starts_cluster)[0].text,
    );
    // An open web page writes too, so no block may rely on a revision number.
    let written = shell(dir.path(), &ports, "pontoon put canary 1")
        .output()
        .unwrap();
    assert!(written.status.success(), "{written:?}");
    run_steps(&readme, steps, dir.path(), ports.0[0], |text| {
        ports.substitute(text)
    });
}

#[test]
async fn readme_and_tutorial_run_in_one_shell() {
    let mut steps = runnable_blocks(&root().join("README.md"), |block| block.kind == "break");
    steps.extend(runnable_blocks(&root().join("docs/tutorial.md"), |block| {
        block.kind.is_empty()
    }));
    assert!(steps[0].output.is_some() && steps.len() > 5);
    follow_readme(&steps).await;
}

#[test]
#[ignore = "needs grpcurl, etcdctl and curl"]
async fn readme_blocks_with_other_programs_produce_the_expected_output() {
    let mut steps = runnable_blocks(&root().join("README.md"), |block| block.program().is_some());
    let expected = [
        ("etcdctl", "OK\nhello\nagain"),
        ("grpcurl", "…\n…\"value\": \"YmFy\"\n…"),
        ("curl", "OK\nblue\ncolour\tblue\n{\"header\":{\"cluster_id\":…"),
    ];
    assert_eq!(steps.len(), expected.len());
    for (step, (kind, output)) in steps.iter_mut().zip(expected) {
        assert_eq!(step.kind, kind);
        step.output = Some(output.to_string());
    }
    follow_readme(&steps).await;
}

/// Block kinds that need more than a shell: root and a running systemd, containers, or Kubernetes.
const ELSEWHERE: [&str; 4] = ["systemd", "docker", "kubectl", "kubeadm"];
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
    // Below the ports of the README's cluster and of other tests.
    let found = (9_000..9_990).step_by(3).find(is_free);
    found.unwrap()
}

fn with_ports(text: &str, base: u16) -> String {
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
    fn exit_status(&mut self, limit: Duration) -> Option<ExitStatus> {
        let start = Instant::now();
        while start.elapsed() < limit {
            if let Some(status) = self.shell.try_wait().unwrap() {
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
fn output_matches(actual: &str, expected: &str) -> bool {
    let actual: Vec<&str> = actual.trim_end().lines().collect();
    let expected: Vec<&str> = expected.trim_end().lines().collect();
    lines_match(&actual, &expected)
}

fn lines_match(actual: &[&str], expected: &[&str]) -> bool {
    match expected.split_first() {
        None => actual.is_empty(),
        Some((&"…", rest)) => (0..=actual.len()).any(|skipped| lines_match(&actual[skipped..], rest)),
        Some((line, rest)) => actual
            .split_first()
            .is_some_and(|(first, others)| line_matches(first, line) && lines_match(others, rest)),
    }
}

fn line_matches(actual: &str, expected: &str) -> bool {
    let Some((start, rest)) = expected.split_once('…') else {
        return actual == expected;
    };
    let Some(actual) = actual.strip_prefix(start) else {
        return false;
    };
    let mut ends = actual.char_indices().map(|(at, _)| at).chain([actual.len()]);
    ends.any(|at| line_matches(&actual[at..], rest))
}

#[test]
fn ellipsis_in_expected_output_matches_anything() {
    for (actual, expected, is_match) in [
        ("OK\n", "OK", true),
        ("OK\nOK\n", "OK", false),
        ("took 12 ms, of 3\n", "took … ms, of …", true),
        ("took 12 s\n", "took … ms", false),
        ("a\nb\nc\n", "…\nc", true),
        ("a\nb\nc\n", "a\n…", true),
        ("a\nb\nc\n", "…\nb", false),
    ] {
        assert_eq!(
            output_matches(actual, expected),
            is_match,
            "{actual:?} {expected:?}"
        );
    }
}

/// Runs a page's blocks in one shell, in a directory that links to the repository's `deploy`.
fn follow(page: &Path, steps: &[Block]) {
    let dir = memory_dir();
    std::os::unix::fs::symlink(root().join("deploy"), dir.path().join("deploy")).unwrap();
    let ports = free_ports();
    run_steps(page, steps, dir.path(), ports, |text| with_ports(text, ports));
}

/// Runs blocks in one shell, and checks their output. `localize` replaces their ports, and `port` is the default
/// endpoint's.
fn run_steps(page: &Path, steps: &[Block], dir: &Path, port: u16, localize: impl Fn(&str) -> String) {
    let printed = |number: usize| dir.join(format!("printed.{number}"));
    let typed = steps.iter().enumerate();
    let typed =
        typed.map(|(number, step)| format!("exec > printed.{number} 2>&1\n{}\n", localize(&step.text)));
    // The final `:` keeps the shell from exec'ing the last command, which would leave no parent to reap
    // exited members.
    let script = typed.collect::<String>() + ":";
    let mut command = shell(dir, &Ports(CLIENT_PORTS), &script);
    command.env("PONTOONCTL_ENDPOINTS", format!("127.0.0.1:{port}"));
    // It would replace the profile's endpoints.
    if script.contains("PONTOONCTL_PROFILE") {
        command.env_remove("PONTOONCTL_ENDPOINTS");
    }
    // The README passes --endpoints to etcdctl, which rejects a flag if the matching variable is also set.
    if !page.ends_with("README.md") {
        command.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{port}"));
    }
    let mut session = Session {
        shell: command.spawn().unwrap(),
        dir: dir.canonicalize().unwrap(),
    };
    let exit_status = session.exit_status(PAGE);
    let page = page.display();
    for (number, step) in steps.iter().enumerate() {
        let Ok(actual) = std::fs::read(printed(number)) else {
            break;
        };
        let actual = String::from_utf8_lossy(&actual);
        let text = &step.text;
        let is_last = !printed(number + 1).exists();
        let has_succeeded = !is_last || exit_status.is_some_and(|status| status.success());
        assert!(has_succeeded, "{page}: {exit_status:?}\n{text}\n{actual}");
        if let Some(expected) = &step.output {
            assert!(
                output_matches(&actual, &localize(expected)),
                "{page}:\n{text}\n{actual}\nexpected:\n{expected}"
            );
        }
    }
    assert!(
        exit_status.is_some_and(|status| status.success()),
        "{page}: {exit_status:?}"
    );
}

/// The sections whose first shell block starts the members for other pages: the file and the heading.
const SETUPS: [(&str, &str); 2] = [
    ("deploy.md", "Three members on one machine"),
    ("../tutorial.md", "Start a member"),
];

/// Returns the set-up block that the page links to, if any.
fn setup(page: &Path) -> Option<Block> {
    let text = read(page);
    let is_linked = |(file, heading): &(&str, &str)| text.contains(&format!("]({file}#{})", anchor(heading)));
    let (file, heading) = SETUPS.into_iter().find(is_linked)?;
    let source = read(&page.with_file_name(file));
    let (_, section) = source.split_once(&format!("## {heading}\n")).unwrap();
    Some(parse_blocks(section).remove(0))
}

/// Returns the tutorial and the operating pages.
fn pages() -> Vec<PathBuf> {
    let mut pages = documents();
    pages.retain(|page| page.starts_with(root().join("docs/operating")));
    assert!(pages.len() > 5, "only {pages:?}");
    pages.push(root().join("docs/tutorial.md"));
    if let Ok(name) = std::env::var("MANUAL_PAGE") {
        pages.retain(|page| page.ends_with(&name));
        assert!(!pages.is_empty(), "there is no page {name}");
    }
    pages
}

#[test]
#[ignore = "needs etcd, etcdctl, curl, openssl and ssh-keygen"]
async fn manual_pages_produce_the_documented_output() {
    let _ports = PORTS.lock().await;
    let _machine = machine().await;
    for page in pages() {
        let mut blocks = Vec::from_iter(setup(&page));
        blocks.extend(runnable_blocks(&page, |_| true));
        follow(&page, &blocks);
    }
}

#[test]
#[ignore = "gate"]
async fn secure_cluster_with_two_teams_takes_at_most_twelve_commands() {
    let _ports = PORTS.lock().await;
    let _machine = machine().await;
    let page = root().join("docs/operating/secure-cluster.md");
    let blocks = runnable_blocks(&page, |block| block.kind.is_empty());
    let commands = Vec::from_iter(blocks[..2].iter().flat_map(|block| block.text.lines()));
    let count = |text: &str| commands.iter().filter(|line| line.contains(text)).count();
    assert_eq!((count("pontoon serve"), count("pontoon cert user")), (3, 2));
    assert!(commands.len() <= 12, "{commands:#?}");
    follow(&page, &blocks);
}

/// Returns all Markdown files in the repository.
fn documents() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![root().to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).unwrap() {
            let entry = entry.unwrap();
            let path = entry.path();
            let name = entry.file_name();
            // Skip build output and hidden tool directories.
            let is_ours = name != "target" && !name.to_string_lossy().starts_with('.');
            if is_ours && entry.file_type().unwrap().is_dir() {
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

/// Returns whether the document has a heading with this anchor.
pub(super) fn has_section(document: &Path, section: &str) -> bool {
    let text = std::fs::read_to_string(document).unwrap_or_default();
    let mut headings = prose(&text).filter(|line| line.starts_with('#'));
    headings.any(|line| anchor(line.trim_start_matches('#').trim()) == section)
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
    let is_broken = |target: &&str| {
        let (file, heading) = target.split_once('#').unwrap_or((target, ""));
        let linked = match file {
            "" => document.to_path_buf(),
            file => document.with_file_name(file),
        };
        !linked.exists() || (!heading.is_empty() && !has_section(&linked, heading))
    };
    let own = own.filter(|target| !target.starts_with("http"));
    own.filter(is_broken).map(str::to_string).collect()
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
