//! Stamps: when a revision was written, by whom, and why.

use std::sync::Arc;

use pontoon_proto::pb::pontoon::client::Stamp;
use prost::Message;

use crate::storage::{Error, Result};

/// An encoded [`Stamp`]. The versions of one revision share it. It is stored with each of them, so that it
/// survives compaction for as long as any of them does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedStamp(Arc<[u8]>);

impl EncodedStamp {
    pub fn new(stamp: &Stamp) -> EncodedStamp {
        EncodedStamp(stamp.encode_to_vec().into())
    }

    pub fn from_bytes(bytes: &[u8]) -> EncodedStamp {
        EncodedStamp(bytes.into())
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn decode(&self) -> Result<Stamp> {
        Stamp::decode(self.as_bytes()).map_err(|error| Error::Corrupt(format!("a stamp is invalid: {error}")))
    }
}
