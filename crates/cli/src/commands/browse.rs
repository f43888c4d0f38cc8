//! `ls`, `tree`, `exists`: commands that etcdctl lacks. Keys are treated as paths separated by `/`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use bytes::Bytes;
use pontoon_client::KeyPager;
use pontoon_proto::pb::etcdserverpb::RangeRequest;

use crate::terminal::args::bytes_parser;
use crate::terminal::context::Context;
use crate::terminal::error::{CommandError, failure_if};
use crate::terminal::output;
use crate::terminal::requests::get_prefix;
use crate::terminal::shown::for_terminal;

/// The maximum number of keys per request.
const PAGE: i64 = 1000;

const HELP_LS: &str = "\
Lists the keys under PREFIX, up to the next slash. Keys that continue after the slash are shown once, \
as a directory with a trailing slash. All keys are read at the same revision.

  pontoon put app/db/host a; pontoon put app/db/port 1; pontoon put app/name x
  pontoon ls app/
  app/db/
  app/name";

/// List the keys under a prefix, one level deep
#[derive(clap::Args)]
#[command(after_help = HELP_LS)]
pub struct LsArgs {
    /// Key prefix; all keys if omitted
    #[arg(value_parser = bytes_parser())]
    prefix: Option<Bytes>,
}

/// Show the keys under a prefix as a tree
#[derive(clap::Args)]
pub struct TreeArgs {
    /// Key prefix; all keys if omitted
    #[arg(value_parser = bytes_parser())]
    prefix: Option<Bytes>,
    /// Maximum depth; unlimited if omitted
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    depth: Option<i64>,
    /// Fail if there are more keys than this
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100_000,
        allow_negative_numbers = true
    )]
    limit: i64,
}

/// Check whether a key exists: exits with 0 if it does, 1 if it does not, 2 or more on error
#[derive(clap::Args)]
pub struct ExistsArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
}

pub async fn exists(context: &Context, args: ExistsArgs) -> Result<ExitCode, CommandError> {
    let request = RangeRequest {
        key: args.key,
        count_only: true,
        ..RangeRequest::default()
    };
    let response = context.client.range(request).await;
    let response = response.map_err(|error| CommandError::from(error).unlike_missing_key())?;
    Ok(failure_if(response.count == 0))
}

async fn read_keys(context: &Context, prefix: Bytes) -> Result<KeyPager<'_>, CommandError> {
    let request = RangeRequest {
        limit: PAGE,
        keys_only: true,
        ..get_prefix(prefix)
    };
    Ok(KeyPager::open(&context.client, request).await?)
}

/// The key up to its first slash after `prefix`, or all of it.
fn up_to_next_slash<'a>(key: &'a [u8], prefix: &[u8]) -> &'a [u8] {
    let below = &key[prefix.len()..];
    match below.iter().position(|byte| *byte == b'/') {
        Some(slash) => &key[..prefix.len() + slash + 1],
        None => key,
    }
}

pub async fn ls(context: &Context, args: LsArgs) -> Result<(), CommandError> {
    let prefix = args.prefix.unwrap_or_default();
    let mut pages = read_keys(context, prefix.clone()).await?;
    while let Some(page) = pages.next_page().await? {
        let mut lines = Vec::new();
        let mut last: &[u8] = b"";
        for pair in &page {
            let name = up_to_next_slash(&pair.key, &prefix);
            if name != last {
                lines.extend([&for_terminal(name)[..], b"\n"].concat());
                last = name;
            }
        }
        output::write(&lines)?;
        // Skips the rest of the last directory instead of reading it.
        if last.ends_with(b"/") {
            pages.skip_past(last);
        }
    }
    Ok(())
}

/// A path segment and its children.
#[derive(Default)]
struct TreeNode(BTreeMap<Vec<u8>, TreeNode>);

impl TreeNode {
    fn add(&mut self, path: &[u8], depth: usize) {
        if path.is_empty() || depth == 0 {
            return;
        }
        let part = up_to_next_slash(path, b"");
        self.0
            .entry(part.to_vec())
            .or_default()
            .add(&path[part.len()..], depth - 1);
    }

    fn draw(&self, margin: &str, out: &mut Vec<u8>) {
        let last = self.0.len().saturating_sub(1);
        for (index, (part, child)) in self.0.iter().enumerate() {
            let (branch, indent) = if index == last {
                ("└── ", "    ")
            } else {
                ("├── ", "│   ")
            };
            let part = for_terminal(part);
            out.extend([margin.as_bytes(), branch.as_bytes(), &part, b"\n"].concat());
            child.draw(&format!("{margin}{indent}"), out);
        }
    }
}

pub async fn tree(context: &Context, args: TreeArgs) -> Result<(), CommandError> {
    let prefix = args.prefix.unwrap_or_default();
    let limit = args.limit;
    let depth = usize::try_from(args.depth.unwrap_or(0))
        .ok()
        .filter(|depth| *depth > 0)
        .unwrap_or(usize::MAX);
    let mut pages = read_keys(context, prefix.clone()).await?;
    if pages.count() > limit {
        let reason = format!("more than {limit} keys: use a longer PREFIX or a higher --limit");
        return Err(CommandError::other(reason));
    }
    let mut root = TreeNode::default();
    while let Some(page) = pages.next_page().await? {
        for pair in &page {
            root.add(&pair.key[prefix.len()..], depth);
        }
    }
    let mut out = [&for_terminal(&prefix)[..], b"\n"].concat();
    root.draw("", &mut out);
    output::write(&out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_truncated_after_the_next_slash() {
        assert_eq!(up_to_next_slash(b"a/b/c", b""), b"a/");
        assert_eq!(up_to_next_slash(b"a/b/c", b"a/"), b"a/b/");
        assert_eq!(up_to_next_slash(b"a/b/c", b"a"), b"a/");
        assert_eq!(up_to_next_slash(b"a/b", b"a/"), b"a/b");
        assert_eq!(up_to_next_slash(b"/a", b""), b"/");
    }

    #[test]
    fn tree_is_drawn_with_branches() {
        let mut root = TreeNode::default();
        for key in ["a", "a/b", "a/c/d", "e"] {
            root.add(key.as_bytes(), usize::MAX);
        }
        let mut out = Vec::new();
        root.draw("", &mut out);
        let drawn = "├── a\n├── a/\n│   ├── b\n│   └── c/\n│       └── d\n└── e\n";
        assert_eq!(String::from_utf8_lossy(&out), drawn);
    }

    #[test]
    fn tree_respects_the_depth_limit() {
        let mut root = TreeNode::default();
        root.add(b"a/b/c", 2);
        let mut out = Vec::new();
        root.draw("", &mut out);
        assert_eq!(String::from_utf8_lossy(&out), "└── a/\n    └── b/\n");
    }
}
