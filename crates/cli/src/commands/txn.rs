//! `txn` and its input format: comparisons, success requests and failure requests. An empty line ends each
//! part.
//!
//! ```text
//! value("key") = "bar"          version create mod value lease, with = > < !=
//!
//! put key "new value"           get, put and del as on the command line
//!
//! get key
//! ```

use std::io::{BufRead, BufReader, IsTerminal};

use bytes::Bytes;
use clap::{CommandFactory, Parser};
use pontoon_proto::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::pb::etcdserverpb::request_op::Request;
use pontoon_proto::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::{kv, shell_words};
use crate::terminal::args::parse_lease_id;
use crate::terminal::context::Context;
use crate::terminal::error::CommandError;
use crate::terminal::format::txn_lines;
use crate::terminal::program::Program;
use crate::terminal::{go_flags, output, requests};

/// More than the default limit on a request.
const READ_AHEAD_BYTES: usize = 4 << 20;

const HELP_TXN: &str = "\
The transaction is read from stdin in three parts, each followed by an empty line: the comparisons, \
the requests to run if all comparisons succeed, and the requests to run otherwise.

  pontoon txn <<EOF
  mod(\"config\") = \"17\"
  value(\"owner\") = \"me\"

  put config \"new value\"
  get config

  get config

  EOF

A comparison tests a key's create, mod, version, value or lease with =, !=, < or >. The requests are \
get, put and del, with their usual options.";

/// Read a transaction from stdin and run it
#[derive(clap::Args)]
#[command(after_help = HELP_TXN)]
pub struct Args {
    /// Prompt for each part
    #[arg(short, long)]
    interactive: bool,
}

/// A request in a transaction, written as on the command line.
#[derive(Parser)]
#[command(no_binary_name = true, args_override_self = true)]
enum Op {
    Get(kv::GetArgs),
    Put(kv::PutArgs),
    Del(kv::DelArgs),
}

pub async fn run(context: &Context, args: Args) -> Result<(), CommandError> {
    let stdin = std::io::stdin();
    let interactive = args.interactive || (stdin.is_terminal() && !Program::current().is_etcds());
    let mut input = BufReader::with_capacity(READ_AHEAD_BYTES, stdin.lock());
    let request = read(&mut input, interactive)?;
    // Waiting for the end of the input would block a program that keeps the pipe open.
    if !input.buffer().trim_ascii().is_empty() && !Program::current().is_etcds() {
        return Err(CommandError::invalid_input(
            "the input continues after the third part, so nothing was run: remove the extra empty line, or run \
             each transaction separately",
        ));
    }
    let response = context.client.txn(request).await?;
    context.print(txn_lines(&response, context.style), &response)
}

/// Reads a transaction. If `interactive`, prompts for each of its parts.
fn read(input: &mut impl BufRead, interactive: bool) -> Result<TxnRequest, CommandError> {
    let prompt = |text| interactive.then_some(text);
    Ok(TxnRequest {
        compare: read_part(input, prompt("compares:"), parse_compare)?,
        success: read_part(input, prompt("success requests (get, put, del):"), parse_op)?,
        failure: read_part(input, prompt("failure requests (get, put, del):"), parse_op)?,
    })
}

fn read_part<T>(
    input: &mut impl BufRead,
    prompt: Option<&str>,
    parse: fn(&[u8]) -> Result<T, CommandError>,
) -> Result<Vec<T>, CommandError> {
    prompt.map(output::line).transpose()?;
    let mut part = Vec::new();
    loop {
        let mut line = Vec::new();
        // The input may be truncated, so do not run a transaction that could be incomplete.
        if input.read_until(b'\n', &mut line).is_err() || !line.ends_with(b"\n") {
            return Err(CommandError::invalid_input(
                "EOF: each of the three parts must end with an empty line",
            ));
        }
        match line.trim_ascii() {
            b"" => return Ok(part),
            line => part.push(parse(line)?),
        }
    }
}

fn malformed_input(what: &str, line: &[u8]) -> CommandError {
    CommandError::invalid_input(format!("malformed {what}: {}", String::from_utf8_lossy(line)))
}

/// `target("key") op "operand"`.
fn parse_compare(line: &[u8]) -> Result<Compare, CommandError> {
    let malformed = || malformed_input("comparison", line);
    let text = line.trim_ascii();
    let open = text.iter().position(|byte| *byte == b'(').ok_or_else(malformed)?;
    let target = &text[..open];
    let rest = &text[open + 1..];
    let (key, rest) = split_string(rest, b")").ok_or_else(malformed)?;
    let rest = rest.trim_ascii_start().strip_prefix(b")").ok_or_else(malformed)?;
    let (result, operand) = parse_operator(rest.trim_ascii_start()).ok_or_else(malformed)?;
    let (operand, rest) = split_string(operand, b"").ok_or_else(malformed)?;
    if !rest.trim_ascii().is_empty() {
        return Err(malformed());
    }
    let operand_text = || std::str::from_utf8(&operand).map_err(|_| malformed());
    let number = || operand_text()?.parse::<i64>().map_err(|_| malformed());
    let (target, union) = match target.trim_ascii() {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        b"val" | b"value" => (CompareTarget::Value, TargetUnion::Value(Bytes::from(operand))),
        b"lease" => {
            let lease = parse_lease_id(operand_text()?).map_err(|_| malformed())?;
            (CompareTarget::Lease, TargetUnion::Lease(lease))
        }
        _ => return Err(malformed()),
    };
    Ok(Compare {
        result: result as i32,
        target: target as i32,
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

/// The first string of a comparison, and the rest. etcdctl reads it with Go's `%q`, which also accepts a raw
/// string in backquotes. In a request, a backquote is an ordinary character.
fn split_string<'a>(text: &'a [u8], ends: &[u8]) -> Option<(Vec<u8>, &'a [u8])> {
    let Some(raw) = text.trim_ascii_start().strip_prefix(b"`") else {
        return shell_words::split_first_word(text, ends);
    };
    let end = raw.iter().position(|byte| *byte == b'`')?;
    Some((raw[..end].to_vec(), &raw[end + 1..]))
}

fn parse_operator(rest: &[u8]) -> Option<(CompareResult, &[u8])> {
    let operators: [(&[u8], CompareResult); 4] = [
        (b"!=", CompareResult::NotEqual),
        (b"=", CompareResult::Equal),
        (b">", CompareResult::Greater),
        (b"<", CompareResult::Less),
    ];
    let strip = |(operator, result): &(&[u8], CompareResult)| Some((*result, rest.strip_prefix(*operator)?));
    operators.iter().find_map(strip)
}

fn parse_op(line: &[u8]) -> Result<RequestOp, CommandError> {
    let malformed = || malformed_input("request", line);
    let words = shell_words::split(line).ok_or_else(malformed)?;
    let words = go_flags::normalize(&Op::command(), words, Program::current()).words;
    let request = match Op::try_parse_from(words).map_err(|_| malformed())? {
        Op::Get(args) => Request::RequestRange(kv::get_request(args)?),
        Op::Put(args) => Request::RequestPut(kv::put_request(args, || Err(kv::no_value()))?),
        Op::Del(args) => Request::RequestDeleteRange(kv::del_request(args)?),
    };
    Ok(requests::op(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_text(text: &str) -> Result<TxnRequest, CommandError> {
        read(&mut text.as_bytes(), false)
    }

    #[test]
    fn etcdctl_transaction_format_is_parsed() {
        let text = "value(\"k\") = \"a b\"\nmod(\"k\") > \"3\"\n\n\
                    put k \"c d\" --lease 1f\nget --prefix k\n\ndel k\n\n";
        let txn = read_text(text).unwrap();
        assert_eq!(
            (txn.compare.len(), txn.success.len(), txn.failure.len()),
            (2, 2, 1)
        );
        assert_eq!(
            txn.compare[0].target_union,
            Some(TargetUnion::Value(Bytes::from_static(b"a b")))
        );
        assert_eq!(txn.compare[1].target_union, Some(TargetUnion::ModRevision(3)));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else {
            panic!("expected a put")
        };
        assert_eq!((&put.value[..], put.lease), (&b"c d"[..], 0x1f));
        let Some(Request::RequestRange(get)) = &txn.success[1].request else {
            panic!("expected a get")
        };
        assert_eq!((&get.key[..], &get.range_end[..]), (&b"k"[..], &b"l"[..]));
    }

    #[test]
    fn truncated_transaction_is_rejected() {
        assert!(read_text("\n\n\n").is_ok());
        assert!(read_text("\nput a b\n\n").is_err());
        assert!(read_text("\nput a b").is_err());
    }

    #[test]
    fn keys_may_hold_any_bytes() {
        let compare = parse_compare(br#"lease("a)\"\x00") != "7f""#).unwrap();
        assert_eq!(&compare.key[..], b"a)\"\0");
        assert_eq!(compare.target_union, Some(TargetUnion::Lease(0x7f)));
        assert_eq!(compare.result, CompareResult::NotEqual as i32);
    }

    #[test]
    fn backquotes_enclose_raw_strings_only_in_comparisons() {
        let txn = read_text("value(`a) b`) = `\"c\" \\n`\nmod(`k`) > `0`\n\nget `k`\n\n\n").unwrap();
        assert_eq!(txn.compare[0].key, "a) b");
        assert_eq!(
            txn.compare[0].target_union,
            Some(TargetUnion::Value(r#""c" \n"#.into()))
        );
        assert_eq!(txn.compare[1].target_union, Some(TargetUnion::ModRevision(0)));
        let Some(Request::RequestRange(get)) = &txn.success[0].request else {
            panic!("expected a get")
        };
        assert_eq!(get.key, "`k`");
        assert!(parse_compare(b"value(`k) = \"v\"").is_err());
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for line in [
            "value(k = 1",
            "size(\"k\") = \"1\"",
            "mod(\"k\") = \"x\"",
            "mod(\"k\") ~ \"1\"",
            "mod(\"k\") = \"1\" 2",
        ] {
            assert!(parse_compare(line.as_bytes()).is_err(), "{line}");
        }
        for line in ["put k", "fetch k", "get", "get k l m", "get --all k"] {
            assert!(parse_op(line.as_bytes()).is_err(), "{line}");
        }
    }
}
