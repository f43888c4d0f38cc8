//! Elects one leader at a time among three candidates. Each leader works briefly, then resigns.
//!
//! Usage: `cargo run --example leader_election [ENDPOINTS]`

use std::time::Duration;

use pontoon_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Client = endpoints.parse()?;
    // In a real system, each candidate is a separate process.
    tokio::try_join!(run(&client, "alice"), run(&client, "bob"), run(&client, "carol"))?;
    Ok(())
}

async fn run(client: &Client, name: &str) -> Result<(), Error> {
    // Blocks until every earlier candidate has resigned or lost its lease.
    let leadership = client.election("examples/election").campaign(name).await?;
    // The token increases with each leader, so other systems can use it to reject a former leader.
    let token = leadership.fencing_token();
    println!("{name} was elected with fencing token {token}");

    // Stop working as soon as the lease may have expired, because another candidate can then be elected.
    let work = tokio::time::sleep(Duration::from_millis(200));
    tokio::select! {
        () = work => println!("{name} resigns"),
        () = leadership.lost() => println!("{name} lost its lease"),
    }
    leadership.resign().await
}
