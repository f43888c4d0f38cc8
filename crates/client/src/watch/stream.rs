//! A watch as a stream of events.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::Stream;

use super::Responses;
use crate::kv::Keys;
use crate::pb::mvccpb;
use crate::{Client, Error, EventType, KeyValue};

impl Client {
    /// Watches a key for the changes that follow this call.
    pub async fn watch_key(&self, key: impl AsRef<[u8]>) -> Result<Watch, Error> {
        Ok(self.watch(Keys::one(key).watch(0)).await?.into_stream())
    }

    /// Watches all keys with a prefix for the changes that follow this call.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        Ok(self.watch(Keys::prefix(prefix).watch(0)).await?.into_stream())
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Event {
    /// Whether the key was put or deleted.
    pub kind: EventType,
    /// The key after the change. A deletion has only `key` and `mod_revision`.
    pub kv: KeyValue,
    /// The key before the change, if the watch was created with `prev_kv`.
    pub prev_kv: Option<KeyValue>,
}

impl From<mvccpb::Event> for Event {
    fn from(event: mvccpb::Event) -> Event {
        Event {
            kind: event.r#type(),
            kv: event.kv.unwrap_or_default(),
            prev_kv: event.prev_kv,
        }
    }
}

/// A [`Stream`] of events that resumes after failures. It ends only after it has returned an error.
#[derive(Debug)]
pub struct Watch {
    /// `None` after an error.
    responses: Option<Responses>,
    events: std::vec::IntoIter<mvccpb::Event>,
}

impl Watch {
    pub(super) fn new(responses: Responses) -> Watch {
        Watch {
            responses: Some(responses),
            events: Default::default(),
        }
    }
}

impl Stream for Watch {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.events.next() {
                return Poll::Ready(Some(Ok(event.into())));
            }
            let Some(responses) = &mut self.responses else {
                return Poll::Ready(None);
            };
            match ready!(responses.poll_receive(cx)) {
                Ok(response) => self.events = response.events.into_iter(),
                Err(error) => {
                    self.responses = None;
                    return Poll::Ready(Some(Err(error.into())));
                }
            }
        }
    }
}
