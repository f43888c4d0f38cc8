//! The options that all client commands share, and the client that is built from them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use pontoon_client::{Client, Identity, Options};
use pontoon_transport::address::is_encrypted;
use pontoon_transport::dns::{Resolver, parse_servers};
use pontoon_transport::tls::{ClientTls, Files};

use super::args::parse_duration;
use super::error::{CommandError, exit};
use super::format::{self, OutputFormat, Printable, Style};
use super::{output, password};

/// The SRV service under which etcd publishes client URLs.
const SERVICE: &str = "etcd-client";

/// The options that all client commands accept, before or after the subcommand.
#[derive(clap::Parser)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Endpoints to connect to, comma-separated
    #[arg(
        long,
        value_name = "VALUE",
        default_value = "127.0.0.1:2379",
        value_delimiter = ','
    )]
    endpoints: Vec<String>,
    /// User to authenticate as, NAME:PASSWORD; prompts for the password if it is omitted
    #[arg(long, value_name = "VALUE")]
    user: Option<String>,
    /// Password; if set, --user must contain only the name
    #[arg(long, value_name = "VALUE")]
    password: Option<String>,
    /// Authenticate with an SSH key instead of a password: a private key such as ~/.ssh/id_ed25519, or the
    /// public key if ssh-agent holds the private key
    #[arg(long, value_name = "VALUE")]
    identity: Option<String>,
    /// Output format: simple, json, fields, table or protobuf
    #[arg(short, long, value_name = "VALUE", default_value = "simple")]
    write_out: String,
    /// Print bytes in hexadecimal
    #[arg(long)]
    hex: bool,
    /// Authenticate with this externally signed JWT instead of logging in
    #[arg(long, value_name = "VALUE")]
    auth_jwt_token: Option<String>,
    /// Accepted for compatibility with etcdctl; this client has no such limit
    #[arg(long, value_name = "VALUE", hide = true)]
    max_request_bytes: Option<String>,
    /// Accepted for compatibility with etcdctl; this client has no such limit
    #[arg(long, value_name = "VALUE", hide = true)]
    max_recv_bytes: Option<String>,
    /// Timeout for each connection attempt
    #[arg(long, value_name = "VALUE", default_value = "800ms")]
    dial_timeout: String,
    /// Timeout for each request
    #[arg(long, value_name = "VALUE", default_value = "10s")]
    command_timeout: String,
    /// How long a connection may be idle before it is pinged
    #[arg(long, value_name = "VALUE", default_value = "10s")]
    keepalive_time: String,
    /// How long to wait for a ping response
    #[arg(long, value_name = "VALUE", default_value = "6s")]
    keepalive_timeout: String,
    /// TLS: CA certificates to trust (PEM) [default: the system's CAs]
    #[arg(long, value_name = "VALUE")]
    cacert: Option<String>,
    /// TLS: client certificate (PEM)
    #[arg(long, value_name = "VALUE")]
    cert: Option<String>,
    /// TLS: private key for --cert (PEM)
    #[arg(long = "key", value_name = "VALUE")]
    key_file: Option<String>,
    /// TLS: accept any server certificate, without verifying the server's identity
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// If false, use https:// for endpoints without a scheme
    #[arg(long, value_name = "VALUE")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<String>,
    /// Log each request to stderr
    #[arg(long)]
    debug: bool,
    /// Domain whose DNS SRV records list the endpoints; replaces --endpoints
    #[arg(short, long, value_name = "VALUE")]
    discovery_srv: Option<String>,
    /// Suffix of the SRV service names: _etcd-client-NAME and _etcd-client-ssl-NAME
    #[arg(long, value_name = "VALUE")]
    discovery_srv_name: Option<String>,
    /// DNS servers to query, such as 127.0.0.1:8600, comma-separated [default: the system's resolvers]
    #[arg(long, value_name = "VALUE")]
    discovery_nameserver: Option<String>,
    /// If false, ignore SRV records without TLS
    #[arg(long, value_name = "VALUE")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<String>,
    #[arg(skip)]
    connection_arguments: Vec<String>,
}

/// The state that a command needs in addition to its own arguments.
pub struct Context {
    pub client: Arc<Client>,
    /// The settings of `client`, for commands that open further clients.
    pub options: Options,
    pub format: OutputFormat,
    pub style: Style,
}

