//! Runs `pontoon cluster` and injects faults through its control API.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cluster::{BINARY, PATIENCE};
use super::http::get;
use super::memory::memory_dir;
use super::process::{signal, tail, wait_for};

/// A running `pontoon cluster`. Dropping it shuts it down gracefully.
pub struct Playground {
    child: Child,
    banner: String,
    base: u16,
    dir: tempfile::TempDir,
}

impl Playground {
    /// Starts the cluster and waits until it is ready.
    pub fn start() -> Playground {
        Playground::start_with(&[])
    }

    /// Like `start`, with extra arguments. There are ports for three members.
    pub fn start_with(args: &[&str]) -> Playground {
        Playground::spawn(args).await_banner()
    }

    /// Like `start_with`, but does not wait.
    pub fn spawn(args: &[&str]) -> Playground {
        let dir = memory_dir();
        let base = Playground::free_base();
        let out = std::fs::File::create(dir.path().join("banner")).unwrap();
        let mut command = Command::new(BINARY);
        command
            .args(["cluster", "--base-port", &base.to_string(), "--data-dir"])
            .arg(dir.path().join("data"))
            .args(args)
            .stdin(Stdio::null())
            .stderr(out.try_clone().unwrap())
            .stdout(out);
        let child = command.spawn().unwrap();
        Playground {
            child,
            banner: String::new(),
            base,
            dir,
        }
    }

    /// Waits until the cluster is ready.
    pub fn await_banner(mut self) -> Playground {
        let deadline = Instant::now() + PATIENCE;
        while !self.banner.contains("Ctrl-C stops the cluster") {
            assert!(Instant::now() < deadline, "no banner: {}", self.banner);
            std::thread::sleep(Duration::from_millis(50));
            self.banner = self.output();
        }
        self
    }

    /// A `--base-port` that is free.
    pub fn free_base() -> u16 {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        // The members' ports are 10 apart, and below the range that `free_port` uses. They start above
        // 10080, to which browsers refuse to connect.
        let free = |base: &u16| {
            (0..3).all(|n| (0..2).all(|m| TcpListener::bind(("127.0.0.1", base + 10 * n + m)).is_ok()))
        };
        // Concurrent tests and test processes start at different offsets.
        let first = std::process::id() as u16 % 32 + NEXT.fetch_add(1, Ordering::Relaxed);
        let mut bases = (0..32).map(|n| 10_100 + 30 * ((first + n) % 32));
        bases.find(free).unwrap()
    }

    /// The process that started the members.
    pub fn process(&self) -> &Child {
        &self.child
    }

    /// The page's address, with the token.
    pub fn page(&self) -> &str {
        let mut lines = self.banner.lines().map(str::trim);
        lines.find(|line| line.contains("?token=")).unwrap()
    }

    /// Everything that it has printed.
    pub fn output(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("banner")).unwrap()
    }

    /// The page's token.
    pub fn token(&self) -> &str {
        self.page().split_once("?token=").unwrap().1
    }

    /// The directory that holds the members' data and logs.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Client URL of a member, counted from 1.
    pub fn url(&self, member: u16) -> String {
        format!("http://127.0.0.1:{}", self.base + 10 * (member - 1))
    }

    /// Sends a request to the control API, such as `{"act": "kill", "member": "node1"}`.
    pub async fn act(&self, request: Value) {
        let (status, body) = self.control("POST /do", &request.to_string()).await;
        assert_eq!(status, 200, "{request}: {body}");
    }

    /// Sets the mode of a member's `firewall` or `disk`. Members are counted from 1.
    pub async fn set(&self, member: u16, device: &str, mode: &str) {
        self.act(json!({"act": device, "member": format!("node{member}"), "mode": mode}))
            .await;
    }

    /// A member's entry in the control API's `/state`. Members are counted from 1.
    pub async fn member_state(&self, member: u16) -> Value {
        let (_, body) = self.control("GET /state", "").await;
        let mut state: Value = serde_json::from_str(&body).unwrap();
        state["members"][usize::from(member - 1)].take()
    }

    /// Sends a request to the control API and returns the status code and body. The request is written by
    /// hand, because the API checks the `Host` header.
    pub async fn control(&self, method_and_path: &str, body: &str) -> (u16, String) {
        let file = std::fs::read_to_string(self.data_dir().join("control")).unwrap();
        let (url, token) = file.trim().split_once(' ').unwrap();
        let host = url.trim_start_matches("http://");
        let request = format!(
            "{method_and_path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\
             Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        (status.unwrap(), body.to_string())
    }

    /// A member's own status. Members are counted from 1.
    pub async fn status(&self, member: u16) -> Value {
        let state = get(&self.url(member), "/ui/state").await.json();
        let mut members = state["members"].as_array().unwrap().iter();
        members.find(|member| member["here"] == true).unwrap()["figures"].clone()
    }

    /// Waits for a leader, counted from 1. All members must be running.
    pub async fn leader(&self) -> u16 {
        wait_for(PATIENCE, "a leader", || async {
            for member in 1..=3 {
                let status = self.status(member).await;
                if status["role"] == "leader" && !status["leader"].is_null() {
                    return Some(member);
                }
            }
            None
        })
        .await
    }

    /// Runs a subcommand with all members as its endpoints, asserts that it succeeds, and returns stdout.
    pub fn pontoon(&self, args: &[&str]) -> String {
        let result = self.try_pontoon(args);
        result.unwrap_or_else(|error| panic!("pontoon {args:?} failed: {error}"))
    }

    /// Like `pontoon`, but returns the stderr of a failed command as the error.
    pub fn try_pontoon(&self, args: &[&str]) -> Result<String, String> {
        let endpoints: Vec<String> = (1..=3).map(|member| self.url(member)).collect();
        let output = Command::new(BINARY)
            .args(args)
            .args(["--endpoints", &endpoints.join(",")])
            .output();
        let output = output.unwrap();
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for member in ["node1", "node2", "node3"] {
                let log = self.dir.path().join("data").join(format!("{member}.log"));
                eprintln!("--- end of the log of {member}:\n{}", tail(&log));
            }
        }
        // It may have been killed by the test.
        if let Ok(None) = self.child.try_wait() {
            signal(&self.child, "TERM");
        }
        let _ = self.child.wait();
    }
}
