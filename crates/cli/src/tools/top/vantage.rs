//! Finds another member to watch the cluster through.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_client::{Client, ClientError};
use pontoon_proto::status::cluster::ClusterSnapshot;

use crate::terminal::context::Context;
use crate::tools::status::{self, Updates};

/// Most elections end sooner, and searches are at least this far apart.
const SEARCH_DELAY: Duration = Duration::from_secs(1);

/// The client of a member, and its event stream.
pub type Vantage = (Arc<Client>, Updates);

/// A member without a quorum cannot distinguish a partition from an outage. Returns one that has a quorum.
pub async fn with_quorum(context: &Context, state: ClusterSnapshot) -> Option<Vantage> {
    tokio::time::sleep(SEARCH_DELAY).await;
    find(context, &state, |other| other.health.spare.is_some()).await
}

/// Returns any member that responds.
pub async fn any(context: &Context, state: &ClusterSnapshot) -> Result<Vantage, ClientError> {
    if let Some(found) = find(context, state, |_| true).await {
        return Ok(found);
    }
    context.client.leave_endpoint();
    Ok((context.client.clone(), Updates::open(&context.client).await?))
}

/// Queries the endpoints and the advertised URLs. Those may lead anywhere, so the member's ID must be listed.
async fn find(
    context: &Context,
    state: &ClusterSnapshot,
    accepts: fn(&ClusterSnapshot) -> bool,
) -> Option<Vantage> {
    let connect = async |url: &String| {
        let other = status::state_at(&context.options, url).await.filter(accepts)?;
        let id = other.here()?.id;
        state.members.iter().find(|member| member.id == id)?;
        let client = Arc::new(context.client.of(url).ok()?);
        let updates = Updates::open(&client).await.ok()?;
        Some((client, updates))
    };
    let advertised = state.members.iter().flat_map(|member| &member.urls);
    let urls = context.client.endpoints().iter().chain(advertised);
    let attempts = FuturesUnordered::from_iter(urls.map(|url| connect(url)));
    attempts.filter_map(std::future::ready).next().await
}
