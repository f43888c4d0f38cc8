//! One snapshot on this member's disk: reading its records, and sending it to a peer.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_proto::pb::pontoon::peer::{SnapshotChunk, SnapshotHead, Target};
use pontoon_store::progress::Progress;
use pontoon_store::state::StoredRecord;
use pontoon_store::storage::ValuePointer;
use pontoon_store::storage::fs::{Fs, is_damage};
use pontoon_store::threads::Thread;
use tokio::sync::mpsc::Sender;
use tokio_stream::wrappers::ReceiverStream;

use super::format::{Format, Frame, FrameEncoder, FrameReader, OpenFiles, encode_head};
use super::loaded::LoadedState;
use crate::raft::entry::{encode_stored_membership, to_wire_log_id, to_wire_vote};
use crate::raft::{Snapshot, Vote};

/// The size of one message to a peer, in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// Chunks that are read ahead of the network.
const CHUNKS_AHEAD: usize = 4;

/// A complete snapshot.
#[derive(Clone)]
pub struct SnapshotFile {
    fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
    /// The size of the snapshot with all records inline, as it is sent to a peer.
    size: u64,
    file_bytes: u64,
    /// Links to the value files that hold its records, by number.
    pub(super) value_files: Arc<BTreeMap<u32, PathBuf>>,
    /// Removes the file while it is temporary.
    pub(super) temp_file: Option<Arc<TempFile>>,
    /// The snapshot's state, if it was loaded ahead of the install.
    loaded: Arc<Mutex<Option<LoadedState>>>,
    damage: DamageNote,
}

/// The first corruption that a reader of a snapshot encountered. Clones share it.
#[derive(Clone, Default)]
struct DamageNote(Arc<OnceLock<String>>);

impl DamageNote {
    fn note(&self, error: &io::Error) {
        if is_damage(error) {
            self.0.get_or_init(|| error.to_string());
        }
    }
}

/// Removes a temporary file and its linked value files on drop. If the file was renamed, it and its value
/// files are kept.
pub struct TempFile {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
    /// The last ones may not exist yet.
    pub(super) value_files: Vec<PathBuf>,
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // The file has usually been renamed, so this fails. A file that can't be removed now is removed at
        // the next start.
        if self.fs.remove(&self.path).is_ok() {
            for path in &self.value_files {
                let _ = self.fs.remove(path);
            }
        }
    }
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({} bytes)", self.path.display(), self.size)
    }
}

impl SnapshotFile {
    /// Bytes of the snapshot with all records inline.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The size of its own file, without the value files.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The size of the value files that have no other hard link.
    pub(super) fn exclusive_value_bytes(&self) -> u64 {
        let exclusive = |path: &PathBuf| self.fs.exclusive_bytes(path).unwrap_or(0);
        self.value_files.values().map(exclusive).sum()
    }

    pub fn name(&self) -> String {
        self.path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default()
    }

    /// Attaches the loaded state to the snapshot. The state is dropped with the snapshot.
    pub fn with_loaded(self, state: LoadedState) -> SnapshotFile {
        SnapshotFile {
            loaded: Arc::new(Mutex::new(Some(state))),
            ..self
        }
    }

    pub fn take_loaded(&self) -> Option<LoadedState> {
        self.loaded.lock().take()
    }

    /// Gives a temporary snapshot its final name in the same directory, durably.
    pub fn rename(self, path: PathBuf) -> io::Result<SnapshotFile> {
        self.fs.rename(&self.path, &path)?;
        self.fs.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
        Ok(SnapshotFile {
            path,
            temp_file: None,
            ..self
        })
    }

    /// All records, each verified as it is read.
    pub fn records(&self) -> io::Result<impl Iterator<Item = io::Result<Bytes>> + use<>> {
        let placed = self.placed_records()?;
        Ok(placed.map(|placed| placed.map(|(record, _)| record)))
    }

    /// Like `records`, but with the location of each value that is stored in a value file.
    pub fn placed_records(
        &self,
    ) -> io::Result<impl Iterator<Item = io::Result<(Bytes, Option<ValuePointer>)>> + use<>> {
        let mut frames = self.frames()?;
        let damage = self.damage.clone();
        Ok(std::iter::from_fn(move || {
            let next = frames.next_placed_record();
            next.inspect_err(|error| damage.note(error)).transpose()
        }))
    }

