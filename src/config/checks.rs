//! Validates the settings and converts them for the server. An error names the setting, its value and its
//! source.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pontoon_proto::input::ClusterSelector;
use pontoon_transport::dns::parse_servers;
use pontoon_transport::tls::protocol::is_weak;

use super::data_dir::Contents;
use super::server_config::{
    ArchiveSource, Config, Connections, Discovery, HttpOptions, OnDivergence, Retention,
};
use super::settings::{SETTINGS, Support};
use super::sources::Values;
use super::{feature_gates, kind, tls};

/// The level of 0.6.0, because a downgrade goes back one release.
const LOWEST_HELD_LEVEL: u32 = 7;
/// The manual of 0.6.0 recommended this level, so it is accepted, and selects the lowest one.
const OUTDATED_HELD_LEVEL: u32 = 6;
/// The quota if none is set, as in etcd.
const DEFAULT_QUOTA: u64 = 2 << 30;
/// The upper bound of `--max-request-bytes`: a log entry must fit into a message between members.
const MAX_REQUEST_BYTES: usize = 32 << 20;
/// The process alone needs about half of this.
const MIN_MEMORY_LIMIT: u64 = 64 << 20;
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;
const DEFAULT_BCRYPT_COST: u32 = 10;

impl Values {
    /// Validates all settings.
    pub fn config(&self) -> anyhow::Result<Config> {
        let name = self.get("name").to_string();
        if name.is_empty() || name.contains([',', '=']) {
            bail!("{}: must not be empty or contain ',' or '='", self.label("name"));
        }
        let mut listen_client_urls = self.list("listen-client-urls");
        let advertise_client_urls = self.urls_or("advertise-client-urls", &listen_client_urls);
        listen_client_urls.extend(self.list("listen-client-http-urls"));
        let listen_peer_urls = self.list("listen-peer-urls");
        let initial_advertise_peer_urls = self.advertised_peer_urls(&name);
        let config = Config {
            data_dir: self.data_dir.clone(),
            wal_dir: self.optional("wal-dir"),
            advertise_client_urls,
            initial_cluster: self.initial_cluster(&name, &initial_advertise_peer_urls)?,
            is_default_cluster: !self.is_given("initial-cluster") && !self.is_given("discovery-srv"),
            is_default_token: self.is_default("initial-cluster-token"),
            discovery: self.discovery()?,
            initial_cluster_token: self.get("initial-cluster-token").to_string(),
            initial_cluster_existing: self.get("initial-cluster-state") == "existing",
            founding_wait: self.founding_wait(),
            join: self.list("join"),
            join_token: self.get("join-token").to_string(),
            strict_reconfig_check: self.boolean("strict-reconfig-check"),
            max_learners: self.number("max-learners")?,
            read_replica: self.boolean("read-replica"),
            max_read_replicas: self.number("max-read-replicas")?,
            stateful_sets: self.stateful_sets(&initial_advertise_peer_urls)?,
            restore_from: self.archive_source()?,
            dialect: self.dialect,
            force_new_cluster: self.boolean("force-new-cluster"),
            heartbeat_interval: self.duration("heartbeat-interval"),
            election_timeout: self.duration("election-timeout"),
            is_default_election_timeout: self.is_default("election-timeout"),
            snapshot_count: self.number("snapshot-count")?,
            max_request_bytes: MAX_REQUEST_BYTES.min(self.number("max-request-bytes")?),
            max_txn_ops: self.number("max-txn-ops")?,
            watch_progress_notify_interval: self.duration("watch-progress-notify-interval"),
            bulk_read_cpu_percent: self.number("bulk-read-cpu-percent")?,
            max_in_flight: self.number("max-in-flight")?,
            connections: self.connections()?,
            auth_token: self.auth_token().with_context(|| self.label("auth-token"))?,
            auth_token_ttl: self.duration("auth-token-ttl"),
            root_password_file: self.optional("root-password-file"),
            require_auth: self.boolean("require-auth"),
            audit_reads: self.audited_prefixes()?,
            bcrypt_cost: self.bcrypt_cost().unwrap_or(DEFAULT_BCRYPT_COST),
            client_cert_auth: self.boolean("client-cert-auth"),
            lease_checkpoint_interval: self.duration("lease-checkpoint-interval"),
            auto_compaction: self.retention()?,
            corrupt_check_time: Some(self.duration("corrupt-check-time")).filter(|every| !every.is_zero()),
            initial_corrupt_check: self.boolean("initial-corrupt-check")
                || feature_gates::is_on(self, "InitialCorruptCheck")?,
            max_feature_level: self.max_feature_level()?,
            on_divergence: match self.get("on-divergence") {
                "exit" => OnDivergence::Exit,
                "log" => OnDivergence::Log,
                _ => OnDivergence::Repair,
            },
            quota_bytes: self.quota()?,
            disk_reserve_bytes: self.optional_number("disk-reserve-bytes")?,
            auto_recover_space: self.boolean("auto-recover-space"),
            memory_limit: self.memory_limit()?,
            cache_bytes: self.optional_number("cache-bytes")?,
            leader_priority: self.number("leader-priority")?,
            scrub_bytes_per_second: self.number("scrub-bytes-per-second")?,
            listen_metrics_urls: self.list("listen-metrics-urls"),
            metrics_extensive: self.get("metrics") == "extensive",
            slow_request: self.duration("warning-unary-request-duration"),
            slow_apply: self.duration("warning-apply-duration"),
            tracing: self.tracing()?,
            http: HttpOptions {
                gateway: self.boolean("enable-grpc-gateway"),
                certificate_auth: self.boolean("http-client-cert-auth"),
                page: self.boolean("enable-web-page"),
                control: None,
                is_compose: self.get("initial-cluster-token") == "pontoon-compose",
                etcd_version: self.etcd_version()?,
                cors: self.list("cors"),
                hosts: self.list("host-whitelist"),
                feature_gates: feature_gates::all(self)?,
            },
            dial_overrides: BTreeMap::new(),
            client_tls: self.tls(&tls::CLIENTS)?,
            peer_tls: self.tls(&tls::PEERS)?,
            peer_client_cert: self.peer_client_cert()?,
            name,
            listen_client_urls,
            listen_peer_urls,
            initial_advertise_peer_urls,
            are_peer_urls_guessed: self.are_peer_urls_guessed(),
        };
        if config.read_replica && config.join.is_empty() && config.stateful_sets.is_none() {
            bail!(
                "{}: needs --join with the URL of a member",
                self.label("read-replica")
            );
        }
        // Without it, nobody could authenticate as a root user who has no password.
        for name in ["require-auth", "http-client-cert-auth"] {
            if self.boolean(name) && !config.client_cert_auth {
                bail!("{}: needs --client-cert-auth", self.label(name));
            }
        }
        if config.lease_checkpoint_interval < Duration::from_secs(1) {
            bail!("{}: must be at least 1s", self.label("lease-checkpoint-interval"));
        }
        if config.heartbeat_interval.is_zero() {
            bail!("{}: must not be zero", self.label("heartbeat-interval"));
        }
        if config.election_timeout < 5 * config.heartbeat_interval {
            bail!(
                "{}: must be at least 5 times --heartbeat-interval, which is {}",
                self.label("election-timeout"),
                self.get("heartbeat-interval")
            );
        }
        // As in etcd, the list no longer applies once a member has data. It is often out of date by then.
        if let Some(problem) = self
            .missing_from_initial_cluster()
            .filter(|_| Contents::of(&config.data_dir) == Contents::Nothing)
        {
            bail!(problem);
        }
        Ok(config)
    }

