//! The logging settings.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use tracing_subscriber::EnvFilter;

use super::kind::items;
use super::sources::Values;

/// The level, format and outputs of the log.
#[derive(Debug, Clone, PartialEq)]
pub struct Logging {
    /// `--log-level`, as comma-separated directives for `tracing`.
    pub level: String,
    /// `--log-format`.
    pub format: LogFormat,
    /// `--log-outputs`.
    pub outputs: Vec<LogOutput>,
    /// `--log-rotation-config-json`; `None` disables rotation.
    pub rotation: Option<Rotation>,
    /// `--audit-log-file`; `None` writes the audit log to `outputs`.
    pub audit_file: Option<PathBuf>,
}

impl Logging {
    /// Whether a log file is in this directory or below it. Neither needs to exist.
    pub fn has_file_in(&self, dir: &Path) -> bool {
        let Ok(dir) = std::path::absolute(dir) else {
            return false;
        };
        let files = self.outputs.iter().filter_map(|output| match output {
            LogOutput::File(path) => Some(path),
            LogOutput::Stderr | LogOutput::Stdout => None,
        });
        let mut files = files.chain(&self.audit_file);
        files.any(|path| std::path::absolute(path).is_ok_and(|path| path.starts_with(&dir)))
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Pretty on a terminal, JSON elsewhere.
    Auto,
    /// Human-readable text.
    Pretty,
    /// JSON with etcd's field names.
    Json,
}

/// A log destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error, where systemd and containers expect logs.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, opened for appending.
    File(PathBuf),
}

/// When to rotate a log file, and how to retain rotated files.
#[derive(Debug, Clone, PartialEq)]
pub struct Rotation {
    /// The size at which a file is rotated.
    pub bytes: u64,
    /// How long rotated files are kept; `None` means forever.
    pub keep_for: Option<Duration>,
    /// How many rotated files are kept; `None` means all.
    pub keep: Option<usize>,
    /// Whether rotated files are compressed.
    pub compress: bool,
}

/// etcd's field names, in MB and days. `localtime` has no effect: the names of rotated files always use UTC.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RotationJson {
    maxsize: u64,
    maxage: u64,
    maxbackups: usize,
    #[serde(rename = "localtime")]
    _localtime: bool,
    compress: bool,
}

impl Values {
    /// Validates the logging settings.
    pub fn logging(&self) -> anyhow::Result<Logging> {
        let format = match self.get("log-format") {
            "pretty" | "console" => LogFormat::Pretty,
            "json" => LogFormat::Json,
            _ => LogFormat::Auto,
        };
        let output = |name: String| match name.as_str() {
            // systemd reads a service's stderr into its journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            _ => LogOutput::File(name.into()),
        };
        let outputs: Vec<LogOutput> = self.list("log-outputs").into_iter().map(output).collect();
        let rotation = self.boolean("enable-log-rotation").then_some(self.rotation()?);
        let has_file = outputs.iter().any(|output| matches!(output, LogOutput::File(_)));
        let audit_file: Option<PathBuf> = self.optional("audit-log-file");
        if audit_file
            .clone()
            .is_some_and(|path| outputs.contains(&LogOutput::File(path)))
        {
            bail!("{}: must differ from --log-outputs", self.label("audit-log-file"));
        }
        if rotation.is_some() && !has_file && audit_file.is_none() {
            bail!(
                "{}: requires a file in --log-outputs",
                self.label("enable-log-rotation")
            );
        }
        Ok(Logging {
            level: filter(self.get("log-level")).with_context(|| self.label("log-level"))?,
            format,
            outputs,
            rotation,
            audit_file,
        })
    }

