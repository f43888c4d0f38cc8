//! `get`, `put`, `del`, `compaction`.

use std::io::{IsTerminal, Read};
use std::os::unix::fs::FileTypeExt;
use std::process::ExitCode;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use pontoon_client::ClientError;
use pontoon_proto::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};

use crate::terminal::args::{
    bytes, flag, int, key_range, key_range_args, number, optional_bytes, parse_decimal, parse_lease_id,
    positional, positional_text, text, value,
};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, exit};
use crate::terminal::format::{OutputFormat, Style, delete_lines, pair_lines, put_lines};
use crate::terminal::output;

const EXAMPLES_GET: &str = "\
Examples:
  pontoon get greeting
  pontoon get users/ --prefix --keys-only
  pontoon get users/a users/m                  from users/a up to, not including, users/m
  pontoon get counter --rev 17 -w json         as it was at revision 17
  pontoon get --fail lock/owner > /dev/null || echo nobody";

const EXAMPLES_PUT: &str = "\
Examples:
  pontoon put greeting hello
  pontoon put config < config.json
  pontoon put session/7 alive --lease 694d8f2b1c3a5e07
  pontoon put -- key -value-with-a-dash";

pub fn commands() -> Vec<Command> {
    vec![get_command(), put_command(), del_command()]
}

pub fn compaction_command() -> Command {
    Command::new("compaction")
        .visible_alias("compact")
        .about("Delete the history before a revision")
        .arg(positional_text("revision", "The oldest revision to keep").required(true))
        .arg(flag("physical", "Wait until the space is reclaimed"))
}

pub fn get_command() -> Command {
    let command = Command::new("get")
        .about("Read a key or a range")
        .after_help(EXAMPLES_GET);
    key_range_args(command, "Read")
        .arg(number("limit", "Maximum number of keys to return"))
        .arg(number("rev", "Read at this revision"))
        .arg(value("order", "Sort order: ASCEND or DESCEND"))
        .arg(value(
            "sort-by",
            "Sort target: KEY, VERSION, CREATE, MODIFY or VALUE",
        ))
        .arg(
            value(
                "consistency",
                "l: linearizable; s: serializable (served locally, possibly stale)",
            )
            .default_value("l"),
        )
        .arg(flag("keys-only", "Print only the keys"))
        .arg(flag("count-only", "Print only the number of keys"))
        .arg(flag("print-value-only", "Print only the values"))
        .arg(number(
            "min-mod-rev",
            "Only keys modified at or after this revision",
        ))
        .arg(number(
            "max-mod-rev",
            "Only keys modified at or before this revision",
        ))
        .arg(number(
            "min-create-rev",
            "Only keys created at or after this revision",
        ))
        .arg(number(
            "max-create-rev",
            "Only keys created at or before this revision",
        ))
        .arg(flag(
            "stream",
            "Stream a large range in chunks, all at the same revision",
        ))
        .arg(flag("fail", "Exit with 1 if no key is found"))
}

pub fn put_command() -> Command {
    Command::new("put")
        .about("Set a key")
        .arg(positional("key", "The key").required(true))
        .arg(positional("value", "The value; read from stdin if omitted"))
        .arg(value("lease", "ID of the lease to attach the key to, in hexadecimal").default_value("0"))
        .arg(flag("prev-kv", "Print the previous key-value pair"))
        .arg(flag(
            "ignore-value",
            "Keep the current value and update only the lease",
        ))
        .arg(flag(
            "ignore-lease",
            "Keep the current lease and update only the value",
        ))
        .after_help(EXAMPLES_PUT)
}

pub fn del_command() -> Command {
    let command = Command::new("del").about("Delete a key or a range");
    key_range_args(command, "Delete")
        .arg(flag("prev-kv", "Print the deleted key-value pairs"))
        .arg(flag(
            "range",
            "Accepted for compatibility with etcdctl: RANGE_END alone selects a range",
        ))
}

pub async fn run(context: &Context, verb: &str, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    match verb {
        "get" => get(context, matches).await,
        "put" => put(context, matches).await,
        "del" => del(context, matches).await,
        _ => compaction(context, matches).await,
    }
}

pub fn get_request(matches: &ArgMatches) -> Result<RangeRequest, CommandError> {
    let (key, range_end) = key_range(matches)?;
    let sort_order = match text(matches, "order").to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        other => {
            return Err(CommandError::unsupported(format!(
                "bad sort order {other}: expected ASCEND or DESCEND"
            )));
        }
    };
    let sort_target = match text(matches, "sort-by").to_uppercase().as_str() {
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
    let serializable = match text(matches, "consistency") {
        "l" => false,
        "s" => true,
        other => {
            return Err(CommandError::unsupported(format!(
                "unknown consistency {other:?}: expected l or s"
            )));
        }
    };
    let keys_only = matches.get_flag("keys-only");
    let count_only = matches.get_flag("count-only");
    if keys_only && count_only {
        return Err(CommandError::bad_arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: int(matches, "limit"),
        revision: int(matches, "rev"),
        sort_order: sort_order as i32,
        sort_target: sort_target as i32,
        serializable,
        keys_only,
        count_only,
        min_mod_revision: int(matches, "min-mod-rev"),
        max_mod_revision: int(matches, "max-mod-rev"),
        min_create_revision: int(matches, "min-create-rev"),
        max_create_revision: int(matches, "max-create-rev"),
    })
}

