//! Checks `docs/reference/` against the server. Every etcd API method is listed and behaves as listed, every
//! HTTP path responds, and the settings, commands and metrics match the program's output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use pontoon::pb::v3lockpb::LockRequest;
use tonic::Code;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

use super::pages;
use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::http::get;
use crate::support::process::{free_port, wait_for};
use crate::support::rpc::{channel, enable_auth};

const API: &str = "docs/reference/etcd-api.md";
const HTTP: &str = "docs/reference/http.md";
const LIMITS: &str = "docs/reference/limits.md";
const SETTINGS: &str = "docs/reference/settings.md";

/// Timeout for one method call.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns each method name, such as `KV/Range`, with its gRPC path.
pub fn methods() -> BTreeMap<String, String> {
    let mut methods = BTreeMap::new();
    for file in ["rpc", "v3lock", "v3election"] {
        let mut package = String::new();
        let mut service = String::new();
        for line in read(&format!("proto/etcd/{file}.proto")).lines() {
            let mut words = line.split([' ', ';', '(', '{']).filter(|word| !word.is_empty());
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name.to_string(),
                (Some("service"), Some(name)) => service = name.to_string(),
                (Some("rpc"), Some(name)) => {
                    methods.insert(
                        format!("{service}/{name}"),
                        format!("/{package}.{service}/{name}"),
                    );
                }
                _ => {}
            }
        }
    }
    methods
}

/// Returns the body rows of the table in `file` whose header starts with `head`.
fn table(file: &str, head: &str) -> Vec<Vec<String>> {
    let cells = |line: &str| -> Vec<String> {
        let line = line.trim_matches('|');
        line.split('|').map(|cell| cell.trim().to_string()).collect()
    };
    let text = read(file);
    let tables = text.split("\n\n").filter(|block| block.starts_with(head));
    tables
        .flat_map(|table| table.lines().skip(2))
        .map(cells)
        .collect()
}

/// Returns the methods in the table, and whether each is listed as served.
fn documented_methods() -> BTreeMap<String, bool> {
    let mut documented_methods = BTreeMap::new();
    for row in table(API, "| service |") {
        let is_served = !row[3].starts_with("UNIMPLEMENTED");
        for method in row[1].split(", ") {
            let earlier = documented_methods.insert(format!("{}/{method}", row[0]), is_served);
            assert_eq!(earlier, None, "{}/{method} is in the table twice", row[0]);
        }
    }
    documented_methods
}

#[test]
fn tests_named_in_the_reference_exist() {
    for row in table(API, "| service |") {
        for test in row[2].split(", ") {
            let name = test.trim_matches('`');
            let path = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("tests/it")
                .join(name.replace("::", "/"));
            let exists = path.with_extension("rs").is_file() || path.join("mod.rs").is_file();
            assert!(exists, "{}: there is no test module {name}", row[1]);
        }
    }
}

/// Calls a method with an empty request. A served method may reject it, but not as unimplemented. The
/// response is read as a stream, because some never end. Only the lock request has a name, or it would queue
/// behind Campaign's unnamed candidate.
pub async fn call_method(
    cluster: &Cluster,
    member: usize,
    method: &str,
    path: &str,
) -> Result<tonic::Response<tonic::Streaming<()>>, tonic::Status> {
    let mut client = Grpc::new(channel(&cluster.members[member].client_url));
    client.ready().await.unwrap();
    let path_and_query = PathAndQuery::try_from(path).unwrap();
    let name = if method == "Lock/Lock" { "served" } else { "" };
    let request = LockRequest {
        name: name.into(),
        ..LockRequest::default()
    };
    let call = client.server_streaming(
        tonic::Request::new(request),
        path_and_query,
        ProstCodec::<LockRequest, ()>::default(),
    );
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
    answer.unwrap_or_else(|_| panic!("{path} did not respond"))
}

/// Methods that need no token: the auth status, and the watch stream, which checks each watch when it is
/// created.
const OPEN_TO_ALL: [&str; 2] = ["Auth/AuthStatus", "Watch/Watch"];