    fn rotation(&self) -> anyhow::Result<Rotation> {
        let name = "log-rotation-config-json";
        let json: RotationJson = match self.get(name) {
            "" => RotationJson::default(),
            // Go matches field names case-insensitively.
            text => serde_json::from_str(&text.to_lowercase()).with_context(|| self.label(name))?,
        };
        Ok(Rotation {
            // As in etcd, 0 selects the default.
            bytes: if json.maxsize == 0 { 100 } else { json.maxsize }.saturating_mul(1 << 20),
            keep_for: (json.maxage > 0).then(|| Duration::from_secs(json.maxage.saturating_mul(24 * 3600))),
            keep: (json.maxbackups > 0).then_some(json.maxbackups),
            compress: json.compress,
        })
    }
}

/// Parses a list of `LEVEL` and `TARGET=LEVEL`. `tracing` would read a misspelled level as a target, and log
/// nothing else.
fn filter(text: &str) -> anyhow::Result<String> {
    const EXPECTED: &str =
        "expected error, warn, info, debug or trace, or a filter such as warn,pontoon=debug";
    let directive = |item: &str| {
        let (target, level) = item.split_at(item.rfind('=').map_or(0, |at| at + 1));
        match level.to_ascii_lowercase().as_str() {
            // etcd's levels above error.
            "dpanic" | "panic" | "fatal" => Ok(format!("{target}error")),
            level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => Ok(format!("{target}{level}")),
            _ => bail!(EXPECTED),
        }
    };
    let filter = items(text)
        .map(directive)
        .collect::<anyhow::Result<Vec<_>>>()?
        .join(",");
    ensure!(
        !filter.is_empty() && EnvFilter::try_new(&filter).is_ok(),
        EXPECTED
    );
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::super::tests::gather;
    use super::*;

    fn logging(given: &[&str]) -> anyhow::Result<Logging> {
        gather(given, &[])?.logging()
    }

    #[test]
    fn log_level_is_a_level_or_a_filter() {
        let level = |text: &str| logging(&["--log-level", text]).map(|logging| logging.level).ok();
        for (text, expected) in [
            ("", "info"),
            ("WARN", "warn"),
            ("fatal", "error"),
            ("warn, pontoon::raft=Debug,", "warn,pontoon::raft=debug"),
        ] {
            assert_eq!(level(text).as_deref(), Some(expected));
        }
        for text in [
            "warning",
            "0",
            "false",
            ",",
            "warn,pontoon",
            "pontoon=loud",
            "a=b=info",
        ] {
            assert_eq!(level(text), None, "{text}");
        }
    }

    #[test]
    fn outputs_are_streams_or_files() {
        let outputs = |text: &str| logging(&["--log-outputs", text]).unwrap().outputs;
        assert_eq!(outputs("default"), [LogOutput::Stderr]);
        assert_eq!(
            outputs("stdout, /var/log/a.log,"),
            [LogOutput::Stdout, LogOutput::File("/var/log/a.log".into())]
        );
        assert_eq!(outputs(""), [LogOutput::Stderr]);
    }

    #[test]
    fn rotation_uses_etcds_units_and_defaults() {
        let rotated = |json: &str| {
            let given = [
                "--log-outputs=a.log",
                "--enable-log-rotation",
                "--log-rotation-config-json",
                json,
            ];
            logging(&given).map(|logging| logging.rotation.unwrap())
        };
        let rotation = rotated(r#"{"maxsize": 2, "maxage": 1, "maxbackups": 3, "compress": true}"#).unwrap();
        let expected = Rotation {
            bytes: 2 << 20,
            keep_for: Some(Duration::from_hours(24)),
            keep: Some(3),
            compress: true,
        };
        assert_eq!(rotation, expected);
        assert_eq!(rotated("{}").unwrap().bytes, 100 << 20);
        assert!(rotated("{\"maxsise\": 1}").is_err());
    }

    #[test]
    fn rotation_needs_a_file() {
        let error = logging(&["--enable-log-rotation"]).unwrap_err().to_string();
        assert!(error.contains("requires a file"), "{error}");
        assert_eq!(logging(&[]).unwrap().rotation, None);
    }
}
