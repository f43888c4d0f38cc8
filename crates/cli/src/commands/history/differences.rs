//! Compares two states of a range by merging their pairs in key order, so that neither has to fit in memory.

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use super::pairs::Pairs;
use crate::kubernetes::{Object, Unreadable};
use crate::terminal::error::CommandError;

/// A key whose existence, value or lease differs.
pub struct Difference {
    pub key: Bytes,
    pub then: Option<KeyValue>,
    pub now: Option<KeyValue>,
}

impl Difference {
    /// Returns `None` if the two states of the key are the same.
    pub fn between(key: Bytes, then: Option<KeyValue>, now: Option<KeyValue>) -> Option<Difference> {
        (then.as_ref().map(content) != now.as_ref().map(content)).then_some(Difference { key, then, now })
    }

    pub fn reversed(self) -> Difference {
        Difference {
            key: self.key,
            then: self.now,
            now: self.then,
        }
    }

    /// The Kubernetes objects in `then` and `now`.
    pub fn objects(&self) -> Result<[Option<Object>; 2], Unreadable> {
        let read = |pair: &Option<KeyValue>| match pair {
            Some(pair) => Object::read(&pair.key, &pair.value),
            None => Ok(None),
        };
        Ok([read(&self.then)?, read(&self.now)?])
    }
}

/// The differences between an earlier state and the current one.
pub struct Differences<'a> {
    pub then: Pairs<'a>,
    pub now: Pairs<'a>,
}

impl Differences<'_> {
    pub async fn next(&mut self) -> Result<Option<Difference>, CommandError> {
        while let Some(key) = self.next_key().await? {
            let then = self.then.take(&key).await?;
            let now = self.now.take(&key).await?;
            if let Some(difference) = Difference::between(key, then, now) {
                return Ok(Some(difference));
            }
        }
        Ok(None)
    }

    /// The smallest key of either state that has not been consumed.
    pub async fn next_key(&mut self) -> Result<Option<Bytes>, CommandError> {
        let heads = [self.then.peek().await?, self.now.peek().await?];
        Ok(heads.into_iter().flatten().map(|pair| &pair.key).min().cloned())
    }
}

fn content(pair: &KeyValue) -> (&Bytes, i64) {
    (&pair.value, pair.lease)
}
