//! An output of the log, with the thread that writes its [queue](crate::process::log_queue).

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use pontoon_cli::terminal::shown::shown_lines;

use crate::audit;
use crate::process::log_queue::{self, LogQueue};

/// The pause before a non-blocking pipe that was full is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A destination for lines. No method waits for it.
#[derive(Clone)]
pub struct Output {
    queue: Arc<LogQueue>,
    pub is_terminal: bool,
}

impl Output {
    /// Starts the thread for stdout or stderr.
    pub fn stream(name: &str, stream: impl AsFd + IsTerminal + Send + 'static) -> io::Result<Output> {
        Ok(Output {
            is_terminal: stream.is_terminal(),
            ..Output::start(name.to_string(), Unlocked(stream))?
        })
    }

    /// Starts a thread that runs until the process exits.
    pub fn start(name: String, destination: impl Write + Send + 'static) -> io::Result<Output> {
        let queue = LogQueue::register();
        let output = Output {
            queue: queue.clone(),
            is_terminal: false,
        };
        let mut writer = LineWriter {
            destination,
            is_mid_line: false,
        };
        std::thread::Builder::new()
            .name("log".to_string())
            .spawn(move || {
                // It is an error, so that every `--log-level` shows it.
                let report = |lines: u64| tracing::error!(output = name, lines, "dropped log lines");
                loop {
                    queue.write_next(|line| writer.write(line), report);
                }
            })?;
        Ok(output)
    }

    /// Queues a line. One with colors cannot be escaped as a whole, and its fields already are.
    pub fn push(&self, line: &[u8], has_colors: bool) {
        if self.is_terminal && !has_colors {
            self.queue.push(shown_lines(line).as_bytes());
        } else {
            self.queue.push(line);
        }
    }

    /// Starts a thread that writes the audit log of the member with this name here.
    pub fn receive_audit_log(self, member: String) -> io::Result<()> {
        let events = audit::Queue::register();
        log_queue::before_flush(audit::flush);
        let mut was_written = true;
        let mut write = move |text: &[u8]| {
            let is_written = if self.is_terminal {
                self.queue.push_and_wait(shown_lines(text).as_bytes())
            } else {
                self.queue.push_and_wait(text)
            };
            // The record of the gap is lost too if the member exits before this output works again.
            if std::mem::replace(&mut was_written, is_written) && !is_written {
                tracing::error!(
                    "failed to write the audit log: events are lost until its output works again"
                );
            }
            is_written
        };
        let thread = std::thread::Builder::new().name("audit".to_string());
        thread
            .spawn(move || {
                loop {
                    events.write_next(&member, &mut write);
                }
            })
            .map(drop)
    }

    /// Queues the reason for an exit, after the lines of all outputs.
    pub fn push_last(&self, text: &str) {
        if self.is_terminal {
            self.queue.push_last(shown_lines(text.as_bytes()).as_bytes());
        } else {
            self.queue.push_last(text.as_bytes());
        }
    }
}

/// Bypasses the lock of a standard stream. A stalled write would hold it, and block all its other users.
struct Unlocked<S>(S);

impl<S: AsFd> Write for Unlocked<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(&self.0, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts each line on a line of its own, even if a full volume has truncated the previous one.
struct LineWriter<W> {
    destination: W,
    is_mid_line: bool,
}

impl<W: Write> LineWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_mid_line {
            self.write_all(b"\n")?;
        }
        self.write_all(line)
    }

    fn write_all(&mut self, mut rest: &[u8]) -> io::Result<()> {
        while !rest.is_empty() {
            match self.destination.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    rest = &rest[count..];
                    self.is_mid_line = !rest.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(RETRY_PAUSE),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_after_a_truncated_one_starts_on_a_new_line() {
        let mut before = [0; 4];
        let mut after = [0; 6];
        let mut writer = LineWriter {
            destination: &mut before[..],
            is_mid_line: false,
        };
        writer.write(b"truncated\n").unwrap_err();
        writer.write(b"lost\n").unwrap_err();
        writer.destination = &mut after[..];
        writer.write(b"next\n").unwrap();
        assert_eq!((&before, &after), (b"trun", b"\nnext\n"));
    }
}
