//! The options that all client commands share, and the client that is built from them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};
use pontoon_client::{Client, Identity, Options};
use pontoon_transport::address::is_encrypted;
use pontoon_transport::dns::Resolver;
use pontoon_transport::dns::parse_servers;
use pontoon_transport::tls::{ClientTls, Files};

use super::args::{flag, optional, parse_duration, value};
use super::error::{CommandError, exit};
use super::format::{self, OutputFormat, Printable, Style};
use super::{output, password};

/// The operand of `login-proof`.
pub const LOGIN_PROOF_USER: &str = "login-proof-user";
/// The SRV service under which etcd publishes client URLs.
const SERVICE: &str = "etcd-client";

pub fn common_args() -> Vec<Arg> {
    let given = [
        value("endpoints", "Endpoints to connect to, comma-separated")
            .default_value("127.0.0.1:2379")
            .value_delimiter(',')
            .action(ArgAction::Append),
        value(
            "user",
            "User to authenticate as, NAME:PASSWORD; prompts for the password if it is omitted",
        ),
        value("password", "Password; if set, --user must contain only the name"),
        value(
            "identity",
            "Authenticate with an SSH key instead of a password: a private key such as ~/.ssh/id_ed25519, \
             or the public key if ssh-agent holds the private key",
        ),
        value(
            "write-out",
            "Output format: simple, json, fields, table or protobuf",
        )
        .short('w')
        .default_value("simple"),
        flag("hex", "Print bytes in hexadecimal"),
        value(
            "auth-jwt-token",
            "Authenticate with this externally signed JWT instead of logging in",
        ),
        value(
            "max-request-bytes",
            "Accepted for compatibility with etcdctl; this client has no such limit",
        )
        .hide(true),
        value(
            "max-recv-bytes",
            "Accepted for compatibility with etcdctl; this client has no such limit",
        )
        .hide(true),
        value("dial-timeout", "Timeout for each connection attempt").default_value("800ms"),
        value("command-timeout", "Timeout for each request").default_value("10s"),
        value(
            "keepalive-time",
            "How long a connection may be idle before it is pinged",
        )
        .default_value("10s"),
        value("keepalive-timeout", "How long to wait for a ping response").default_value("6s"),
        value(
            "cacert",
            "TLS: CA certificates to trust (PEM) [default: the public web CAs]",
        ),
        value("cert", "TLS: client certificate (PEM)"),
        value("key", "TLS: private key for --cert (PEM)").id("key-file"),
        flag(
            "insecure-skip-tls-verify",
            "TLS: accept any server certificate, without verifying the server's identity",
        ),
        optional(
            "insecure-transport",
            "If false, use https:// for endpoints without a scheme",
        ),
        flag("debug", "Log each request to stderr"),
    ];
    let discovery = [
        value(
            "discovery-srv",
            "Domain whose DNS SRV records list the endpoints; replaces --endpoints",
        )
        .short('d'),
        value(
            "discovery-srv-name",
            "Suffix of the SRV service names: _etcd-client-NAME and _etcd-client-ssl-NAME",
        ),
        value(
            "discovery-nameserver",
            "DNS servers to query, such as 127.0.0.1:8600, comma-separated [default: the system's resolvers]",
        ),
        optional("insecure-discovery", "If false, ignore SRV records without TLS"),
    ];
    let all = given.into_iter().chain(discovery);
    all.map(|arg| arg.help_heading("Global options")).collect()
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
    /// Options may appear before the subcommand (`root`) or after it (`verb`).
    pub async fn new(root: &ArgMatches, verb: &ArgMatches) -> Result<Context, CommandError> {
        let settings = Settings { root, verb };
        let format = settings.get("write-out");
        let format = OutputFormat::parse(&format).ok_or_else(|| {
            CommandError::unsupported(format!(
                "--write-out {format:?}: expected simple, json, fields, table or protobuf"
            ))
        })?;
        let endpoints = settings.endpoints().await?;
        let identity = settings.identity()?;
        let options = Options {
            dial_timeout: settings.duration("dial-timeout")?,
            timeout: settings.duration("command-timeout")?,
            keepalive_time: settings.duration("keepalive-time")?,
            keepalive_timeout: settings.duration("keepalive-timeout")?,
            login: match &identity {
                Some(_) => None,
                None => login(&settings.get("user"), &settings.get("password"))?,
            },
            identity,
            tls: settings.tls(&endpoints)?,
        };
        if settings.is_set("debug") {
            log_calls();
        }
        let client = Client::with(&endpoints, options.clone())?;
        let token = settings.get("auth-jwt-token");
        if !token.is_empty() {
            client.use_token(token);
        }
        Ok(Context {
            client: Arc::new(client),
            options,
            format,
            style: Style {
                hex: settings.is_set("hex"),
                ..Style::default()
            },
        })
    }

    /// Prints a response in the format selected by `-w`. `simple` is its human-readable text.
    pub fn print(&self, simple: Vec<u8>, answer: &impl Printable) -> Result<(), CommandError> {
        match format::render(self.format, simple, answer) {
            Some(bytes) => output::write(&bytes),
            None => Err(self.unsupported_format()),
        }
    }

    pub fn print_line(&self, simple: String, answer: &impl Printable) -> Result<(), CommandError> {
        self.print((simple + "\n").into_bytes(), answer)
    }

    /// The error for a command that does not support the selected format. For example, `get` has no table
    /// format.
    pub fn unsupported_format(&self) -> CommandError {
        CommandError::unsupported(format!("{} not supported as output format", self.format.name()))
    }
}