#[test(multi_thread)]
#[ignore = "gate"]
async fn methods_require_a_token_when_auth_is_enabled() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    enable_auth(&cluster.members[0].client_url, "r").await;
    let mut unprotected = Vec::new();
    for (method, path) in methods() {
        let is_served = match call_method(&cluster, 0, &method, &path).await {
            Err(_) => false,
            Ok(mut stream) => matches!(
                tokio::time::timeout(CALL_TIMEOUT, stream.get_mut().message()).await,
                Ok(Ok(_))
            ),
        };
        if is_served && !OPEN_TO_ALL.contains(&method.as_str()) {
            unprotected.push(method);
        }
    }
    assert!(unprotected.is_empty(), "served without a token: {unprotected:?}");
}

#[test(multi_thread)]
async fn every_method_is_served_as_documented() {
    let methods = methods();
    let documented_methods = documented_methods();
    let named: BTreeSet<_> = documented_methods.keys().collect();
    assert_eq!(named, methods.keys().collect(), "the table (left) and the protos");
    let cluster = Cluster::start(1).await;
    for (method, is_served) in documented_methods {
        let path = &methods[&method];
        match call_method(&cluster, 0, &method, path).await {
            Err(status) if status.code() == Code::Unimplemented => {
                assert!(!is_served, "{path} is documented as served: {status}");
                assert!(
                    status.message().contains(path.as_str()),
                    "the error does not name {path}: {status}"
                );
            }
            answer => assert!(is_served, "{path} is documented as unimplemented: {answer:?}"),
        }
    }
}

/// Returns each setting and its default from `--print-config`.
fn defaults() -> BTreeMap<String, String> {
    let output = pontoon(&["serve", "--print-config"]);
    let printed = String::from_utf8(output.stdout).unwrap();
    let settings: BTreeMap<String, String> = printed
        .lines()
        .filter_map(|line| {
            let (name, rest) = line.split_once('=')?;
            let (value, _) = rest.split_once('#')?;
            Some((
                name.trim().to_string(),
                value.trim().trim_matches('"').to_string(),
            ))
        })
        .collect();
    assert!(settings.len() > 10, "printed only {printed}");
    settings
}

#[test]
fn every_setting_is_documented_with_its_default() {
    let text = read(SETTINGS);
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `--"));
    let listed: BTreeMap<String, String> = rows
        .filter_map(|row| {
            let cells: Vec<&str> = row.split(" | ").collect();
            // A default that is not in backticks is computed, so the printed value is empty.
            let default = cells.get(2)?.strip_prefix('`').unwrap_or_default();
            Some((
                cells[0].trim_end_matches('`').to_string(),
                default.trim_end_matches('`').to_string(),
            ))
        })
        .collect();
    assert_eq!(
        listed,
        defaults(),
        "the tables of {SETTINGS} (left) and --print-config"
    );
}

#[test]
fn configurable_limits_are_documented_with_their_defaults() {
    let rows = table(LIMITS, "| what | limit | setting");
    let defaults = defaults();
    assert!(rows.len() > 10, "{LIMITS} has only {rows:?}");
    for row in rows {
        let Some(name) = row[2].strip_prefix("`--") else {
            continue;
        };
        let name = name.trim_end_matches('`');
        let default = defaults
            .get(name)
            .unwrap_or_else(|| panic!("{LIMITS}: no setting {name}"));
        let number = row[1].replace(',', "");
        assert!(
            number.split([' ', '(', ')']).any(|word| word == default)
                || ["", "0"].contains(&default.as_str()),
            "{LIMITS}: {name} is {default}, not {number}"
        );
    }
}

