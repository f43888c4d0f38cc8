//! A member's stream of status updates, `/ui/events`.

use pontoon_client::{Client, ClientError, Messages};
use pontoon_proto::status::cluster::ClusterSnapshot;
use serde_json::Value;

use crate::terminal::error::CommandError;
use crate::tools::events::journal::Records;

pub enum Update {
    /// Identifies the member that sends the stream.
    Hello(Value),
    Members(Box<ClusterSnapshot>),
    /// Records that this stream has not sent yet.
    Journal(Records),
    /// A message that only the web page uses.
    Other,
}

pub struct Updates(Messages);

impl Updates {
    /// Connects to the client's current endpoint, or else to another one.
    pub async fn open(client: &Client) -> Result<Updates, ClientError> {
        Ok(Updates(Messages::of(client.look("/ui/events").await?)))
    }

    /// Like [`Updates::open`], but the first journal has all past records.
    pub async fn open_with_all_records(client: &Client) -> Result<Updates, ClientError> {
        Ok(Updates(Messages::of(client.look("/ui/events?all").await?)))
    }

    /// Returns `None` once the stream has ended or failed. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Update, CommandError>> {
        let (kind, data) = self.0.next().await.ok()??;
        let update = match kind.as_str() {
            "hello" => serde_json::from_slice(&data).map(Update::Hello),
            "members" => serde_json::from_slice(&data).map(Update::Members),
            "journal" => serde_json::from_slice(&data).map(Update::Journal),
            _ => Ok(Update::Other),
        };
        Some(
            update.map_err(|error| CommandError::other(format!("invalid response from the member: {error}"))),
        )
    }
}
