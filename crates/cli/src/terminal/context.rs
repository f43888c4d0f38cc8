//! The client that a command uses, which is built from the global options.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pontoon_client::{Client, Identity, Label, Options};
use pontoon_proto::pb::etcdserverpb::Member;
use pontoon_transport::address::is_encrypted;
use pontoon_transport::dns::{Resolver, parse_servers};
use pontoon_transport::tls::{ClientTls, Files, Pem};

use super::client_urls::replace_loopback_urls;
use super::error::{CommandError, Exit};
use super::format::{self, OutputFormat, Printable, Style};
use super::global_options::GlobalOptions;
use super::log_fields::EscapedFields;
use super::profile::Profile;
use super::program::Program;
use super::{output, password};

/// The SRV service under which etcd publishes client URLs.
const SERVICE: &str = "etcd-client";

/// How long a command waits for an endpoint that can serve it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// It does not wait, because it reports or handles outages itself.
    Never,
    UntilTimeout,
    /// The same, except that under the name etcdctl there is no default timeout. Init scripts rely on that.
    AsEtcdctl,
}

/// The state that a command needs in addition to its own arguments.
pub struct Context {
    pub client: Arc<Client>,
    /// The settings of `client`, for commands that open further clients.
    pub options: Options,
    /// `--write-label`, which `client` has already.
    label: Option<Label>,
    pub format: OutputFormat,
    pub style: Style,
}

impl Context {
    pub async fn new(global: &GlobalOptions, wait: Wait) -> Result<Context, CommandError> {
        Context::with_key_user(global, wait, None).await
    }

    /// For a command that makes no connection, and so needs no certificates, passwords or DNS.
    pub fn offline(global: &GlobalOptions) -> Result<Context, CommandError> {
        Ok(Context {
            client: Arc::new(Client::with(&global.endpoints, Options::default())?),
            options: Options::default(),
            label: None,
            format: global.offline_format()?,
            style: Style::default(),
        })
    }

    /// If `key_user` is set, the client authenticates as that user with an SSH key, even without
    /// `--identity`.
    pub(crate) async fn with_key_user(
        global: &GlobalOptions,
        wait: Wait,
        key_user: Option<&str>,
    ) -> Result<Context, CommandError> {
        let profile = global.read_profile()?;
        let endpoints = global.endpoints(&profile).await?;
        let identity = global.identity(key_user)?;
        let tls = if profile.has_certificates() {
            Some(global.tls_of_profile(&profile, &endpoints)?)
        } else {
            global.tls(&endpoints)?
        };
        let format = OutputFormat::parse(&global.write_out)?;
        // As in etcdctl, zero means no limit.
        let limit = |duration: Duration| {
            if duration.is_zero() {
                Duration::MAX
            } else {
                duration
            }
        };
        let options = Options {
            dial_timeout: limit(global.dial_timeout),
            timeout: global.timeout(wait),
            keepalive_time: limit(global.keepalive_time),
            keepalive_timeout: limit(global.keepalive_timeout),
            login: match &identity {
                Some(_) => None,
                None if global.user.is_none() => {
                    let password = global.password.clone().or(profile.password);
                    login(or_empty(&profile.user), or_empty(&password))?
                }
                None => login(or_empty(&global.user), or_empty(&global.password))?,
            },
            identity,
            tls,
        };
        if global.debug {
            log_requests();
        }
        let client = Client::with(&endpoints, options.clone())?;
        let client = if wait == Wait::Never {
            client.fail_fast()
        } else {
            client
        };
        let client = with_label(client, global.write_label.as_ref());
        let token = or_empty(&global.auth_jwt_token);
        if !token.is_empty() {
            client.use_token(token.to_string());
        }
        Ok(Context {
            client: Arc::new(client),
            options,
            label: global.write_label.clone(),
            format,
            style: Style {
                hex: global.hex,
                ..Style::default()
            },
        })
    }

