//! The intended differences, from the table of the reference page.

use std::sync::LazyLock;

const PAGE: &str = include_str!("../../../../docs/reference/drop-in.md");

struct Row {
    title: &'static str,
    /// The messages by which each side's part of the difference is recognized.
    etcd: Vec<&'static str>,
    pontoon: Vec<&'static str>,
}

static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let quoted = |cell: &'static str| cell.split('`').skip(1).step_by(2).collect();
    let row = |line: &'static str| {
        let [_, difference, etcd, pontoon, _reason, _] = Vec::from_iter(line.split('|'))[..] else {
            return None;
        };
        Some(Row {
            title: difference.split("**").nth(1)?.trim_end_matches('.'),
            etcd: quoted(etcd),
            pontoon: quoted(pontoon),
        })
    };
    PAGE.lines().filter_map(row).collect()
});

/// The row that explains a difference, given the error output of each program that has failed.
pub fn explain(etcd: Option<&str>, pontoon: Option<&str>) -> Option<&'static str> {
    let has_any = |output: Option<&str>, messages: &[&str]| {
        output.is_some_and(|output| messages.iter().any(|message| output.contains(message)))
    };
    let row = ROWS
        .iter()
        .find(|row| has_any(etcd, &row.etcd) || has_any(pontoon, &row.pontoon));
    row.map(|row| row.title)
}

/// The row for a difference that has no message.
pub fn named(title: &'static str) -> &'static str {
    assert!(
        ROWS.iter().any(|row| row.title == title),
        "the reference page has no row {title:?}"
    );
    title
}
