//! Keeps a local copy of a configuration up to date, through failovers and compactions.
//!
//! Usage: `cargo run --example config_watch [ENDPOINTS]`

use std::collections::BTreeMap;

use pontoon_client::{Client, Error, Snapshot};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Client = endpoints.parse()?;
    client.set("examples/config/log-level", "info").await?;
    client.set("examples/config/workers", "4").await?;

    let mut config = client.cache("examples/config/").await?;
    print("loaded", &config.snapshot()?);

    // In a real system, an operator makes these changes, and the service calls `changed` in a loop.
    client.set("examples/config/log-level", "debug").await?;
    print("updated", &config.changed().await?);
    client.delete("examples/config/workers").await?;
    print("updated", &config.changed().await?);
    Ok(())
}

fn print(event: &str, config: &Snapshot) {
    let values: BTreeMap<_, _> = config.iter().map(|kv| (&kv.key, &kv.value)).collect();
    println!("{event} {values:?}");
}
