//! Tests for parsing and validating settings.

use std::time::Duration;

use clap::Command;

use super::kind::Kind;
use super::*;

pub fn gather(arguments_given: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<Values> {
    let command = arguments(Command::new("serve"));
    let matches = command.try_get_matches_from([&["serve"], arguments_given].concat())?;
    let get = |name: &str| {
        let variable = environment.iter().find(|(key, _)| *key == name);
        variable.map(|(_, value)| value.to_string())
    };
    Values::gather(
        &matches,
        &get,
        |_| Err("expected RFC 3339".to_string()),
        Dialect::Pontoon,
    )
}

pub fn config_of(arguments_given: &[&str]) -> Config {
    gather(arguments_given, &[]).unwrap().config().unwrap()
}

/// Splits a command line.
pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

pub fn refusal(arguments_given: &[&str]) -> String {
    let result = gather(arguments_given, &[]).and_then(|values| values.config());
    format!("{:#}", result.unwrap_err())
}

#[test]
fn precedence_is_flag_then_environment_then_file_then_default() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        file.path(),
        "name = \"f\"\nmax-txn-ops = 7\nheartbeat-interval = \"20ms\"\n",
    )
    .unwrap();
    let path = file.path().to_string_lossy().into_owned();
    let environment = [
        ("ETCD_NAME", "etcd"),
        ("PONTOON_NAME", "env"),
        ("ETCD_MAX_TXN_OPS", "9"),
    ];
    let values = gather(&["--config-file", &path, "--name", "flag"], &environment).unwrap();
    assert_eq!(values.get("name"), "flag");
    assert_eq!(values.get("max-txn-ops"), "9");
    assert_eq!(
        values.config().unwrap().heartbeat_interval,
        Duration::from_millis(20)
    );
    let printed = values.to_string();
    for origin in [
        "# flag",
        "# env ETCD_MAX_TXN_OPS",
        &format!("# {path}:3"),
        "# default",
    ] {
        assert!(printed.contains(origin), "{origin} in {printed}");
    }
    assert_eq!(gather(&[], &environment).unwrap().get("name"), "env");
}

#[test]
fn unknown_setting_in_file_is_reported_with_its_line() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "\nheartbeat-intervall = 1\n").unwrap();
    let error = gather(&["--config-file", &file.path().to_string_lossy()], &[])
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains(":2: unknown setting") && error.contains("did you mean \"heartbeat-interval\""),
        "{error}"
    );
}

