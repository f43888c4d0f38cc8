//! Logging for a member: the filter, the line format ([`json`]) and the outputs ([`file`](mod@file)).

mod file;
mod json;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use pontoon_cli::terminal::log_fields::EscapedFields;
use pontoon_cli::terminal::output;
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
    let outputs = outputs?;
    let is_pretty = match settings.format {
        LogFormat::Auto => matches!(outputs[..], [Output::Stderr]) && io::stderr().is_terminal(),
        LogFormat::Pretty => true,
        LogFormat::Json => false,
    };
    let has_colors = is_pretty && outputs.iter().all(Output::is_terminal);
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

    /// Only the fields of a line with colors are escaped, and that has been done.
    fn write(&self, line: &[u8], has_colors: bool) -> io::Result<()> {
        match self {
            Output::Stderr if has_colors => io::stderr().write_all(line),
            Output::Stdout if has_colors => io::stdout().write_all(line),
            Output::Stderr => output::write_to(io::stderr(), line),
            Output::Stdout => output::write_to(io::stdout(), line),
            Output::File(file) => file.write(line),
        }
    }
}

/// Writes each line to every output.
struct Outputs {
    outputs: Vec<Output>,
    has_colors: bool,
}

impl Write for &Outputs {
    /// Receives whole lines. A failing output does not prevent writes to the others.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let results = Vec::from_iter(
            self.outputs
                .iter()
                .map(|output| output.write(line, self.has_colors)),
        );
        results.into_iter().collect::<io::Result<()>>()?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