    /// Like `placed_records`, but continues after a damaged record.
    pub fn stored_records(&self) -> io::Result<impl Iterator<Item = io::Result<StoredRecord>> + use<>> {
        let mut frames = self.frames()?;
        Ok(std::iter::from_fn(move || {
            frames.next_stored_record().transpose()
        }))
    }

    /// The first corruption that any read of this snapshot encountered.
    pub fn damage(&self) -> Option<String> {
        self.damage.0.get().cloned()
    }

    pub(super) fn format(&self) -> io::Result<Format> {
        Ok(self.frames()?.format)
    }

    /// The linked value files, by number.
    pub fn value_files(&self) -> &BTreeMap<u32, PathBuf> {
        &self.value_files
    }

    /// A reader with all files open, so that the snapshot can be read to the end even if it is replaced
    /// meanwhile.
    fn frames(&self) -> io::Result<FrameReader> {
        FrameReader::start(self.open()?).inspect_err(|error| self.damage.note(error))
    }

    fn open(&self) -> io::Result<OpenFiles> {
        let opened = OpenFiles::open(self.fs.clone(), &self.path, &self.value_files);
        opened.inspect_err(|error| self.damage.note(error))
    }

    /// The snapshot with all records inline, as messages for a peer. The first message describes it. All
    /// reads happen on another thread, because a leader calls this on the consensus runtime.
    pub fn chunks(
        &self,
        target: Option<Target>,
        vote: Option<&Vote>,
    ) -> io::Result<ReceiverStream<SnapshotChunk>> {
        let files = self.open()?;
        let head = SnapshotHead {
            target,
            vote: vote.map(to_wire_vote),
            snapshot_id: self.name(),
            size: self.size,
            ..SnapshotHead::default()
        };
        let (tx, rx) = tokio::sync::mpsc::channel(CHUNKS_AHEAD);
        let damage = self.damage.clone();
        Thread::start("send-snapshot", async move {
            if let Err(error) = send_chunks(files, head, &tx).await {
                // The stream ends early, which the receiver detects from the size.
                tracing::error!(%error, "cannot read a snapshot that is being sent");
                damage.note(&error);
            }
        })?;
        Ok(ReceiverStream::new(rx))
    }
}

/// Stops early if the receiver is gone.
async fn send_chunks(files: OpenFiles, head: SnapshotHead, to: &Sender<SnapshotChunk>) -> io::Result<()> {
    let mut frames = FrameReader::start(files)?;
    let progress = Progress::start("sending a snapshot", head.size);
    let mut head = Some(SnapshotHead {
        last: frames.meta.last_log_id.as_ref().map(to_wire_log_id),
        membership: encode_stored_membership(&frames.meta.last_membership),
        ..head
    });
    let mut offset = 0;
    let mut encoder = FrameEncoder::new(frames.format);
    encoder.frame(&encode_head(&frames.meta))?;
    loop {
        let record = frames.next_placed_record()?;
        match &record {
            Some((record, _)) => encoder.frame(record)?,
            None => encoder.end(),
        }
        // Only the last chunk may be shorter than `CHUNK_BYTES`.
        let is_end = record.is_none();
        while encoder.buffer.len() >= CHUNK_BYTES || (is_end && !encoder.buffer.is_empty()) {
            let length = encoder.buffer.len().min(CHUNK_BYTES);
            let data = encoder.buffer.split_to(length).freeze();
            let crc = crc32c::crc32c(&data);
            let chunk = SnapshotChunk {
                head: head.take(),
                offset,
                data,
                crc,
            };
            if to.send(chunk).await.is_err() {
                return Ok(());
            }
            offset += length as u64;
            progress.advance(length);
        }
        if is_end {
            return Ok(());
        }
    }
}

/// Opens a snapshot and verifies its whole file. Linked value files must exist; their contents are verified
/// when they are read.
pub fn verify(fs: &Arc<dyn Fs>, path: &Path) -> io::Result<Snapshot> {
    let opened = open_despite_damage(fs, path)?;
    match opened.snapshot.damage() {
        Some(what) => Err(io::Error::new(io::ErrorKind::InvalidData, what)),
        None => Ok(opened),
    }
}

