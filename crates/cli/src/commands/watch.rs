//! `watch`: one watch, several interactive ones, or a command for each event.

use std::ffi::{OsStr, OsString};
use std::io::BufRead;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::Stdio;

use bytes::Bytes;
use clap::{CommandFactory, Parser};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_client::WatchError;
use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use pontoon_proto::pb::mvccpb::Event;
use tokio::sync::{mpsc, watch};

use super::shell_words;
use crate::terminal::args::{OPEN_END, bytes_parser, prefix_range};
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, Exit};
use crate::terminal::format::{event_lines, quote, type_name};
use crate::terminal::program::Program;
use crate::terminal::{go_flags, output};

/// The maximum number of unprocessed input lines. When the queue is full, the reader blocks.
const LINE_QUEUE: usize = 16;

const HELP: &str = "\
Prints each change as it happens. If the connection is lost, the watch resumes on another endpoint \
without missing or repeating any event.

Examples:
  pontoon watch greeting
  pontoon watch users/ --prefix --prev-kv
  pontoon watch config --rev 17                replays changes from revision 17, then keeps watching
  pontoon watch jobs/ --prefix -- ./handle     runs ./handle for each event

COMMAND receives the event in ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and \
ETCD_WATCH_VALUE; the last three are quoted. If COMMAND fails, the watch exits with 1.

With -i, these requests are read from stdin, one per line:
  watch [OPTIONS] KEY [RANGE_END] [-- COMMAND…]
  progress

Without KEY, the range is read from ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END.";

/// Watch a key or a range, and print changes as they happen
#[derive(Parser)]
#[command(after_help = HELP)]
pub struct Args {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Option<Bytes>,
    /// End of the range (exclusive)
    #[arg(value_parser = bytes_parser())]
    range_end: Option<Bytes>,
    /// A command to run for each event
    #[arg(value_name = "COMMAND", num_args = 0.., last = true)]
    exec: Vec<OsString>,
    /// Watch all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Watch all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Start at this revision
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    rev: Option<i64>,
    /// Also print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,
    /// Request progress notifications while there are no changes
    #[arg(long)]
    progress_notify: bool,
    /// Read watch requests from stdin
    #[arg(short, long)]
    interactive: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    if args.interactive {
        return interactive(context).await;
    }
    let has_separator = std::env::args_os().any(|arg| arg == "--");
    let target = WatchTarget::new(args, has_separator)?;
    let (_progress, progress_requests) = watch::channel(());
    follow(context, target, progress_requests).await?;
    let message = "watch is canceled by the server";
    Err(CommandError::new(Exit::Interrupted, message))
}

/// The range to watch, and the command to run for each event.
struct WatchTarget {
    request: WatchCreateRequest,
    exec: Vec<OsString>,
}

impl WatchTarget {
    fn new(args: Args, has_separator: bool) -> Result<WatchTarget, CommandError> {
        if has_separator && args.exec.is_empty() {
            return Err(CommandError::bad_arguments(
                "bad number of arguments (found separator --, but no commands)",
            ));
        }
        let (key, range_end) = watched_range(&args)?;
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: args.rev.unwrap_or(0),
            progress_notify: args.progress_notify,
            prev_kv: args.prev_kv,
            ..WatchCreateRequest::default()
        };
        Ok(WatchTarget {
            request,
            exec: args.exec,
        })
    }
}

