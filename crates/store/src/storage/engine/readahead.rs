//! Readahead for sequential reads of the value log.
//!
//! Values that were written together are adjacent in their file. Startup reads all of them, and one system
//! call and one allocation per value would cost more than the copying. So each sequential read fetches twice
//! as many bytes as the previous read, up to a limit. A non-sequential read resets the window to one value:
//!
//! ```text
//! requested    a    b    c    d    e    f        x    y
//! read         a    b    c d       e f g         x    y z
//! ```

use std::io;

use bytes::Bytes;

use super::value_pointer::ValuePointer;
use crate::storage::fs::File;

/// The bytes most recently read from a file. Files are append-only, so the buffer never becomes stale.
#[derive(Default)]
pub(crate) struct ReadAhead {
    file: u32,
    from: u64,
    bytes: Bytes,
}

impl ReadAhead {
    /// Returns the value if it is in the buffer.
    pub(crate) fn get(&self, pointer: &ValuePointer) -> Option<io::Result<Bytes>> {
        let start = usize::try_from(pointer.start().checked_sub(self.from)?).ok()?;
        let end = start + pointer.length() as usize;
        (pointer.file() == self.file && end <= self.bytes.len())
            .then(|| pointer.verify(self.bytes.slice(start..end)))
    }

    /// Reads a value, and reads ahead if the access is sequential. `length` is the length of the file.
    pub(crate) fn read(
        &mut self,
        pointer: &ValuePointer,
        file: &dyn File,
        length: u64,
        max_window: usize,
    ) -> io::Result<Bytes> {
        let wanted = if self.is_sequential(pointer) {
            max_window.min(2 * self.bytes.len())
        } else {
            0
        };
        let available = usize::try_from(length.saturating_sub(pointer.start())).unwrap_or(usize::MAX);
        // Reading ahead past the end of the file would fail the read of an intact value.
        let wanted = wanted.min(available).max(pointer.length() as usize);
        *self = ReadAhead {
            file: pointer.file(),
            from: pointer.start(),
            bytes: file.read_at(pointer.start(), wanted)?,
        };
        pointer.verify(self.bytes.slice(..pointer.length() as usize))
    }

    /// Whether a value starts within the previous read or shortly after it.
    fn is_sequential(&self, pointer: &ValuePointer) -> bool {
        let end = self.from + 2 * self.bytes.len() as u64;
        pointer.file() == self.file && (self.from..end).contains(&pointer.start())
    }
}
