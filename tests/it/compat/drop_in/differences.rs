//! The intended differences. Each has a row in the table of the reference page.

use std::collections::BTreeMap;

const PAGE: &str = include_str!("../../../../docs/reference/drop-in.md");

/// The messages by which each side's part of a difference is recognized.
struct Messages {
    title: &'static str,
    etcd: &'static [&'static str],
    pontoon: &'static [&'static str],
}

const MESSAGES: [Messages; 3] = [
    Messages {
        title: "Missing commands",
        etcd: &[
            "etcd gateway",
            "etcd grpc-proxy",
            "etcdutl backup",
            "etcdutl check v2store",
            "etcdutl migrate",
        ],
        pontoon: &[],
    },
    Messages {
        title: "Extensions",
        etcd: &[
            "conflicting environment variable",
            "--count-only is only for",
            "no proposal argument",
            "bad member ID",
            "strconv.ParseUint",
            "Error: wal-dir",
            "marshal unsupported",
            "panic: runtime error",
            "inappropriate ioctl",
            "malformed comparison",
            "required flag(s)",
            "couldn't find local name",
            "but missing from",
            "failed to open database",
            "--advertise-client-urls is required",
            "cannot unmarshal",
            "for flag -cors",
        ],
        pontoon: &[],
    },
    Messages {
        title: "Mistakes that etcd passes over",
        etcd: &[],
        pontoon: &[
            "unrecognized subcommand",
            "malformed request",
            "unexpected endkey",
            "duplicated key",
        ],
    },
];

/// The row that explains a difference, given the error output of each program that has failed.
pub fn explain(etcd: Option<&str>, pontoon: Option<&str>) -> Option<&'static str> {
    let has_any = |output: Option<&str>, messages: &[&str]| {
        output.is_some_and(|output| messages.iter().any(|message| output.contains(message)))
    };
    let row = MESSAGES
        .iter()
        .find(|row| has_any(etcd, row.etcd) || has_any(pontoon, row.pontoon));
    row.map(|row| named(row.title))
}

/// Prints how many cases each row explains, and fails with the reports of the other cases.
pub fn assert_all_explained(cases: &str, verdicts: Vec<Result<&'static str, String>>) {
    let total = verdicts.len();
    let mut counts = BTreeMap::<_, usize>::new();
    let mut failures = Vec::new();
    for verdict in verdicts {
        match verdict {
            Ok(row) => *counts.entry(row).or_default() += 1,
            Err(report) => failures.push(report),
        }
    }
    println!("{counts:#?}");
    assert!(
        failures.is_empty(),
        "{}\n{} of {total} {cases} differ",
        failures.join("\n"),
        failures.len()
    );
}

/// Checks that the page has a row with this title.
pub fn named(title: &'static str) -> &'static str {
    let mut titles = PAGE
        .lines()
        .filter_map(|line| line.strip_prefix("| **")?.split("**").next());
    assert!(
        titles.any(|found| found.trim_end_matches(['.', ':']) == title),
        "the reference page has no row {title:?}"
    );
    title
}

#[test]
fn every_message_belongs_to_a_documented_difference() {
    for row in MESSAGES {
        named(row.title);
    }
}
