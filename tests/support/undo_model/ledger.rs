//! The changes of a round, with the true source of every write by an undo.
//!
//! The product must infer that source from a label and a value. It may therefore stop at an undo whose state the key
//! has had more than once. In every other case, exactly one result is correct.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::Selection;
use crate::support::author::Author;

#[derive(Debug, Default)]
struct Version {
    revision: i64,
    value: Option<String>,
    user: String,
    label: String,
    is_expiry: bool,
    /// For a write by an undo, the versions that it may have restored, and the start of its selection.
    undo: Option<(BTreeSet<usize>, i64)>,
}

pub struct Ledger {
    pub folder: String,
    /// The last revision that has been read.
    pub revision: i64,
    /// Oldest first. The first version of each key is its absence.
    keys: BTreeMap<String, Vec<Version>>,
}

/// An undo in progress.
pub struct Undo {
    selection: Selection,
    /// For each key, its last version at the time of the plan, and the versions that the undo may leave.
    expected: BTreeMap<String, (usize, BTreeSet<usize>)>,
    has_deleted: bool,
    pub label: Option<String>,
    pub stacked_keys: u64,
}

impl Ledger {
    pub fn new(folder: String) -> Ledger {
        Ledger {
            folder,
            revision: 0,
            keys: BTreeMap::new(),
        }
    }

    /// The users and the labels that have changes under a prefix.
    pub fn writers(
        &self,
        prefix: &str,
        revisions: RangeInclusive<i64>,
    ) -> (BTreeSet<String>, BTreeSet<String>) {
        let versions = self
            .keys
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .flat_map(|(_, versions)| versions);
        let versions = versions.filter(|version| revisions.contains(&version.revision));
        let names = |name: fn(&Version) -> &String| {
            versions
                .clone()
                .map(name)
                .filter(|name| !name.is_empty())
                .cloned()
                .collect()
        };
        (names(|version| &version.user), names(|version| &version.label))
    }

    /// The history before `horizon` is not available to the undo.
    pub fn expect(&self, selection: &Selection, horizon: i64) -> Undo {
        let expected = self.keys.iter().map(|(key, versions)| {
            let last = versions.len() - 1;
            let results = if key.starts_with(&selection.prefix) {
                results(versions, last, selection, horizon)
            } else {
                [last].into()
            };
            (key.clone(), (last, results))
        });
        Undo {
            selection: selection.clone(),
            expected: expected.collect(),
            has_deleted: false,
            label: None,
            stacked_keys: 0,
        }
    }

    /// Reads the new changes, and checks them if an undo has run. Returns the current revision.
    pub async fn read(&mut self, root: &Author, mut undo: Option<&mut Undo>) -> i64 {
        let request = json!({
            "key": BASE64_STANDARD.encode(&self.folder),
            "range_end": BASE64_STANDARD.encode(self.folder.replace('/', "0")),
            "min_revision": self.revision + 1,
        });
        let history = root.call("/v3/history/list", request).await;
        assert_ne!(history["more"], true);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
        let decode = |value: &Value| String::from_utf8(BASE64_STANDARD.decode(text(value)).unwrap()).unwrap();
        for change in history["changes"].as_array().into_iter().flatten().rev() {
            let key = decode(&change["kv"]["key"]);
            let versions = self
                .keys
                .entry(key.clone())
                .or_insert_with(|| vec![Version::default()]);
            let mut version = Version {
                revision: text(&change["kv"]["mod_revision"]).parse().unwrap(),
                value: (change["deleted"] != true).then(|| decode(&change["kv"]["value"])),
                user: text(&change["stamp"]["user"]),
                label: text(&change["stamp"]["label"]),
                is_expiry: change["stamp"]["cause"] == "LEASE_EXPIRED",
                undo: None,
            };
            if let Some(undo) = undo.as_mut().filter(|_| version.user == "root") {
                version.undo = Some((
                    undo.check_write(&key, versions, &version),
                    undo.selection.first - 1,
                ));
            }
            versions.push(version);
        }
        if let Some(undo) = undo {
            undo.check_complete(&self.keys);
        }
        self.revision = text(&history["header"]["revision"]).parse().unwrap();
        self.revision
    }
}

impl Undo {
    /// Returns the versions that the write may have restored.
    fn check_write(&mut self, key: &str, versions: &[Version], write: &Version) -> BTreeSet<usize> {
        let context = format!(
            "{key}: {write:?} after {versions:#?}, undoing {:?}",
            self.selection
        );
        assert!(write.label.starts_with("undo-"), "{context}");
        let label = self.label.get_or_insert_with(|| write.label.clone());
        assert_eq!(*label, write.label, "a resumed undo has another label: {context}");
        let previous = versions.len() - 1;
        if versions[previous].label == write.label {
            // It had restored a key that the bystander deleted between its last check and its transaction.
            assert!(
                write.value.is_none() && versions[previous - 1].user == "bystander",
                "{context}"
            );
            return [previous - 1].into();
        }
        let (planned, results) = self.expected.get(key).expect(&context);
        let is_raced = versions[*planned].value.is_none() && versions[previous].value.is_none();
        assert!(
            previous == *planned || is_raced,
            "a concurrent write was discarded: {context}"
        );
        let sources = BTreeSet::from_iter(
            results
                .iter()
                .copied()
                .filter(|at| versions[*at].value == write.value),
        );
        assert!(!sources.is_empty(), "expected one of {results:?}: {context}");
        assert!(
            write.value.is_none() || !self.has_deleted,
            "a put follows a delete: {context}"
        );
        self.has_deleted |= write.value.is_none();
        self.stacked_keys += u64::from(
            versions[previous].undo.is_some() && !is_selected(&versions[previous], &self.selection),
        );
        sources
    }

    fn check_complete(&self, keys: &BTreeMap<String, Vec<Version>>) {
        for (key, (planned, results)) in &self.expected {
            let versions = &keys[key];
            let value = &versions.last().unwrap().value;
            let is_expected = match versions[planned + 1..]
                .iter()
                .rfind(|version| version.user == "bystander")
            {
                Some(theirs) => theirs.value == *value,
                None => results.iter().any(|at| versions[*at].value == *value),
            };
            assert!(
                is_expected,
                "{key}: expected one of {results:?} in {versions:#?}, undoing {:?}",
                self.selection
            );
        }
    }
}

fn is_selected(version: &Version, selection: &Selection) -> bool {
    let is_by_author = selection.authors.contains(&version.user) && version.undo.is_none();
    (is_by_author || selection.labels.contains(&version.label))
        && (selection.first..=selection.last).contains(&version.revision)
}

/// The versions that the key may return to, if the one at `at` is its latest.
fn results(versions: &[Version], at: usize, selection: &Selection, horizon: i64) -> BTreeSet<usize> {
    let version = &versions[at];
    // A version that stands for another one is undone with it, and otherwise stays.
    let through = |source: usize| {
        let results = results(versions, source, selection, horizon).into_iter();
        results.map(move |result| if result == source { at } else { result })
    };
    if is_selected(version, selection) {
        return results(versions, at - 1, selection, horizon);
    }
    if version.is_expiry {
        return through(at - 1).collect();
    }
    let Some((sources, since)) = &version.undo else {
        return [at].into();
    };
    let occurrences = versions[..at]
        .iter()
        .filter(|other| other.value == version.value)
        .count();
    let may_stop = occurrences > 1 || *since < horizon;
    sources
        .iter()
        .copied()
        .flat_map(through)
        .chain(may_stop.then_some(at))
        .collect()
}
