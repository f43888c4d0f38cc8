//! Segments: the changes of consecutive, whole revisions.
//!
//! ```text
//! segment = length u8 | name of the previous segment | gzip members
//! member  = (length u32 | Batch) …            (big-endian)
//! ```
//!
//! The previous segment's name lets a reader report a missing file by name. It is empty at the start of an
//! archive and after a gap.

use std::io::{self, BufRead, BufReader, Read, Write};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use pontoon_proto::pb::pontoon::client::{Change, FollowResponse};
use prost::Message;

use super::names::{SegmentName, auth_version};
use super::now_ms;
use crate::mvcc::Revision;

/// One response of `History.Follow`.
#[derive(Clone, PartialEq, Message)]
pub struct Batch {
    #[prost(message, required, tag = "1")]
    pub response: FollowResponse,
    /// When the archiver received the response. Changes to users and roles have no other time.
    #[prost(int64, tag = "2")]
    pub received_ms: i64,
}

pub fn revision_of(change: &Change) -> Revision {
    Revision {
        main: change.kv.as_ref().map_or(0, |kv| kv.mod_revision),
        sub: change.sub_revision,
    }
}

/// A finished segment.
pub struct Segment {
    pub name: SegmentName,
    pub previous: Option<SegmentName>,
    /// The gzip members.
    body: Bytes,
}

impl Segment {
    pub fn encode(&self) -> Vec<u8> {
        let previous = self.previous.map(|name| name.to_string()).unwrap_or_default();
        [&[previous.len() as u8], previous.as_bytes(), &self.body].concat()
    }

    pub fn decode(name: SegmentName, mut contents: Bytes) -> Result<Segment> {
        let length = usize::from(contents.try_get_u8()?);
        ensure!(length <= contents.len(), "its header is truncated");
        let previous = contents.split_to(length);
        Ok(Segment {
            name,
            previous: SegmentName::parse(&String::from_utf8_lossy(&previous)),
            body: contents,
        })
    }

    /// Decompresses one batch at a time. Every change has its stamp.
    pub fn batches(self) -> impl Iterator<Item = Result<Batch>> {
        let mut reader = BufReader::new(MultiGzDecoder::new(self.body.reader()));
        std::iter::from_fn(move || read_batch(&mut reader).transpose())
    }
}

fn read_batch(reader: &mut impl BufRead) -> Result<Option<Batch>> {
    if reader.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    let mut bytes = Vec::new();
    reader.take(length.into()).read_to_end(&mut bytes)?;
    ensure!(bytes.len() == length as usize, "a batch is truncated");
    let mut batch = Batch::decode(Bytes::from(bytes)).context("a batch is invalid")?;
    let changes = &mut batch.response.changes;
    for at in 1..changes.len() {
        if revision_of(&changes[at]).main == revision_of(&changes[at - 1]).main {
            changes[at].stamp = changes[at - 1].stamp.clone();
        }
    }
    Ok(Some(batch))
}

/// Compresses responses as they arrive, and cuts them into segments.
pub struct SegmentBuilder {
    previous: Option<SegmentName>,
    /// The next segment's name, given the responses so far.
    name: SegmentName,
    /// Finished gzip members, which precede `current`.
    members: Vec<u8>,
    current: Option<GzEncoder<Vec<u8>>>,
    /// The responses of a revision that has not arrived completely. They are kept apart, because a segment
    /// must not end within a revision.
    partial: Option<GzEncoder<Vec<u8>>>,
    /// Uncompressed bytes since the last segment.
    bytes: usize,
}

impl SegmentBuilder {
    /// Starts after `revision`. `previous` is the segment that ends there, if there is one.
    pub fn new(revision: i64, previous: Option<SegmentName>) -> SegmentBuilder {
        SegmentBuilder {
            previous,
            name: SegmentName {
                first: revision + 1,
                last: revision,
                time_ms: 0,
                auth: previous.map_or(0, |previous| previous.auth),
                random: 0,
            },
            members: Vec::new(),
            current: None,
            partial: None,
            bytes: 0,
        }
    }

    /// The last complete revision.
    pub fn revision(&self) -> i64 {
        self.name.last
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.current.is_none()
    }

    pub fn uncompressed_bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a response, unless it has nothing new.
    pub fn add(&mut self, mut response: FollowResponse) -> io::Result<()> {
        let auth = response
            .auth
            .as_ref()
            .map_or(0, |auth| auth_version(auth.revision, auth.enabled));
        if auth <= self.name.auth {
            response.auth = None;
            if response.changes.is_empty() && response.revision <= self.name.last {
                return Ok(());
            }
        }
        response.header = None;
        let batch = Batch {
            response,
            received_ms: now_ms(),
        };
        let is_partial = batch.response.partial;
        let member = if is_partial || self.partial.is_some() {
            &mut self.partial
        } else {
            &mut self.current
        };
        let encoder = member.get_or_insert_with(|| GzEncoder::new(Vec::new(), Compression::fast()));
        let encoded = batch.encode_to_vec();
        encoder.write_all(
            &u32::try_from(encoded.len())
                .map_err(io::Error::other)?
                .to_be_bytes(),
        )?;
        encoder.write_all(&encoded)?;
        self.bytes += encoded.len();
        if is_partial {
            return Ok(());
        }
        if let Some(completed) = self.partial.take() {
            self.finish_member()?;
            self.current = Some(completed);
        }
        if !batch.response.changes.is_empty() || !self.name.has_revisions() {
            let stamp = batch
                .response
                .changes
                .iter()
                .rev()
                .find_map(|change| change.stamp.as_ref());
            self.name.time_ms = stamp.map_or(batch.received_ms, |stamp| stamp.time_ms).max(0);
        }
        self.name.last = batch.response.revision;
        self.name.auth = self.name.auth.max(auth);
        Ok(())
    }

    /// Discards an incomplete revision. The next stream sends it again from its start.
    pub fn discard_partial(&mut self) {
        self.partial = None;
    }

    /// Returns all complete revisions as a segment, and starts the next one. The builder must not be empty.
    pub fn cut(&mut self) -> io::Result<Segment> {
        self.finish_member()?;
        let name = SegmentName {
            random: rand::random(),
            ..self.name
        };
        self.name.first = name.last + 1;
        self.bytes = 0;
        Ok(Segment {
            name,
            previous: self.previous.replace(name),
            body: std::mem::take(&mut self.members).into(),
        })
    }

    fn finish_member(&mut self) -> io::Result<()> {
        if let Some(encoder) = self.current.take() {
            self.members.append(&mut encoder.finish()?);
        }
        Ok(())
    }
}