/// Reads an option from the command line, then from `PONTOONCTL_…` or `ETCDCTL_…` in the environment, and
/// falls back to its default.
struct Settings<'a> {
    root: &'a ArgMatches,
    verb: &'a ArgMatches,
}

impl Settings<'_> {
    fn get(&self, name: &str) -> String {
        let typed = |matches: &ArgMatches| matches.value_source(name) == Some(ValueSource::CommandLine);
        let given = |matches: &ArgMatches| match matches.try_get_many::<String>(name) {
            Ok(values) => values.unwrap_or_default().cloned().collect::<Vec<_>>().join(","),
            Err(_) => if matches.get_flag(name) { "true" } else { "" }.to_string(),
        };
        match [self.verb, self.root].into_iter().find(|matches| typed(matches)) {
            Some(matches) => given(matches),
            None => env_value(name).unwrap_or_else(|| given(self.root)),
        }
    }

    fn is_set(&self, name: &str) -> bool {
        matches!(self.get(name).as_str(), "true" | "1")
    }

    fn duration(&self, name: &str) -> Result<Duration, CommandError> {
        parse_duration(name, &self.get(name))
    }

    /// The key to authenticate with, if `--identity` is set or the command is `login-proof`.
    fn identity(&self) -> Result<Option<Identity>, CommandError> {
        let key = self.get("identity");
        let user = self.get("user");
        let to_prove = self.verb.try_get_one::<String>(LOGIN_PROOF_USER).ok().flatten();
        let user = to_prove.cloned().unwrap_or(user);
        let key = match (key.is_empty(), to_prove) {
            (true, None) => return Ok(None),
            (true, Some(_)) => own_key().ok_or_else(|| {
                CommandError::bad_arguments(
                    "neither ~/.ssh/id_ed25519 nor ~/.ssh/id_ecdsa exists: specify a key with --identity",
                )
            })?,
            (false, _) => PathBuf::from(key),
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
        let path = |name| PathBuf::from(self.get(name));
        let files = Files {
            ca: path("cacert"),
            cert: path("cert"),
            // Without `--cert`, `user add` treats `--key` as an SSH public key.
            key: if self.get("cert").is_empty() {
                PathBuf::new()
            } else {
                path("key-file")
            },
            ..Files::default()
        };
        let skip_verify = self.is_set("insecure-skip-tls-verify");
        let use_tls = files != Files::default()
            || skip_verify
            || self.get("insecure-transport") == "false"
            || endpoints.iter().any(|endpoint| is_encrypted(endpoint));
        tls(files, skip_verify, use_tls)
    }

    /// `--endpoints`, or the endpoints discovered by DNS. Fails if DNS returns no allowed endpoint, because
    /// the default endpoint could belong to another cluster.
    async fn endpoints(&self) -> Result<Vec<String>, CommandError> {
        let domain = self.get("discovery-srv");
        if domain.is_empty() {
            let endpoints = self.get("endpoints");
            let named = endpoints
                .split(',')
                .map(str::trim)
                .filter(|endpoint| !endpoint.is_empty());
            return Ok(named.map(str::to_string).collect());
        }
        let servers = parse_servers(&self.get("discovery-nameserver"));
        let servers = servers
            .map_err(|error| CommandError::bad_arguments(format!("--discovery-nameserver: {error:#}")))?;
        let found = Resolver::new(&servers)
            .urls(SERVICE, &self.get("discovery-srv-name"), &domain)
            .await;
        let mut urls = found
            .map_err(|error| CommandError::new(exit::BAD_CONNECTION, format!("--discovery-srv: {error}")))?;
        let is_allowed = |url: &String| {
            if self.get("insecure-discovery") == "false" {
                url.starts_with("https://")
            } else {
                true
            }
        };
        let all = urls.len();
        urls.retain(is_allowed);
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

/// Pontoon's variables take precedence over etcdctl's.
fn env_value(name: &str) -> Option<String> {
    let upper = name.trim_end_matches("-file").to_uppercase().replace('-', "_");
    let ours = ["PONTOONCTL_", "ETCDCTL_"];
    ours.iter()
        .find_map(|prefix| std::env::var(format!("{prefix}{upper}")).ok())
}

/// The user's SSH key, in OpenSSH's default location.
fn own_key() -> Option<PathBuf> {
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

fn log_calls() {
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("pontoon=debug")
        .with_writer(std::io::stderr);
    subscriber.with_target(false).init();
}
