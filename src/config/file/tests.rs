//! Tests for valid and invalid configuration files.

use std::time::Duration;

use super::super::tests::gather;
use super::super::{Config, Values};

/// Writes a file with this name and text, and loads it together with the flags and environment.
fn given(name: &str, text: &[u8], flags: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<Values> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    let path = path.to_string_lossy();
    gather(&[&["--config-file", &path][..], flags].concat(), environment)
}

fn load(name: &str, text: impl AsRef<[u8]>) -> anyhow::Result<Values> {
    given(name, text.as_ref(), &[], &[])
}

fn config(name: &str, text: &str) -> Config {
    let config = load(name, text).and_then(|values| values.config());
    config.unwrap_or_else(|error| panic!("{text}\n{error:#}"))
}

/// The error message for an invalid file. Asserts that it names the file.
fn refusal(name: &str, text: &str) -> String {
    let result = load(name, text).and_then(|values| values.config());
    let error = format!("{:#}", result.unwrap_err());
    assert!(error.contains(name), "the error must name the file: {error}");
    error
}

/// Every key of the sample file shipped with etcd, with a value of the same form.
const SAMPLE: &str = r#"
# A comment.
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-v2: true
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
"#;

#[test]
fn every_key_of_etcds_sample_file_is_accepted() {
    let values = load("etcd.conf.yml", SAMPLE).unwrap();
    let config = values.config().unwrap();
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir.to_string_lossy(), "default.pontoon");
    assert_eq!(config.snapshot_count, 10_000);
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert!(!config.strict_reconfig_check);
    assert!(config.http.cors.is_empty());
    assert_eq!(values.get("log-level"), "debug");
    assert_eq!(
        values.get("cipher-suites"),
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"
    );
    let warned = values.warnings();
    assert!(
        warned.iter().any(|line| line.contains("max-wals \"5\"")),
        "{warned:?}"
    );
    assert!(!warned.iter().any(|line| line.contains("wal-dir")), "{warned:?}");
}

#[test]
fn all_formats_give_the_same_values() {
    let toml = "name = 'n1'\nmax-txn-ops = 7\ncors = ['a', 'b']\npre-vote = true\n\
                [peer-transport-security]\ncert-file = 'p.pem'\n";
    let yaml = "name: n1\nmax-txn-ops: 7\ncors: [a, b]\npre-vote: true\npeer-transport-security:\n  cert-file: p.pem\n";
    let json = "{\n\t\"name\": \"n1\",\n\t\"max-txn-ops\": 7,\n\t\"cors\": [\"a\", \"b\"],\n\t\"pre-vote\": true,\n\
                \t\"peer-transport-security\": {\n\t\t\"cert-file\": \"p.pem\"\n\t}\n}\n";
    for (name, text) in [
        ("a.toml", toml),
        ("a.yaml", yaml),
        ("a.yml", yaml),
        ("a.json", json),
        ("toml", toml),
        ("yaml", yaml),
        ("json", json),
        ("etcd.conf", json),
    ] {
        let values = load(name, text).unwrap_or_else(|error| panic!("{name}: {error:#}"));
        for (setting, expected) in [
            ("name", "n1"),
            ("max-txn-ops", "7"),
            ("cors", "a,b"),
            ("pre-vote", "true"),
            ("peer-cert-file", "p.pem"),
        ] {
            assert_eq!(values.get(setting), expected, "{setting} in {name}");
        }
    }
    for name in ["a.toml", "a.yaml", "empty"] {
        assert_eq!(config(name, "# nothing yet\n").name, "default", "{name}");
    }
}

