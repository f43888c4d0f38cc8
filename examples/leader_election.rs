//! Elects one leader at a time among three candidates. Each leader works briefly, then resigns.
//!
//! Usage: `cargo run --example leader_election [ENDPOINTS]`

use std::sync::Arc;
use std::time::Duration;

use pontoon_client::pb::v3electionpb::CampaignRequest;
use pontoon_client::{Client, ClientError, Session};

/// The TTL of a candidate's lease, in seconds. A leader that crashes is replaced after this time.
const TTL: i64 = 10;

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".into());
    let client: Arc<Client> = Arc::new(endpoints.parse()?);
    // In a real system, each candidate is a separate process.
    tokio::try_join!(run(&client, "alice"), run(&client, "bob"), run(&client, "carol"))?;
    Ok(())
}

async fn run(client: &Arc<Client>, name: &'static str) -> Result<(), ClientError> {
    // The session renews its lease in the background.
    let session = Session::open(client.clone(), TTL).await?;
    let campaign = CampaignRequest {
        name: "examples/election".into(),
        lease: session.lease(),
        value: name.into(),
    };
    // Blocks until every earlier candidate has resigned or lost its lease.
    let leader = client.campaign(campaign).await?.leader.unwrap_or_default();
    // The revision increases with each leader, so other systems can use it to reject a former leader.
    println!("{name} was elected with fencing token {}", leader.rev);

    // Stop working as soon as the lease may have expired, because another candidate can then be elected.
    let work = tokio::time::sleep(Duration::from_millis(200));
    tokio::select! {
        () = work => {
            println!("{name} resigns");
            client.resign(leader).await?;
        }
        () = session.lost() => println!("{name} lost its lease"),
    }
    session.close().await
}
