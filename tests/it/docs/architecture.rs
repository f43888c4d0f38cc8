//! Checks the import rules of docs/internals/architecture.md by searching the source.

use std::path::{Path, PathBuf};

/// Returns the relative path and the contents of every source file under `dir`.
fn sources(dir: &str) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
    let mut found = Vec::new();
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let name = path.strip_prefix(&root).unwrap().to_path_buf();
                found.push((name, text));
            }
        }
    }
    assert!(found.len() > 30, "the sources were not found");
    found
}

/// Returns the lines of code, excluding comments and everything from the unit test module onward.
fn code(text: &str) -> impl Iterator<Item = &str> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    product
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
}

/// Modules that any module may import.
const COMMON: [&str; 7] = [
    "audit",
    "fraction",
    "process",
    "tasks",
    "threads",
    "progress",
    "injected_bugs",
];

/// The modules that each module may import, in addition to `COMMON` and itself.
const IMPORTS: [(&str, &[&str]); 15] = [
    ("journal", &[]),
    ("traces", &["config"]),
    ("metrics", &["journal", "traces"]),
    ("admission", &["metrics", "traces"]),
    ("config", &[]),
    ("storage", &[]),
    ("mvcc", &["storage"]),
    ("state", &["mvcc", "storage"]),
    (
        "raft",
        &["backup", "state", "storage", "journal", "metrics", "traces"],
    ),
    (
        "server",
        &[
            "admission",
            "raft",
            "backup",
            "state",
            "mvcc",
            "storage",
            "journal",
            "metrics",
            "config",
            "traces",
        ],
    ),
    (
        "api",
        &["admission", "server", "raft", "state", "metrics", "traces"],
    ),
    ("grpc", &["admission", "api", "server", "metrics", "traces"]),
    (
        "http",
        &[
            "admission",
            "grpc",
            "api",
            "server",
            "state",
            "journal",
            "metrics",
            "config",
            "traces",
        ],
    ),
    ("port", &["admission", "http", "grpc", "api", "server", "config"]),
    (
        "lifecycle",
        &[
            "admission",
            "port",
            "api",
            "server",
            "raft",
            "archive",
            "backup",
            "state",
            "storage",
            "journal",
            "metrics",
            "config",
            "traces",
        ],
    ),
];

/// The sources of the server and of the store. Their modules have different names.
fn layer_sources() -> impl Iterator<Item = (PathBuf, String)> {
    ["src", "crates/store/src"].into_iter().flat_map(sources)
}

/// Returns the modules of the server, the store and the archive that a file refers to.
fn imports(text: &str) -> Vec<String> {
    let mut modules = Vec::new();
    for line in code(text) {
        let line = line
            .replace("pontoon_store::", "crate::")
            .replace("pontoon_archive::backup", "crate::backup")
            .replace("pontoon_archive::", "crate::archive::");
        for part in line.split("crate::").skip(1) {
            let module: String = part
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            modules.push(module);
        }
    }
    modules
}

#[test]
fn imports_point_one_way() {
    let mut wrong = Vec::new();
    for (file, text) in layer_sources() {
        let module = file.iter().next().unwrap().to_string_lossy().replace(".rs", "");
        // The CLI starts every component, and the simulator inspects every component.
        if ["cli", "count", "lib", "main", "simulation"].contains(&&module[..]) {
            continue;
        }
        let is_common = COMMON.contains(&&module[..]);
        let allowed = match IMPORTS.iter().find(|(name, _)| *name == module) {
            Some((_, allowed)) => *allowed,
            None if is_common => &[],
            None => panic!("{module} is missing from IMPORTS"),
        };
        for other in imports(&text) {
            let is_allowed = other == module || COMMON.contains(&&other[..]) || allowed.contains(&&other[..]);
            if !is_allowed {
                wrong.push(format!("{} imports {other}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn libraries_are_used_only_in_permitted_modules() {
    let mut wrong = Vec::new();
    for (file, text) in layer_sources() {
        let name = file.to_string_lossy().into_owned();
        let pure = ["storage", "mvcc", "state"]
            .iter()
            .any(|layer| file.starts_with(layer));
        let is_test = name.starts_with("storage/fs/sim/")
            || name.ends_with("tests.rs")
            || name.starts_with("state/tests/");
        for line in code(&text) {
            let has = |word: &str| line.contains(word);
            let openraft = has("openraft::") && !file.starts_with("raft");
            let sled =
                has("sled::") && !["storage/engine/sled.rs", "storage/mod.rs"].contains(&name.as_str());
            let outside = ["tokio::", "tonic::", "std::env", "Instant::now", "SystemTime"]
                .iter()
                .any(|w| has(w));
            let random = has("rand::") && pure && !is_test;
            let blocks = ["spawn_blocking", "thread::Builder", "thread::spawn"]
                .iter()
                .any(|word| {
                    line.contains(&format!("tokio::task::{word}")) || line.contains(&format!("std::{word}"))
                });
            let blocks = blocks
                && !["threads.rs", "cli", "simulation"]
                    .iter()
                    .any(|own| name.starts_with(own));
            let tools = has("pontoon_cli::")
                && !["cli", "simulation"]
                    .iter()
                    .any(|module| file.starts_with(module));
            if openraft || sled || blocks || (pure && outside) || random || tools {
                wrong.push(format!("{name}: {line}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn source_has_no_debugging_leftovers_or_unsafe_code() {
    let mut wrong = Vec::new();
    for dir in ["src", "crates"] {
        for (file, text) in sources(dir) {
            let forbidden = ["dbg!", "todo!", "unimplemented!", "unsafe "];
            let lines = code(&text).filter(|line| forbidden.iter().any(|word| line.contains(word)));
            wrong.extend(lines.map(|line| format!("{dir}/{}: {line}", file.display())));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn no_test_bypasses_the_time_limit() {
    for (file, text) in ["src", "crates", "tests/it"].into_iter().flat_map(sources) {
        let has_tokio_test = text
            .lines()
            .any(|line| line.trim_start().starts_with("#[tokio::test"));
        assert!(
            !has_tokio_test,
            "{}: use #[test] or #[test(multi_thread)], which have a time limit",
            file.display()
        );
    }
}
