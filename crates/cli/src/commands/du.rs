//! `du`: the sizes of a prefix's children.

use std::cmp::Reverse;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageRequest, UsageResponse};
use serde_json::{Value, json};

use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{OutputFormat, Printable, Style, key_label, table};
use crate::terminal::shown::shown_key;

const HELP: &str = "\
Groups the keys under PREFIX up to the next slash, largest first. If many keys have no further slash, those that \
start alike share a row, such as session-*. Live data is the current keys and values. Retained data also includes \
old versions and deleted keys, until they are compacted. Only keys that you may read are counted.

  pontoon du
  pontoon du /registry/";

/// With more single keys than this, they are grouped.
const MAX_SINGLE_KEYS: u64 = 20;
const COLUMNS: [&str; 5] = ["RETAINED", "VERSIONS", "LIVE", "KEYS", "PREFIX"];

/// Show which prefixes take the most space
#[derive(clap::Args)]
#[command(after_help = HELP)]
#[group(skip)]
pub struct Args {
    /// Key prefix; all keys if omitted
    #[arg(value_parser = bytes_parser())]
    prefix: Option<Bytes>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let prefix = args.prefix.unwrap_or_default();
    let measure = async |by_next_byte| {
        let request = UsageRequest {
            prefix: prefix.clone(),
            by_next_byte,
            ..UsageRequest::default()
        };
        let usage = context.client.usage(request).await;
        usage.map_err(|error| CommandError::of_extension(error, "du"))
    };
    let usage = measure(false).await?;
    let single_keys = usage.children.iter().filter(|child| !is_folder(child)).count() as u64;
    // JSON lists every child.
    let groups = if single_keys > MAX_SINGLE_KEYS && context.format != OutputFormat::Json {
        Some(measure(true).await?.children)
    } else {
        None
    };
    let report = Report {
        prefix,
        usage,
        groups,
        style: context.style,
    };
    context.print(report.lines().into_bytes(), &report)
}

fn is_folder(child: &KeyUsage) -> bool {
    child.name.ends_with(b"/")
}

/// The folders among `children`, and the rest of each of `groups`, largest first. The flag marks a row that
/// stands for several names.
fn merge(children: &[KeyUsage], groups: &[KeyUsage]) -> Vec<(KeyUsage, bool)> {
    let folders = || children.iter().filter(|child| is_folder(child));
    let mut rows = Vec::from_iter(folders().map(|folder| (folder.clone(), false)));
    for group in groups {
        let is_within = |child: &&KeyUsage| child.name.first() == group.name.first();
        // The two scans may have different revisions.
        let rest = folders()
            .filter(is_within)
            .fold(group.clone(), |rest, folder| KeyUsage {
                keys: rest.keys.saturating_sub(folder.keys),
                live_bytes: rest.live_bytes.saturating_sub(folder.live_bytes),
                versions: rest.versions.saturating_sub(folder.versions),
                retained_bytes: rest.retained_bytes.saturating_sub(folder.retained_bytes),
                ..rest
            });
        let mut keys = children.iter().filter(is_within).filter(|it| !is_folder(it));
        match keys.find(|key| key.versions >= rest.versions) {
            Some(only) => rows.push((only.clone(), false)),
            None if rest.versions > 0 => rows.push((rest, true)),
            None => {}
        }
    }
    rows.sort_by_key(|(row, _)| Reverse(row.retained_bytes));
    rows
}

struct Report {
    prefix: Bytes,
    usage: UsageResponse,
    /// The keys by their next byte, if there are too many to list.
    groups: Option<Vec<KeyUsage>>,
    style: Style,
}

impl Report {
    fn path(&self, child: &KeyUsage) -> Vec<u8> {
        [&self.prefix[..], &child.name].concat()
    }

    fn label(&self, child: &KeyUsage) -> String {
        if self.style.hex {
            key_label(&self.path(child), self.style)
        } else {
            shown_key(&self.path(child))
        }
    }

    fn rows(&self) -> impl Iterator<Item = [String; 5]> {
        let UsageResponse {
            children,
            total,
            omitted,
            ..
        } = &self.usage;
        let (rows, omitted) = match &self.groups {
            Some(groups) => (merge(children, groups), 0),
            None => (
                Vec::from_iter(children.iter().map(|it| (it.clone(), false))),
                *omitted,
            ),
        };
        let label = match omitted {
            0 => "(total)".to_string(),
            omitted => format!("(total, with {omitted} smaller rows)"),
        };
        let rows = rows.into_iter().map(|(usage, is_group)| {
            let label = self.label(&usage) + if is_group { "*" } else { "" };
            (usage, label)
        });
        rows.chain(total.clone().map(|total| (total, label)))
            .map(|(usage, name)| {
                [
                    ByteSize(usage.retained_bytes).to_string(),
                    usage.versions.to_string(),
                    ByteSize(usage.live_bytes).to_string(),
                    usage.keys.to_string(),
                    name,
                ]
            })
    }

    fn lines(&self) -> String {
        let line = |[retained, versions, live, keys, name]: [String; 5]| {
            format!("{retained:>10} {versions:>10} {live:>10} {keys:>10}  {name}\n")
        };
        std::iter::once(COLUMNS.map(String::from))
            .chain(self.rows())
            .map(line)
            .collect()
    }
}

impl Printable for Report {
    fn json(&self) -> Value {
        let row = |usage: &KeyUsage| {
            json!({
                "prefix": BASE64_STANDARD.encode(self.path(usage)),
                "keys": usage.keys,
                "live_bytes": usage.live_bytes,
                "versions": usage.versions,
                "retained_bytes": usage.retained_bytes,
            })
        };
        json!({
            "revision": self.usage.header.map(|header| header.revision),
            "children": Vec::from_iter(self.usage.children.iter().map(row)),
            "total": self.usage.total.as_ref().map(row),
            "omitted": self.usage.omitted,
        })
    }

    fn table(&self) -> Option<String> {
        Some(table(&COLUMNS, self.rows().map(Vec::from).collect()))
    }
}
