//! The status and the journal that members serve under `/ui/`. The server writes these types, and the tools
//! read them. This module does no I/O, and imports nothing else from this crate.
//!
//! Field and variant names are a stable JSON format: add to them, but don't rename or remove any. A reader
//! may be older or newer than the member, so it ignores unknown fields, uses defaults for missing ones, and
//! reads unknown events and reasons as `Unknown`.

pub mod alarm;
pub mod cluster;
pub mod event;
pub mod exposure;
pub mod failover;
pub mod health;
pub mod member;
mod member_snapshot;

/// Formats milliseconds since the Unix epoch as the time of day in UTC.
pub fn time_of_day(at: u64) -> String {
    let seconds = at / 1000;
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        at % 1000
    )
}