    /// The members, with the client URLs that work from here.
    pub fn reachable(&self, mut members: Vec<Member>) -> Vec<Member> {
        let endpoints = self.client.endpoints().iter();
        replace_loopback_urls(&mut members, endpoints.map(|it| self.options.url(it)));
        members
    }

    /// Applies `--write-label` to the client of another cluster.
    pub fn label_writes(&self, client: Client) -> Client {
        with_label(client, self.label.as_ref())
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

    /// Rejects the other formats, before the command has done anything.
    pub(crate) fn require_simple_or_json(&self) -> Result<(), CommandError> {
        match self.format {
            OutputFormat::Simple | OutputFormat::Json => Ok(()),
            _ => Err(self.unsupported_format()),
        }
    }

    /// The error for a command that does not support the selected format. For example, `get` has no table
    /// format.
    pub fn unsupported_format(&self) -> CommandError {
        self.format.unsupported()
    }
}

fn with_label(client: Client, label: Option<&Label>) -> Client {
    label.map(|label| client.with_label(label)).unwrap_or(client)
}

impl GlobalOptions {
    /// Scripts for etcdctl use `--dial-timeout` to wait for a server, so it extends the default timeout. With a
    /// user, it even extends a given one, because it limits etcdctl's login.
    fn timeout(&self, wait: Wait) -> Duration {
        let is_etcdctl = Program::current().is_etcds();
        match self.given_timeout() {
            None if is_etcdctl && wait == Wait::AsEtcdctl => Duration::MAX,
            None => self.command_timeout.max(self.dial_timeout),
            Some(given) if is_etcdctl && self.has_user() => given.saturating_add(self.dial_timeout),
            Some(given) => given,
        }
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
        let options = [
            ("cacert", &self.cacert),
            ("cert", &self.cert),
            ("key", &self.key_file),
        ];
        let [ca, cert, key] = options.map(|(_, value)| PathBuf::from(or_empty(value)));
        let files = Files {
            ca,
            cert,
            key,
            ..Files::default()
        };
        let skip_verify = self.insecure_skip_tls_verify;
        let is_etcdctl = Program::current().is_etcds();
        let use_tls = files != Files::default()
            || (skip_verify && !is_etcdctl)
            || self.insecure_transport == Some(false)
            || endpoints.iter().any(|endpoint| is_encrypted(endpoint));
        // An empty option overrides the environment, except in etcdctl. It may also come from an unset shell
        // variable, so it must not select plaintext.
        let empty = options.iter().find(|(_, value)| value.as_deref() == Some(""));
        if let Some((name, _)) = empty.filter(|_| is_etcdctl || !use_tls) {
            let remedy = if is_etcdctl {
                ""
            } else {
                ": name a file, or use an https:// endpoint"
            };
            return Err(CommandError::bad_arguments(format!(
                "empty string is passed to --{name} option{remedy}"
            )));
        }
        tls(files, skip_verify, use_tls)
    }

    /// Uses the profile's certificates, except for those that an option replaces.
    fn tls_of_profile(
        &self,
        profile: &Profile,
        endpoints: &[String],
    ) -> Result<Arc<ClientTls>, CommandError> {
        if self.insecure_skip_tls_verify {
            return Err(CommandError::bad_arguments(
                "--insecure-skip-tls-verify cannot be combined with a profile's certificates",
            ));
        }
        // It would reach a cluster that the profile's CA has not verified.
        if let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.starts_with("http://")) {
            return Err(CommandError::bad_arguments(format!(
                "the profile has certificates, but the endpoint {endpoint} does not use TLS"
            )));
        }
        let invalid = |problem: String| CommandError::new(Exit::Certificate, problem);
        let read = |file: &Option<String>, inline: &Option<String>| match or_empty(file) {
            "" => Ok(inline.clone().map(String::into_bytes)),
            file => std::fs::read(file)
                .map(Some)
                .map_err(|error| invalid(format!("cannot read {file}: {error}"))),
        };
        let ca = read(&self.cacert, &profile.cacert)?;
        let (cert, key) = (
            read(&self.cert, &profile.cert)?,
            read(&self.key_file, &profile.key)?,
        );
        if cert.is_some() != key.is_some() {
            return Err(unpaired_certificate());
        }
        let tls = ClientTls::from_pem(Pem {
            ca: ca.as_deref(),
            cert_and_key: cert.as_deref().zip(key.as_deref()),
        });
        tls.map(Arc::new)
            .map_err(|error| invalid(format!("--profile: {error:#}")))
    }

