//! Finds another member to watch the cluster through.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pontoon_client::{Client, ClientError, Messages};
use pontoon_proto::status::cluster::ClusterSnapshot;

use crate::terminal::context::Context;
use crate::tools::doctor::probe::fetch_json;

/// Most elections end sooner, and searches are at least this far apart.
const SEARCH_DELAY: Duration = Duration::from_secs(1);

/// The client of a member, and its event stream.
pub type Vantage = (Arc<Client>, Messages);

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
    let pages = context.client.look("/ui/events").await?;
    Ok((context.client.clone(), Messages::of(pages)))
}

/// Queries the endpoints and the advertised URLs. Those may lead anywhere, so the member's ID must be listed.
async fn find(
    context: &Context,
    state: &ClusterSnapshot,
    accepts: fn(&ClusterSnapshot) -> bool,
) -> Option<Vantage> {
    let connect = async |url: &String| {
        let other: ClusterSnapshot = fetch_json(context, url, "/ui/state").await.filter(accepts)?;
        let id = other.here()?.id;
        state.members.iter().find(|member| member.id == id)?;
        let client = Arc::new(context.client.of(url).ok()?);
        let pages = client.look("/ui/events").await.ok()?;
        Some((client, Messages::of(pages)))
    };
    let advertised = state.members.iter().flat_map(|member| &member.urls);
    let urls = context.client.endpoints().iter().chain(advertised);
    let attempts = FuturesUnordered::from_iter(urls.map(|url| connect(url)));
    attempts.filter_map(std::future::ready).next().await
}