/// Limits that are not configurable: the table row, the source file and the constant.
const CONSTANTS: [(&str, &str, &str); 21] = [
    (
        "Size of a response",
        "crates/store/src/state/range/read_size.rs",
        "MAX_RESPONSE_GIB",
    ),
    ("Message from a client", "server/mod.rs", "GRPC_OVERHEAD_BYTES"),
    ("Transactions inside", "server/proposals/mod.rs", "MAX_TXN_DEPTH"),
    ("Time to live", "crates/store/src/state/lease.rs", "MAX_TTL"),
    ("Stall timeout", "api/stall_timeout.rs", "MAX_STALL"),
    (
        "Writes that a member",
        "server/proposals/window.rs",
        "WINDOW_BYTES",
    ),
    (
        "Time that a client may stall",
        "admission/eviction.rs",
        "MIN_PROGRESS_BYTES",
    ),
    (
        "Requests that are canceled",
        "port/listen/protocol.rs",
        "MAX_CANCELED_UNACCEPTED",
    ),
    (
        "Streams that the member",
        "port/listen/protocol.rs",
        "MAX_STREAM_ERRORS",
    ),
    ("Events that wait", "server/watches/send_queue.rs", "LIMIT"),
    (
        "Backups of a member",
        "server/maintenance/backup.rs",
        "MAX_CONCURRENT_BACKUPS",
    ),
    (
        "Connections to a member's client ports",
        "server/resources/fd_limit.rs",
        "RESERVED_DESCRIPTORS",
    ),
    (
        "Connections to `--listen-metrics-urls`",
        "port/mod.rs",
        "MAX_METRICS_CONNECTIONS",
    ),
    ("Web pages", "server/cluster_monitor.rs", "MAX_SUBSCRIBERS"),
    ("Metadata", "port/listen/frames.rs", "MAX_HEAD_BYTES"),
    (
        "Head of an HTTP/1.1",
        "port/listen/protocol.rs",
        "MAX_HTTP1_HEAD_BYTES",
    ),
    ("Time until the head", "port/listen/mod.rs", "IDLE_TIMEOUT"),
    ("Time to send the body", "http/response.rs", "BODY_TIMEOUT"),
    ("Time that a request waits", "port/startup.rs", "MAX_WAIT"),
    ("Public keys", "crates/store/src/state/auth/login.rs", "MAX_KEYS"),
    (
        "Name of a user",
        "crates/store/src/storage/keys.rs",
        "MAX_NAME_BYTES",
    ),
];

/// Evaluates a constant in a source file, such as `64 << 10`, `512 * 1024` or `Duration::from_secs(60)`.
fn constant(file: &str, name: &str) -> u64 {
    let root = if file.starts_with("crates/") { "" } else { "src/" };
    let text = read(&format!("{root}{file}"));
    let head = format!("const {name}: ");
    let (_, rest) = text
        .split_once(&head)
        .unwrap_or_else(|| panic!("{file} has no {name}"));
    let (_, value) = rest.split_once("= ").unwrap();
    let value = value.split(';').next().unwrap().replace('_', "");
    let value = value
        .trim_start_matches("Duration::fromsecs(")
        .trim_end_matches(')')
        .to_string();
    let number = |text: &str| {
        text.trim()
            .parse::<u64>()
            .unwrap_or_else(|_| panic!("{name} is {value}"))
    };
    if let Some((number_part, shift)) = value.split_once("<<") {
        return number(number_part) << number(shift);
    }
    value.split('*').map(number).product()
}

/// Returns the forms in which a table may write a number.
fn number_forms(number: u64) -> Vec<String> {
    let digits = number.to_string();
    let groups: Vec<&str> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(|group| std::str::from_utf8(group).unwrap())
        .collect();
    let mut forms = vec![groups.join(",")];
    for (power, unit) in [(10, "KiB"), (20, "MiB")] {
        if number >> power > 0 && number.is_multiple_of(1 << power) {
            forms.push(format!("{} {unit}", number >> power));
        }
    }
    forms
}

#[test]
fn documented_fixed_limits_match_the_code() {
    let rows = table(LIMITS, "| what |");
    for (what, file, name) in CONSTANTS {
        let row = rows.iter().find(|row| row[0].starts_with(what));
        let row = row.unwrap_or_else(|| panic!("{LIMITS} has no row {what:?}"));
        let forms = number_forms(constant(file, name));
        assert!(
            forms.iter().any(|way| row[1].contains(way)),
            "{LIMITS}: {what} is {forms:?}, not {}",
            row[1]
        );
    }
}

