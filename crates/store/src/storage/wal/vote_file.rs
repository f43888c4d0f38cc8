//! The `vote` file: a second copy of the vote, the number of the last segment, and how far the log reaches.
//!
//! Entries that damage has destroyed can be fetched from other members, but only this member has its vote.
//! The segment number shows that the last segment is missing, which the remaining segments cannot. Likewise,
//! a log whose end was zeroed looks like a shorter log, unless its length is recorded elsewhere.
//!
//! ```text
//! vote = magic "\xf0vote\0\0\x01" | log u64 | segment u64 | length u32 | vote | crc u32 | end     (little-endian)
//! end  = segment u64 | offset u64 | index u64 | crc u32, begun with the crc before
//! ```
//!
//! The end is a position in the files, which only grow: a truncation or a purge is one more record, and a
//! repair continues in a later segment. So the end may be old, but is never wrong. That also holds after a
//! release before 0.7.0 has run, which neither reads nor writes it.
//!
//! The file is overwritten in place. If a crash tears it, the log still has the vote, and recovery writes the
//! file again.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::index::RecordLocation;
use super::record::LogPosition;
use super::segment_files::{BackgroundJob, read_file};
use crate::storage::fs::{File, Fs, unless_damaged};
use crate::threads::Timer;

pub(super) const VOTE_FILE: &str = "vote";
const MAGIC: &[u8; 8] = b"\xf0vote\0\0\x01";
/// The length of an [`EntriesEnd`] in the file, without its checksum.
const END_LEN: usize = 24;
/// How long after a write its end is recorded. It limits the additional syncs to one in this time.
const RECORD_DELAY: Duration = Duration::from_secs(1);

/// The contents of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VoteCopy {
    pub log: u64,
    /// This segment or a later one exists.
    pub segment: u64,
    pub vote: Option<Bytes>,
    pub end: EntriesEnd,
}

/// The end of an entry that is on disk. The default precedes every log.
///
/// Other records do not count, because the log may lose them at its end without losing a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EntriesEnd {
    pub position: LogPosition,
    pub index: u64,
}

impl VoteCopy {
    /// Returns `None` if the file is missing, is damaged or belongs to another log.
    pub(super) fn read(fs: &dyn Fs, dir: &Path, log: u64) -> io::Result<Option<VoteCopy>> {
        let bytes = unless_damaged(read_file(fs, &dir.join(VOTE_FILE)))?.unwrap_or_default();
        Ok(VoteCopy::decode(&bytes).filter(|copy| copy.log == log))
    }

    fn encode(&self) -> Bytes {
        let vote = self.vote.as_deref().unwrap_or_default();
        let mut out = BytesMut::new();
        out.put_slice(MAGIC);
        out.put_u64_le(self.log);
        out.put_u64_le(self.segment);
        out.put_u32_le(vote.len() as u32);
        out.put_slice(vote);
        let crc = crc32c::crc32c(&out);
        out.put_u32_le(crc);
        out.put_slice(&self.end.encode(crc));
        out.freeze()
    }

    fn decode(bytes: &[u8]) -> Option<VoteCopy> {
        let mut rest = bytes.strip_prefix(MAGIC)?;
        let log = rest.try_get_u64_le().ok()?;
        let segment = rest.try_get_u64_le().ok()?;
        let length = rest.try_get_u32_le().ok()? as usize;
        let (vote, mut rest) = rest.split_at_checked(length)?;
        let body = &bytes[..bytes.len() - rest.len()];
        let crc = rest.try_get_u32_le().ok()?;
        (crc == crc32c::crc32c(body)).then(|| VoteCopy {
            log,
            segment,
            vote: (!vote.is_empty()).then(|| Bytes::copy_from_slice(vote)),
            // A missing or torn end must not invalidate the vote.
            end: EntriesEnd::decode(rest, crc).unwrap_or_default(),
        })
    }
}

impl EntriesEnd {
    pub(super) fn of(index: u64, location: &RecordLocation) -> EntriesEnd {
        let position = LogPosition {
            segment: location.segment,
            offset: location.offset + u64::from(location.length),
        };
        EntriesEnd { position, index }
    }

    fn encode(&self, chain: u32) -> Vec<u8> {
        let mut out = Vec::new();
        for number in [self.position.segment, self.position.offset, self.index] {
            out.put_u64_le(number);
        }
        out.put_u32_le(crc32c::crc32c_append(chain, &out));
        out
    }

