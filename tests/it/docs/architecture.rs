//! Checks the import rules of docs/internals/architecture.md by searching the source.

use std::path::{Path, PathBuf};

/// Returns the path and contents of every source file.
fn sources() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = Vec::new();
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).expect("text");
                let name = path.strip_prefix(&root).expect("below the root").to_path_buf();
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
const COMMON: [&str; 5] = ["pb", "error", "threads", "known_faults", "fuzz"];

/// The modules that each module may import, in addition to `COMMON` and itself.
const IMPORTS: [(&str, &[&str]); 18] = [
    ("batch", &[]),
    ("lock_queue", &[]),
    ("login_proof", &[]),
    ("transport", &[]),
    ("journal", &[]),
    ("metrics", &["journal"]),
    ("config", &["transport"]),
    ("storage", &[]),
    ("mvcc", &["storage"]),
    ("state", &["mvcc", "storage"]),
    ("backup", &["mvcc", "storage"]),
    (
        "raft",
        &[
            "backup",
            "state",
            "storage",
            "batch",
            "transport",
            "journal",
            "metrics",
        ],
    ),
    // `server` starts the API and HTTP services, which in turn hold a handle to the server.
    (
        "server",
        &[
            "raft",
            "backup",
            "state",
            "mvcc",
            "storage",
            "batch",
            "transport",
            "journal",
            "metrics",
            "config",
            "login_proof",
            "api",
            "http",
        ],
    ),
    (
        "api",
        &["server", "raft", "state", "transport", "metrics", "lock_queue"],
    ),
    (
        "http",
        &[
            "api",
            "server",
            "state",
            "transport",
            "journal",
            "metrics",
            "config",
        ],
    ),
    ("client", &["transport", "login_proof"]),
    ("terminal", &["client", "transport", "config"]),
    ("tools", &["terminal", "client", "transport", "journal", "config"]),
];

/// Returns the modules of this crate that a file refers to.
fn named(text: &str) -> Vec<String> {
    let mut modules = Vec::new();
    for line in code(text) {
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
    for (file, text) in sources() {
        let module = file
            .iter()
            .next()
            .expect("a name")
            .to_string_lossy()
            .replace(".rs", "");
        // The CLI starts every component, and the simulator inspects every component.
        if ["cli", "lib", "main", "simulation"].contains(&&module[..]) {
            continue;
        }
        let is_common = COMMON.contains(&&module[..]);
        let allowed = match IMPORTS.iter().find(|(name, _)| *name == module) {
            Some((_, allowed)) => *allowed,
            None if is_common => &[],
            None => panic!("what may {module} import?"),
        };
        for other in named(&text) {
            let is_known = other == module || COMMON.contains(&&other[..]) || allowed.contains(&&other[..]);
            if !is_known {
                wrong.push(format!("{} names crate::{other}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn libraries_are_used_only_in_permitted_modules() {
    let mut wrong = Vec::new();
    for (file, text) in sources() {
        let name = file.to_string_lossy().into_owned();
        let pure = ["storage", "mvcc", "state"]
            .iter()
            .any(|ring| file.starts_with(ring));
        let is_test =
            name.ends_with("sim.rs") || name.ends_with("tests.rs") || name.starts_with("state/tests/");
        for line in code(&text) {
            let says = |word: &str| line.contains(word);
            let openraft = says("openraft::") && !file.starts_with("raft");
            let sled =
                says("sled::") && !["storage/engine/sled.rs", "storage/mod.rs"].contains(&name.as_str());
            let outside = ["tokio::", "tonic::", "std::env", "Instant::now", "SystemTime"]
                .iter()
                .any(|w| says(w));
            let random = says("rand::") && pure && !is_test;
            let blocks = ["spawn_blocking", "thread::Builder", "thread::spawn"]
                .iter()
                .any(|word| {
                    line.contains(&format!("tokio::task::{word}")) || line.contains(&format!("std::{word}"))
                });
            let blocks = blocks
                && !["threads.rs", "cli", "tools", "simulation"]
                    .iter()
                    .any(|own| name.starts_with(own));
            let left_over = ["dbg!", "todo!", "unimplemented!", "unsafe "]
                .iter()
                .any(|word| says(word));
            if openraft || sled || blocks || (pure && outside) || random || left_over {
                wrong.push(format!("{name}: {line}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
