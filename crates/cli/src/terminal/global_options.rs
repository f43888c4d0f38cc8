//! The options that all client commands share, from flags and from the environment.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, Parser};
use pontoon_client::Label;
use pontoon_proto::go;

use super::args::parse_go_duration;
use super::error::CommandError;
use super::format::OutputFormat;
use super::output;
use super::profile::{Profile, REPLACED_OPTIONS};
use super::program::Program;

/// The prefixes of variables, in the order of their precedence.
const PREFIXES: [&str; 2] = ["PONTOONCTL_", "ETCDCTL_"];

/// The options that all client commands accept, before or after the subcommand.
#[derive(Parser)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Endpoints to connect to, comma-separated
    #[arg(
        long,
        value_name = "VALUE",
        default_value = "127.0.0.1:2379",
        value_delimiter = ','
    )]
    pub(super) endpoints: Vec<String>,
    /// File with the endpoints and credentials, as `pontoon cert user` writes it
    #[arg(long, value_name = "FILE")]
    pub(crate) profile: Option<String>,
    /// User to authenticate as, NAME:PASSWORD; prompts for the password if it is omitted
    #[arg(long, value_name = "VALUE")]
    pub(super) user: Option<String>,
    /// Password; if set, --user must contain only the name
    #[arg(long, value_name = "VALUE")]
    pub(super) password: Option<String>,
    /// Authenticate with an SSH key instead of a password: a private key such as ~/.ssh/id_ed25519, or the
    /// public key if ssh-agent holds the private key
    #[arg(long, value_name = "VALUE")]
    pub(super) identity: Option<String>,
    /// Output format: simple, json, fields, table or protobuf
    #[arg(short, long, value_name = "VALUE", default_value = "simple")]
    pub(super) write_out: String,
    /// Label to record with each write, by which `history --label` and `revert --label` select it
    #[arg(long, value_name = "VALUE")]
    pub(crate) write_label: Option<Label>,
    /// Print bytes in hexadecimal
    #[arg(long)]
    pub(super) hex: bool,
    /// Authenticate with this externally signed JWT instead of logging in
    #[arg(long, value_name = "VALUE")]
    pub(super) auth_jwt_token: Option<String>,
    /// Accepted for compatibility with etcdctl; this client has no such limit
    #[arg(long, value_name = "VALUE", hide = true)]
    pub(super) max_request_bytes: Option<String>,
    /// Accepted for compatibility with etcdctl; this client has no such limit
    #[arg(long, value_name = "VALUE", hide = true)]
    pub(super) max_recv_bytes: Option<String>,
    /// Timeout for each connection attempt
    #[arg(long, value_name = "VALUE", default_value = "800ms", value_parser = parse_go_duration)]
    pub(super) dial_timeout: Duration,
    /// Timeout for each request, including the wait for a server that is starting
    #[arg(long, value_name = "VALUE", default_value = "10s", value_parser = parse_go_duration)]
    pub(super) command_timeout: Duration,
    /// How long a connection may be idle before it is pinged
    #[arg(long, value_name = "VALUE", default_value = "10s", value_parser = parse_go_duration)]
    pub(super) keepalive_time: Duration,
    /// How long to wait for a ping response
    #[arg(long, value_name = "VALUE", default_value = "6s", value_parser = parse_go_duration)]
    pub(super) keepalive_timeout: Duration,
    /// TLS: CA certificates to trust (PEM) [default: the system's CAs]
    #[arg(long, value_name = "VALUE")]
    pub(super) cacert: Option<String>,
    /// TLS: client certificate (PEM)
    #[arg(long, value_name = "VALUE")]
    pub(super) cert: Option<String>,
    /// TLS: private key for --cert (PEM)
    #[arg(long = "key", value_name = "VALUE")]
    pub(super) key_file: Option<String>,
    /// TLS: accept any server certificate, without verifying the server's identity
    #[arg(long)]
    pub(super) insecure_skip_tls_verify: bool,
    /// If false, use https:// for endpoints without a scheme
    #[arg(long, value_name = "VALUE")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go::boolean)]
    pub(super) insecure_transport: Option<bool>,
    /// Log each request to stderr
    #[arg(long)]
    pub debug: bool,
    /// Domain whose DNS SRV records list the endpoints; replaces --endpoints
    #[arg(short, long, value_name = "VALUE")]
    pub(super) discovery_srv: Option<String>,
    /// Suffix of the SRV service names: _etcd-client-NAME and _etcd-client-ssl-NAME
    #[arg(long, value_name = "VALUE")]
    pub(super) discovery_srv_name: Option<String>,
    /// DNS servers to query, such as 127.0.0.1:8600, comma-separated [default: the system's resolvers]
    #[arg(long, value_name = "VALUE")]
    pub(super) discovery_nameserver: Option<String>,
    /// If false, ignore SRV records without TLS
    #[arg(long, value_name = "VALUE")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go::boolean)]
    pub(super) insecure_discovery: Option<bool>,
    #[arg(skip)]
    pub(super) connection_arguments: Vec<String>,
    /// The names of the options that a flag or a variable has set.
    #[arg(skip)]
    pub(super) given: BTreeMap<String, Source>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Flag,
    Variable,
}

