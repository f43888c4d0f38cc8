//! Logging for a member: the filter, the line format ([`json`]) and the outputs ([`file`](mod@file)).

mod file;
mod json;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::file::LogFile;
use crate::config::{LogFormat, LogOutput, Logging};
use crate::port::listen::refusals::H2Errors;

/// Initializes logging.
pub fn init(settings: &Logging) -> anyhow::Result<()> {
    let outputs: anyhow::Result<Vec<Output>> = settings
        .outputs
        .iter()
        .map(|output| {
            Ok(match output {
                LogOutput::Stderr => Output::Stderr,
                LogOutput::Stdout => Output::Stdout,
                LogOutput::File(path) => Output::File(LogFile::open(path, settings.rotation.clone())?),
            })
        })
        .collect();
    let outputs = Outputs(outputs?);
    let is_pretty = match settings.format {
        LogFormat::Auto => matches!(outputs.0[..], [Output::Stderr]) && io::stderr().is_terminal(),
        LogFormat::Pretty => true,
        LogFormat::Json => false,
    };
    let has_colors = is_pretty && outputs.0.iter().all(Output::is_terminal);
    let (filter, h2_errors) = filter(&settings.level)?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(has_colors)
        .with_writer(Arc::new(outputs));
    if is_pretty {
        subscriber.with_target(false).finish().with(h2_errors).init()
    } else {
        let subscriber = subscriber.event_format(json::EtcdJson);
        subscriber.finish().with(h2_errors).init()
    }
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

enum Output {
    Stderr,
    Stdout,
    File(LogFile),
}

impl Output {
    fn is_terminal(&self) -> bool {
        match self {
            Output::Stderr => io::stderr().is_terminal(),
            Output::Stdout => io::stdout().is_terminal(),
            Output::File(_) => false,
        }
    }

    fn write(&self, line: &[u8]) -> io::Result<()> {
        match self {
            Output::Stderr => io::stderr().write_all(line),
            Output::Stdout => io::stdout().write_all(line),
            Output::File(file) => file.write(line),
        }
    }
}

/// Writes each line to every output.
struct Outputs(Vec<Output>);

impl Write for &Outputs {
    /// Receives whole lines. A failing output does not prevent writes to the others.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let results: Vec<io::Result<()>> = self.0.iter().map(|output| output.write(line)).collect();
        results.into_iter().collect::<io::Result<()>>()?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
