//! Logging for a member or an archiver: the filter, the line format ([`json`]) and the outputs ([`output`],
//! [`file`](mod@file)). Neither process waits for its log, or fails because of it.

mod file;
mod json;
mod output;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use pontoon_cli::terminal::log_fields::EscapedFields;
use pontoon_cli::terminal::output::redirect_errors;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::file::LogFile;
use self::output::Output;
use crate::config::{LogFormat, LogOutput, Logging, Rotation};
use crate::port::listen::refusals::H2Errors;

/// The most permissions that a log file and an audit file may have.
const LOG_MODE: u32 = 0o666;
const AUDIT_MODE: u32 = 0o640;
/// Bounds the audit files unless `--enable-log-rotation` is set.
const AUDIT_ROTATION: Rotation = Rotation {
    bytes: 100 << 20,
    keep_for: None,
    keep: Some(9),
    compress: false,
};

static STDERR: OnceLock<Output> = OnceLock::new();

/// Sends everything for stderr through a queue from now on, including the final error and a panic's message.
pub fn queue_stderr() -> io::Result<()> {
    stderr().map(drop)
}

fn stderr() -> io::Result<Output> {
    if let Some(stderr) = STDERR.get() {
        return Ok(stderr.clone());
    }
    let started = Output::stream("stderr", io::stderr())?;
    let stderr = STDERR.get_or_init(|| started);
    redirect_errors(move |text| stderr.push_last(text));
    Ok(stderr.clone())
}

/// Queues the message of a panic, because the default hook would wait for stderr. Returns false if stderr has
/// no queue.
pub fn queue_panic(panic: &PanicHookInfo<'_>) -> bool {
    let Some(stderr) = STDERR.get() else { return false };
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &format!("stack backtrace:\n{backtrace}");
    }
    stderr.push_last(&text);
    true
}

/// Initializes the log and the audit log of the member with this name.
pub fn init(settings: &Logging, member: &str) -> anyhow::Result<()> {
    let start = |output: &LogOutput| {
        let started = match output {
            LogOutput::Stderr => stderr(),
            LogOutput::Stdout => Output::stream("stdout", io::stdout()),
            LogOutput::File(path) => Output::start(
                path.display().to_string(),
                LogFile::open(path, settings.rotation.clone(), LOG_MODE)
                    .with_context(|| format!("--log-outputs {}", path.display()))?,
            ),
        };
        started.context("cannot start a thread")
    };
    let outputs: Vec<Output> = settings
        .outputs
        .iter()
        .map(start)
        .collect::<anyhow::Result<_>>()?;
    let audit_outputs = match &settings.audit_file {
        Some(path) => vec![start_audit_file(path, settings.rotation.clone())?],
        None => outputs.clone(),
    };
    for output in audit_outputs {
        output
            .receive_audit_log(member.to_string())
            .context("cannot start a thread")?;
    }
    let is_terminal = outputs.iter().all(|output| output.is_terminal);
    let is_pretty = match settings.format {
        LogFormat::Auto => settings.outputs == [LogOutput::Stderr] && is_terminal,
        LogFormat::Pretty => true,
        LogFormat::Json => false,
    };
    let has_colors = is_pretty && is_terminal;
    let (filter, h2_errors) = filter(&settings.level)?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(has_colors)
        .with_writer(Arc::new(Outputs { outputs, has_colors }));
    if is_pretty {
        let subscriber = subscriber.fmt_fields(EscapedFields);
        subscriber.with_target(false).finish().with(h2_errors).init()
    } else {
        let subscriber = subscriber.event_format(json::EtcdJson);
        subscriber.finish().with(h2_errors).init()
    }
    Ok(())
}

fn start_audit_file(path: &Path, rotation: Option<Rotation>) -> anyhow::Result<Output> {
    let name = path.display().to_string();
    let file = LogFile::open(path, Some(rotation.unwrap_or(AUDIT_ROTATION)), AUDIT_MODE);
    let file = file.with_context(|| format!("--audit-log-file {name}"))?;
    Output::start(name, file).context("cannot start a thread")
}

/// Initializes the log of an archiver, which is plain text on stderr.
pub fn init_for_archiver(is_debug: bool) -> io::Result<()> {
    let outputs = Outputs {
        outputs: vec![stderr()?],
        has_colors: false,
    };
    tracing_subscriber::fmt()
        .with_env_filter(if is_debug { "pontoon=debug" } else { "pontoon=info" })
        .with_ansi(false)
        .with_writer(Arc::new(outputs))
        .with_target(false)
        .init();
    Ok(())
}

/// Also returns the layer that intercepts h2's events, unless the user has selected those for the log.
fn filter(level: &str) -> anyhow::Result<(EnvFilter, Option<H2Errors>)> {
    let filter = match std::env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty()) {
        Some(filter) => filter,
        // openraft logs every step, and logs every request abandoned by its caller as an error. The important
        // events are logged from its metrics instead.
        None if !level.contains(['=', ',']) => format!("{level},openraft=off,sled=warn,h2=warn"),
        None => level.to_string(),
    };
    let chosen =
        EnvFilter::try_new(&filter).map_err(|error| anyhow::anyhow!("--log-level {level:?}: {error}"))?;
    if logs_h2_details(&filter) {
        return Ok((chosen, None));
    }
    Ok((chosen.add_directive("h2=debug".parse()?), Some(H2Errors)))
}

fn logs_h2_details(filter: &str) -> bool {
    let targets = filter.parse::<Targets>();
    targets.map_or(true, |targets| targets.would_enable("h2::codec", &Level::DEBUG))
}

/// Queues each line for every output.
struct Outputs {
    outputs: Vec<Output>,
    has_colors: bool,
}

impl Write for &Outputs {
    /// Receives whole lines. It must not fail: the subscriber would print the error with `eprintln!`, which
    /// can block or panic.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for output in &self.outputs {
            output.push(line, self.has_colors);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
