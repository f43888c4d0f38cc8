//! Keeps a local copy of a configuration up to date: reads a prefix once, then watches it.
//!
//! Usage: `cargo run --example config_watch [ENDPOINTS]`

use std::collections::BTreeMap;

use pontoon_client::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest};
use pontoon_client::pb::mvccpb::event::EventType;
use pontoon_client::{Client, prefix_end};

const PREFIX: &str = "examples/config/";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Client = endpoints.parse()?;
    client.put(put("log-level", "info")).await?;
    client.put(put("workers", "4")).await?;

    let range = RangeRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        ..Default::default()
    };
    let initial = client.range(range).await?;
    let mut config: BTreeMap<_, _> = initial.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    println!("loaded {config:?}");

    // An operator changes the configuration before the watch exists.
    client.put(put("log-level", "debug")).await?;
    let delete = DeleteRangeRequest {
        key: format!("{PREFIX}workers").into(),
        ..Default::default()
    };
    let last_revision = client
        .delete_range(delete)
        .await?
        .header
        .unwrap_or_default()
        .revision;

    // The watch starts right after the revision of the read, so it misses no change.
    let watch = WatchCreateRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        start_revision: initial.header.unwrap_or_default().revision + 1,
        ..Default::default()
    };
    let mut watcher = client.watch(watch).await?;
    // A real service would loop forever, and read the prefix again after `WatchError::Compacted`.
    while watcher.next_revision() <= last_revision {
        for event in watcher.next().await?.events {
            let event_type = event.r#type();
            let kv = event.kv.unwrap_or_default();
            match event_type {
                EventType::Put => config.insert(kv.key, kv.value),
                EventType::Delete => config.remove(&kv.key),
            };
            println!("updated {config:?}");
        }
    }
    Ok(())
}

fn put(name: &str, value: &'static str) -> PutRequest {
    PutRequest {
        key: format!("{PREFIX}{name}").into(),
        value: value.into(),
        ..Default::default()
    }
}
