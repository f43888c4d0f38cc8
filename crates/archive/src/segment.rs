//! Segments: the changes of consecutive, whole revisions.
//!
//! ```text
//! segment = length u8 | name of the previous segment | gzip members
//! member  = (length u32 | Batch) …            (big-endian)
//! ```
//!
//! The previous segment's name lets a reader report a missing file by name. It is empty at the start of a
//! timeline.

use std::io::{self, BufRead, BufReader, Read, Write};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use pontoon_proto::pb::pontoon::client::{Change, FollowResponse};
use prost::Message;

use super::Archive;
use super::damage::Damage;
use super::envelope::File;
use super::fingerprint::{Digest, Fingerprinter, NO_CHANGES, revision_of};
use super::names::{SegmentName, TimelineId, auth_version};

/// One response of `History.Follow`.
#[derive(Clone, PartialEq, Message)]
pub struct Batch {
    #[prost(message, required, tag = "1")]
    pub response: FollowResponse,
    /// About when the archiver received the response. It dates changes that have no time of their own.
    #[prost(int64, tag = "2")]
    pub received_ms: i64,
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

    pub fn decode(timeline: TimelineId, name: SegmentName, file: File) -> Result<StoredSegment, Damage> {
        let path = name.path(timeline);
        let mut body = file.contents;
        let length = body.try_get_u8().ok().map(usize::from);
        let length = length.filter(|length| *length <= body.len());
        let previous =
            body.split_to(length.ok_or_else(|| Damage::corrupt(&path, "its header is truncated"))?);
        Ok(StoredSegment {
            name,
            previous: SegmentName::parse(&String::from_utf8_lossy(&previous)),
            checksum: file.checksum,
            path,
            body,
        })
    }

    pub async fn read(archive: &Archive, timeline: TimelineId, name: SegmentName) -> Result<StoredSegment> {
        Ok(Segment::decode(
            timeline,
            name,
            archive.read(&name.path(timeline)).await?,
        )?)
    }
}

/// A segment that was read from the archive.
pub struct StoredSegment {
    pub name: SegmentName,
    pub previous: Option<SegmentName>,
    pub checksum: Digest,
    path: String,
    body: Bytes,
}

impl StoredSegment {
    /// Decompresses one batch at a time. Every change has its stamp.
    pub fn batches(&self) -> impl Iterator<Item = Result<Batch>> + use<> {
        let mut reader = BufReader::new(MultiGzDecoder::new(self.body.clone().reader()));
        let path = self.path.clone();
        let batches = std::iter::from_fn(move || read_batch(&mut reader).transpose());
        batches.map(move |batch| batch.map_err(|error| Damage::corrupt(&path, error).into()))
    }

    pub fn for_each_change(&self, mut visit: impl FnMut(Change)) -> Result<()> {
        for batch in self.batches() {
            batch?.response.changes.into_iter().for_each(&mut visit);
        }
        Ok(())
    }

    /// The fingerprint of one of its revisions.
    pub fn fingerprint(&self, revision: i64) -> Result<Digest> {
        let mut fingerprinter = Fingerprinter::default();
        self.for_each_change(|change| {
            if revision_of(&change).main == revision {
                fingerprinter.add(&change);
            }
        })?;
        Ok(fingerprinter.of(revision))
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

/// The end of a chain, and what is needed to check that a cluster still has it.
#[derive(Debug, Clone, Copy)]
pub struct ChainEnd {
    pub tip: SegmentName,
    /// The fingerprint of the last revision.
    pub fingerprint: Digest,
    /// The time of the last change of users or roles, or 0 if it is unknown.
    pub auth_changed_ms: i64,
}

/// Compresses responses as they arrive, and cuts them into segments.
pub struct SegmentBuilder {
    /// The end of the last segment that was cut.
    end: Option<ChainEnd>,
    /// The next segment's name, given the responses so far.
    name: SegmentName,
    fingerprinter: Fingerprinter,
    /// The fingerprint of the last complete revision.
    fingerprint: Digest,
    auth_changed_ms: i64,
    /// The latest time in the stamps since the last segment.
    stamped_ms: Option<i64>,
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
    /// Starts after `revision`. `end` is the chain that ends there, if there is one.
    pub fn new(revision: i64, end: Option<ChainEnd>) -> SegmentBuilder {
        SegmentBuilder {
            end,
            name: SegmentName {
                first: revision + 1,
                last: revision,
                time_ms: 0,
                auth: end.map_or(0, |end| end.tip.auth),
                random: 0,
                previous: None,
            },
            fingerprinter: Fingerprinter::default(),
            fingerprint: end.map_or(NO_CHANGES, |end| end.fingerprint),
            auth_changed_ms: end.map_or(0, |end| end.auth_changed_ms),
            stamped_ms: None,
            members: Vec::new(),
            current: None,
            partial: None,
            bytes: 0,
        }
    }

    /// The end of the last segment that was cut.
    pub fn end(&self) -> Option<ChainEnd> {
        self.end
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
    pub fn add(&mut self, mut response: FollowResponse, received_ms: i64) -> io::Result<()> {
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
        response.complete_ms = 0;
        let changes = &response.changes;
        let stamps = changes.iter().filter_map(|change| change.stamp.as_ref());
        self.stamped_ms = self.stamped_ms.max(stamps.map(|stamp| stamp.time_ms).max());
        let last = changes.last().map(|change| revision_of(change).main);
        for change in &changes[changes.partition_point(|change| Some(revision_of(change).main) < last)..] {
            self.fingerprinter.add(change);
        }
        let batch = Batch {
            response,
            received_ms,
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
        if batch.response.revision > self.name.last {
            self.name.last = batch.response.revision;
            self.fingerprint = self.fingerprinter.of(self.name.last);
        }
        self.name.time_ms = self.stamped_ms.unwrap_or(received_ms).max(0);
        if let Some(state) = &batch.response.auth {
            self.name.auth = auth;
            self.auth_changed_ms = state.changed_ms;
        }
        Ok(())
    }

    /// Discards an incomplete revision. The next stream sends it again from its start.
    pub fn discard_partial(&mut self) {
        self.partial = None;
        self.fingerprinter = Fingerprinter::default();
    }

    /// Returns all complete revisions as a segment, and starts the next one. The builder must not be empty.
    pub fn cut(&mut self, random: u32) -> io::Result<Segment> {
        self.finish_member()?;
        let previous = self.end.map(|end| end.tip);
        let name = SegmentName {
            random: random.max(1),
            previous: Some(previous.map_or(0, |previous| previous.random)),
            ..self.name
        };
        self.end = Some(ChainEnd {
            tip: name,
            fingerprint: self.fingerprint,
            auth_changed_ms: self.auth_changed_ms,
        });
        self.name.first = name.last + 1;
        self.bytes = 0;
        self.stamped_ms.take_if(|_| self.partial.is_none());
        Ok(Segment {
            name,
            previous,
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
