//! `get`, `put`, `del`, `compaction`.

use std::io::{IsTerminal, Read};
use std::os::unix::fs::FileTypeExt;
use std::process::ExitCode;

use bytes::Bytes;
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};

use super::history::resolve;
use crate::terminal::args::{OPEN_END, bytes_parser, is_serializable, parse_lease_id, prefix_range};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit, failure_if};
use crate::terminal::format::{OutputFormat, Style, delete_lines, pair_lines, put_lines};
use crate::terminal::output;
use crate::terminal::program::Program;
use crate::terminal::time::Time;

const EXAMPLES_GET: &str = "\
Examples:
  pontoon get greeting
  pontoon get users/ --prefix --keys-only
  pontoon get users/a users/m                  from users/a up to, not including, users/m
  pontoon get counter --rev 17 -w json         as it was at revision 17
  pontoon get counter --at 15m                 as it was 15 minutes ago
  pontoon get --fail lock/owner > /dev/null || echo nobody";

const EXAMPLES_PUT: &str = "\
Examples:
  pontoon put greeting hello
  pontoon put config < config.json
  pontoon put session/7 alive --lease 694d8f2b1c3a5e07
  pontoon put -- key -value-with-a-dash";

/// Read a key or a range
#[derive(clap::Args)]
#[command(after_help = EXAMPLES_GET)]
pub struct GetArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
    /// End of the range (exclusive)
    #[arg(value_parser = bytes_parser())]
    range_end: Option<Bytes>,
    /// Read all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Read all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    limit: Option<i64>,
    /// Read at this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    rev: Option<i64>,
    /// Read at this time, such as 15m, 09:14 or 2026-12-19T09:14:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "rev")]
    at: Option<Time>,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, value_name = "VALUE")]
    order: Option<String>,
    /// Sort target: KEY, VERSION, CREATE, MODIFY or VALUE
    #[arg(long, value_name = "VALUE")]
    sort_by: Option<String>,
    /// l: linearizable; s: serializable (served locally, possibly stale)
    #[arg(long, value_name = "VALUE", default_value = "l")]
    consistency: String,
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Print only the values
    #[arg(long)]
    print_value_only: bool,
    /// Only keys modified at or after this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min_mod_rev: Option<i64>,
    /// Only keys modified at or before this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_mod_rev: Option<i64>,
    /// Only keys created at or after this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min_create_rev: Option<i64>,
    /// Only keys created at or before this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_create_rev: Option<i64>,
    /// Stream a large range in chunks, all at the same revision
    #[arg(long)]
    stream: bool,
    /// Exit with 1 if no key is found
    #[arg(long)]
    fail: bool,
}

/// Set a key
#[derive(clap::Args)]
#[command(after_help = EXAMPLES_PUT)]
pub struct PutArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
    /// The value; read from stdin if omitted, where it must not be empty
    #[arg(value_parser = bytes_parser())]
    value: Option<Bytes>,
    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, value_name = "VALUE", default_value = "0")]
    lease: String,
    /// Print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value and update only the lease
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease and update only the value
    #[arg(long)]
    ignore_lease: bool,
}

/// Delete a key or a range
#[derive(clap::Args)]
pub struct DelArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
    /// End of the range (exclusive)
    #[arg(value_parser = bytes_parser())]
    range_end: Option<Bytes>,
    /// Delete all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Delete all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Print the deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
    /// Accepted for compatibility with etcdctl: RANGE_END alone selects a range
    #[arg(long)]
    range: bool,
}

