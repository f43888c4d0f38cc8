//! `pontoon top` and its key bindings, in a pseudo-terminal.

use std::io::Write;
use std::num::NonZeroU16;
use std::process::{Child, Command, Stdio};

use parking_lot::Mutex;

use crate::support::cluster::{BINARY, PATIENCE, machine};
use crate::support::playground::Playground;
use crate::support::process::{kill_and_reap, wait_for};
use crate::support::programs::require;

/// The terminal is tall enough that no event scrolls off the screen during a test.
const ROWS: NonZeroU16 = NonZeroU16::new(200).unwrap();
const COLUMNS: NonZeroU16 = NonZeroU16::new(160).unwrap();
/// `top` hides the cursor after each frame.
const END_OF_FRAME: &[u8] = b"\x1b[?25l";

/// A command that runs in a pseudo-terminal created by `script`.
pub(super) struct Terminal {
    child: Child,
    transcript: std::path::PathBuf,
    replay: Mutex<Replay>,
}

/// `top` sends only the cells that have changed, so its screens are rebuilt with a terminal emulator.
struct Replay {
    emulator: vt100::Parser,
    /// The length of the transcript that the emulator has processed.
    processed: usize,
    frames: Vec<String>,
}

impl Replay {
    fn catch_up(&mut self, transcript: &[u8]) {
        let is_end = |bytes: &[u8]| bytes == END_OF_FRAME;
        while let Some(at) = transcript[self.processed..]
            .windows(END_OF_FRAME.len())
            .position(is_end)
        {
            let end = self.processed + at + END_OF_FRAME.len();
            self.emulator.process(&transcript[self.processed..end]);
            self.processed = end;
            self.frames.push(self.emulator.screen().contents());
        }
    }
}

impl Terminal {
    pub fn start(command: &str, transcript: std::path::PathBuf) -> Terminal {
        let child = Command::new(require("script"))
            .args([
                "-qfc",
                &format!("stty rows {ROWS} cols {COLUMNS}; exec {command}"),
            ])
            .arg(&transcript)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let replay = Replay {
            emulator: vt100::Parser::new(ROWS, COLUMNS, 0),
            processed: 0,
            frames: Vec::new(),
        };
        Terminal {
            child,
            transcript,
            replay: Mutex::new(replay),
        }
    }

    /// Passes all frames so far to `inspect`.
    fn with_frames<T>(&self, inspect: impl FnOnce(&[String]) -> T) -> T {
        let mut replay = self.replay.lock();
        replay.catch_up(&std::fs::read(&self.transcript).unwrap_or_default());
        inspect(&replay.frames)
    }

    /// The last complete screen.
    pub fn screen(&self) -> String {
        self.with_frames(|frames| frames.last().cloned().unwrap_or_default())
    }

    fn press(&mut self, keys: &[u8]) {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(keys).and_then(|()| stdin.flush()).unwrap();
    }

    /// Waits until `part` appears in a frame from number `from` on. Returns the number of the next frame.
    pub async fn await_output(&self, from: usize, part: &str) -> usize {
        wait_for(PATIENCE, part, || async {
            self.with_frames(|frames| {
                let has_appeared = frames[from..].iter().any(|frame| frame.contains(part));
                has_appeared.then_some(frames.len())
            })
        })
        .await
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

#[test(multi_thread)]
#[ignore = "needs script(1)"]
async fn key_bindings_kill_start_and_pause_a_member() {
    let _machine = machine().await;
    let playground = Playground::start();
    let dir = tempfile::tempdir().unwrap();
    let endpoints: Vec<String> = (1..=3).map(|member| playground.url(member)).collect();
    let command = format!(
        "{BINARY} top --cluster {} --endpoints {}",
        playground.data_dir().display(),
        endpoints.join(",")
    );
    let mut terminal = Terminal::start(&command, dir.path().join("transcript"));
    terminal.await_output(0, "★ leader").await;
    terminal.await_output(0, "\n127.0.0.1  ").await;
    // `top` is connected to node1, so killing node1 makes it fail over.
    let at = terminal.await_output(0, "via node1").await;
    terminal.press(b"k");
    let at = terminal.await_output(at, "node1 was killed").await;
    let at = terminal.await_output(at, "✕ no answer").await;
    let at = terminal.await_output(at, "via node").await;
    terminal.press(b"es");
    let at = terminal.await_output(at, "node1 is starting").await;
    // Each event is followed by its explanation.
    terminal.await_output(at, "node1 is reachable").await;
    terminal.await_output(at, "Requests to this member succeed").await;
    terminal.press(b"\x1b[Bp");
    let at = terminal.await_output(at, "node2 is paused").await;
    terminal.press(b"p");
    terminal.await_output(at, "node2 was resumed").await;
    terminal.press(b"q");
    let status = wait_for(PATIENCE, "top to exit", || {
        let status = terminal.child.try_wait().unwrap();
        async move { status }
    })
    .await;
    assert!(status.success());
}

#[test(multi_thread)]
#[ignore = "needs script(1)"]
async fn blocked_leader_is_shown_with_direction_and_failover() {
    let _machine = machine().await;
    let playground = Playground::start();
    playground
        .act(serde_json::json!({"act": "lead", "member": "node1"}))
        .await;
    let dir = tempfile::tempdir().unwrap();
    let command = format!(
        "{BINARY} top --cluster {} --endpoints {}",
        playground.data_dir().display(),
        playground.url(2)
    );
    let mut terminal = Terminal::start(&command, dir.path().join("transcript"));
    let at = terminal.await_output(0, "★ leader").await;
    terminal.press(b"o");
    terminal
        .await_output(at, "peer connections from node1 are blocked")
        .await;
    terminal.await_output(at, "(outbound-blocked)").await;
    terminal.await_output(at, "node1 cannot connect to").await;
    terminal.await_output(at, "because node1 cannot connect to").await;
    for (key, message) in [
        (b"o", "the firewall of node1 is open"),
        (b"d", "the disk of node1 takes 400 ms per sync"),
        (b"h", "the disk of node1 is hung"),
        (b"h", "the disk of node1 is healthy"),
    ] {
        terminal.press(key);
        terminal.await_output(at, message).await;
    }
}

#[test(multi_thread)]
#[ignore = "needs script(1)"]
async fn read_replica_is_shown_as_such() {
    let _machine = machine().await;
    let playground = Playground::start_with(&["--nodes", "1", "--replicas", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let command = format!("{BINARY} top --endpoints {}", playground.url(2));
    let terminal = Terminal::start(&command, dir.path().join("transcript"));
    terminal.await_output(0, "◇ replica").await;
}
