//! Generates combinations of flags, variables and files, and compares the members that they start.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use pontoon::client::{ClientTls, Options, TlsFiles};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{Programs, await_start, client_of, differences, start};
use crate::support::cluster::machine;
use crate::support::memory::memory_dir;
use crate::support::process::{await_exit, free_port, signal};
use crate::support::tls::Authority;
use crate::support::{from_env, stressed};

/// Settings that change nothing that is compared, each with values that etcd accepts or rejects.
const OTHERS: &[(&str, &[&str])] = &[
    ("snapshot-count", &["10000", "0x10", "many"]),
    ("heartbeat-interval", &["50", "0"]),
    ("quota-backend-bytes", &["0", "8589934592", "-1"]),
    ("max-request-bytes", &["10485760"]),
    ("auto-compaction-mode", &["periodic", "revision", "daily"]),
    ("auto-compaction-retention", &["1", "0"]),
    ("strict-reconfig-check", &["true", "False", "0"]),
    ("enable-v2", &["false", "true"]),
    ("enable-pprof", &["true", "T"]),
    ("experimental-initial-corrupt-check", &["true"]),
    ("initial-cluster-token", &["token", "-token", ""]),
    ("initial-cluster-state", &["new", "old"]),
    ("log-level", &["info", "warn", "debug"]),
    ("logger", &["zap"]),
    ("cors", &["*", ""]),
    ("wal-dir", &["wal", ""]),
    ("proxy", &["off"]),
    ("discovery", &[""]),
    ("discovery-fallback", &["proxy", "exit"]),
    ("force-new-cluster", &["false"]),
    ("no-such-setting", &["1"]),
];

