//! Follows the memory limit of the process's cgroup. Near that limit, it returns freed memory to the kernel, and
//! finally logs an error.
//!
//! The kernel kills a process without leaving anything in its log. A member can still get there: its limit was
//! lowered, or its store or its log was written without limits. It is not stopped, because the data may just fit.

use std::io;
use std::time::{Duration, Instant};

use bytesize::ByteSize;

use super::allocator::PurgeDelay;
use crate::server::resources::memory::{self, MemoryLimit};
use crate::server::resources::memory_plan::SUPPORTED_LIMIT;

/// Above this share of the limit, freed memory is returned at once. mimalloc would keep it until thousands of further
/// allocations, so a few dozen large entries could fill a small member while it replays its log.
const RELEASE_PERCENT: u64 = 70;
/// With less free memory than this, every thread returns its pages as it frees them. A member that catches up on
/// large entries would otherwise keep 25 MiB that no other thread can release.
const MIN_HEADROOM_FOR_DELAY: u64 = 48 << 20;
/// The error is logged above this share of the limit, and again after the use has fallen below the second.
const WARN_PERCENT: u64 = 90;
const RELIEVED_PERCENT: u64 = 75;
/// Loading an index or applying an entry allocates less than this per millisecond.
const MAX_BYTES_PER_MS: u64 = 2 << 20;
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a thread that runs until the process exits. A task could be stalled by the work that it must report.
/// `is_fixed` means that `--memory-limit` is set.
pub fn start(limit: MemoryLimit, is_fixed: bool) -> io::Result<()> {
    let bytes = limit.plan().limit();
    if bytes < SUPPORTED_LIMIT {
        tracing::warn!(
            limit = %ByteSize(bytes),
            "a memory limit below 128 MiB is not supported: this member may be killed while it starts or catches \
             up; raise --memory-limit, or the limit of its container"
        );
    }
    let thread = std::thread::Builder::new().name("memory".to_string());
    thread.spawn(move || watch(&limit, is_fixed)).map(drop)
}

fn watch(current: &MemoryLimit, is_fixed: bool) {
    let purge_delay = PurgeDelay::configured();
    let mut has_warned = false;
    let mut refreshed_at = Instant::now();
    loop {
        if !is_fixed && refreshed_at.elapsed() >= REFRESH_INTERVAL {
            current.refresh();
            refreshed_at = Instant::now();
        }
        let limit = current.plan().limit();
        // The read also fails while the process has no free file descriptor.
        let Some(used) = resident_after_release(limit) else {
            std::thread::sleep(REFRESH_INTERVAL);
            continue;
        };
        purge_delay.set_enabled(used + MIN_HEADROOM_FOR_DELAY <= limit);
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

fn resident_after_release(limit: u64) -> Option<u64> {
    let used = memory::resident()?;
    if used <= limit / 100 * RELEASE_PERCENT {
        return Some(used);
    }
    mimalloc::collect(true);
    memory::resident()
}