    fn decode(bytes: &[u8], chain: u32) -> Option<EntriesEnd> {
        let mut rest = bytes;
        let end = EntriesEnd {
            position: LogPosition {
                segment: rest.try_get_u64_le().ok()?,
                offset: rest.try_get_u64_le().ok()?,
            },
            index: rest.try_get_u64_le().ok()?,
        };
        bytes.starts_with(&end.encode(chain)).then_some(end)
    }
}

/// The open file.
pub(super) struct VoteFile {
    copy: VoteCopy,
    file: Arc<dyn File>,
    sync: BackgroundJob,
    /// An end that is not in the file yet.
    unrecorded: Option<EntriesEnd>,
    record_timer: Option<Timer>,
}

impl VoteFile {
    /// Writes the file durably, and creates it if it is missing.
    pub(super) fn write(fs: &dyn Fs, dir: &Path, copy: VoteCopy) -> io::Result<VoteFile> {
        let path = dir.join(VOTE_FILE);
        let file = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs.create(&path),
            opened => opened,
        }?;
        file.write_at(0, &copy.encode())?;
        file.sync_data()?;
        fs.sync_dir(dir)?;
        Ok(VoteFile {
            copy,
            file: file.into(),
            sync: BackgroundJob::default(),
            unrecorded: None,
            record_timer: None,
        })
    }

    /// Writes the file again with the number of a segment whose name is durable.
    pub(super) fn set_segment(&mut self, fs: &dyn Fs, dir: &Path, segment: u64) -> io::Result<()> {
        self.finish_sync()?;
        let copy = VoteCopy {
            segment,
            end: self.unrecorded.unwrap_or(self.copy.end),
            ..self.copy.clone()
        };
        *self = VoteFile::write(fs, dir, copy)?;
        Ok(())
    }

    /// Writes a vote. Its sync runs concurrently with that of the log, so that an election waits for one sync
    /// rather than two.
    pub(super) fn start_sync(&mut self, vote: Bytes) -> io::Result<()> {
        self.finish_sync()?;
        self.copy.vote = Some(vote);
        self.file.write_at(0, &self.copy.encode())?;
        let file = self.file.clone();
        self.sync.start("wal-vote", move || file.sync_data())
    }

    /// Notes the end of an entry that has been synced. It is recorded later.
    pub(super) fn set_end(&mut self, end: EntriesEnd) {
        self.unrecorded = Some(end).filter(|end| *end != self.copy.end);
    }

    /// Starts recording the end if that is due, and never waits for the disk. Returns when to call it again,
    /// or `None` if there is nothing to do before the next write.
    pub(super) fn record_end_if_due(&mut self) -> io::Result<Option<Timer>> {
        // Join a job that has ended, so that its failure stops the log.
        if !self.sync.is_busy() {
            self.finish_sync()?;
        }
        if self.unrecorded.is_none() && !self.sync.is_started() {
            self.record_timer = None;
            return Ok(None);
        }
        let is_due = self.record_timer.take_if(|timer| timer.has_expired()).is_some();
        // If the previous job is still running, the end waits for the next timer.
        if is_due && !self.sync.is_started() {
            self.start_recording_end()?;
        }
        let timer = self
            .record_timer
            .get_or_insert_with(|| Timer::start(RECORD_DELAY));
        Ok(Some(*timer))
    }

    /// Records the end, and waits until it is on disk.
    pub(super) fn record_end(&mut self) -> io::Result<()> {
        self.finish_sync()?;
        self.start_recording_end()?;
        self.finish_sync()
    }

    fn start_recording_end(&mut self) -> io::Result<()> {
        let Some(end) = self.unrecorded.take() else {
            return Ok(());
        };
        self.copy.end = end;
        let (file, bytes) = (self.file.clone(), self.copy.encode());
        // Leave the vote untouched, so that a crash cannot tear it.
        let offset = bytes.len() - END_LEN - size_of::<u32>();
        self.sync.start("wal-end", move || {
            file.write_at(offset as u64, &bytes[offset..])?;
            // Otherwise a power loss could take back half a minute of these records.
            file.sync_data()
        })
    }

    /// Waits until the last write to the file is on disk.
    pub(super) fn finish_sync(&mut self) -> io::Result<()> {
        self.sync.finish().map(drop)
    }
}
