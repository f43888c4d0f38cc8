//! The `vote` file: a second copy of the vote, and the number of the last segment.
//!
//! Entries that damage has destroyed can be fetched from other members, but only this member has its vote.
//! The segment number shows that the last segment is missing, which the remaining segments cannot.
//!
//! ```text
//! vote = magic "\xf0vote\0\0\x01" | log u64 | segment u64 | length u32 | vote | crc u32 (little-endian)
//! ```
//!
//! The file is overwritten in place. If a crash tears it, the log still has the vote, and recovery writes the
//! file again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::segment_files::{BackgroundJob, read_file};
use crate::storage::fs::{File, Fs, unless_damaged};

pub(super) const VOTE_FILE: &str = "vote";
const MAGIC: &[u8; 8] = b"\xf0vote\0\0\x01";

/// The contents of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VoteCopy {
    pub log: u64,
    /// This segment or a later one exists.
    pub segment: u64,
    pub vote: Option<Bytes>,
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
        out.freeze()
    }

    fn decode(bytes: &[u8]) -> Option<VoteCopy> {
        let mut rest = bytes.strip_prefix(MAGIC)?;
        let log = rest.try_get_u64_le().ok()?;
        let segment = rest.try_get_u64_le().ok()?;
        let length = rest.try_get_u32_le().ok()? as usize;
        let (vote, mut rest) = rest.split_at_checked(length)?;
        let body = &bytes[..bytes.len() - rest.len()];
        (rest.try_get_u32_le().ok()? == crc32c::crc32c(body)).then(|| VoteCopy {
            log,
            segment,
            vote: (!vote.is_empty()).then(|| Bytes::copy_from_slice(vote)),
        })
    }
}

/// The open file.
pub(super) struct VoteFile {
    copy: VoteCopy,
    file: Arc<dyn File>,
    sync: BackgroundJob,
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
        })
    }

    /// Writes the file again with the number of a segment whose name is durable.
    pub(super) fn set_segment(&mut self, fs: &dyn Fs, dir: &Path, segment: u64) -> io::Result<()> {
        self.finish_sync()?;
        let copy = VoteCopy {
            segment,
            ..self.copy.clone()
        };
        *self = VoteFile::write(fs, dir, copy)?;
        Ok(())
    }

    /// Writes a vote. Its sync runs concurrently with that of the log, so that an election waits for one sync
    /// rather than two.
    pub(super) fn start_sync(&mut self, vote: Bytes) -> io::Result<()> {
        self.copy.vote = Some(vote);
        self.file.write_at(0, &self.copy.encode())?;
        let file = self.file.clone();
        self.sync.start("wal-vote", move || file.sync_data())
    }

    /// Waits until the last vote is on disk.
    pub(super) fn finish_sync(&mut self) -> io::Result<()> {
        self.sync.finish().map(drop)
    }
}
