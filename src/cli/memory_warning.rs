//! Logs an error shortly before the process reaches its memory limit.
//!
//! The kernel kills a process without leaving anything in its log. A member can still get there: its limit was
//! lowered, or its store or its log was written without limits. It is not stopped, because the data may just fit.

use std::io;
use std::time::Duration;

use bytesize::ByteSize;

use crate::server::resources::memory;

/// The error is logged above this share of the limit, and again after the use has fallen below the second.
const WARN_PERCENT: u64 = 90;
const RELIEVED_PERCENT: u64 = 75;
/// Loading an index or applying an entry allocates less than this per millisecond.
const MAX_BYTES_PER_MS: u64 = 2 << 20;

/// Starts a thread that runs until the process exits. A task could be stalled by the work that it must report.
pub fn start(limit: u64) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("memory".to_string());
    thread.spawn(move || watch(limit)).map(drop)
}

fn watch(limit: u64) {
    let mut has_warned = false;
    while let Some(used) = memory::resident() {
        has_warned &= used > limit / 100 * RELIEVED_PERCENT;
        if !has_warned && used > limit / 100 * WARN_PERCENT {
            has_warned = true;
            tracing::error!(
                used = %ByteSize(used),
                limit = %ByteSize(limit),
                "memory is nearly exhausted; if this member is killed at every start, its index or an entry of \
                 its log does not fit: raise the memory limit, then delete keys in batches and compact"
            );
        }
        let headroom = if has_warned { limit } else { limit - used };
        std::thread::sleep(Duration::from_millis(
            (headroom / MAX_BYTES_PER_MS).clamp(5, 1000),
        ));
    }
}