    /// `--endpoints`, the profile's endpoints, or those discovered by DNS. Fails if DNS returns no allowed endpoint, because
    /// the default endpoint could belong to another cluster.
    async fn endpoints(&self, profile: &Profile) -> Result<Vec<String>, CommandError> {
        let domain = or_empty(&self.discovery_srv);
        if domain.is_empty() {
            let is_from_profile = !profile.endpoints.is_empty() && !self.given.contains_key("endpoints");
            let endpoints = if is_from_profile {
                &profile.endpoints
            } else {
                &self.endpoints
            };
            let endpoints = endpoints.iter().map(|endpoint| endpoint.trim().to_string());
            let mut endpoints = Vec::from_iter(endpoints.filter(|endpoint| !endpoint.is_empty()));
            // etcdctl applies the scheme of the first endpoint to all of them.
            if Program::current().is_etcds() && endpoints.first().is_some_and(|first| is_encrypted(first)) {
                for endpoint in &mut endpoints {
                    *endpoint = endpoint.replacen("http://", "https://", 1);
                }
            }
            return Ok(endpoints);
        }
        let servers = parse_servers(or_empty(&self.discovery_nameserver));
        let servers = servers
            .map_err(|error| CommandError::bad_arguments(format!("--discovery-nameserver: {error:#}")))?;
        let found = Resolver::new(&servers)
            .urls(SERVICE, or_empty(&self.discovery_srv_name), domain)
            .await;
        let mut urls = found
            .map_err(|error| CommandError::new(Exit::Connection, format!("--discovery-srv: {error}")))?;
        let all = urls.len();
        if self.insecure_discovery == Some(false) {
            urls.retain(|url| url.starts_with("https://"));
        }
        match (urls.is_empty(), all) {
            (false, _) => Ok(urls),
            (true, 0) => Err(CommandError::new(
                Exit::Connection,
                format!("--discovery-srv: no SRV records found for {domain}"),
            )),
            (true, _) => Err(CommandError::new(
                Exit::Connection,
                format!(
                    "--insecure-discovery=false: the SRV records of {domain} list endpoints without TLS only"
                ),
            )),
        }
    }
}

/// An empty option means the same as an absent one.
fn or_empty(option: &Option<String>) -> &str {
    option.as_deref().unwrap_or_default()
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
    if files.cert.is_empty() != files.key.is_empty() {
        return Err(unpaired_certificate());
    }
    let tls = if skip_verify && Program::current().is_etcds() && !files.ca.is_empty() {
        // etcdctl reads the CA even if it does not use it.
        ClientTls::new(files.clone()).and_then(|_| ClientTls::trusting_anybody(files))
    } else if skip_verify {
        ClientTls::trusting_anybody(files)
    } else {
        ClientTls::new(files)
    };
    tls.map(|tls| Some(Arc::new(tls)))
        .map_err(|error| CommandError::new(Exit::Certificate, format!("{error:#}")))
}

fn unpaired_certificate() -> CommandError {
    CommandError::bad_arguments("a client certificate and its key must be given together")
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
        .fmt_fields(EscapedFields)
        .with_writer(std::io::stderr)
        // Reporting a failed write would panic.
        .log_internal_errors(false);
    // An archiver has its own subscriber.
    let _ = subscriber.with_target(false).try_init();
}