impl GlobalOptions {
    /// Takes each option from the command line, then from `PONTOONCTL_…` or `ETCDCTL_…` in the environment,
    /// and falls back to its default. A profile hides the variables that rank below its own source. `matches` are those of the root command, and `disabled` has the switches
    /// that it sets to false.
    ///
    /// Clap's `env` is not used: it supports only one variable per option, and it counts a variable as an
    /// argument, so a command without arguments would no longer print its help.
    pub fn resolve(matches: &ArgMatches, disabled: &[String]) -> Result<GlobalOptions, clap::Error> {
        let mut words = vec![OsString::from(Program::current().name())];
        let mut given = BTreeMap::new();
        let command = GlobalOptions::command();
        let above_profile = prefixes_above_profile(matches, &command);
        for arg in command.get_arguments() {
            let name = arg.get_long().unwrap_or_default();
            let prefixes = if REPLACED_OPTIONS.contains(&name) {
                above_profile
            } else {
                &PREFIXES
            };
            let (value, source) = match flag_value(matches, arg) {
                Some(value) => (value, Source::Flag),
                None if disabled.iter().any(|switch| switch == name) => continue,
                None => match variable_value(arg, prefixes) {
                    Some(value) => (value.into(), Source::Variable),
                    None => continue,
                },
            };
            given.insert(name.to_string(), source);
            if arg.get_action().takes_values() {
                words.push([OsStr::new(&format!("--{name}")), &value].join(OsStr::new("=")));
            } else if value == "true" {
                words.push(format!("--{name}").into());
            }
        }
        let mut options = GlobalOptions {
            connection_arguments: connection_arguments(matches),
            given,
            ..GlobalOptions::try_parse_from(words)?
        };
        // Without `--cert`, `user add` treats `--key` as an SSH public key.
        let user_command = matches
            .subcommand_matches("user")
            .and_then(ArgMatches::subcommand_name);
        if user_command == Some("add")
            && options.cert.is_none()
            && options.given.get("key") == Some(&Source::Flag)
        {
            options.key_file = None;
        }
        Ok(options)
    }

    /// The options from the command line that a suggested command needs to reach the same cluster. Passwords
    /// and tokens are left out.
    pub(crate) fn connection_arguments(&self) -> &[String] {
        &self.connection_arguments
    }

    /// The contents of `--profile`, or an empty profile.
    pub(crate) fn read_profile(&self) -> Result<Profile, CommandError> {
        let path = self.profile.as_deref().filter(|path| !path.is_empty());
        path.map_or_else(|| Ok(Profile::default()), |path| Profile::read(Path::new(path)))
    }

    pub(crate) fn has_user(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// `--command-timeout`, unless it has its default value.
    pub fn given_timeout(&self) -> Option<Duration> {
        self.given
            .contains_key("command-timeout")
            .then_some(self.command_timeout)
    }

    /// The output format of a command that makes no connection. etcdctl reads no variables for those.
    pub fn offline_format(&self) -> Result<OutputFormat, CommandError> {
        if Program::current().is_etcds() && self.given.get("write-out") == Some(&Source::Variable) {
            return Ok(OutputFormat::Simple);
        }
        OutputFormat::parse(&self.write_out)
    }
}

fn flag_value(matches: &ArgMatches, arg: &Arg) -> Option<OsString> {
    let id = arg.get_id().as_str();
    let is_given = matches.value_source(id) == Some(ValueSource::CommandLine);
    let values = matches.get_raw(id).filter(|_| is_given)?;
    Some(Vec::from_iter(values).join(OsStr::new(",")))
}

/// The prefixes of the variables that take precedence over the profile, or all of them if there is none.
fn prefixes_above_profile(matches: &ArgMatches, command: &clap::Command) -> &'static [&'static str] {
    let mut arguments = command.get_arguments();
    let profile = arguments
        .find(|arg| arg.get_id() == "profile")
        .expect("it is a global option");
    match flag_value(matches, profile) {
        Some(path) if !path.is_empty() => &[],
        None if variable_value(profile, &PREFIXES).is_some() => &PREFIXES[..1],
        _ => &PREFIXES,
    }
}

/// As in etcdctl, an empty variable is unset.
fn variable_value(arg: &Arg, prefixes: &[&str]) -> Option<String> {
    let name = arg.get_long()?.to_uppercase().replace('-', "_");
    let (variable, value) = prefixes.iter().find_map(|prefix| {
        let variable = format!("{prefix}{name}");
        let value = std::env::var(&variable).ok().filter(|value| !value.is_empty())?;
        Some((variable, value))
    })?;
    let kind = arg.get_value_parser().type_id();
    // etcdctl does not fail for an invalid variable. False is the safe value of every switch.
    if kind == TypeId::of::<bool>() {
        let warn = |error: &&str| output::error_line(format!("warning: {variable}: {error}; using false"));
        return Some(go::boolean(&value).inspect_err(warn).unwrap_or(false).to_string());
    }
    if kind == TypeId::of::<Duration>()
        && Program::current().is_etcds()
        && let Err(error) = parse_go_duration(&value)
    {
        output::error_line(format!("warning: ignored {variable}: {error}"));
        return None;
    }
    Some(value)
}

fn connection_arguments(matches: &ArgMatches) -> Vec<String> {
    let command = GlobalOptions::command();
    let words = command.get_arguments().filter_map(|arg| {
        let value = flag_value(matches, arg)?;
        let value = value.to_string_lossy();
        match arg.get_long()? {
            "password" | "auth-jwt-token" | "write-out" | "write-label" | "hex" | "debug" => None,
            "user" => Some(format!("--user={}", value.split(':').next()?)),
            name if arg.get_action().takes_values() => Some(format!("--{name}={value}")),
            name => Some(format!("--{name}")),
        }
    });
    words.collect()
}