    /// A pattern such as `secrets/*`, or a mistyped list, would silently match nothing.
    fn audited_prefixes(&self) -> anyhow::Result<Vec<String>> {
        let prefixes = self.list("audit-reads");
        ensure!(
            prefixes
                .iter()
                .all(|prefix| prefix == "*" || !prefix.ends_with('*')),
            "{}: expected prefixes, not patterns: remove the final *",
            self.label("audit-reads")
        );
        ensure!(
            !prefixes.iter().any(|prefix| prefix.contains([' ', '"', '\''])),
            "{}: separate the prefixes with commas, without quotes or spaces; to audit keys that have those, give a \
             shorter prefix",
            self.label("audit-reads")
        );
        Ok(prefixes)
    }

    fn max_feature_level(&self) -> anyhow::Result<Option<u32>> {
        if !self.is_given("max-feature-level") {
            return Ok(None);
        }
        match self.get("max-feature-level").trim().parse::<u32>() {
            Ok(level) if level >= OUTDATED_HELD_LEVEL => Ok(Some(level.max(LOWEST_HELD_LEVEL))),
            _ => bail!(
                "{}: must be a feature level of at least {LOWEST_HELD_LEVEL}, which is that of 0.6.0",
                self.label("max-feature-level")
            ),
        }
    }