#[test]
fn errors_name_the_flag_its_value_and_the_allowed_values() {
    for (arguments_given, expected) in [
        (
            &["--election-timeout", "300"][..],
            "--election-timeout \"300\" (flag): must be at least 5 times",
        ),
        (
            &["--initial-cluster", "a=http://h:1"],
            "does not include this member (--name \"default\")",
        ),
        (&["--listen-client-urls", "localhost"], "is not http://host:port"),
        (
            &["--listen-peer-urls", "https://h:1"],
            "needs --peer-cert-file and --peer-key-file, or --peer-auto-tls",
        ),
        (&["--initial-cluster-state", "old"], "new or existing"),
        (&["--max-in-flight", "many"], "expected an integer, 0 or more"),
        (
            &["--heartbeat-interval", "soon"],
            "expected milliseconds, or a duration such as 500ms",
        ),
        (&["--cert-file", "x"], "no listen URL uses https://"),
    ] {
        let error = refusal(arguments_given);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn settings_that_depend_on_each_other_are_checked() {
    const POD: &str = "--statefulset=db --initial-advertise-peer-urls=http://db-0.peers:2380";
    for (given, expected) in [
        ("--read-replica".to_string(), "needs --join"),
        ("--read-replica-statefulset=r".to_string(), "needs --statefulset"),
        ("--restore-at=15m".to_string(), "needs --restore-from"),
        ("--restore-from=a --restore-at=soon".to_string(), "RFC 3339"),
        ("--restore-from=a --restore-cluster=x".to_string(), "hexadecimal"),
        (format!("{POD} --name=db"), "such as db-0"),
        (format!("{POD} --name=db-1"), "must contain the pod's name"),
        (
            format!("{POD} --name=db-0 --join=http://a:1"),
            "cannot be combined",
        ),
        (
            format!("{POD} --name=db-0 --read-replica"),
            "needs --read-replica-statefulset",
        ),
    ] {
        let error = refusal(&words(&given));
        assert!(error.contains(expected), "{given}: {error}");
    }
}

#[test]
fn compaction_retention_is_parsed_like_etcd() {
    let hour = Duration::from_hours(1);
    for (mode, text, expected) in [
        ("periodic", "0", None),
        ("periodic", "1", Some(Retention::Period(hour))),
        ("periodic", "1h", Some(Retention::Period(hour))),
        ("periodic", "30m", Some(Retention::Period(hour / 2))),
        ("revision", "0", None),
        (
            "revision",
            "1000",
            Some(Retention::Revisions {
                keep: 1000,
                every: hour / 12,
            }),
        ),
    ] {
        let given = format!("--auto-compaction-mode {mode} --auto-compaction-retention {text}");
        assert_eq!(config_of(&words(&given)).auto_compaction, expected, "{given}");
    }
    assert!(refusal(&["--auto-compaction-mode", "hourly"]).contains("periodic or revision"));
    assert!(refusal(&["--auto-compaction-retention", "soon"]).contains("expected hours, or a duration"));
}

#[test]
fn experimental_aliases_are_accepted() {
    let values = gather(
        &["--experimental-corrupt-check-time", "10m"],
        &[("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true")],
    );
    let config = values.and_then(|values| values.config()).unwrap();
    assert_eq!(config.corrupt_check_time, Some(Duration::from_secs(600)));
    assert!(config.initial_corrupt_check);
}

#[test]
fn quota_is_parsed_like_etcd() {
    for (text, expected) in [
        ("0", Some(2 << 30)),
        ("-1", None),
        ("8589934592", Some(8 << 30)),
        ("8GiB", Some(8 << 30)),
    ] {
        let config = config_of(&[&format!("--quota-backend-bytes={text}")]);
        assert_eq!(config.quota_bytes, expected, "{text}");
    }
    assert!(refusal(&["--quota-backend-bytes=-x"]).contains("--quota-backend-bytes"));
}

#[test]
fn ignored_settings_produce_warnings() {
    let values = gather(&["--max-wals", "5", "--enable-v2"], &[]).unwrap();
    assert_eq!(values.warnings().len(), 2);
    assert!(values.config().is_ok());
}

/// etcd flags that compose files and Helm charts set. This list only checks the names; other tests cover
/// their behaviour.
const ETCD_FLAGS: &[&str] = &[
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "quota-backend-bytes",
    "max-request-bytes",
    "max-txn-ops",
    "snapshot-count",
    "heartbeat-interval",
    "election-timeout",
    "log-level",
    "logger",
    "log-outputs",
    "log-format",
    "cert-file",
    "key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "client-crl-file",
    "auto-tls",
    "peer-cert-file",
    "peer-key-file",
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-auto-tls",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "wal-dir",
    "listen-metrics-urls",
    "metrics",
    "enable-pprof",
    "cors",
    "host-whitelist",
    "auth-token",
    "auth-token-ttl",
    "bcrypt-cost",
    "grpc-keepalive-min-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "max-concurrent-streams",
    "strict-reconfig-check",
    "pre-vote",
    "initial-election-tick-advance",
    "force-new-cluster",
    "enable-grpc-gateway",
    "watch-progress-notify-interval",
    "experimental-watch-progress-notify-interval",
    "initial-corrupt-check",
    "experimental-initial-corrupt-check",
    "corrupt-check-time",
    "experimental-corrupt-check-time",
    "experimental-compact-hash-check-enabled",
    "experimental-compact-hash-check-time",
    "experimental-enable-lease-checkpoint",
    "experimental-max-learners",
    "max-learners",
    "enable-v2",
    "unsafe-no-fsync",
    "backend-batch-interval",
    "backend-batch-limit",
    "max-snapshots",
    "max-wals",
];

#[test]
fn etcd_flags_are_accepted_as_flags_and_variables() {
    let command = arguments(Command::new("serve"));
    let is_known = |name: &str| {
        command.get_arguments().any(|argument| {
            let aliases = argument.get_all_aliases().unwrap_or_default();
            argument.get_long() == Some(name) || aliases.contains(&name)
        })
    };
    let unknown: Vec<&&str> = ETCD_FLAGS.iter().filter(|name| !is_known(name)).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
    let variable = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL";
    let values = gather(&[], &[(variable, "3s")]).and_then(|values| values.config());
    assert_eq!(
        values.unwrap().watch_progress_notify_interval,
        Duration::from_secs(3)
    );
}

#[test]
fn stream_limit_and_keepalive_are_parsed_like_etcd() {
    let connections = |given: &[&str]| config_of(given).connections;
    for (text, expected) in [("0", None), ("4294967295", None), ("250", Some(250))] {
        let given = ["--max-concurrent-streams", text];
        assert_eq!(connections(&given).max_streams, expected, "{text}");
    }
    let pings = connections(&["--grpc-keepalive-interval", "2h", "--grpc-keepalive-timeout=5s"]);
    assert_eq!(pings.ping_interval, Some(Duration::from_secs(7200)));
    assert_eq!(pings.ping_timeout, Duration::from_secs(5));
    assert!(refusal(&["--max-concurrent-streams", "4294967296"]).contains("--max-concurrent-streams"));
    assert_eq!(
        connections(&["--grpc-keepalive-interval", "0"]).ping_interval,
        None
    );
}

#[test]
fn last_repeated_flag_wins_and_booleans_use_go_syntax() {
    let config = config_of(&words(
        "--name=a --name b --listen-client-urls http://a:1 --listen-client-urls=http://b:1 \
         --experimental-max-learners=3 --max-learners 4 \
         --strict-reconfig-check=F --enable-grpc-gateway --quota-backend-bytes -1",
    ));
    assert_eq!(config.name, "b");
    assert_eq!(config.listen_client_urls, ["http://b:1"]);
    assert_eq!(config.max_learners, 4);
    assert!(!config.strict_reconfig_check && config.http.gateway);
    assert_eq!(config.quota_bytes, None);
    assert!(refusal(&["--name"]).contains("value is required"));
    assert!(refusal(&["--strict-reconfig-check=maybe"]).contains("true or false"));
    assert!(refusal(&["--discovery-endpoints", "http://a:1"]).contains("discovery service is not supported"));
}

#[test]
fn unknown_variables_produce_warnings_without_values() {
    let variables = [
        "ETCD_NAME",
        "ETCD_CONFIG_FILE",
        "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK",
        "ETCD_MAX_TXN_OPPS",
        "PONTOON_DATA_DIRECTORY",
        "ETCDCTL_ENDPOINTS",
        "PONTOONCTL_NAME",
        "PATH",
        // Set by Kubernetes for a service named etcd, and by etcd's container images.
        "ETCD_SERVICE_HOST",
        "ETCD_SERVICE_PORT_CLIENT",
        "ETCD_PORT",
        "ETCD_PORT_2379_TCP_ADDR",
        "ETCD_CLIENT_PORT_2379_TCP",
        "ETCD_VERSION",
        "ETCD_UNSUPPORTED_ARCH",
    ];
    let warnings = unknown_variables(variables.iter().map(ToString::to_string));
    assert_eq!(
        warnings,
        [
            "environment variable ETCD_MAX_TXN_OPPS: unknown setting: did you mean \"max-txn-ops\"?",
            "environment variable PONTOON_DATA_DIRECTORY: unknown setting: did you mean \"data-dir\"?",
        ]
    );
}

#[test]
fn overflowing_duration_is_rejected() {
    let refusal = refusal(&["--heartbeat-interval", "18446744073709551615s"]);
    assert!(refusal.contains("at most 292 years"), "{refusal}");
}

/// Validates as `serve` and `--print-config` do.
fn validate(arguments_given: &[&str]) -> anyhow::Result<(Config, Logging)> {
    let values = gather(arguments_given, &[])?;
    Ok((values.config()?, values.logging()?))
}

/// Values that are valid for some other type, or nearly valid for this one.
fn wrong_values(setting: &Setting) -> &'static [&'static str] {
    match (setting.kind, setting.name) {
        (Kind::Text | Kind::List, _) => &["a\nb"],
        (Kind::Secret, _) => &[],
        (Kind::Urls, _) => &[
            "true",
            "2379",
            "a:1",
            "http://a",
            "http://a:1 http://b:1",
            "http://a:1;http://b:1",
        ],
        (Kind::Bool, _) => &["2", "1s", "enabled"],
        (Kind::Choice(_), _) => &["true", "1", "banana"],
        (Kind::Integer(..), _) => &["true", "1m", "1KiB", "1.5", "1,000", "99999999999999999999"],
        (Kind::Size, _) => &["true", "10s", "1.500", "1,500", "-1", "99999EiB"],
        (Kind::SizeLimit, _) => &["true", "10s", "1.500", "1,500", "99999EiB"],
        (Kind::Millis | Kind::Seconds, _) => &["true", "1MiB", "5M", "1.5", "-1", "-1s", "1000y"],
        (Kind::GoDuration, _) => &["true", "1MiB", "5M", "1.5", "-soon", "1000y"],
        (Kind::Custom, "auth-token") => &["true", "jwt", "jwt,sign-method=RS256,ttl=300", "jwt,pubkey=a"],
        (Kind::Custom, "auto-compaction-retention") => &["true", "1GiB", "30M", "-1"],
        (Kind::Custom, "log-rotation-config-json") => &["true", "{\"maxsize\": \"1MB\"}"],
        (Kind::Custom, _) => &["true", "1s", "banana"],
    }
}

#[test]
fn every_setting_rejects_values_of_the_wrong_type() {
    for setting in SETTINGS {
        for value in wrong_values(setting) {
            let flag = format!("--{}={value}", setting.name);
            let mut given = vec![flag.as_str()];
            if setting.name == "discovery-nameserver" {
                given.push("--discovery-srv=localhost");
            }
            let error = format!("{:#}", validate(&given).expect_err(&flag));
            let label = format!("--{} {value:?} (flag): ", setting.name);
            assert!(error.starts_with(&label), "{error}");
        }
    }
}

#[test]
fn every_default_is_valid_for_its_type() {
    for setting in SETTINGS.iter().filter(|setting| !setting.default.is_empty()) {
        assert!(setting.kind.parse(setting.default).is_ok(), "{}", setting.name);
    }
}

#[test]
fn units_depend_on_the_type() {
    let config = |flag: &str| validate(&[flag]).expect(flag).0;
    for text in ["60", "1m", "60s", " 60\r"] {
        let ttl = config(&format!("--auth-token-ttl={text}")).auth_token_ttl;
        assert_eq!(ttl, Duration::from_secs(60), "{text}");
    }
    assert_eq!(
        config("--election-timeout=1m").election_timeout,
        Duration::from_secs(60)
    );
    assert_eq!(config("--max-request-bytes=1.5MiB").max_request_bytes, 3 << 19);
    assert_eq!(config("--snapshot-count=10_000").snapshot_count, 10_000);
    assert_eq!(
        config("--grpc-keepalive-interval=-1s").connections.ping_interval,
        None
    );
    let error = refusal(&[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=1h",
    ]);
    assert!(error.contains("expected a number of revisions"), "{error}");
}

#[test]
fn empty_and_zero_values_select_the_default() {
    let defaults = format!("{:?}", validate(&[]).unwrap());
    for flag in [
        "--auth-token=",
        "--auth-token-ttl=0",
        "--auto-compaction-mode=",
        "--auto-compaction-retention=",
        "--bcrypt-cost=0",
        "--config-file=",
        "--experimental-watch-progress-notify-interval=0s",
        "--host-whitelist=",
        "--listen-metrics-urls=",
        "--log-format=",
        "--log-level=",
        "--max-request-bytes=0",
        "--max-txn-ops=0",
        "--metrics=",
        "--tls-max-version=",
        "--tls-min-version=",
        "--wal-dir=",
    ] {
        assert_eq!(
            format!("{:?}", validate(&[flag]).expect(flag)),
            defaults,
            "{flag}"
        );
    }
}

/// An unset variable in a template must not turn off authentication, or bootstrap a new cluster.
#[test]
fn empty_values_that_etcd_rejects_stay_errors() {
    for name in [
        "name",
        "client-cert-auth",
        "initial-cluster-state",
        "heartbeat-interval",
    ] {
        let error = refusal(&[&format!("--{name}=")]);
        assert!(error.starts_with(&format!("--{name} \"\"")), "{error}");
    }
    assert!(validate(&["--cors="]).unwrap().0.http.cors.is_empty());
}

#[test]
fn out_of_range_values_that_etcd_accepts_are_replaced_with_a_warning() {
    let values = gather(&["--max-request-bytes=104857600", "--bcrypt-cost=3"], &[]).unwrap();
    let config = values.config().unwrap();
    assert_eq!((config.max_request_bytes, config.bcrypt_cost), (32 << 20, 10));
    let warnings = values.warnings().join("\n");
    assert!(
        warnings.contains("using 33554432") && warnings.contains("using 10"),
        "{warnings}"
    );
}

#[test]
fn initial_cluster_need_not_list_a_member_that_has_data() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", dir.path().display());
    let given = [&data_dir, "--initial-cluster=other=http://127.0.0.1:1"];
    assert!(refusal(&given).contains("does not include this member"));
    std::fs::create_dir(dir.path().join("member")).unwrap();
    assert!(validate(&given).is_ok());
    assert!(gather(&given, &[]).unwrap().warnings()[0].contains("does not include this member"));
}

