//! The format of a snapshot file.
//!
//! ```text
//! file   = magic "PONTOON\x02" | format u32 | frame of the head | frame per record | end frame
//! frame  = length u32 | crc u32 | payload          crc: CRC-32C of the payload, seeded with the previous frame's crc
//! head   = log id, 24 bytes | membership
//! end    = length 0xffffffff | crc: of the number of frames (u64), seeded with the previous frame's crc | that number
//! ```
//!
//! Each CRC depends on the previous one, so a missing, swapped or repeated frame is detected just like a
//! corrupt one. The end frame detects truncation.
//!
//! A record is stored either *inline* or *linked*. For a linked record, bit 31 of the length is set, and the
//! payload is the record's first byte followed by a pointer into a value file in the snapshot's directory.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pontoon_store::state::{StoredRecord, TOKEN_LEVEL};
use pontoon_store::storage::fs::{File, Fs, in_file, is_damage, write_paced};
use pontoon_store::storage::{DamagedBlock, ValuePointer};

use super::names::value_file_name;
use crate::raft::SnapshotMeta;
use crate::raft::entry::{decode_log_id, decode_stored_membership, encode_log_id, encode_stored_membership};

const MAGIC: &[u8; 8] = b"PONTOON\x02";
/// The newest format. It may have tokens, and the log after it must be applied with them.
const FORMAT: u32 = 7;
/// The format of the previous release. Each format can hold the content of all earlier ones.
const PREVIOUS_FORMAT: u32 = 6;
/// The oldest format that can be read. It has no linked records.
const OLDEST_FORMAT: u32 = 1;
const PREAMBLE_LEN: u64 = 12;
const FRAME_HEADER_LEN: usize = 8;
const END_FRAME: u32 = u32::MAX;
/// Set in the length of a frame whose record is linked.
const LINKED_FLAG: u32 = 1 << 31;
/// Bounds how much a damaged length can make us read.
const MAX_FRAME: u32 = 256 << 20;
/// Frames are buffered and written in blocks of about this size.
const WRITE_BYTES: usize = 1 << 20;
/// The size of one read, in bytes.
const READ_BYTES: u64 = 256 << 10;

/// The format in which a snapshot is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Format(u32);

impl Format {
    /// A copy may have linked records, which the oldest format lacks.
    fn for_copy_of(number: u32) -> Format {
        Format(number.max(PREVIOUS_FORMAT))
    }

    /// The previous release can read the result until the feature level rules out a downgrade.
    pub fn for_level(feature_level: u32) -> Format {
        match feature_level {
            ..TOKEN_LEVEL => Format(PREVIOUS_FORMAT),
            TOKEN_LEVEL.. => Format(FORMAT),
        }
    }
}

/// The payload of the first frame.
pub fn encode_head(meta: &SnapshotMeta) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(u8::from(meta.last_log_id.is_some()));
    out.put(meta.last_log_id.as_ref().map(encode_log_id).unwrap_or_default());
    out.put(encode_stored_membership(&meta.last_membership));
    out.freeze()
}

fn decode_head(head: &Bytes) -> io::Result<SnapshotMeta> {
    let (last_log_id, rest) = match head.first() {
        Some(1) if head.len() >= 25 => (Some(decode_log_id(&head[1..25])?), 25),
        Some(0) => (None, 1),
        _ => return Err(corrupt("the head is truncated")),
    };
    Ok(SnapshotMeta {
        last_log_id,
        last_membership: decode_stored_membership(head.slice(rest..))?,
    })
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the snapshot is corrupt: {what}"),
    )
}

/// Encodes frames into a buffer.
pub struct FrameEncoder {
    /// Encoded bytes that the caller has not taken yet.
    pub buffer: BytesMut,
    /// The crc of the last frame.
    chain: u32,
    frames: u64,
}

impl FrameEncoder {
    pub fn new(Format(format): Format) -> Self {
        let mut buffer = BytesMut::with_capacity(WRITE_BYTES + WRITE_BYTES / 4);
        buffer.put_slice(MAGIC);
        buffer.put_u32_le(format);
        FrameEncoder {
            buffer,
            chain: format,
            frames: 0,
        }
    }

