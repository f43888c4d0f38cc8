//! Makes a member's allocator return freed memory quickly, and keeps transparent huge pages disabled for it.
//!
//! mimalloc keeps freed pages for a second, and a flood of large responses frees hundreds of megabytes in that
//! time. Admission control counts that memory as free, but the kernel does not.
//!
//! If the kernel's setting for huge pages is `always`, a member uses 50 to 120 MiB more than it plans for.
//! mimalloc's `no_thp` feature disables them for the process before `main`.

use std::ffi::c_long;

use mimalloc::sys::mi_option_purge_delay;

/// A shorter delay saves little more memory, and causes more page faults.
const PURGE_DELAY_MS: c_long = 100;

/// Shortens the purge delay, unless mimalloc's own variable sets it.
pub fn configure_for_member() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mi_option_purge_delay, PURGE_DELAY_MS);
    }
}

/// Allows huge pages again, because the programs that commands such as `lock` run inherit the setting.
pub fn configure_for_client() {
    // Huge pages affect only speed, so a command also runs where the kernel refuses this.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_runs_with_a_short_purge_delay() {
        configure_for_member();
        assert_eq!(mimalloc::option_get(mi_option_purge_delay), PURGE_DELAY_MS);
    }
}