#[test]
fn secrets_are_neither_printed_nor_logged() {
    let values = gather(&["--discovery-password=hunter2"], &[]).unwrap();
    let shown = format!("{values}{:?}", values.warnings());
    assert!(
        shown.contains("discovery-password") && !shown.contains("hunter2"),
        "{shown}"
    );
}

#[test]
fn data_dir_of_an_image_yields_to_every_source_unless_it_has_data() {
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().to_str().unwrap();
    let file = format!("{image}/etcd.yml");
    std::fs::write(&file, "data-dir: /given").unwrap();
    let check = |source: (&str, &str), expected: &str, warnings: usize| {
        let values = gather(&[], &[("PONTOON_DEFAULT_DATA_DIR", image), source]).unwrap();
        assert_eq!(
            (values.get("data-dir"), values.warnings().len()),
            (expected, warnings),
            "{source:?}"
        );
    };
    check(("ETCD_DATA_DIR", ""), image, 0);
    check(("ETCD_DATA_DIR", "/given"), "/given", 0);
    check(("ETCD_CONFIG_FILE", file.as_str()), "/given", 0);

    std::fs::create_dir(dir.path().join("member")).unwrap();
    check(("ETCD_DATA_DIR", "/given"), image, 1);
    check(("ETCD_CONFIG_FILE", file.as_str()), image, 1);
    check(("ETCD_DATA_DIR", image), image, 0);
    check(("PONTOON_DATA_DIR", "/given"), "/given", 0);
}

#[test]
fn variables_that_disagree_cause_a_warning() {
    let warnings = |etcd| {
        gather(&[], &[("PONTOON_NAME", "a"), ("ETCD_NAME", etcd)])
            .unwrap()
            .warnings()
    };
    assert_eq!(
        warnings("b"),
        ["ETCD_NAME is ignored, because PONTOON_NAME has another value: remove one of them"]
    );
    assert!(warnings("a").is_empty() && warnings("").is_empty());
}

#[test]
fn memory_limit_is_optional_and_has_a_minimum() {
    let limit = |flags: &[&str]| config_of(flags).memory_limit;
    assert_eq!(limit(&[]), None);
    assert_eq!(limit(&["--memory-limit=512MiB"]), Some(512 << 20));
    assert!(refusal(&["--memory-limit=512"]).contains("must be at least 64MiB"));
}
