//! Watches that survive endpoint failures.
//!
//! A watch delivers each event exactly once and in order, even across endpoints. It continues until the
//! server rejects it because the revision is compacted or permission is denied, or until the cluster is
//! restored from a backup. An idle watch follows the store's revision, so that it can resume after a
//! compaction.
//!
//! A [`Watch`] is a stream of events. A [`Watcher`] returns whole responses, and accepts all options of the
//! API.
//!
//! The watches of a client share one gRPC stream, so idle ones cause no traffic of their own. A watch that is read
//! too slowly moves to its own stream, where flow control delays only that watch.

mod cursor;
mod history;
mod multiplexer;
mod progress;
mod stream;
mod subscription;
mod task;

use std::marker::PhantomData;

use pontoon_proto::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};

pub(crate) use self::history::{History, current_header};
pub use self::stream::{Event, Watch};
pub(crate) use self::subscription::Streams;
pub(crate) use self::task::Responses;
use crate::{Client, ClientError};

/// Why a watch has ended.
#[derive(Debug, thiserror::Error)]
pub enum WatchError {
    /// The start revision was compacted. The response has the oldest available revision.
    ///
    /// A watch also ends with this error if the cluster was restored or replaced. The response then has the
    /// current revision, which may be lower than those of earlier events.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted(Box<WatchResponse>),
    /// The server cancelled the watch.
    #[error("{}", .0.cancel_reason)]
    Canceled(Box<WatchResponse>),
    /// The watch could not be created or resumed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A watch, created by [`Client::watch`], that resumes on another endpoint if its stream breaks.
pub struct Watcher<'a> {
    responses: Responses,
    /// The lifetime is part of the stable API, although nothing is borrowed.
    client: PhantomData<&'a Client>,
}

impl Client {
    /// Creates a watch and waits for the server to confirm it.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watcher<'_>, WatchError> {
        Ok(Watcher {
            responses: Responses::open(self, request, History::default()).await?,
            client: PhantomData,
        })
    }
}

impl Watcher<'_> {
    /// Waits for the next response. It has events, or is empty if it reports progress. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchResponse, WatchError> {
        self.responses.receive().await
    }

    /// The first revision that has not been returned yet.
    pub fn next_revision(&self) -> i64 {
        self.responses.next_revision()
    }

    /// Requests the current revision of the watch; [`Self::next`] returns the response.
    pub fn request_progress(&self) {
        self.responses.request_progress();
    }

    /// Converts the watch into a stream of its remaining events, which does not borrow the client.
    pub fn into_stream(self) -> Watch {
        Watch::new(self.responses)
    }
}