fn key_range(
    key: Bytes,
    end: Option<Bytes>,
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), CommandError> {
    match (prefix, from_key, end) {
        (true, true, _) => Err(CommandError::bad_arguments(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        )),
        (true, _, Some(_)) | (_, true, Some(_)) => Err(CommandError::bad_arguments(
            "too many arguments: RANGE_END cannot be combined with `--prefix` or `--from-key`",
        )),
        (true, ..) => Ok(prefix_range(key)),
        (_, true, _) => Ok((prefix_range(key).0, OPEN_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}

pub fn get_request(args: GetArgs) -> Result<RangeRequest, CommandError> {
    // `get` resolves the time before it builds the request.
    if args.at.is_some() {
        return Err(CommandError::bad_arguments(
            "--at is not supported in a transaction: use --rev",
        ));
    }
    let (key, range_end) = key_range(args.key, args.range_end, args.prefix, args.from_key)?;
    let sort_order = match args.order.unwrap_or_default().to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        other => {
            return Err(CommandError::unsupported(format!(
                "bad sort order {other}: expected ASCEND or DESCEND"
            )));
        }
    };
    let sort_target = match args.sort_by.unwrap_or_default().to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "VERSION" => SortTarget::Version,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        other => {
            let known = "KEY, VERSION, CREATE, MODIFY or VALUE";
            return Err(CommandError::unsupported(format!(
                "bad sort target {other}: expected {known}"
            )));
        }
    };
    let serializable = is_serializable(&args.consistency)?;
    if args.keys_only && args.count_only {
        return Err(CommandError::bad_arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: args.limit.unwrap_or(0),
        revision: args.rev.unwrap_or(0),
        sort_order: sort_order as i32,
        sort_target: sort_target as i32,
        serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_mod_revision: args.min_mod_rev.unwrap_or(0),
        max_mod_revision: args.max_mod_rev.unwrap_or(0),
        min_create_revision: args.min_create_rev.unwrap_or(0),
        max_create_revision: args.max_create_rev.unwrap_or(0),
    })
}

pub async fn get(context: &Context, mut args: GetArgs) -> Result<ExitCode, CommandError> {
    if let Some(time) = args.at.take() {
        args.rev = Some(resolve::revision_at(context, time).await?);
    }
    let GetArgs {
        print_value_only,
        stream,
        fail,
        ..
    } = args;
    let request = get_request(args)?;
    if print_value_only && context.format != OutputFormat::Simple {
        return Err(CommandError::bad_arguments(
            "print-value-only is only for `--write-out=simple`",
        ));
    }
    let style = Style {
        values_only: print_value_only,
        ..context.style
    };
    let count_only = request.count_only;
    let response = if stream {
        read_chunks(context, request, style).await
    } else {
        context.client.range(request).await.map_err(Into::into)
    };
    let response = response.map_err(|error| if fail { error.unlike_missing_key() } else { error })?;
    let simple = if count_only {
        format!("{}\n", response.count).into_bytes()
    } else {
        pair_lines(&response.kvs, style)
    };
    context.print(simple, &response)?;
    Ok(failure_if(fail && response.count == 0))
}

/// Reads a range in chunks. In the simple format, key-value pairs are printed as they arrive and omitted from
/// the returned response.
async fn read_chunks(
    context: &Context,
    request: RangeRequest,
    style: Style,
) -> Result<RangeResponse, CommandError> {
    let mut chunks = context.client.range_stream(request).await?;
    let mut response = RangeResponse::default();
    while let Some(chunk) = chunks.message().await.map_err(ClientError::from)? {
        let Some(mut chunk) = chunk.range_response else {
            continue;
        };
        if context.format == OutputFormat::Simple {
            output::write(&pair_lines(&chunk.kvs, style))?;
            chunk.kvs.clear();
        }
        response.kvs.append(&mut chunk.kvs);
        response = RangeResponse {
            kvs: response.kvs,
            ..chunk
        };
    }
    Ok(response)
}

/// `stdin` supplies the value if the arguments have none.
pub fn put_request(
    args: PutArgs,
    stdin: impl FnOnce() -> Result<Bytes, CommandError>,
) -> Result<PutRequest, CommandError> {
    let value = match args.value {
        Some(_) if args.ignore_value => {
            return Err(CommandError::bad_arguments(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        Some(value) => value,
        None if args.ignore_value => Bytes::new(),
        None => stdin()?,
    };
    Ok(PutRequest {
        key: args.key,
        value,
        lease: parse_lease_id(&args.lease)?,
        prev_kv: args.prev_kv,
        ignore_value: args.ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

pub fn no_value() -> CommandError {
    CommandError::bad_arguments("put command needs 1 argument and input from stdin or 2 arguments")
}

/// Reads the value from a pipe or a file. Empty input is rejected, because the program that should have written
/// it has most likely failed. A device is rejected because the value was most likely forgotten, but etcdctl
/// reads from a terminal.
fn value_from_stdin() -> Result<Bytes, CommandError> {
    let is_device = std::fs::metadata("/dev/stdin").is_ok_and(|stdin| stdin.file_type().is_char_device());
    if is_device && !(Program::current().is_etcds() && std::io::stdin().is_terminal()) {
        return Err(no_value());
    }
    let mut value = Vec::new();
    let read = std::io::stdin().lock().read_to_end(&mut value);
    read.map_err(|error| {
        CommandError::new(Exit::Io, format!("cannot read the value from stdin: {error}"))
            .in_etcd(Exit::BadArguments)
    })?;
    if value.is_empty() {
        return Err(CommandError::bad_arguments(
            "stdin is empty, so the key is unchanged: to store an empty value, pass \"\" as the argument",
        ));
    }
    Ok(value.into())
}

pub async fn put(context: &Context, args: PutArgs) -> Result<(), CommandError> {
    let request = put_request(args, value_from_stdin)?;
    let response = context.client.put(request).await?;
    context.print(put_lines(&response, context.style), &response)
}

pub fn del_request(args: DelArgs) -> Result<DeleteRangeRequest, CommandError> {
    let (key, range_end) = key_range(args.key, args.range_end, args.prefix, args.from_key)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: args.prev_kv,
    })
}

pub async fn del(context: &Context, args: DelArgs) -> Result<(), CommandError> {
    let response = context.client.delete_range(del_request(args)?).await?;
    context.print(delete_lines(&response, context.style), &response)
}
