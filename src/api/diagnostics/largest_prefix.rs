//! Finds the prefix or key that explains the size of the store, or its growth.

use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageRequest, UsageResponse};
use tonic::Status;

use crate::metrics::key_name::key_text;

/// Each level is one or two more scans.
const MAX_DEPTH: usize = 6;
/// A prefix with a smaller share of the data is not the cause.
const MIN_SHARE_PERCENT: u64 = 25;
/// Unrelated keys often share a shorter prefix, as `secrets/` and `services/` do.
const MIN_WORD_BYTES: usize = 4;

/// Descends for as long as a child explains more than its parent. The result's name is its whole path.
pub async fn find<F>(measure: impl Fn(UsageRequest) -> F) -> Result<Option<KeyUsage>, Status>
where
    F: Future<Output = Result<UsageResponse, Status>>,
{
    let mut largest = None;
    let mut prefix = Bytes::new();
    let mut all_bytes = None;
    for _ in 0..MAX_DEPTH {
        let (bytes, mut child) = largest_child(measure(request(&prefix, false)).await?);
        let all_bytes = *all_bytes.get_or_insert(bytes);
        let is_significant = |it: &KeyUsage| it.retained_bytes * 100 >= all_bytes * MIN_SHARE_PERCENT;
        let mut explains_more = child.retained_bytes > bytes / 2;
        let mut has_children = child.name.ends_with(b"/");
        if !explains_more {
            let (_, common) = largest_child(measure(request(&prefix, true)).await?);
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

fn request(prefix: &Bytes, by_next_byte: bool) -> UsageRequest {
    UsageRequest {
        prefix: prefix.clone(),
        limit: 1,
        by_next_byte,
    }
}

/// Returns the bytes under a prefix, and its largest child, which is empty if there is none.
fn largest_child(mut usage: UsageResponse) -> (u64, KeyUsage) {
    let bytes = usage.total.unwrap_or_default().retained_bytes;
    (bytes, usage.children.pop().unwrap_or_default())
}

pub fn describe(largest: Option<&KeyUsage>, is_growth: bool) -> String {
    let (verb, whole) = if is_growth {
        ("has grown by", "growth")
    } else {
        ("retains", "data")
    };
    let Some(usage) = largest else {
        return format!("no prefix that you may read has {MIN_SHARE_PERCENT}% of the {whole}");
    };
    format!(
        "{} {verb} {} (versions: {}), of which {} is live (keys: {})",
        key_text(&usage.name),
        ByteSize(usage.retained_bytes),
        usage.versions,
        ByteSize(usage.live_bytes),
        usage.keys
    )
}