    /// Adds a frame with an inline payload. Fails if it is longer than [`MAX_FRAME`].
    pub fn frame(&mut self, payload: &[u8]) -> io::Result<()> {
        self.flagged_frame(payload, 0)
    }

    /// Adds a linked record: its first byte is `kind`, the rest is at `pointer`.
    pub fn linked(&mut self, kind: u8, pointer: &ValuePointer) -> io::Result<()> {
        let mut payload = vec![kind];
        pointer.encode(&mut payload);
        self.flagged_frame(&payload, LINKED_FLAG)
    }

    fn flagged_frame(&mut self, payload: &[u8], flag: u32) -> io::Result<()> {
        let length = u32::try_from(payload.len())
            .ok()
            .filter(|length| *length <= MAX_FRAME);
        let length = length.ok_or_else(|| io::Error::other("a snapshot record is too large"))? | flag;
        self.chain = crc32c::crc32c_append(self.chain, payload);
        self.frames += 1;
        self.buffer.put_u32_le(length);
        self.buffer.put_u32_le(self.chain);
        self.buffer.put_slice(payload);
        Ok(())
    }

    /// Adds the end frame.
    pub fn end(&mut self) {
        let count = self.frames.to_le_bytes();
        self.buffer.put_u32_le(END_FRAME);
        self.buffer.put_u32_le(crc32c::crc32c_append(self.chain, &count));
        self.buffer.put_slice(&count);
    }
}

/// A frame of a snapshot whose records are all inline.
pub enum Decoded {
    Head(Format, SnapshotMeta),
    Record(Bytes),
}

/// Decodes the output of a [`FrameEncoder`] as it arrives, and verifies each frame.
#[derive(Default)]
pub struct FrameDecoder {
    buffer: BytesMut,
    /// `None` before the preamble.
    format: Option<u32>,
    chain: u32,
    frames: u64,
    is_ended: bool,
}

impl FrameDecoder {
    pub fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    /// Whether the data so far is exactly one snapshot.
    pub fn is_complete(&self) -> bool {
        self.is_ended && self.buffer.is_empty()
    }

    /// Returns `None` if more data is needed, and after the end frame.
    pub fn next_frame(&mut self) -> io::Result<Option<Decoded>> {
        if self.format.is_none() && self.buffer.len() >= PREAMBLE_LEN as usize {
            self.chain = parse_preamble(&self.buffer.split_to(PREAMBLE_LEN as usize))?;
            self.format = Some(check_format(self.chain)?);
        }
        let header = self.buffer.get(..FRAME_HEADER_LEN).filter(|_| !self.is_ended);
        let (Some(format), Some(mut header)) = (self.format, header) else {
            return Ok(None);
        };
        let (length, crc) = (header.get_u32_le(), header.get_u32_le());
        let payload_len = match length {
            END_FRAME => size_of::<u64>(),
            0..=MAX_FRAME => length as usize,
            _ => return Err(corrupt("a frame is too long")),
        };
        if self.buffer.len() < FRAME_HEADER_LEN + payload_len {
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEADER_LEN);
        let payload = self.buffer.split_to(payload_len).freeze();
        self.chain = crc32c::crc32c_append(self.chain, &payload);
        self.is_ended = length == END_FRAME;
        if self.chain != crc || (self.is_ended && payload[..] != self.frames.to_le_bytes()) {
            return Err(corrupt("a checksum is wrong"));
        }
        self.frames += 1;
        Ok(match self.frames {
            _ if self.is_ended => None,
            1 => Some(Decoded::Head(Format::for_copy_of(format), decode_head(&payload)?)),
            _ => Some(Decoded::Record(payload)),
        })
    }
}

/// Returns the format number.
fn parse_preamble(preamble: &[u8]) -> io::Result<u32> {
    let number = preamble.strip_prefix(MAGIC);
    Ok(number
        .ok_or_else(|| corrupt("the magic number is wrong"))?
        .get_u32_le())
}