/// If `PONTOON_REFERENCE` is set, this test regenerates the pages instead.
#[test(multi_thread)]
async fn pages_of_the_reference_match_the_generated_output() {
    // A second member, certificates, an archiver and extensive metrics make every metric appear.
    let mut cluster = Cluster::prepare(2, &[]).await;
    let encrypted = format!("https://127.0.0.1:{}", free_port());
    let all = [
        "--metrics",
        "extensive",
        "--auto-tls",
        "--listen-metrics-urls",
        &encrypted,
    ];
    cluster.set_flags(&all);
    cluster.spawn(0);
    cluster.set_flags(&[]);
    cluster.spawn(1);
    cluster.await_ready().await;
    let _archiver = tokio::process::Command::new(BINARY)
        .args(["archive", "run", "--endpoints", &cluster.members[0].client_url])
        .arg(cluster.dir().join("archive"))
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let metrics = wait_for(PATIENCE, "the peer and archive metrics", || async {
        let page = get(&cluster.members[0].client_url, "/metrics").await.text();
        (page.contains("Remote=") && page.contains("pontoon_archive_base_age_seconds{")).then_some(page)
    })
    .await;
    for (page, printed) in [
        ("settings", pages::settings()),
        ("commands", pages::commands()),
        ("metrics", pages::metrics(&metrics)),
    ] {
        let name = format!("docs/reference/{page}.md");
        if std::env::var_os("PONTOON_REFERENCE").is_some() {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(&name);
            std::fs::write(path, &printed).unwrap();
        }
        let kept = read(&name);
        let differs = kept
            .lines()
            .zip(printed.lines())
            .find(|(kept, printed)| kept != printed);
        assert!(
            kept == printed,
            "{name} is out of date. Regenerate it with\n\n    \
             just generate\n\n\
             The first lines that differ, old and new: {differs:#?}"
        );
    }
}

/// Returns the paths of etcd's JSON gateway.
fn gateway() -> BTreeSet<String> {
    let protos = ["rpc", "v3lock", "v3election"].map(|file| read(&format!("proto/etcd/{file}.proto")));
    let quoted = protos.iter().flat_map(|proto| proto.split("post: \"").skip(1));
    quoted
        .map(|rest| rest.split('"').next().unwrap().to_string())
        .collect()
}

/// Returns the paths in a table cell.
fn paths(cell: &str) -> Vec<String> {
    cell.split(", ")
        .map(|path| path.trim_matches('`').to_string())
        .collect()
}

#[test(multi_thread)]
async fn every_documented_http_path_responds() {
    let mut listed = BTreeSet::new();
    for row in table(HTTP, "| path prefix |") {
        let prefix = row[0].trim_matches('`');
        listed.extend(paths(&row[1]).iter().map(|name| format!("{prefix}{name}")));
    }
    assert_eq!(listed, gateway(), "the table of {HTTP} (left) and the protos");

    let port = free_port();
    let metrics_url = format!("http://127.0.0.1:{port}");
    let cluster = Cluster::start_with(1, &["--listen-metrics-urls", &metrics_url]).await;
    let client_url = &cluster.members[0].client_url;
    let rows = table(HTTP, "| path | metrics port |");
    assert!(rows.len() > 5, "{rows:?}");
    for row in rows {
        for path in paths(&row[0]) {
            // For a prefix, request a path that exists under it.
            let target = match path.as_str() {
                "/kv/" => "/kv/a?prefix",
                "/v3/" => "/v3/kv/range",
                "/ui/events" => continue,
                path => path,
            };
            let status = get(client_url, target).await.status;
            assert!([200, 405].contains(&status), "{path}: {status}");
            let on_metrics_port = get(&metrics_url, target).await.status == 200;
            assert_eq!(on_metrics_port, row[1] == "yes", "{path} on the metrics port");
        }
    }
    let mut checks = BTreeSet::new();
    for set in ["/livez", "/readyz"] {
        for line in get(client_url, &format!("{set}?verbose")).await.text().lines() {
            if let Some(check) = line.strip_prefix("[+]").and_then(|line| line.strip_suffix(" ok")) {
                checks.insert((check.to_string(), set.to_string()));
            }
        }
    }
    let listed = table(HTTP, "| check |").into_iter();
    let listed = listed.flat_map(|row| {
        let check = row[0].trim_matches('`').to_string();
        paths(&row[1]).into_iter().map(move |set| (check.clone(), set))
    });
    assert_eq!(
        listed.collect::<BTreeSet<_>>(),
        checks,
        "the checks of {HTTP} (left) and of a member"
    );
}