/// Like [`verify`], but only records the damage to single records.
pub(super) fn open_despite_damage(fs: &Arc<dyn Fs>, path: &Path) -> io::Result<Snapshot> {
    let mut frames = FrameReader::open(fs.clone(), path)?;
    let damage = DamageNote::default();
    let file_bytes = fs.open(path)?.length()?;
    let progress = Progress::start("verifying a snapshot", file_bytes);
    while let Some(frame) = frames.next_frame()? {
        match frame {
            Frame::Inline(record) => progress.advance(record.len()),
            Frame::Linked(..) => progress.advance(ValuePointer::ENCODED_LEN),
            Frame::Damaged(_, block) => {
                damage.0.get_or_init(|| block.what);
            }
        }
    }
    let value_files = frames
        .value_files
        .into_iter()
        .map(|(number, file)| (number, file.path));
    let file = SnapshotFile {
        fs: fs.clone(),
        path: path.to_path_buf(),
        size: frames.inline_size,
        file_bytes,
        value_files: Arc::new(value_files.collect()),
        temp_file: None,
        loaded: Arc::default(),
        damage,
    };
    Ok(Snapshot {
        meta: frames.meta,
        snapshot: file,
    })
}

#[cfg(test)]
mod tests {
    use pontoon_store::storage::fs::SimFs;

    use super::super::format::{Decoded, FrameDecoder, SnapshotWriter};
    use super::*;
    use crate::raft::SnapshotMeta;
    use crate::raft::entry::new_log_id;

    fn written(frames: &[&[u8]]) -> (SimFs, PathBuf) {
        let fs = SimFs::default();
        let path = PathBuf::from("/s/file");
        let meta = SnapshotMeta {
            last_log_id: Some(new_log_id(2, 3, 4)),
            ..SnapshotMeta::default()
        };
        let mut writer = SnapshotWriter::create(&fs, &path, Format::for_level(4), &meta).unwrap();
        frames.iter().for_each(|frame| writer.record(frame).unwrap());
        writer.finish().unwrap();
        (fs, path)
    }

    #[test]
    fn records_round_trip() {
        let (fs, path) = written(&[b"one", b"", b"three"]);
        let snapshot = verify(&(Arc::new(fs) as Arc<dyn Fs>), &path).unwrap();
        assert_eq!(snapshot.meta.last_log_id, Some(new_log_id(2, 3, 4)));
        let records: Vec<Bytes> = snapshot
            .snapshot
            .records()
            .unwrap()
            .collect::<io::Result<_>>()
            .unwrap();
        assert_eq!(records, [&b"one"[..], b"", b"three"]);
    }

    /// The records, if the decoder accepts the bytes in pieces of this size.
    fn decoded(bytes: &[u8], piece: usize) -> Option<Vec<Bytes>> {
        let mut decoder = FrameDecoder::default();
        let mut records = Vec::new();
        for piece in bytes.chunks(piece) {
            decoder.push(piece);
            while let Some(frame) = decoder.next_frame().ok()? {
                if let Decoded::Record(record) = frame {
                    records.push(record);
                }
            }
        }
        decoder.is_complete().then_some(records)
    }

    #[test]
    fn stream_is_decoded_in_pieces_of_any_size() {
        let (fs, path) = written(&[b"one", b"", b"three"]);
        let bytes = fs.disk().of(&path).unwrap().to_vec();
        for piece in 1..=bytes.len() {
            assert_eq!(decoded(&bytes, piece).unwrap(), [&b"one"[..], b"", b"three"]);
        }
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let (fs, path) = written(&[b"some records", b"of a state", &[0; 100]]);
        let disk = fs.disk();
        let bytes = disk.of(&path).unwrap().to_vec();
        let refused = |bytes: Vec<u8>| {
            assert_eq!(decoded(&bytes, 7), None);
            let mut damaged = disk.clone();
            let file = damaged.names[&path];
            damaged.files.insert(file, Arc::new(bytes));
            let fs: Arc<dyn Fs> = Arc::new(SimFs::with(damaged));
            verify(&fs, &path).is_err_and(|error| is_damage(&error))
        };
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(refused(flipped), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(refused(bytes[..length].to_vec()), "truncated to {length}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(refused(longer));
    }

    #[test]
    fn damaged_snapshots_are_rejected() {
        let (fs, path) = written(&[b"some records", b"", &[7; 100]]);
        let disk = fs.disk();
        let whole = disk.of(&path).unwrap().to_vec();
        pontoon_test::fuzz::fuzz(std::slice::from_ref(&whole), |bytes| {
            let mut damaged = disk.clone();
            let file = damaged.names[&path];
            damaged.files.insert(file, Arc::new(bytes.to_vec()));
            let fs: Arc<dyn Fs> = Arc::new(SimFs::with(damaged));
            assert!(verify(&fs, &path).is_err() || bytes == whole);
            assert!(decoded(bytes, 7).is_none() || bytes == whole);
        });
    }
}