    fn memory_limit(&self) -> anyhow::Result<Option<u64>> {
        let limit = self.optional_number::<u64>("memory-limit")?;
        ensure!(
            limit.is_none_or(|limit| limit >= MIN_MEMORY_LIMIT),
            "{}: must be at least 64MiB",
            self.label("memory-limit")
        );
        Ok(limit)
    }

    /// Warnings for valid settings that do not take effect as given.
    pub fn warnings(&self) -> Vec<String> {
        let ignored = SETTINGS
            .iter()
            .filter(|setting| setting.effect == Support::Ignored && !self.is_default(setting.name));
        let mut warnings: Vec<String> = ignored
            .map(|setting| format!("{} is accepted, but has no effect", self.label(setting.name)))
            .collect();
        for suite in self.list("cipher-suites").iter().filter(|suite| is_weak(suite)) {
            warnings.push(format!("--cipher-suites: ignoring insecure cipher suite {suite}"));
        }
        if self
            .number("max-request-bytes")
            .is_ok_and(|bytes: usize| bytes > MAX_REQUEST_BYTES)
        {
            let label = self.label("max-request-bytes");
            warnings.push(format!(
                "{label} is above the maximum: using {MAX_REQUEST_BYTES} (32 MiB)"
            ));
        }
        if self.bcrypt_cost().is_none() {
            let label = self.label("bcrypt-cost");
            warnings.push(format!(
                "{label} is not between 4 and 31: using {DEFAULT_BCRYPT_COST}"
            ));
        }
        if self.get("max-feature-level").trim().parse() == Ok(OUTDATED_HELD_LEVEL) {
            let label = self.label("max-feature-level");
            warnings.push(format!(
                "{label} is too low: using {LOWEST_HELD_LEVEL}, because a downgrade can only go back to 0.6.0"
            ));
        }
        warnings.extend(self.missing_from_initial_cluster());
        warnings.extend(
            [tls::CLIENTS, tls::PEERS]
                .iter()
                .filter_map(|names| self.unused_tls(names).or_else(|| self.unchecked_clients(names))),
        );
        warnings.extend(self.overridden.clone());
        warnings
    }

    /// Describes the problem if `--initial-cluster` does not list this member.
    fn missing_from_initial_cluster(&self) -> Option<String> {
        let members = parse_initial_cluster(self.get("initial-cluster")).ok()?;
        let name = self.get("name");
        let label = self.label("initial-cluster");
        (!members.contains_key(name))
            .then(|| format!("{label}: does not include this member (--name {name:?})"))
    }

    /// The value of a text setting, unless it is empty.
    pub(super) fn optional<T: From<String>>(&self, name: &str) -> Option<T> {
        self.is_given(name).then(|| self.get(name).to_string().into())
    }

    fn optional_number<T: TryFrom<i64>>(&self, name: &str) -> anyhow::Result<Option<T>> {
        self.is_given(name).then(|| self.number(name)).transpose()
    }