impl Context {
    /// If `key_user` is set, the client authenticates as that user with an SSH key, even without
    /// `--identity`.
    pub(crate) async fn new(global: &GlobalOptions, key_user: Option<&str>) -> Result<Context, CommandError> {
        let format = &global.write_out;
        let format = OutputFormat::parse(format).ok_or_else(|| {
            CommandError::unsupported(format!(
                "--write-out {format:?}: expected simple, json, fields, table or protobuf"
            ))
        })?;
        let endpoints = global.endpoints().await?;
        let identity = global.identity(key_user)?;
        let options = Options {
            dial_timeout: parse_duration("dial-timeout", &global.dial_timeout)?,
            timeout: parse_duration("command-timeout", &global.command_timeout)?,
            keepalive_time: parse_duration("keepalive-time", &global.keepalive_time)?,
            keepalive_timeout: parse_duration("keepalive-timeout", &global.keepalive_timeout)?,
            login: match &identity {
                Some(_) => None,
                None => login(or_empty(&global.user), or_empty(&global.password))?,
            },
            identity,
            tls: global.tls(&endpoints)?,
        };
        if global.debug {
            log_requests();
        }
        let client = Client::with(&endpoints, options.clone())?;
        let token = or_empty(&global.auth_jwt_token);
        if !token.is_empty() {
            client.use_token(token.to_string());
        }
        Ok(Context {
            client: Arc::new(client),
            options,
            format,
            style: Style {
                hex: global.hex,
                ..Style::default()
            },
        })
    }

    /// Prints a response in the format selected by `-w`. `simple` is its human-readable text.
    pub fn print(&self, simple: Vec<u8>, response: &impl Printable) -> Result<(), CommandError> {
        match format::render(self.format, simple, response) {
            Some(bytes) => output::write(&bytes),
            None => Err(self.unsupported_format()),
        }
    }

    pub fn print_line(&self, simple: String, response: &impl Printable) -> Result<(), CommandError> {
        self.print((simple + "\n").into_bytes(), response)
    }

    /// The error for a command that does not support the selected format. For example, `get` has no table
    /// format.
    pub fn unsupported_format(&self) -> CommandError {
        CommandError::unsupported(format!("{} not supported as output format", self.format.name()))
    }
}

impl GlobalOptions {
    /// Takes each option from the command line, then from `PONTOONCTL_…` or `ETCDCTL_…` in the environment,
    /// and falls back to its default. `matches` are those of the root command.
    ///
    /// Clap's `env` is not used: it supports only one variable per option, and it counts a variable as an
    /// argument, so a command without arguments would no longer print its help.
    pub fn resolve(matches: &ArgMatches) -> Result<GlobalOptions, clap::Error> {
        let command = GlobalOptions::command().mut_args(|arg| {
            let id = arg.get_id().as_str();
            if matches.value_source(id) == Some(ValueSource::CommandLine) {
                let values = matches.get_raw(id).unwrap_or_default();
                return arg.default_values(values.map(OsString::from));
            }
            match arg.get_long().and_then(env_value) {
                Some(value) if arg.get_action().takes_values() => arg.default_value(value),
                Some(value) if value == "true" || value == "1" => arg.default_value("true"),
                _ => arg,
            }
        });
        Ok(GlobalOptions {
            connection_arguments: connection_arguments(matches),
            ..GlobalOptions::from_arg_matches(&command.try_get_matches_from(["pontoon"])?)?
        })
    }

    /// The options from the command line that a suggested command needs to reach the same cluster. Passwords
    /// and tokens are left out.
    pub(crate) fn connection_arguments(&self) -> &[String] {
        &self.connection_arguments
    }

    /// The SSH key to authenticate with, if `--identity` or `key_user` is set.
    fn identity(&self, key_user: Option<&str>) -> Result<Option<Identity>, CommandError> {
        let user = key_user.unwrap_or(or_empty(&self.user)).to_string();
        let key = match (or_empty(&self.identity), key_user) {
            ("", None) => return Ok(None),
            ("", Some(_)) => default_ssh_key().ok_or_else(|| {
                CommandError::bad_arguments(
                    "neither ~/.ssh/id_ed25519 nor ~/.ssh/id_ecdsa exists: specify a key with --identity",
                )
            })?,
            (key, _) => PathBuf::from(key),
        };
        if user.is_empty() {
            Err(CommandError::bad_arguments(
                "--identity: requires a user name; set --user",
            ))
        } else {
            Ok(Some(Identity { user, key }))
        }
    }