#[test]
fn surrogate_pairs_are_decoded_only_in_json() {
    for (text, expected) in [
        (
            r#"{"name": "a\ud83d\ude00\uD83D\uDE80b"}"#,
            "a\u{1f600}\u{1f680}b",
        ),
        (r#"{"name": "\u00e9\u00e9\\\ud83d\ude00"}"#, "éé\\\u{1f600}"),
        (r#"{"name": "\\ud83d\\ude00"}"#, r"\ud83d\ude00"),
        (r"name: '\ud83d\ude00'", r"\ud83d\ude00"),
    ] {
        for file in ["a.json", "a.yml", "conf"] {
            assert_eq!(config(file, text).name, expected, "{file}: {text}");
        }
    }
    for unpaired in [r"\ud83d", r"\ude00\ud83d", r"\ud83d\u0041"] {
        let error = refusal("a.json", &format!("{{\n\"name\": \"{unpaired}\"}}"));
        assert!(error.contains("line 2"), "{error}");
    }
}

#[test]
fn bare_numbers_use_etcds_units_in_yaml_and_json() {
    let yaml = config(
        "a.yaml",
        "heartbeat-interval: 50\nelection-timeout: 500\ngrpc-keepalive-timeout: 3000000000\ncorrupt-check-time: 0\n\
         watch-progress-notify-interval: 5s\nauto-compaction-retention: 2\n",
    );
    assert_eq!(yaml.heartbeat_interval, Duration::from_millis(50));
    assert_eq!(yaml.election_timeout, Duration::from_millis(500));
    assert_eq!(yaml.connections.ping_timeout, Duration::from_secs(3));
    assert_eq!(yaml.corrupt_check_time, None);
    assert_eq!(yaml.watch_progress_notify_interval, Duration::from_secs(5));
    let toml = config("a.toml", "grpc-keepalive-timeout = 3000\n");
    assert_eq!(toml.connections.ping_timeout, Duration::from_secs(3));
    let error = refusal("a.json", "{\"grpc-keepalive-timeout\": 3000}");
    assert!(
        error.contains("grpc-keepalive-timeout") && error.contains("nanoseconds"),
        "{error}"
    );
}

#[test]
fn flags_and_environment_override_the_file() {
    let environment = [
        ("ETCD_NAME", "env"),
        ("ETCD_DATA_DIR", ""),
        ("ETCD_MAX_TXN_OPS", "9"),
    ];
    let text = "name: file\ndata-dir: here\nmax-txn-ops: 1\nmax-learners: 2\n";
    let values = given("a.yml", text.as_bytes(), &["--max-txn-ops", "8"], &environment).unwrap();
    let config = values.config().unwrap();
    assert_eq!(
        (config.name.as_str(), config.max_txn_ops, config.max_learners),
        ("env", 8, 2)
    );
    // An empty variable is treated as unset.
    assert_eq!(config.data_dir.to_string_lossy(), "here");
}

#[test]
fn environment_variable_selects_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    std::fs::write(&path, "name: n7\n").unwrap();
    for variable in ["ETCD_CONFIG_FILE", "PONTOON_CONFIG_FILE"] {
        let values = gather(&[], &[(variable, &path.to_string_lossy())]).unwrap();
        assert_eq!(values.get("name"), "n7", "{variable}");
    }
}

#[test]
fn file_errors_report_cause_and_line() {
    for (name, text, expected) in [
        (
            "a.yml",
            "name: a\nmax-txn-opps: 1\n",
            "a.yml:2: unknown setting \"max-txn-opps\": did you mean \"max-txn-ops\"?",
        ),
        (
            "a.yml",
            "client-transport-security:\n  cert-file: x\npeer-transport-security:\n  cert-fil: y\n",
            "a.yml:4: unknown setting \"peer-transport-security: cert-fil\": did you mean \
             \"peer-cert-file\"?",
        ),
        ("a.yml", "\nname: a\nname: b\n", "line 3"),
        (
            "a.yml",
            "auto-tls: false\nclient-transport-security: {auto-tls: true}\n",
            "is already set at ",
        ),
        ("a.yml", "name: [a\n", "line "),
        (
            "a.yml",
            "- name\n",
            "line 1: expected settings, such as `name: n1`",
        ),
        ("a.yml", "name: a\n---\nname: b\n", "unexpected second document"),
        (
            "a.yml",
            "name:\n  first: a\n",
            "a.yml:1: \"name\": expected a value or a list of values",
        ),
        (
            "a.yml",
            "peer-transport-security: yes\n",
            "\"peer-transport-security\" is a section",
        ),
        (
            "a.yml",
            "data-dir: [a, b]\n",
            "a.yml:1: \"data-dir\": expected a single value",
        ),
        ("a.yml", "max-txn-ops: many\n", "--max-txn-ops \"many\" ("),
        (
            "a.yml",
            "\n\nclient-transport-security:\n  client-cert-auth: maybe\n",
            "a.yml:4): expected true or false",
        ),
        (
            "a.json",
            "{\"name\": \"a\",\n\"heartbeat-interval\": true}",
            "a.json:2): expected milliseconds",
        ),
        ("a.json", "{\"name\": \"a\"", "line "),
        ("a.toml", "name: a\n", "TOML parse error at line 1"),
        ("a.toml", "[name]\nfirst = 1\n", "expected a value"),
        ("conf", "a b c\n", "neither TOML, YAML nor JSON"),
        (
            "a.yml",
            "discovery: https://discovery.example/1\n",
            "discovery service is not supported",
        ),
        (
            "a.yml",
            "client-transport-security:\n  allowed-cn: [a]\n",
            "clients cannot be restricted by common name",
        ),
    ] {
        let error = refusal(name, text);
        assert!(
            error.contains(expected),
            "{text}\n{expected:?} is not in {error:?}"
        );
    }
    let error = gather(&["--config-file", "/nowhere/a.yml"], &[]).err().unwrap();
    assert!(
        format!("{error:#}").contains("--config-file /nowhere/a.yml: "),
        "{error:#}"
    );
}

#[test]
fn utf8_and_utf16_with_byte_order_marks_are_decoded() {
    let text = "name: n1\r\nelection-timeout: 2000\r\n";
    let utf16 = |bytes: fn(u16) -> [u8; 2]| {
        let units = std::iter::once(0xfeff_u16).chain(text.encode_utf16());
        Vec::from_iter(units.flat_map(bytes))
    };
    let with_mark = [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat();
    for bytes in [with_mark, utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        let config = load("settings.yaml", &bytes).and_then(|values| values.config());
        assert_eq!(config.unwrap().name, "n1", "{:x?}", &bytes[..4]);
    }
    let error = load("settings.yaml", b"name: \xe9t\xe9\n").err().unwrap();
    assert!(format!("{error:#}").contains("save it as UTF-8"), "{error:#}");
}

#[test]
fn fuzzed_files_do_not_panic() {
    let samples = [
        SAMPLE,
        "# a\nexport ETCD_NAME=\"n1\" # b\nPONTOON_CORS='*'\nETCD_AUTO_TLS=yes\n",
        "name = \"n1\"\nlisten-client-urls = [\"http://a:1\", 'http://b:1']\nheartbeat-interval = \"100ms\"\n",
        "{\"name\": \"n1\", \"client-transport-security\": {\"cert-file\": \"a\", \"auto-tls\": true}}",
    ];
    pontoon_test::fuzz::fuzz(&samples, |bytes| {
        let Ok(text) = super::decode_text(bytes) else {
            return;
        };
        for name in ["a.toml", "a.yml", "a"] {
            let _ = super::parse(std::path::Path::new(name), &text);
        }
    });
}

#[test]
fn env_file_syntax_variants_are_accepted() {
    for text in [
        "ETCD_NAME=n#1\nPONTOON_ENABLE_WEB_PAGE=false\n",
        "\u{feff}#[Member]\r\n\r\nETCD_NAME=\"n#1\"\r\nETCD_ENABLE_WEB_PAGE='False' # off\r\n",
        "export ETCD_NAME = n#1 \t# ours\r\tETCD_ENABLE_WEB_PAGE=no\rETCD_SNAPSHOT_COUNT= # as usual",
    ] {
        let config = config("etcd.conf", text);
        assert_eq!((&config.name[..], config.http.page), ("n#1", false), "{text:?}");
    }
}

#[test]
fn env_file_errors_report_cause_and_line() {
    for (line, cause) in [
        ("ETCD_NAME", "line 2: expected KEY=value"),
        ("NAME=a", "line 2: a key must begin with"),
        ("ETCD_NAME=\"a", "line 2: missing closing quote"),
        ("ETCD_NAME='a',", "line 2: unexpected text"),
        ("ETCD_NAME=$HOSTNAME", "line 2: $ and \\ are not expanded"),
        ("ETCD_NAMES=a", ":2: unknown setting"),
        ("PONTOON_CORS=a", ":2: \"cors\" is already set"),
    ] {
        let refusal = refusal("a.env", &format!("ETCD_CORS='$'\n{line}\n"));
        assert!(refusal.contains(cause), "{refusal}");
    }
}