    /// The value of a text setting that has its own parser, unless it is empty.
    fn parsed<T>(&self, name: &str, parse: fn(&str) -> Result<T, String>) -> anyhow::Result<Option<T>> {
        let parsed = self.is_given(name).then(|| parse(self.get(name))).transpose();
        parsed
            .map_err(anyhow::Error::msg)
            .with_context(|| self.label(name))
    }

    /// Fails if any of the `dependents` of the unset setting `needed` is set.
    pub(super) fn reject_without(&self, needed: &str, dependents: &[&str]) -> anyhow::Result<()> {
        match dependents.iter().find(|name| self.is_given(name)) {
            Some(name) => bail!("{}: needs --{needed}", self.label(name)),
            None => Ok(()),
        }
    }

    fn archive_source(&self) -> anyhow::Result<Option<ArchiveSource>> {
        let Some(location) = self.optional("restore-from") else {
            self.reject_without(
                "restore-from",
                &[
                    "restore-at",
                    "restore-key-file",
                    "restore-cluster",
                    "restore-discard",
                ],
            )?;
            return Ok(None);
        };
        let selector = |text: &str| text.parse::<ClusterSelector>().map_err(String::from);
        Ok(Some(ArchiveSource {
            location,
            at_ms: self.parsed("restore-at", self.parse_time)?,
            key_file: self.optional("restore-key-file"),
            at_text: self.get("restore-at").to_string(),
            cluster: self.parsed("restore-cluster", selector)?,
            discard: self.parsed("restore-discard", selector)?.map(|it| it.id),
            instance_credentials: self.boolean("restore-instance-credentials"),
        }))
    }

    fn connections(&self) -> anyhow::Result<Connections> {
        let streams: u32 = self.number("max-concurrent-streams")?;
        let interval = self.duration("grpc-keepalive-interval");
        let timeout = self.duration("grpc-keepalive-timeout");
        Ok(Connections {
            max_streams: Some(streams).filter(|streams| !matches!(*streams, 0 | u32::MAX)),
            ping_interval: (!interval.is_zero() && !timeout.is_zero()).then_some(interval),
            ping_timeout: timeout,
        })
    }

    /// Validates the syntax. The server reads the keys when it starts.
    fn auth_token(&self) -> anyhow::Result<String> {
        const EXPECTED: &str = "expected simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…";
        let text = self.get("auth-token");
        if text != "simple" {
            for option in kind::items(text.strip_prefix("jwt,").context(EXPECTED)?) {
                match option.split_once('=') {
                    Some(("sign-method" | "pub-key" | "priv-key", _)) => {}
                    Some(("ttl", ttl)) => ensure!(
                        kind::duration_with_unit(ttl).is_some(),
                        "ttl={ttl:?}: expected a duration such as 5m"
                    ),
                    _ => bail!("unknown option {option:?}: {EXPECTED}"),
                }
            }
        }
        Ok(text.to_string())
    }

    /// The cost, if it is in bcrypt's range. etcd replaces any other with the default.
    fn bcrypt_cost(&self) -> Option<u32> {
        self.number("bcrypt-cost")
            .ok()
            .filter(|cost| BCRYPT_COSTS.contains(cost))
    }

    fn retention(&self) -> anyhow::Result<Option<Retention>> {
        let text = self.get("auto-compaction-retention");
        let label = || self.label("auto-compaction-retention");
        let period = kind::duration(text, Duration::from_hours(1), "hours");
        if period.as_ref().is_ok_and(Duration::is_zero) {
            return Ok(None);
        }
        if self.get("auto-compaction-mode") == "periodic" {
            return Ok(Some(Retention::Period(period.with_context(label)?)));
        }
        let Some(keep) = kind::integer(text).filter(|keep| *keep > 0) else {
            bail!(
                "{}: expected a number of revisions, because --auto-compaction-mode is revision",
                label()
            );
        };
        let every = self.duration("auto-compaction-interval");
        if every.is_zero() {
            bail!("{}: must not be zero", self.label("auto-compaction-interval"));
        }
        Ok(Some(Retention::Revisions { keep, every }))
    }