    /// TLS is enabled by any certificate option or https:// endpoint.
    fn tls(&self, endpoints: &[String]) -> Result<Option<Arc<ClientTls>>, CommandError> {
        let path = |option| PathBuf::from(or_empty(option));
        let files = Files {
            ca: path(&self.cacert),
            cert: path(&self.cert),
            // Without `--cert`, `user add` treats `--key` as an SSH public key.
            key: if or_empty(&self.cert).is_empty() {
                PathBuf::new()
            } else {
                path(&self.key_file)
            },
            ..Files::default()
        };
        let skip_verify = self.insecure_skip_tls_verify;
        let use_tls = files != Files::default()
            || skip_verify
            || or_empty(&self.insecure_transport) == "false"
            || endpoints.iter().any(|endpoint| is_encrypted(endpoint));
        tls(files, skip_verify, use_tls)
    }

    /// `--endpoints`, or the endpoints discovered by DNS. Fails if DNS returns no allowed endpoint, because
    /// the default endpoint could belong to another cluster.
    async fn endpoints(&self) -> Result<Vec<String>, CommandError> {
        let domain = or_empty(&self.discovery_srv);
        if domain.is_empty() {
            let endpoints = self.endpoints.iter().map(|endpoint| endpoint.trim().to_string());
            return Ok(endpoints.filter(|endpoint| !endpoint.is_empty()).collect());
        }
        let servers = parse_servers(or_empty(&self.discovery_nameserver));
        let servers = servers
            .map_err(|error| CommandError::bad_arguments(format!("--discovery-nameserver: {error:#}")))?;
        let found = Resolver::new(&servers)
            .urls(SERVICE, or_empty(&self.discovery_srv_name), domain)
            .await;
        let mut urls = found
            .map_err(|error| CommandError::new(exit::BAD_CONNECTION, format!("--discovery-srv: {error}")))?;
        let all = urls.len();
        if or_empty(&self.insecure_discovery) == "false" {
            urls.retain(|url| url.starts_with("https://"));
        }
        match (urls.is_empty(), all) {
            (false, _) => Ok(urls),
            (true, 0) => Err(CommandError::new(
                exit::BAD_CONNECTION,
                format!("--discovery-srv: no SRV records found for {domain}"),
            )),
            (true, _) => Err(CommandError::new(
                exit::BAD_CONNECTION,
                format!(
                    "--insecure-discovery=false: the SRV records of {domain} list endpoints without TLS only"
                ),
            )),
        }
    }
}

fn connection_arguments(matches: &ArgMatches) -> Vec<String> {
    let command = GlobalOptions::command();
    let given = command
        .get_arguments()
        .filter(|arg| matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine));
    let words = given.filter_map(|arg| {
        let values = matches.get_raw(arg.get_id().as_str())?;
        let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
        let value = values.join(",");
        match arg.get_long()? {
            "password" | "auth-jwt-token" | "write-out" | "hex" | "debug" => None,
            "user" => Some(format!("--user={}", value.split(':').next()?)),
            name if arg.get_action().takes_values() => Some(format!("--{name}={value}")),
            name => Some(format!("--{name}")),
        }
    });
    words.collect()
}

/// An empty option means the same as an absent one.
fn or_empty(option: &Option<String>) -> &str {
    option.as_deref().unwrap_or_default()
}

/// Pontoon's variables take precedence over etcdctl's.
fn env_value(flag: &str) -> Option<String> {
    let name = flag.to_uppercase().replace('-', "_");
    ["PONTOONCTL_", "ETCDCTL_"]
        .iter()
        .find_map(|prefix| std::env::var(format!("{prefix}{name}")).ok())
}

/// The user's SSH key, in OpenSSH's default location.
fn default_ssh_key() -> Option<PathBuf> {
    let directory = std::env::home_dir()?.join(".ssh");
    let keys = ["id_ed25519", "id_ecdsa"].map(|name| directory.join(name));
    keys.into_iter().find(|key| key.exists())
}

pub fn tls(files: Files, skip_verify: bool, use_tls: bool) -> Result<Option<Arc<ClientTls>>, CommandError> {
    if !use_tls {
        return Ok(None);
    }
    let tls = if skip_verify {
        ClientTls::trusting_anybody(files)
    } else {
        ClientTls::new(files)
    };
    tls.map(|tls| Some(Arc::new(tls)))
        .map_err(|error| CommandError::bad_arguments(format!("{error:#}")))
}

pub fn login(user: &str, password: &str) -> Result<Option<(String, String)>, CommandError> {
    if user.is_empty() {
        return Ok(None);
    }
    if !password.is_empty() {
        return Ok(Some((user.to_string(), password.to_string())));
    }
    match user.split_once(':') {
        Some((name, password)) => Ok(Some((name.to_string(), password.to_string()))),
        None => Ok(Some((user.to_string(), password::prompt("Password: ")?))),
    }
}

fn log_requests() {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("pontoon=debug")
        .with_writer(std::io::stderr);
    subscriber.with_target(false).init();
}
