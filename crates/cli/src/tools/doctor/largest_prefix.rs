//! Names the prefix that takes the most space, when space is short.

use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageRequest};
use pontoon_proto::status::cluster::MemberSnapshot;
use pontoon_proto::status::health::{Check, Finding, is_short_of_space};

use super::cluster_view::ClusterView;
use crate::terminal::shown::shown_key;

/// Each level is one or two more scans.
const MAX_DEPTH: usize = 6;
/// A prefix with a smaller share of the data is not the cause.
const MIN_SHARE_PERCENT: u64 = 25;
/// Unrelated keys often share a shorter prefix, as `secrets/` and `services/` do.
const MIN_WORD_BYTES: usize = 4;

pub async fn check(client: &Client, cluster: &ClusterView) -> Option<Finding> {
    let mut statuses = cluster.members.iter().filter_map(MemberSnapshot::running);
    statuses.find(|status| is_short_of_space(status))?;
    Some(match find(client).await {
        Ok(Some(largest)) => describe(&largest),
        Ok(None) => Finding::ok(
            Check::Largest,
            format!("no prefix has {MIN_SHARE_PERCENT}% of the data; pontoon du lists all prefixes"),
        ),
        Err(error) => Finding::warn(
            Check::Largest,
            format!("cannot find the largest prefix: {error}"),
            "run pontoon du --command-timeout=10m",
        ),
    })
}

/// Descends for as long as a child explains more than its parent. The result's name is its whole path.
async fn find(client: &Client) -> Result<Option<KeyUsage>, ClientError> {
    let mut largest = None;
    let mut prefix = Bytes::new();
    let mut all_bytes = None;
    for _ in 0..MAX_DEPTH {
        let (bytes, mut child) = largest_child(client, &prefix, false).await?;
        let all_bytes = *all_bytes.get_or_insert(bytes);
        let is_significant = |it: &KeyUsage| it.retained_bytes * 100 >= all_bytes * MIN_SHARE_PERCENT;
        let mut explains_more = child.retained_bytes > bytes / 2;
        let mut has_children = child.name.ends_with(b"/");
        if !explains_more {
            let (_, common) = largest_child(client, &prefix, true).await?;
            // A parent that has all data explains nothing.
            explains_more = bytes >= all_bytes;
            // Up to 56% of consecutive numbers start with the same digit.
            let dominates = common.retained_bytes > bytes / 3 * 2;
            let is_word = common.name.len() >= MIN_WORD_BYTES;
            let is_better =
                common.retained_bytes > child.retained_bytes && (dominates || (explains_more && is_word));
            if is_better && !ends_within_a_character(&common.name) {
                (child, has_children, explains_more) = (common, true, true);
            }
        }
        if !explains_more || !is_significant(&child) || child.name.is_empty() {
            break;
        }
        prefix = [&prefix[..], &child.name].concat().into();
        largest = Some(KeyUsage {
            name: prefix.clone(),
            ..child
        });
        if !has_children {
            break;
        }
    }
    Ok(largest)
}

fn ends_within_a_character(name: &[u8]) -> bool {
    str::from_utf8(name).is_err_and(|error| error.error_len().is_none())
}

/// Returns the bytes under a prefix, and its largest child, which is empty if there is none.
async fn largest_child(
    client: &Client,
    prefix: &Bytes,
    by_next_byte: bool,
) -> Result<(u64, KeyUsage), ClientError> {
    let request = UsageRequest {
        prefix: prefix.clone(),
        limit: 1,
        by_next_byte,
    };
    let mut usage = client.usage(request).await?;
    let bytes = usage.total.unwrap_or_default().retained_bytes;
    Ok((bytes, usage.children.pop().unwrap_or_default()))
}

fn describe(usage: &KeyUsage) -> Finding {
    let found = format!(
        "{} retains {} (versions: {}), of which {} is live (keys: {})",
        shown_key(&usage.name),
        ByteSize(usage.retained_bytes),
        usage.versions,
        ByteSize(usage.live_bytes),
        usage.keys
    );
    let next = if usage.live_bytes < usage.retained_bytes / 2 {
        "find its writer with pontoon history, and compact; pontoon du lists all prefixes"
    } else {
        "delete the keys that are not needed, and compact; pontoon du lists all prefixes"
    };
    Finding::warn(Check::Largest, found, next).with_compaction_warning()
}