#[derive(Debug, Default)]
struct Case {
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    file: Option<(&'static str, String)>,
    client_url: String,
    /// Whether Pontoon starts on etcd's data.
    takes_over: bool,
}

type Settings = Vec<(String, String)>;

fn pick(rng: &mut StdRng, choices: &[&'static str]) -> &'static str {
    choices.choose(rng).unwrap()
}

/// Returns the URL of one port, and adds its TLS settings.
fn add_port(rng: &mut StdRng, settings: &mut Settings, prefix: &str) -> String {
    let is_encrypted = rng.random_bool(0.3);
    let pair = [("cert-file", "../cert.pem"), ("key-file", "../key.pem")];
    let (ca, auth) = (("trusted-ca-file", "../ca.pem"), ("client-cert-auth", "true"));
    let tls = match rng.random_range(0..if is_encrypted { 7 } else { 30 }) {
        0 | 1 => pair.to_vec(),
        2 => vec![("auto-tls", "true")],
        3 => [&pair[..], &[ca, auth]].concat(),
        4 => [&pair[..], &[ca]].concat(),
        5 => [&pair[..], &[("auto-tls", "true"), ("client-cert-auth", "false")]].concat(),
        6 if rng.random_bool(0.5) => vec![("auto-tls", "true"), [ca, auth][rng.random_range(0..2)]],
        7 => vec![auth],
        _ => Vec::new(),
    };
    settings.extend(
        tls.iter()
            .map(|(name, value)| (format!("{prefix}{name}"), value.to_string())),
    );
    format!(
        "{}://127.0.0.1:{}",
        if is_encrypted { "https" } else { "http" },
        free_port()
    )
}

/// Returns the client URL, and settings that name every port.
fn settings(rng: &mut StdRng) -> (String, Settings) {
    let mut settings = Settings::new();
    let client = add_port(rng, &mut settings, "");
    let peer = add_port(rng, &mut settings, "peer-");
    let mut set = |name: &str, value: &str| settings.push((name.to_string(), value.to_string()));
    let name = pick(rng, &["default", "default", "n1", "node-2", "-x"]);
    if name != "default" || rng.random_bool(0.3) {
        set("name", name);
    }
    if rng.random_bool(0.6) {
        set(
            "data-dir",
            pick(rng, &["data", "data/", "./other", "nested/data", ""]),
        );
    }
    set("listen-client-urls", &client);
    if rng.random_bool(0.95) {
        set("advertise-client-urls", &client);
    }
    set("listen-peer-urls", &peer);
    set("initial-advertise-peer-urls", &peer);
    match rng.random_range(0..20) {
        0..3 => {}
        3..5 => set("initial-cluster", &format!("{name}={peer},")),
        5 => set("initial-cluster", "default=http://localhost:2380"),
        6 => set("initial-cluster", &format!("other={peer}")),
        _ => set("initial-cluster", &format!("{name}={peer}")),
    }
    let count = rng.random_range(0..3);
    for (name, values) in OTHERS.sample(rng, count) {
        set(name, pick(rng, values));
    }
    (client, settings)
}

fn generate(seed: u64) -> Case {
    let rng = &mut StdRng::seed_from_u64(seed);
    let (client_url, mut outside) = settings(rng);
    let mut case = Case {
        client_url,
        takes_over: rng.random_bool(0.4),
        ..Case::default()
    };
    if rng.random_bool(0.5) {
        let name = pick(rng, &["etcd.yml", "etcd.conf", "etcd.json"]);
        case.file = Some((name, file(rng, &outside, name.ends_with("json"))));
        // These are ignored.
        outside = settings(rng).1;
        outside.retain(|(name, _)| {
            rng.random_bool(if ["name", "data-dir"].contains(&&**name) {
                0.7
            } else {
                0.2
            })
        });
        outside.push(("config-file".to_string(), name.to_string()));
    }
    for (name, value) in outside {
        let flag = format!("{}{name}", pick(rng, &["--", "--", "-"]));
        let is_switch = ["true", "false", "False", "T"].contains(&&*value) || name.starts_with("strict");
        match rng.random_range(0..3) {
            0 => case
                .variables
                .push((format!("ETCD_{}", name.to_uppercase().replace('-', "_")), value)),
            1 if value == "true" => case.flags.push(flag),
            1 if !is_switch => case.flags.extend([flag, value]),
            _ => case.flags.push(format!("{flag}={value}")),
        }
    }
    case
}

/// Writes the settings in etcd's format.
fn file(rng: &mut StdRng, settings: &Settings, is_json: bool) -> String {
    let mut root = serde_json::Map::new();
    for (name, text) in settings {
        let is_text = name == "auto-compaction-retention";
        let value = serde_json::from_str(text)
            .ok()
            .filter(|_| !is_text)
            .unwrap_or_else(|| text.as_str().into());
        let key = name.trim_start_matches("peer-");
        if ["-file", "auto-tls", "cert-auth"]
            .iter()
            .any(|ending| key.ends_with(ending))
        {
            let section = if key == name {
                "client-transport-security"
            } else {
                "peer-transport-security"
            };
            let key = if key == "client-cert-auth" && rng.random_bool(0.3) {
                name
            } else {
                key
            };
            root.entry(section).or_insert_with(|| serde_json::json!({}))[key] = value;
        } else {
            root.insert(name.clone(), value);
        }
    }
    if is_json {
        return serde_json::to_string_pretty(&root).unwrap();
    }
    let colon = pick(rng, &[": ", ": ", ":\t"]);
    yaml(rng, &root, colon, "") + pick(rng, &["", "", "---\n"])
}

fn yaml(
    rng: &mut StdRng,
    mapping: &serde_json::Map<String, serde_json::Value>,
    colon: &str,
    indent: &str,
) -> String {
    let mut text = String::new();
    let mut merged = serde_json::Map::new();
    for (key, value) in mapping {
        let key = if rng.random_bool(0.1) {
            key.to_uppercase()
        } else {
            key.clone()
        };
        if let Some(section) = value.as_object() {
            text += &format!("{key}:\n{}", yaml(rng, section, colon, "  "));
        } else if rng.random_bool(0.1) {
            merged.insert(key, value.clone());
        } else {
            text += &format!("{indent}{key}{colon}{value}\n");
        }
    }
    if merged.is_empty() {
        return text;
    }
    let merged = serde_json::Value::from(merged);
    format!("{indent}x-common: &common {merged}\n{indent}<<: *common\n{text}")
}

#[derive(Debug, PartialEq)]
struct Member {
    directories: Vec<String>,
    name: String,
    client_urls: Vec<String>,
    peer_urls: Vec<String>,
    needs_certificate: bool,
    has_old_key: bool,
}

/// Starts a member in `dir`, describes it and shuts it down. Returns its log if it does not start.
async fn observe(case: &Case, programs: &Programs, dir: &Path) -> Result<Member, String> {
    std::fs::create_dir_all(dir).unwrap();
    if let Some((name, text)) = &case.file {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let mut command = programs.command("etcd", dir);
    command
        .args(&case.flags)
        .envs(case.variables.clone())
        .env("PONTOON_FOUNDING_WAIT", "0");
    let mut server = start(&mut command);
    let client = |files| {
        let tls = Some(Arc::new(ClientTls::trusting_anybody(files).unwrap()));
        client_of(
            &case.client_url,
            Options {
                tls,
                dial_timeout: Duration::from_secs(5),
                ..Options::default()
            },
        )
    };
    let (cert, key) = (dir.join("../cert.pem"), dir.join("../key.pem"));
    let trusted = client(TlsFiles {
        cert,
        key,
        ..TlsFiles::default()
    });
    await_start(&mut server, &trusted).await?;
    let listed = trusted.member_list().await.unwrap().members.remove(0);
    let candidates = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .chain([dir.join("nested/data")]);
    let directories = candidates.filter(|path| path.join("member").exists());
    let member = Member {
        directories: directories
            .map(|path| path.strip_prefix(dir).unwrap().display().to_string())
            .collect(),
        name: listed.name,
        client_urls: listed.client_ur_ls,
        peer_urls: listed.peer_ur_ls,
        needs_certificate: client(TlsFiles::default()).get("key").await.is_err(),
        has_old_key: trusted.get("key").await.unwrap().is_some(),
    };
    trusted.set("key", "").await.unwrap();
    drop(trusted);
    signal(&server.0, "TERM");
    await_exit(&mut server.0).await;
    Ok(member)
}

/// Returns `equal`, the row that explains a difference, or a report.
async fn check(programs: &[Programs; 2], seed: u64) -> Result<&'static str, String> {
    let case = generate(seed);
    let dir = memory_dir();
    let authority = Authority::new(dir.path(), "authority");
    let own = authority.sign("member");
    for (from, to) in [
        (authority.ca(), "ca.pem"),
        (own.cert, "cert.pem"),
        (own.key, "key.pem"),
    ] {
        std::fs::rename(from, dir.path().join(to)).unwrap();
    }
    let etcd = observe(&case, &programs[0], &dir.path().join("etcd")).await;
    let takes_over = case.takes_over && etcd.is_ok();
    let pontoon = observe(
        &case,
        &programs[1],
        &dir.path().join(if takes_over { "etcd" } else { "pontoon" }),
    )
    .await;
    let etcd = etcd.map(|member| Member {
        has_old_key: takes_over,
        ..member
    });
    let row = match (&etcd, &pontoon) {
        (Err(_), Err(_)) => Some("both refuse"),
        (Ok(etcd), Ok(pontoon)) if etcd == pontoon => Some("equal"),
        (Ok(etcd), Ok(pontoon)) => {
            let but_for_urls = Member {
                client_urls: etcd.client_urls.clone(),
                directories: pontoon.directories.clone(),
                name: pontoon.name.clone(),
                peer_urls: pontoon.peer_urls.clone(),
                ..*pontoon
            };
            let is_default = etcd.client_urls == ["http://localhost:2379"] && but_for_urls == *etcd;
            is_default.then(|| differences::named("Advertised URLs"))
        }
        _ => differences::explain(
            etcd.as_ref().err().and_then(|log| log.split("Usage:").next()),
            pontoon.as_ref().err().map(|log| &**log),
        ),
    };
    let brief = |result: Result<Member, String>| {
        result.map_err(|log| {
            log.lines()
                .rfind(|line| !line.starts_with([' ', '\t']) && line.len() > 5)
                .map(|line| line.chars().take(400).collect::<String>())
        })
    };
    row.ok_or_else(|| {
        format!(
            "--- PONTOON_SEED={seed}: {case:?}\netcd: {:?}\nPontoon: {:?}",
            brief(etcd),
            brief(pontoon)
        )
    })
}

async fn compare(count: u64) {
    let _machine = machine().await;
    let programs = Programs::both();
    let first = from_env("PONTOON_SEED", 1);
    let checks = futures::stream::iter(first..first + count).map(|seed| check(&programs, seed));
    let lanes = (count as usize / 8).clamp(1, 6);
    let verdicts = checks.buffered(lanes).collect::<Vec<_>>().await;
    differences::assert_all_explained("settings", verdicts);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn some_settings_match_etcd() {
    compare(16).await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn many_settings_match_etcd() {
    compare(stressed(100)).await;
}
