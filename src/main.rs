//! The `pontoon` command: server, client and tools.

use std::process::ExitCode;

/// Requests make many small, short-lived allocations. With glibc's allocator they take a tenth of a member's
/// CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    pontoon::cli::run()
}
