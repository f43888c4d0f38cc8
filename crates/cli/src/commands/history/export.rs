//! `export`: prints the keys of a prefix as a [key file](super::key_file).

use bytes::Bytes;

use super::count_keys;
use super::key_file::{MAX_FILE_BYTES, Printer, Syntax};
use super::pairs::Pairs;
use super::revert::policy::is_lock;
use crate::commands::KeyRange;
use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::OutputFormat;
use crate::terminal::output;
use crate::terminal::progress::KeyProgress;

const HELP: &str = "\
Prints YAML, or JSON with -w json. The keys are sorted, and all are read at one revision. Nothing is printed \
unless the export is complete.

Examples:
  pontoon export app/ > app.yaml
  pontoon export app/ --rev 9119 -w json";

/// Print the keys of a prefix as a file for apply
#[derive(clap::Args)]
#[group(skip)]
#[command(after_help = HELP)]
pub struct Args {
    /// The prefix; '' for all keys
    #[arg(value_parser = bytes_parser())]
    prefix: Bytes,
    /// Export the keys at this revision
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Also export keys that have a lease, except locks; apply creates them without one
    #[arg(long)]
    with_leases: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    context.require_simple_or_json()?;
    let syntax = match context.format {
        OutputFormat::Json => Syntax::Json,
        _ => Syntax::Yaml,
    };
    let range = KeyRange::of_prefix(args.prefix.clone());
    let mut pairs = Pairs::at(&context.client, &range, args.rev.unwrap_or(0)).await?;
    let mut progress = KeyProgress::start("exported", pairs.count());
    // A part of a file is a valid file, and `apply --prune` would delete the rest. So the text is printed last.
    let mut printer = Printer::new(syntax, &args.prefix);
    let mut left_out = 0;
    while let Some(pair) = pairs.next().await? {
        // Without its lease, a lock would be held forever.
        if pair.lease == 0 || (args.with_leases && !is_lock(&pair.key, pair.lease)) {
            printer.add(&pair.key, &pair.value);
        } else {
            left_out += 1;
        }
        if printer.bytes() > MAX_FILE_BYTES {
            return Err(CommandError::other(
                "the file would be larger than 1 GiB; export a longer prefix, or use pontoon snapshot save",
            ));
        }
        if pairs.is_between_pages() {
            progress.set(printer.keys() + left_out);
        }
    }
    drop(progress);
    let mut summary = format!(
        "Exported {} at revision {}",
        count_keys(printer.keys()),
        pairs.revision()
    );
    if left_out > 0 {
        let which = if args.with_leases {
            "of locks and elections"
        } else {
            "with a lease, which --with-leases includes"
        };
        summary += &format!("; left out {} {which}", count_keys(left_out));
    }
    output::write(printer.finish().as_bytes())?;
    output::error_line(summary);
    Ok(())
}
