//! Pointers into the value log.
//!
//! ```text
//! pointer = file u32 | offset of the value u32 | length u32 | CRC-32C of the value u32     (little-endian)
//! ```

use std::io;

use bytes::{Buf, BufMut, Bytes};

use crate::storage::DamagedBlock;
use crate::storage::fs::File;

/// The position of a value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValuePointer {
    pub(super) file: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
    pub(super) crc: u32,
}

impl ValuePointer {
    pub const ENCODED_LEN: usize = 16;

    pub(crate) fn new(file: u32, offset: u32, value: &[u8]) -> io::Result<ValuePointer> {
        Ok(ValuePointer {
            file,
            offset,
            length: length(value)?,
            crc: crc32c::crc32c(value),
        })
    }

    /// The file's number.
    pub fn file(&self) -> u32 {
        self.file
    }

    /// Returns the same position in another file, which is a copy or hard link of the original.
    pub fn in_file(&self, file: u32) -> ValuePointer {
        ValuePointer { file, ..*self }
    }

    pub fn length(&self) -> u32 {
        self.length
    }

    pub fn end(&self) -> u64 {
        self.start() + u64::from(self.length)
    }

    pub(crate) fn start(&self) -> u64 {
        u64::from(self.offset)
    }

    /// Reads the value from its file.
    pub fn read(&self, file: &dyn File) -> io::Result<Bytes> {
        self.verify(file.read_at(self.start(), self.length as usize)?)
    }

    /// Describes the block at this position after a read has found it damaged. Zeros replace the part that a truncated
    /// file has lost, so that the rest can be parsed.
    pub fn damaged_block(&self, file: &dyn File, key: Bytes, what: String) -> io::Result<DamagedBlock> {
        let found = match file.length()?.min(self.end()).checked_sub(self.start()) {
            Some(length) => file.read_at(self.start(), length as usize)?,
            None => Bytes::new(),
        };
        let mut remains = Vec::from(found);
        remains.resize(self.length as usize, 0);
        Ok(DamagedBlock {
            key,
            what,
            length: self.length as usize,
            crc: self.crc,
            remains: remains.into(),
        })
    }

    /// Verifies a value against the pointer's checksum.
    pub(crate) fn verify(&self, value: Bytes) -> io::Result<Bytes> {
        if crc32c::crc32c(&value) != self.crc {
            let text = format!("checksum mismatch in the value at offset {}", self.offset);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(value)
    }

    pub fn encode(&self, out: &mut impl BufMut) {
        for number in [self.file, self.offset, self.length, self.crc] {
            out.put_u32_le(number);
        }
    }

    pub fn decode(mut bytes: &[u8]) -> Option<ValuePointer> {
        (bytes.len() == ValuePointer::ENCODED_LEN).then(|| ValuePointer {
            file: bytes.get_u32_le(),
            offset: bytes.get_u32_le(),
            length: bytes.get_u32_le(),
            crc: bytes.get_u32_le(),
        })
    }
}

pub(super) fn length(bytes: &[u8]) -> io::Result<u32> {
    u32::try_from(bytes.len()).map_err(|_| io::Error::other("the value is too large"))
}
