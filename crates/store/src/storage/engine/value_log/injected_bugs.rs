//! Two wrong ways to find the live values of a file, which the simulator must detect.

use bytes::{Buf, Bytes};

use super::{HEADER_LEN, ValueLog};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::storage::ValuePointer;

impl ValueLog {
    /// Whether garbage collection misses a live value because of an injected bug that makes it find values by
    /// reading the records.
    pub(crate) fn is_missed_by_injected_bug(&self, key: &[u8], pointer: &ValuePointer) -> bool {
        if is_injected(InjectedBug::GcTrustsRecordKeys) {
            return self.record_key(pointer).is_some_and(|found| found != key);
        }
        is_injected(InjectedBug::GcReadsDeadRecords) && self.record_key(pointer).is_none()
    }

    /// Returns the key in a value's record, if a sequential walk of the file's records reaches it.
    fn record_key(&self, pointer: &ValuePointer) -> Option<Bytes> {
        let (file, _) = self.file(pointer.file)?;
        let mut at = 0;
        loop {
            let mut header = file.read_at(at, HEADER_LEN).ok()?;
            let key_length = header.get_u32_le();
            let key_at = at + HEADER_LEN as u64;
            let value_at = key_at + u64::from(key_length);
            if value_at == pointer.start() {
                return file.read_at(key_at, key_length as usize).ok();
            }
            at = value_at + u64::from(header.get_u32_le());
        }
    }
}
