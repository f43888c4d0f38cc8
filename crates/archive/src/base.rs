//! Bases: an ordinary backup, split into parts that are compressed separately.
//!
//! The manifest is written last, so an interrupted upload leaves only parts, which readers ignore.

use std::io::{self, Read, Write};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use pontoon_store::threads;
use ring::digest;

use super::Archive;
use super::damage::Damage;
use super::envelope::Privacy;
use super::names::{BaseName, TimelineId};
use crate::backup::CHECKSUM;

/// Uncompressed bytes per part. The writer holds two copies of one part in memory.
const PART_BYTES: usize = 16 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// Splits a backup into sealed parts as it arrives.
pub struct BaseWriter<'a> {
    archive: &'a Archive,
    timeline: TimelineId,
    name: BaseName,
    parts: u32,
    part: GzEncoder<Vec<u8>>,
    part_bytes: usize,
    checksum: TrailingChecksum,
}

impl<'a> BaseWriter<'a> {
    pub fn new(archive: &'a Archive, timeline: TimelineId, name: BaseName) -> BaseWriter<'a> {
        BaseWriter {
            archive,
            timeline,
            name,
            parts: 0,
            part: new_part(),
            part_bytes: 0,
            checksum: TrailingChecksum::default(),
        }
    }

    /// The number of parts that may have been stored.
    pub fn parts(&self) -> u32 {
        self.parts
    }

    pub fn is_part_full(&self) -> bool {
        self.part_bytes >= PART_BYTES
    }

    /// Whether the bytes so far form a whole backup.
    pub fn is_complete(&self) -> bool {
        self.checksum.is_valid()
    }

    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.part_bytes += bytes.len();
        threads::block_in_place(|| {
            self.checksum.write_all(bytes)?;
            self.part.write_all(bytes)
        })
    }

    /// Ends the current part, and returns its path and its file.
    pub fn take_part(&mut self) -> io::Result<(String, bytes::Bytes)> {
        let path = self.name.part(self.parts).path(self.timeline);
        let contents = std::mem::replace(&mut self.part, new_part()).finish()?;
        let sealed = threads::block_in_place(|| self.archive.seal(&path, &contents, Privacy::Encrypted));
        self.parts += 1;
        self.part_bytes = 0;
        Ok((path, sealed))
    }
}

/// Reassembles a backup from its parts.
pub struct BaseReader {
    /// The path of the manifest.
    path: String,
    checksum: TrailingChecksum,
}

impl BaseReader {
    pub fn new(timeline: TimelineId, base: BaseName) -> BaseReader {
        BaseReader {
            path: base.manifest().path(timeline),
            checksum: TrailingChecksum::default(),
        }
    }

    /// Decompresses the next part into `out`.
    pub fn add(&mut self, path: &str, contents: &[u8], out: &mut impl Write) -> Result<()> {
        let mut decoder = GzDecoder::new(contents);
        let mut buffer = vec![0; BUFFER_BYTES];
        let damaged = |error| Damage::corrupt(path, error);
        while let length @ 1.. = decoder.read(&mut buffer).map_err(damaged)? {
            self.checksum.write_all(&buffer[..length])?;
            out.write_all(&buffer[..length])
                .context("cannot write a temporary file")?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<()> {
        let damage = Damage::corrupt(&self.path, "its parts do not form a backup");
        ensure!(self.checksum.is_valid(), damage);
        Ok(())
    }
}

/// Reads all parts of a base, and fails unless they form a backup.
pub async fn read_through(archive: &Archive, timeline: TimelineId, base: BaseName, parts: u32) -> Result<()> {
    let mut reader = BaseReader::new(timeline, base);
    for part in 0..parts {
        let path = base.part(part).path(timeline);
        let file = archive.read(&path).await?;
        threads::block_in_place(|| reader.add(&path, &file.contents, &mut io::sink()))?;
    }
    reader.finish()
}

fn new_part() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::fast())
}

/// Checks that a stream ends with the SHA-256 of everything before it, as a backup does.
struct TrailingChecksum {
    hash: digest::Context,
    /// The last bytes, which are not hashed because they may be the checksum.
    tail: Vec<u8>,
}

impl Default for TrailingChecksum {
    fn default() -> Self {
        TrailingChecksum {
            hash: digest::Context::new(&digest::SHA256),
            tail: Vec::new(),
        }
    }
}

impl TrailingChecksum {
    fn is_valid(&self) -> bool {
        self.hash.clone().finish().as_ref() == self.tail
    }
}

impl Write for TrailingChecksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.tail.extend_from_slice(bytes);
        let hashed = self.tail.len().saturating_sub(CHECKSUM);
        self.hash.update(&self.tail[..hashed]);
        self.tail.drain(..hashed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
