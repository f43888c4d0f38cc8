//! Increments a counter from three concurrent workers, without a lock and without losing an update.
//!
//! Usage: `cargo run --example compare_and_swap [ENDPOINTS]`

use std::error::Error;

use pontoon_client::{Client, Condition, Op, Txn};

const KEY: &str = "examples/counter";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Client = endpoints.parse()?;
    println!("the counter starts at {}", read(&client).await?.0);
    tokio::try_join!(work(&client, 1), work(&client, 2), work(&client, 3))?;
    println!("the counter ends at {}", read(&client).await?.0);
    Ok(())
}

/// Increments the counter ten times.
async fn work(client: &Client, worker: u32) -> Result<(), Box<dyn Error>> {
    let mut conflicts = 0;
    for _ in 0..10 {
        while !try_increment(client).await? {
            conflicts += 1;
        }
    }
    println!("worker {worker} added 10, after {conflicts} conflicts");
    Ok(())
}

/// Returns false if another worker changed the counter between the read and the write.
async fn try_increment(client: &Client) -> Result<bool, Box<dyn Error>> {
    let (value, mod_revision) = read(client).await?;
    let txn = Txn::new()
        .when(Condition::mod_revision(KEY).equals(mod_revision))
        .then(Op::put(KEY, (value + 1).to_string()));
    Ok(client.commit(txn).await?.succeeded)
}

/// Returns the counter and its mod revision. A missing key compares as revision 0.
async fn read(client: &Client) -> Result<(u64, i64), Box<dyn Error>> {
    match client.get(KEY).await? {
        Some(kv) => Ok((str::from_utf8(&kv.value)?.parse()?, kv.mod_revision)),
        None => Ok((0, 0)),
    }
}
