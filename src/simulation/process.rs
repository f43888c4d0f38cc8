//! Runs a simulation in its own process, in which a seed determines all randomness (`entropy.c`).
//!
//! The child is this test binary again. The test that it runs checks [`is_child`], and calls [`run_child`].

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use pontoon_store::injected_bugs::{InjectedBug, inject};
use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tempfile::TempDir;

/// A run that is blocked is killed after this time. It allows for a busy machine and a low priority.
const RUN_LIMIT: Duration = Duration::from_secs(3000);
/// An in-memory file system for the members' small files and sockets.
const MEMORY: &str = "/dev/shm";
/// The variable from which `entropy.c` reads its seed.
const ENTROPY: &str = "PONTOON_ENTROPY";

/// The outcome of a run.
#[derive(Clone)]
pub struct Outcome {
    pub has_passed: bool,
    pub trace: String,
}

impl Outcome {
    /// A one-line reason for the failure.
    pub fn reason(&self) -> &str {
        let reason = self.trace.lines().rfind(|line| line.starts_with("broken"));
        reason.unwrap_or("the run exited early")
    }
}

/// Compiles the library that makes a process deterministic. A C compiler is available, as the dependencies
/// need one.
pub fn entropy() -> (TempDir, PathBuf) {
    assert_eq!(std::env::consts::OS, "linux", "the simulator needs LD_PRELOAD");
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("entropy.c");
    let library = dir.path().join("entropy.so");
    std::fs::write(&source, include_str!("entropy.c")).unwrap();
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .arg(&source);
    assert!(compiler.status().expect("a C compiler").success());
    (dir, library)
}

/// Runs a test in a child process with these environment variables, and waits for it.
pub fn spawn(test: &str, seed: u64, variables: &[(&str, String)], entropy: &Path) -> Outcome {
    let memory = Path::new(MEMORY);
    let dir = if memory.is_dir() {
        tempfile::tempdir_in(memory)
    } else {
        tempfile::tempdir()
    };
    let dir = dir.unwrap();
    let output = dir.path().join("trace");
    let file = std::fs::File::create(&output).unwrap();
    let mut process = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored"])
        .args(["--nocapture", "--test-threads", "1"])
        .envs(variables.iter().cloned())
        .env(ENTROPY, seed.to_string())
        .env("LD_PRELOAD", entropy)
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .stderr(file.try_clone().unwrap())
        .stdout(file)
        .spawn()
        .unwrap();
    let began = Instant::now();
    let status = loop {
        match process.try_wait().unwrap() {
            Some(status) => break Some(status),
            None if began.elapsed() > RUN_LIMIT => {
                process.kill().unwrap();
                process.wait().unwrap();
                break None;
            }
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    };
    let trace = String::from_utf8_lossy(&std::fs::read(&output).unwrap()).into_owned();
    let lines = trace
        .lines()
        .filter(|line| !line.starts_with("running") && !line.is_empty());
    let mut trace: Vec<&str> = lines.collect();
    if status.is_none_or(|status| status.signal() == Some(Signal::KILL.as_raw())) {
        trace.push("broken: the run timed out");
    }
    Outcome {
        has_passed: status.is_some_and(|status| status.success()),
        trace: trace.join("\n"),
    }
}

/// Whether [`spawn`] started this process.
pub fn is_child() -> bool {
    std::env::var_os(ENTROPY).is_some()
}

/// Runs a simulation with the selected bug, and exits if it fails. One that loops is killed after `cpu_seconds`.
pub fn run_child(cpu_seconds: u64, simulate: impl FnOnce() -> Result<(), String>) {
    let limit = Rlimit {
        current: Some(cpu_seconds),
        maximum: Some(cpu_seconds),
    };
    setrlimit(Resource::Cpu, limit).unwrap();
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        println!("broken: {}", panic.to_string().replace('\n', " "));
        hook(panic);
        // A panic would abort a real member's process too.
        std::process::exit(101);
    }));
    if let Some(bug) = injected_bug() {
        inject(bug);
    }
    if let Err(broken) = simulate() {
        println!("broken: {broken}");
        std::process::exit(1);
    }
}

/// The bug that `PONTOON_INJECTED_BUG` selects.
pub fn injected_bug() -> Option<InjectedBug> {
    let name = std::env::var("PONTOON_INJECTED_BUG")
        .ok()
        .filter(|name| !name.is_empty())?;
    let named = InjectedBug::ALL
        .into_iter()
        .find(|bug| format!("{bug:?}") == name);
    assert!(named.is_some(), "{name} is none of {:?}", InjectedBug::ALL);
    named
}
