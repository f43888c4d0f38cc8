//! Makes a member's allocator return freed memory quickly, and keeps transparent huge pages disabled for it.
//!
//! mimalloc keeps freed pages for four seconds, and a flood of large responses frees hundreds of megabytes in that
//! time. Admission control counts that memory as free, but the kernel does not.
//!
//! If the kernel's setting for huge pages is `always`, a member uses 50 to 120 MiB more than it plans for.
//! mimalloc's `no_thp` feature disables them for the process before `main`.

use std::ffi::c_long;

use mimalloc::sys::{mi_option_arena_purge_mult, mi_option_purge_delay, mi_option_t};

/// Pages are kept for the product of both, in milliseconds. A shorter delay saves little more memory, and causes
/// more page faults.
const OPTIONS: [(&str, mi_option_t, c_long); 2] = [
    ("MIMALLOC_PURGE_DELAY", mi_option_purge_delay, 100),
    ("MIMALLOC_ARENA_PURGE_MULT", mi_option_arena_purge_mult, 1),
];

/// Shortens the purge delay, unless mimalloc's own variables set it.
pub fn configure_for_member() {
    for (variable, option, value) in OPTIONS {
        if std::env::var_os(variable).is_none() {
            mimalloc::option_set(option, value);
        }
    }
}

/// Switches between the configured purge delay and none.
pub struct PurgeDelay(c_long);

impl PurgeDelay {
    pub fn configured() -> PurgeDelay {
        PurgeDelay(mimalloc::option_get(mi_option_purge_delay))
    }

    pub fn set_enabled(&self, is_enabled: bool) {
        mimalloc::option_set(mi_option_purge_delay, if is_enabled { self.0 } else { 0 });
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
        let [delay, factor] = [mi_option_purge_delay, mi_option_arena_purge_mult].map(mimalloc::option_get);
        assert_eq!(delay * factor, 100);
    }
}