    fn quota(&self) -> anyhow::Result<Option<u64>> {
        Ok(match self.number::<i64>("quota-backend-bytes")? {
            0 => Some(DEFAULT_QUOTA),
            bytes => u64::try_from(bytes).ok(),
        })
    }

    /// Whether no setting gives a specific address for this member's peer port.
    fn are_peer_urls_guessed(&self) -> bool {
        let is_wildcard = |url: &String| url.contains("://0.0.0.0:") || url.contains("://[::]:");
        !self.is_given("initial-advertise-peer-urls")
            && (self.is_default("listen-peer-urls") || self.list("listen-peer-urls").iter().any(is_wildcard))
    }

    /// The peer URLs for a member that has none stored. Its entry in `--initial-cluster` is a better guess than the
    /// host name, because the other members use that entry too.
    fn advertised_peer_urls(&self, name: &str) -> Vec<String> {
        let mut members = parse_initial_cluster(self.get("initial-cluster")).unwrap_or_default();
        let listed = members.remove(name).filter(|_| self.are_peer_urls_guessed());
        listed.unwrap_or_else(|| self.urls_or("initial-advertise-peer-urls", &self.list("listen-peer-urls")))
    }

    /// The advertised URLs. The default is the listen URLs, with the host name in place of wildcard
    /// addresses.
    fn urls_or(&self, name: &str, listen: &[String]) -> Vec<String> {
        let given = self.list(name);
        if !given.is_empty() {
            return given;
        }
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let host = match host.trim() {
            "" => "://localhost:".to_string(),
            host => format!("://{host}:"),
        };
        let advertise = |url: &String| url.replace("://0.0.0.0:", &host).replace("://[::]:", &host);
        listen.iter().map(advertise).collect()
    }

    fn initial_cluster(&self, name: &str, own: &[String]) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
        let label = || self.label("initial-cluster");
        match (self.get("initial-cluster"), self.is_given("discovery-srv")) {
            ("", true) => Ok(BTreeMap::new()),
            ("", false) => Ok(BTreeMap::from([(name.to_string(), own.to_vec())])),
            (_, true) => bail!(
                "{}: cannot be combined with --discovery-srv; set only one of them",
                label()
            ),
            (text, false) => parse_initial_cluster(text).with_context(label),
        }
    }

    fn discovery(&self) -> anyhow::Result<Option<Discovery>> {
        let domain = self.get("discovery-srv");
        if domain.is_empty() {
            self.reject_without("discovery-srv", &["discovery-srv-name", "discovery-nameserver"])?;
            return Ok(None);
        }
        let servers = parse_servers(self.get("discovery-nameserver"));
        Ok(Some(Discovery {
            domain: domain.to_string(),
            name: self.get("discovery-srv-name").to_string(),
            servers: servers.with_context(|| self.label("discovery-nameserver"))?,
        }))
    }
}

/// Reads `--initial-cluster`.
pub fn parse_initial_cluster(text: &str) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in kind::items(text) {
        let context = || format!("{member:?} is not of the form name=url");
        let (name, url) = member.split_once('=').with_context(context)?;
        let url = kind::url(url).with_context(context)?;
        members.entry(name.trim().to_string()).or_default().push(url);
    }
    ensure!(!members.is_empty(), "expected name=url");
    Ok(members)
}

/// Formats `--initial-cluster` in a canonical order, in which members compare it.
pub fn initial_cluster_text(members: &BTreeMap<String, Vec<String>>) -> String {
    let members: Vec<String> = members
        .iter()
        .map(|(name, urls)| format!("{name}={}", urls.join(";")))
        .collect();
    members.join(",")
}

/// Reads what [`initial_cluster_text`] wrote.
pub fn parse_initial_cluster_text(text: &str) -> BTreeMap<String, Vec<String>> {
    let members = text.split(',').filter_map(|member| member.split_once('='));
    members
        .map(|(name, urls)| (name.to_string(), urls.split(';').map(str::to_string).collect()))
        .collect()
}