async fn get(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let request = get_request(matches)?;
    let values_only = matches.get_flag("print-value-only");
    if values_only && context.format != OutputFormat::Simple {
        return Err(CommandError::bad_arguments(
            "print-value-only is only for `--write-out=simple`",
        ));
    }
    let style = Style {
        values_only,
        ..context.style
    };
    let count_only = request.count_only;
    let response = if matches.get_flag("stream") {
        read_chunks(context, request, style).await?
    } else {
        context.client.range(request).await?
    };
    let simple = if count_only {
        format!("{}\n", response.count).into_bytes()
    } else {
        pair_lines(&response.kvs, style)
    };
    context.print(simple, &response)?;
    let missing = matches.get_flag("fail") && response.count == 0;
    Ok(ExitCode::from(if missing { exit::ERROR } else { 0 }))
}

/// Reads a range in chunks. In the simple format, key-value pairs are printed as they arrive and omitted from
/// the returned response.
async fn read_chunks(
    context: &Context,
    request: RangeRequest,
    style: Style,
) -> Result<RangeResponse, CommandError> {
    let mut chunks = context.client.range_stream(request).await?;
    let mut whole = RangeResponse::default();
    while let Some(chunk) = chunks.message().await.map_err(ClientError::from)? {
        let Some(mut chunk) = chunk.range_response else {
            continue;
        };
        if context.format == OutputFormat::Simple {
            output::write(&pair_lines(&chunk.kvs, style))?;
            chunk.kvs.clear();
        }
        whole.kvs.append(&mut chunk.kvs);
        whole = RangeResponse {
            kvs: whole.kvs,
            ..chunk
        };
    }
    Ok(whole)
}

/// `stdin` supplies the value if the arguments have none.
pub fn put_request(
    matches: &ArgMatches,
    stdin: impl FnOnce() -> Result<Bytes, CommandError>,
) -> Result<PutRequest, CommandError> {
    let ignore_value = matches.get_flag("ignore-value");
    let ignore_lease = matches.get_flag("ignore-lease");
    let value = match optional_bytes(matches, "value") {
        Some(_) if ignore_value => {
            return Err(CommandError::bad_arguments(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        Some(value) => value,
        None if ignore_value => Bytes::new(),
        None => stdin()?,
    };
    Ok(PutRequest {
        key: bytes(matches, "key"),
        value,
        lease: parse_lease_id(text(matches, "lease"))?,
        prev_kv: matches.get_flag("prev-kv"),
        ignore_value,
        ignore_lease,
    })
}

pub fn no_value() -> CommandError {
    CommandError::bad_arguments("put command needs 1 argument and input from stdin or 2 arguments")
}

/// Reads the value from a pipe or a file. A terminal or `/dev/null` is refused: most likely the value was forgotten.
fn value_from_stdin() -> Result<Bytes, CommandError> {
    let is_device = std::fs::metadata("/dev/stdin").is_ok_and(|stdin| stdin.file_type().is_char_device());
    if is_device || std::io::stdin().is_terminal() {
        return Err(no_value());
    }
    let mut value = Vec::new();
    let read = std::io::stdin().lock().read_to_end(&mut value);
    read.map_err(|error| CommandError::invalid_input(format!("cannot read the value from stdin: {error}")))?;
    Ok(value.into())
}

async fn put(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let request = put_request(matches, value_from_stdin)?;
    let response = context.client.put(request).await?;
    context.print(put_lines(&response, context.style), &response)?;
    Ok(ExitCode::SUCCESS)
}

pub fn del_request(matches: &ArgMatches) -> Result<DeleteRangeRequest, CommandError> {
    let (key, range_end) = key_range(matches)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: matches.get_flag("prev-kv"),
    })
}

async fn del(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let response = context.client.delete_range(del_request(matches)?).await?;
    context.print(delete_lines(&response, context.style), &response)?;
    Ok(ExitCode::SUCCESS)
}

async fn compaction(context: &Context, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
    let revision = parse_decimal(matches, "revision", "revision")
        .map_err(|failed| CommandError::other(failed.message))?;
    let request = CompactionRequest {
        revision,
        physical: matches.get_flag("physical"),
    };
    context.client.compact(request).await?;
    output::line(format!("compacted revision {revision}"))?;
    Ok(ExitCode::SUCCESS)
}
