//! Receives a snapshot from a peer. It arrives with all records inline, and is written as a [`Draft`].

use std::io;

use pontoon_proto::pb::pontoon::peer::{SnapshotChunk, SnapshotHead};
use pontoon_store::progress::Progress;
use pontoon_store::threads::block_in_place;
use tonic::{Status, Streaming};

use super::draft::Draft;
use super::format::{Decoded, FrameDecoder};
use super::store::SnapshotStore;
use crate::raft::entry::{decode_stored_membership, from_wire_log_id};
use crate::raft::resources::disk_space::{Disk, Usage, Use};
use crate::raft::{Snapshot, SnapshotMeta};

impl SnapshotStore {
    /// Reads the first message of a snapshot from a peer, and the description in it.
    pub async fn receive_head(
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<(SnapshotHead, SnapshotChunk), Status> {
        let first = chunks.message().await?;
        let mut first = first.ok_or_else(|| Status::invalid_argument("empty snapshot stream"))?;
        let head = first.head.take();
        Ok((
            head.ok_or_else(|| Status::invalid_argument("snapshot without a head"))?,
            first,
        ))
    }

    /// Receives the remaining chunks. When this returns the snapshot is durable, but not current. Fails with
    /// `ResourceExhausted` if the snapshot and its state would fill the disk.
    pub async fn receive(
        &self,
        disk: &Disk,
        head: &SnapshotHead,
        first: SnapshotChunk,
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<Snapshot, Status> {
        let meta = SnapshotMeta {
            last_log_id: head.last.map(from_wire_log_id),
            last_membership: decode_stored_membership(head.membership.clone()).map_err(data_loss)?,
        };
        check_room(disk, head.size, |usage| usage.received_bytes(head.size))?;
        let mut transfer = Transfer {
            store: self,
            disk,
            meta,
            size: head.size,
            received: 0,
            decoder: FrameDecoder::default(),
            draft: None,
        };
        let received = transfer.add_all(first, chunks).await;
        // Removing the files after an error takes seconds.
        block_in_place(|| received.and(Ok(transfer))?.finish())
    }
}

struct Transfer<'a> {
    store: &'a SnapshotStore,
    disk: &'a Disk,
    meta: SnapshotMeta,
    size: u64,
    received: u64,
    decoder: FrameDecoder,
    /// `None` until the head frame has arrived.
    draft: Option<Draft>,
}

impl Transfer<'_> {
    async fn add_all(
        &mut self,
        first: SnapshotChunk,
        rest: &mut Streaming<SnapshotChunk>,
    ) -> Result<(), Status> {
        let progress = Progress::start("receiving a snapshot", self.size);
        let mut next = Some(first);
        while let Some(chunk) = next {
            block_in_place(|| self.add(&chunk))?;
            progress.advance(chunk.data.len());
            next = rest.message().await?;
        }
        Ok(())
    }

    fn add(&mut self, chunk: &SnapshotChunk) -> Result<(), Status> {
        let offset = self.received;
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(Status::data_loss(format!(
                "a snapshot chunk at {offset} was damaged in transit"
            )));
        }
        self.received += chunk.data.len() as u64;
        if chunk.offset != offset || self.received > self.size {
            return Err(Status::invalid_argument("snapshot chunks are out of order"));
        }
        // Other writes continue during the transfer, and may have taken the space since the first check.
        check_room(self.disk, self.size, |_| chunk.data.len() as u64)?;
        self.decoder.push(&chunk.data);
        while let Some(decoded) = self.decoder.next_frame().map_err(data_loss)? {
            match (decoded, &mut self.draft) {
                // Raft and the file name use the description in the first message, so the contents must match
                // it.
                (Decoded::Head(format, meta), None) if meta == self.meta => {
                    self.draft = Some(self.store.draft(format, meta).map_err(disk_error)?);
                }
                (Decoded::Record(record), Some(draft)) => draft.add(&record).map_err(disk_error)?,
                _ => return Err(Status::data_loss("the snapshot does not match its metadata")),
            }
        }
        Ok(())
    }

    fn finish(self) -> Result<Snapshot, Status> {
        let Transfer { received, size, .. } = self;
        match self.draft {
            Some(draft) if received == size && self.decoder.is_complete() => {
                let stored = draft.finish().map_err(disk_error)?;
                let file_bytes = stored.snapshot.file_bytes();
                check_room(self.disk, size, |usage| usage.loaded_bytes(size, file_bytes))?;
                Ok(stored)
            }
            _ => Err(Status::data_loss(format!(
                "the snapshot stream ended after {received} of {size} bytes"
            ))),
        }
    }
}

fn check_room(disk: &Disk, size: u64, bytes: impl FnOnce(&Usage) -> u64) -> Result<(), Status> {
    let refuse = |why| Status::resource_exhausted(format!("no room for a snapshot of {size} bytes: {why}"));
    disk.check(Use::Load, bytes).map_err(refuse)
}

fn data_loss(error: io::Error) -> Status {
    Status::data_loss(error.to_string())
}

fn disk_error(error: io::Error) -> Status {
    Status::internal(format!("cannot store the snapshot: {error}"))
}
