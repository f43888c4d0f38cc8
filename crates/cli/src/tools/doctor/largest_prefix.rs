//! Names the prefix that takes the most space, when space is short.

use bytes::Bytes;
use bytesize::ByteSize;
use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::{KeyUsage, UsageRequest};
use pontoon_proto::status::member::MemberStatus;

use super::cluster_view::{ClusterView, MemberView};
use super::finding::Finding;
use crate::terminal::shown::shown_key;

const CHECK: &str = "largest";
/// Each level is another scan.
const MAX_DEPTH: usize = 6;

pub async fn check(client: &Client, cluster: &ClusterView) -> Option<Finding> {
    cluster
        .members
        .iter()
        .filter_map(MemberView::figures)
        .find(|status| is_short(status))?;
    match find(client).await {
        Ok(largest) => largest.as_ref().map(describe),
        Err(error) => Some(Finding::warn(
            CHECK,
            format!("cannot find the largest prefix: {error}"),
            "run pontoon du --command-timeout=10m",
        )),
    }
}

fn is_short(status: &MemberStatus) -> bool {
    let resources = &status.resources;
    let is_near = |used: u64, limit: u64| limit > 0 && used >= limit / 5 * 4;
    status.alarms.iter().any(|alarm| alarm == "NOSPACE")
        || is_near(status.bytes, resources.quota)
        || is_near(status.footprint, resources.index_limit.unwrap_or(0))
        || resources.free_disk.is_some_and(|free| free < status.bytes)
}

/// Descends for as long as one child has most of its parent's data, or the parent has all data and so explains
/// nothing. The result's name is its whole path.
async fn find(client: &Client) -> Result<Option<KeyUsage>, ClientError> {
    let mut largest = None;
    let mut prefix = Bytes::new();
    let mut all_bytes = None;
    for _ in 0..MAX_DEPTH {
        let mut usage = client
            .usage(UsageRequest {
                prefix: prefix.clone(),
                limit: 1,
            })
            .await?;
        let bytes = usage.total.unwrap_or_default().retained_bytes;
        let has_all = bytes >= *all_bytes.get_or_insert(bytes);
        let Some(child) = usage.children.pop() else { break };
        let is_folder = child.name.ends_with(b"/");
        let explains_more = child.retained_bytes > bytes / 2 || (has_all && is_folder);
        if largest.is_some() && !explains_more {
            break;
        }
        prefix = [&prefix[..], &child.name].concat().into();
        largest = Some(KeyUsage {
            name: prefix.clone(),
            ..child
        });
        if !is_folder {
            break;
        }
    }
    Ok(largest)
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
    Finding::warn(CHECK, found, next).with_compaction_warning()
}
