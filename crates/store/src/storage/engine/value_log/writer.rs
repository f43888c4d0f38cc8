//! Writes a value file outside any engine, so that an engine can [adopt](crate::storage::Engine::adopt_files)
//! it later.

use std::io;

use bytes::BytesMut;

use super::put_record;
use crate::storage::ValuePointer;
use crate::storage::fs::{File, write_paced};

/// Records are buffered and written in pieces of about this size.
const WRITE_BYTES: usize = 1 << 20;

pub struct ValueFileWriter {
    file: Box<dyn File>,
    number: u32,
    written: u64,
    buffer: BytesMut,
}

impl ValueFileWriter {
    /// `file` must be empty. `number` identifies it in the pointers.
    pub fn new(file: Box<dyn File>, number: u32) -> ValueFileWriter {
        ValueFileWriter {
            file,
            number,
            written: 0,
            buffer: BytesMut::new(),
        }
    }

    pub fn append(&mut self, key: &[u8], value: &[u8]) -> io::Result<ValuePointer> {
        if self.buffer.len() >= WRITE_BYTES {
            write_paced(&*self.file, self.written, &self.buffer)?;
            self.written += self.buffer.len() as u64;
            self.buffer.clear();
        }
        put_record(&mut self.buffer, self.number, self.written, key, value)
    }

    /// When this returns the contents are durable; the directory entry may not be.
    pub fn finish(self) -> io::Result<()> {
        self.file.write_at(self.written, &self.buffer)?;
        self.file.sync_data()
    }
}