/// Reads the range from the arguments, falling back to the environment.
fn watched_range(args: &Args) -> Result<(Bytes, Bytes), CommandError> {
    let from_environment = |name: &str| {
        let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
        Some(Bytes::from(value.into_vec()))
    };
    let (key, end) = match args.key.clone() {
        Some(key) => (Some(key), args.range_end.clone()),
        None => (
            from_environment("ETCDCTL_WATCH_KEY"),
            from_environment("ETCDCTL_WATCH_RANGE_END"),
        ),
    };
    let Some(key) = key else {
        return Err(CommandError::bad_arguments("bad number of arguments"));
    };
    match (args.prefix, args.from_key, end) {
        (true, true, _) | (true, _, Some(_)) | (_, true, Some(_)) => Err(CommandError::bad_arguments(
            "RANGE_END, `--prefix` and `--from-key` are mutually exclusive",
        )),
        (true, ..) => Ok(prefix_range(key)),
        (_, true, _) => Ok((prefix_range(key).0, OPEN_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}

/// Returns `Ok` once the server has canceled the watch, and the reason has been printed.
async fn follow(
    context: &Context,
    target: WatchTarget,
    mut progress: watch::Receiver<()>,
) -> Result<(), CommandError> {
    let mut watcher = match context.client.watch(target.request).await {
        Ok(watcher) => watcher,
        Err(error) => return watch_ended(context, error),
    };
    loop {
        let response = tokio::select! {
            response = watcher.next() => match response {
                Ok(response) => response,
                Err(error) => return watch_ended(context, error),
            },
            Ok(()) = progress.changed() => {
                watcher.request_progress();
                continue;
            }
        };
        print_response(context, &response)?;
        if !target.exec.is_empty() {
            for event in &response.events {
                run_command(&target.exec, &response, event).await?;
            }
        }
    }
}

/// Prints why a watch ended, and the response that carried the reason.
fn watch_ended(context: &Context, error: WatchError) -> Result<(), CommandError> {
    let reason = error.to_string();
    match error {
        WatchError::Client(error) => Err(error.into()),
        WatchError::Compacted(response) | WatchError::Canceled(response) => {
            output::error_line(format!("watch was canceled ({reason})"));
            context.print(Vec::new(), response.as_ref())
        }
    }
}

fn print_response(context: &Context, response: &WatchResponse) -> Result<(), CommandError> {
    if response.events.is_empty() {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        output::line(format!("progress notify: {revision}"))?;
    }
    let lines = response
        .events
        .iter()
        .flat_map(|event| event_lines(event, context.style));
    context.print(lines.collect(), response)
}

async fn run_command(
    command: &[OsString],
    response: &WatchResponse,
    event: &Event,
) -> Result<(), CommandError> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let kv = event.kv.clone().unwrap_or_default();
    let status = tokio::process::Command::new(&command[0])
        .args(&command[1..])
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quote(type_name(event).as_bytes()))
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value))
        .stdin(Stdio::null())
        .status()
        .await;
    let error = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    let words = command.iter().map(|word| quote(word.as_bytes()));
    let words: Vec<String> = words.collect();
    output::error_line(format!("command [{}] error ({error})", words.join(" ")));
    Err(CommandError::silent(Exit::Error))
}

/// Reads watches from stdin and runs them concurrently.
async fn interactive(context: &Context) -> Result<(), CommandError> {
    let mut lines = stdin_lines();
    let (progress, progress_requests) = watch::channel(());
    let mut watches = FuturesUnordered::new();
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(ended) = watches.next() => match ended {
                Ok(()) => continue,
                Err(failed) => return Err(failed),
            },
        };
        let Some(line) = line else {
            return Err(CommandError::invalid_input(
                "error reading watch request line: EOF",
            ));
        };
        let words = shell_words::split(&line).unwrap_or_default();
        let text = String::from_utf8_lossy(&line);
        match words.first().map(|word| word.as_bytes()) {
            Some(b"progress") => drop(progress.send(())),
            Some(b"watch") => match parse_watch(&words) {
                Ok(target) => watches.push(follow(context, target, progress_requests.clone())),
                Err(reason) => output::error_line(format!("Invalid command {text} ({reason})")),
            },
            Some(_) => output::error_line(format!("Invalid command {text} (only support watch)")),
            None => output::error_line(format!("Invalid command: {text} (watch and progress supported)")),
        }
    }
}

fn parse_watch(words: &[OsString]) -> Result<WatchTarget, String> {
    let normalized = go_flags::normalize(&Args::command(), words[1..].to_vec(), Program::current()).words;
    let args = Args::try_parse_from(words[..1].iter().chain(&normalized)).map_err(|error| {
        let text = error.to_string();
        text.lines()
            .next()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_string()
    })?;
    let has_separator = words.iter().any(|word| word == OsStr::new("--"));
    WatchTarget::new(args, has_separator).map_err(|failed| failed.message)
}

/// Reads stdin on a dedicated thread, because reading from a terminal blocks.
fn stdin_lines() -> mpsc::Receiver<Vec<u8>> {
    let (sender, lines) = mpsc::channel(LINE_QUEUE);
    std::thread::spawn(move || {
        let stdin = std::io::stdin().lock();
        for line in stdin.split(b'\n').map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}