fn check_format(format: u32) -> io::Result<u32> {
    if (OLDEST_FORMAT..=FORMAT).contains(&format) {
        return Ok(format);
    }
    let text =
        format!("the snapshot has format {format}, but this version of pontoon supports up to {FORMAT}");
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// Writes a snapshot file.
pub struct SnapshotWriter {
    file: Box<dyn File>,
    at: u64,
    encoder: FrameEncoder,
}

impl SnapshotWriter {
    /// Creates the file and adds the head frame.
    pub fn create(fs: &dyn Fs, path: &Path, format: Format, meta: &SnapshotMeta) -> io::Result<Self> {
        let mut encoder = FrameEncoder::new(format);
        encoder.frame(&encode_head(meta))?;
        Ok(SnapshotWriter {
            file: fs.create(path)?,
            at: 0,
            encoder,
        })
    }

    /// Adds an inline record.
    pub fn record(&mut self, record: &[u8]) -> io::Result<()> {
        self.encoder.frame(record)?;
        self.write_if_full()
    }

    /// Adds a linked record: its first byte is `kind`, the rest is at `pointer`.
    pub fn linked(&mut self, kind: u8, pointer: &ValuePointer) -> io::Result<()> {
        self.encoder.linked(kind, pointer)?;
        self.write_if_full()
    }

    /// The size of the file so far. Records are buffered, so it grows in large steps.
    pub fn written(&self) -> u64 {
        self.at
    }

    fn write_if_full(&mut self) -> io::Result<()> {
        if self.encoder.buffer.len() >= WRITE_BYTES {
            self.write()
        } else {
            Ok(())
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let buffer = &mut self.encoder.buffer;
        write_paced(&*self.file, self.at, buffer)?;
        self.at += buffer.len() as u64;
        buffer.clear();
        Ok(())
    }

    /// Finishes the file. When this returns the contents are durable; the directory entry may not be.
    pub fn finish(mut self) -> io::Result<()> {
        self.encoder.end();
        self.write()?;
        self.file.sync_data()
    }
}

/// The payload of a frame.
pub enum Frame {
    /// An inline record, or the head.
    Inline(Bytes),
    /// A record that begins with this byte and continues in a value file.
    Linked(u8, ValuePointer),
    /// An inline record that does not match its checksum: its first byte, and the rest.
    Damaged(u8, DamagedBlock),
}

/// A CRC is linear, so the checksum of the block alone is the frame's, less the share of what precedes the block.
fn damaged_frame(payload: &Bytes, seed: u32, crc: u32, what: String) -> Frame {
    let length = payload.len() - 1;
    let before = crc32c::crc32c_append(seed, &payload[..1]);
    let block = DamagedBlock {
        key: Bytes::new(),
        what,
        length,
        crc: crc ^ crc32c::crc32c_combine(before, 0, length),
        remains: payload.slice(1..),
    };
    Frame::Damaged(payload[0], block)
}

/// Reads frames, and verifies each.
pub struct FrameReader {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    file: Box<dyn File>,
    /// The log id and membership of the snapshot.
    pub meta: SnapshotMeta,
    /// The format for a copy of the snapshot.
    pub format: Format,
    /// Bytes of the snapshot file.
    size: u64,
    /// The size that the part read so far would have with all records inline.
    pub inline_size: u64,
    at: u64,
    /// Bytes that were read ahead, from `at` on.
    read_ahead: Bytes,
    chain: u32,
    count: u64,
    is_ended: bool,
    /// The linked value files, by number.
    pub value_files: BTreeMap<u32, ValueFile>,
}

/// A value file that the snapshot links.
pub struct ValueFile {
    /// The path of the link in the snapshot's directory.
    pub path: PathBuf,
    file: Box<dyn File>,
}

impl ValueFile {
    fn open(fs: &dyn Fs, path: PathBuf) -> io::Result<ValueFile> {
        let file = fs.open(&path).map_err(|error| in_file(&path, &error))?;
        Ok(ValueFile { path, file })
    }
}

/// The files of a snapshot, opened but not read yet. They stay readable if the snapshot is replaced.
pub struct OpenFiles {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    file: Box<dyn File>,
    value_files: BTreeMap<u32, ValueFile>,
}

impl OpenFiles {
    pub fn open(fs: Arc<dyn Fs>, path: &Path, links: &BTreeMap<u32, PathBuf>) -> io::Result<Self> {
        let file = fs.open(path).map_err(|error| in_file(path, &error))?;
        let mut value_files = BTreeMap::new();
        for (number, link) in links {
            value_files.insert(*number, ValueFile::open(&*fs, link.clone())?);
        }
        Ok(OpenFiles {
            fs,
            path: path.to_path_buf(),
            file,
            value_files,
        })
    }
}

/// The format number seeds the first checksum, which distinguishes a damaged number from a newer format.
fn has_head_of_known_format(file: &dyn File) -> bool {
    let Ok(mut header) = file.read_at(PREAMBLE_LEN, FRAME_HEADER_LEN) else {
        return false;
    };
    let length = header.get_u32_le().min(MAX_FRAME);
    let crc = header.get_u32_le();
    let head = file.read_at(PREAMBLE_LEN + FRAME_HEADER_LEN as u64, length as usize);
    head.is_ok_and(|head| (OLDEST_FORMAT..=FORMAT).any(|format| crc32c::crc32c_append(format, &head) == crc))
}

impl FrameReader {
    /// Opens the file and reads the head.
    pub fn open(fs: Arc<dyn Fs>, path: &Path) -> io::Result<Self> {
        FrameReader::start(OpenFiles::open(fs, path, &BTreeMap::new())?)
    }

    /// Reads the head.
    pub fn start(files: OpenFiles) -> io::Result<Self> {
        let path = files.path.clone();
        FrameReader::read_head(files).map_err(|error| in_file(&path, &error))
    }

    fn read_head(files: OpenFiles) -> io::Result<Self> {
        let OpenFiles {
            fs,
            path,
            file,
            value_files,
        } = files;
        let size = file.length()?;
        if size < PREAMBLE_LEN {
            return Err(corrupt("the file is truncated"));
        }
        let format = parse_preamble(&file.read_at(0, PREAMBLE_LEN as usize)?)?;
        match check_format(format) {
            Err(_) if has_head_of_known_format(&*file) => return Err(corrupt("the format number is wrong")),
            checked => checked?,
        };
        let mut frames = FrameReader {
            fs,
            path,
            file,
            meta: SnapshotMeta::default(),
            format: Format::for_copy_of(format),
            size,
            inline_size: PREAMBLE_LEN,
            at: PREAMBLE_LEN,
            read_ahead: Bytes::new(),
            chain: format,
            count: 0,
            is_ended: false,
            value_files,
        };
        match frames.read_frame()? {
            Some(Frame::Inline(head)) => frames.meta = decode_head(&head)?,
            _ => return Err(corrupt("the head is damaged or missing")),
        }
        Ok(frames)
    }

    /// Returns the next record, with the location of its value if it is linked. Returns `None` after the end
    /// frame.
    pub fn next_placed_record(&mut self) -> io::Result<Option<(Bytes, Option<ValuePointer>)>> {
        match self.next_stored_record()? {
            None => Ok(None),
            Some(StoredRecord::Intact(record, place)) => Ok(Some((record, place))),
            Some(StoredRecord::Damaged(_, block)) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, block.what))
            }
        }
    }

    /// Like `next_placed_record`, but a damaged record is not an error as long as the next one can be found.
    pub fn next_stored_record(&mut self) -> io::Result<Option<StoredRecord>> {
        let (kind, pointer) = match self.next_frame()? {
            None => return Ok(None),
            Some(Frame::Inline(record)) => return Ok(Some(StoredRecord::Intact(record, None))),
            Some(Frame::Damaged(kind, block)) => return Ok(Some(StoredRecord::Damaged(kind, block))),
            Some(Frame::Linked(kind, pointer)) => (kind, pointer),
        };
        match self.read_linked(kind, &pointer) {
            Err(error) if is_damage(&error) => {
                let file = &*self.value_file(pointer.file())?.file;
                let block = pointer.damaged_block(file, Bytes::new(), error.to_string())?;
                Ok(Some(StoredRecord::Damaged(kind, block)))
            }
            record => Ok(Some(StoredRecord::Intact(record?, Some(pointer)))),
        }
    }

    fn read_linked(&mut self, kind: u8, pointer: &ValuePointer) -> io::Result<Bytes> {
        let linked = self.value_file(pointer.file())?;
        let value = pointer
            .read(&*linked.file)
            .map_err(|error| in_file(&linked.path, &error))?;
        let mut record = BytesMut::with_capacity(1 + value.len());
        record.put_u8(kind);
        record.put_slice(&value);
        Ok(record.freeze())
    }

    /// None after the end frame.
    pub fn next_frame(&mut self) -> io::Result<Option<Frame>> {
        self.read_frame().map_err(|error| in_file(&self.path, &error))
    }

    fn read_frame(&mut self) -> io::Result<Option<Frame>> {
        if self.is_ended {
            return Ok(None);
        }
        let mut head = self.read(FRAME_HEADER_LEN)?;
        let length = head.get_u32_le();
        let crc = head.get_u32_le();
        if length == END_FRAME {
            return self.end(crc).map(|()| None);
        }
        let (length, is_linked) = (length & !LINKED_FLAG, length & LINKED_FLAG != 0);
        if length > MAX_FRAME {
            return Err(self.corrupt_here("a frame is too long"));
        }
        let payload = self.read(length as usize)?;
        // The chain continues from the stored checksum, so frames after a damaged one can be verified.
        let seed = std::mem::replace(&mut self.chain, crc);
        self.count += 1;
        let frame = if crc32c::crc32c_append(seed, &payload) != crc {
            let error = self.corrupt_here("a checksum is wrong");
            if is_linked || payload.is_empty() {
                return Err(error);
            }
            damaged_frame(&payload, seed, crc, in_file(&self.path, &error).to_string())
        } else if is_linked {
            self.linked(&payload)?
        } else {
            Frame::Inline(payload)
        };
        let inline_length = match &frame {
            Frame::Inline(_) | Frame::Damaged(..) => u64::from(length),
            Frame::Linked(_, pointer) => 1 + u64::from(pointer.length()),
        };
        self.inline_size += FRAME_HEADER_LEN as u64 + inline_length;
        Ok(Some(frame))
    }

    fn linked(&mut self, payload: &[u8]) -> io::Result<Frame> {
        let parsed = payload.split_first();
        let parsed = parsed.and_then(|(kind, pointer)| Some((*kind, ValuePointer::decode(pointer)?)));
        let (kind, pointer) =
            parsed.ok_or_else(|| self.corrupt_here("a linked record has no valid pointer"))?;
        // The file must exist. If it is truncated, only the reads of the lost records fail.
        self.value_file(pointer.file())?;
        Ok(Frame::Linked(kind, pointer))
    }

    /// Value file `number`, opened on first use.
    pub fn value_file(&mut self, number: u32) -> io::Result<&ValueFile> {
        match self.value_files.entry(number) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let path = self.path.with_file_name(value_file_name(&self.meta, number));
                Ok(entry.insert(ValueFile::open(&*self.fs, path)?))
            }
        }
    }

    fn end(&mut self, crc: u32) -> io::Result<()> {
        let count = self.read(8)?;
        let right = crc == crc32c::crc32c_append(self.chain, &count) && count[..] == self.count.to_le_bytes();
        if !right || self.at != self.size {
            return Err(self.corrupt_here("the end frame is wrong"));
        }
        self.inline_size += FRAME_HEADER_LEN as u64 + 8;
        self.is_ended = true;
        Ok(())
    }

    fn read(&mut self, length: usize) -> io::Result<Bytes> {
        if self.at + length as u64 > self.size {
            return Err(self.corrupt_here("the file is truncated"));
        }
        if self.read_ahead.len() < length {
            let piece = READ_BYTES.max(length as u64).min(self.size - self.at);
            self.read_ahead = self.file.read_at(self.at, piece as usize)?;
        }
        self.at += length as u64;
        Ok(self.read_ahead.split_to(length))
    }

    fn corrupt_here(&self, what: &str) -> io::Error {
        corrupt(&format!("{what} (before offset {})", self.at))
    }
}
