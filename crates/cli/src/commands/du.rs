//! `du`: the sizes of a prefix's children.

use std::process::ExitCode;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageRequest, UsageResponse};
use serde_json::{Value, json};

use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::{Printable, Style, key_label, table};
use crate::terminal::shown::shown_key;

const HELP: &str = "\
Groups the keys under PREFIX up to the next slash, largest first. Live data is the current keys and values. \
Retained data also includes old versions and deleted keys, until they are compacted. Only keys that you may \
read are counted.

  pontoon du
  pontoon du /registry/

No values are transferred, but the member reads all of them. A store of many GiB needs a longer \
--command-timeout.";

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

pub async fn run(context: &Context, args: Args) -> Result<ExitCode, CommandError> {
    let prefix = args.prefix.unwrap_or_default();
    let request = UsageRequest {
        prefix: prefix.clone(),
        ..UsageRequest::default()
    };
    let usage = context.client.usage(request).await;
    let usage = usage.map_err(|error| CommandError::of_extension(error, "du"))?;
    let report = Report {
        prefix,
        usage,
        style: context.style,
    };
    context.print(report.lines().into_bytes(), &report)?;
    Ok(ExitCode::SUCCESS)
}

struct Report {
    prefix: Bytes,
    usage: UsageResponse,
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
        let label = match self.usage.omitted {
            0 => "(total)".to_string(),
            omitted => format!("(total, with {omitted} smaller rows)"),
        };
        let children = self.usage.children.iter().map(|child| (child, self.label(child)));
        children
            .chain(self.usage.total.iter().zip([label]))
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
