//! Bases: an ordinary backup, split into parts that are compressed separately.
//!
//! The manifest is written last, so an interrupted upload leaves only parts, which readers ignore.

use std::io::{self, Write};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use ring::digest;

use super::Archive;
use super::names::{BaseName, ClusterId};
use crate::backup::CHECKSUM;
use crate::tasks::threads;

/// Uncompressed bytes per part. The writer holds two copies of one part in memory.
const PART_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Manifest {
    /// The number of parts.
    #[prost(uint32, tag = "1")]
    pub parts: u32,
}

impl Manifest {
    pub async fn read(archive: &Archive, cluster: ClusterId, base: BaseName) -> Result<Manifest> {
        let path = base.manifest().path(cluster);
        Manifest::decode(archive.read(&path).await?).with_context(|| format!("{path} is damaged"))
    }
}

/// Uploads a backup as it arrives.
pub struct BaseWriter<'a> {
    archive: &'a Archive,
    cluster: ClusterId,
    name: BaseName,
    parts: u32,
    part: GzEncoder<Vec<u8>>,
    part_bytes: usize,
    checksum: TrailingChecksum,
}

impl<'a> BaseWriter<'a> {
    pub fn new(archive: &'a Archive, cluster: ClusterId, name: BaseName) -> BaseWriter<'a> {
        BaseWriter {
            archive,
            cluster,
            name,
            parts: 0,
            part: new_part(),
            part_bytes: 0,
            checksum: TrailingChecksum::default(),
        }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.part_bytes >= PART_BYTES {
            self.upload_part().await?;
        }
        self.part_bytes += bytes.len();
        Ok(threads::block_in_place(|| {
            self.checksum.write_all(bytes)?;
            self.part.write_all(bytes)
        })?)
    }

    pub async fn finish(mut self) -> Result<()> {
        ensure!(
            self.checksum.is_valid(),
            "the backup from the member is incomplete or damaged"
        );
        self.upload_part().await?;
        let path = self.name.manifest().path(self.cluster);
        let manifest = Manifest { parts: self.parts }.encode_to_vec();
        self.archive.put(&path, self.archive.seal(&path, &manifest)).await
    }

    async fn upload_part(&mut self) -> Result<()> {
        let path = self.name.part(self.parts).path(self.cluster);
        let contents = std::mem::replace(&mut self.part, new_part()).finish()?;
        let archive = self.archive;
        let sealed = threads::block_in_place(|| archive.seal(&path, &contents));
        drop(contents);
        self.parts += 1;
        self.part_bytes = 0;
        archive.put(&path, sealed).await
    }
}

fn new_part() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::fast())
}

/// Checks that a stream ends with the SHA-256 of everything before it, as a backup does.
pub struct TrailingChecksum {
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
    pub fn is_valid(&self) -> bool {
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
